"""Serves the methods in which both sides keep sending messages. A follower passes such a stream on to the leader.

A stream is authenticated when it opens, and again whenever the rights of its caller may have changed. Each message
counts against the caller's rate limits, like an ordinary request. One task reads the messages while another task
writes. A read is never canceled, because grpcio would not free its memory; it ends with its stream.

Only a limited number of streams stay open for further messages (see `rpc.server.Uploads`). A header tells the caller
of any other stream how many messages are read, after which that caller opens a new stream on the same connection.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import count
from time import monotonic
from typing import Any

import grpc

from tiflow.daemon.offload import INLINE_BYTES_MAX
from tiflow.daemon.tasks import Scope
from tiflow.errors import Internal, NotLeader, OutcomeUnknown, TiflowError, Unavailable
from tiflow.master.api.call_streams import CallStream, StartStream, SubmitStream
from tiflow.master.auth.forwarding import on_behalf
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.context import Context
from tiflow.master.leader.clients.actions import has_changes
from tiflow.master.server.requests import RequestRouter, decode
from tiflow.raft.network.streams import STREAM_ERRORS
from tiflow.rpc.api import codec
from tiflow.rpc.api.call_streams import SubmitCalls
from tiflow.rpc.api.request import STREAM_IDLE_S, Request
from tiflow.rpc.api.starts import StartJobs
from tiflow.rpc.metadata import MESSAGES_MAX
from tiflow.rpc.server import SpareStreams
from tiflow.rpc.status import from_rpc_error, is_ours
from tiflow.security.principal import MASTER, UNVERIFIED, Caller

Kind = type[Request[Any]]
#: the messages that a stream needs to be of any use; the first one of `SubmitCalls` only names the client and its
#: jobs
MESSAGES_MIN: dict[Kind, int] = {StartJobs: 1, SubmitCalls: 2}


class _Incoming:
    """The gRPC call of one stream.

    Attributes:
        messages_max: How many messages are read; 0 means all.
        idle_at_s: The monotonic time at which the stream ends, unless a message arrives.
    """

    def __init__(self, kind: Kind, context: Any, caller: Caller, first: bytes) -> None:
        self.kind = kind
        self.context = context
        self.caller = caller
        self.first = first
        self.messages_max = 0
        self.idle_at_s = monotonic() + STREAM_IDLE_S
        self.has_ended = asyncio.Event()


class DuplexServer:
    """Serves the two-way streams of clients. `counts` has the answered messages by method and status code."""

    def __init__(
        self, master: Context, router: RequestRouter, gate: GrpcGate, counts: Counter[tuple[str, str]]
    ) -> None:
        self._master = master
        self._router = router
        self._gate = gate
        self._counts = counts
        self._spare = SpareStreams()
        self._tasks = Scope("duplex streams")

    async def serve(self, kind: Kind, context: Any, caller: Caller, first: bytes) -> None:
        """Serve a gRPC call whose first message was read. Raises TiflowError."""
        self._router.check_right(kind, caller)
        incoming = _Incoming(kind, context, caller, first)
        async with self._gate.authenticator.while_valid(caller.principal):
            try:
                with self._open_stream(caller) as stays_open:
                    if not stays_open:
                        incoming.messages_max = MESSAGES_MIN[kind]
                    await self._answer_or_relay(incoming)
            finally:
                incoming.has_ended.set()

    def _open_stream(self, caller: Caller) -> AbstractContextManager[bool]:
        if caller.forwarded or caller.principal.kind in (MASTER, UNVERIFIED):  # a follower sends only whole messages
            return nullcontext(True)
        return self._router.limits.of(caller.principal).uploads.open_stream(self._spare)

    async def _answer_or_relay(self, incoming: _Incoming) -> None:
        try:
            stream = self._new_stream(incoming.kind)
        except NotLeader as error:
            if error.leader is None or incoming.caller.forwarded:
                raise
            await self._relay(incoming, error.leader)
            return
        try:
            await self._answer(incoming, stream)
        finally:
            stream.close()

    def _new_stream(self, kind: Kind) -> CallStream:
        if kind is StartJobs:
            return StartStream(self._master)
        return SubmitStream(self._master)

    async def _read(self, incoming: _Incoming, take: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass each message of a client's stream to `take`. Raises Unavailable if the caller's rights change."""
        context, principal, data = incoming.context, incoming.caller.principal, incoming.first
        access = None  # `State.access` at the last authentication in this loop
        for taken in count(1):
            incoming.idle_at_s = monotonic() + STREAM_IDLE_S
            await take(data)
            if not incoming.messages_max:
                data = await context.read()
            elif taken < incoming.messages_max:
                data = await self._router.limits.of(principal).uploads.read(context)
            else:
                await incoming.has_ended.wait()
                return
            if data is grpc.aio.EOF:
                return
            if not self._gate.authenticator.is_unchanged(principal, access):
                access = self._master.state.access
                present = await self._gate.caller(incoming.kind.__name__, context)
                if present.principal != principal:  # for example, a task was canceled
                    raise Unavailable("the rights of the caller have changed; open a new stream")

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        return self._tasks.spawn_contained(work, expected=(TiflowError, *STREAM_ERRORS))

    # ---- on the leader

    async def _answer(self, incoming: _Incoming, stream: CallStream) -> None:
        await _announce_limit(incoming)
        reading = self._spawn(self._read(incoming, partial(self._take, incoming, stream)))
        reading.add_done_callback(lambda _: stream.wakeup.set())
        # In a task of its own, each write resumes one coroutine instead of all the callers of this method.
        await self._spawn(_write(incoming, stream, reading))
        _check(reading)

    async def _take(self, incoming: _Incoming, stream: CallStream, data: bytes) -> None:
        kind, caller, allowance = incoming.kind, incoming.caller, None
        is_small = len(data) <= INLINE_BYTES_MAX
        may_be_renewal = kind is SubmitCalls and is_small
        if not may_be_renewal:
            allowance = await self._router.acquire_permit(kind, data, caller)
        try:
            message: Any = codec.decode_request(kind, data) if is_small else await decode(kind, data)
            # A client must keep its lease while its other requests wait, so a mere renewal does not wait.
            if may_be_renewal and (message.parts or has_changes(message)):
                allowance = await self._router.acquire_permit(kind, data, caller)
            if kind is StartJobs and allowance is not None and len(message.starts) > 1:
                allowance.add_submissions(len(message.starts) - 1)
            if not stream.is_closed:
                self._counts[await stream.take(message, len(data), caller)] += 1
        finally:
            if allowance is not None:
                allowance.leave(len(data))

    # ---- on a follower

    async def _relay(self, incoming: _Incoming, leader: str) -> None:
        await _announce_limit(incoming)
        metadata = on_behalf(self._router.own.name, incoming.caller)
        call = self._master.channels.forward_duplex(leader, incoming.kind, metadata)

        async def upward() -> None:
            try:
                await self._read(incoming, partial(self._forward, incoming, call))
            finally:
                await call.done_writing()  # the leader then ends the stream

        reading = self._spawn(upward())
        try:
            while (message := await call.read()) is not grpc.aio.EOF:
                await incoming.context.write(message)
        except grpc.RpcError as failure:
            if is_ours(failure):
                raise from_rpc_error(failure, write=True) from None
            raise OutcomeUnknown(
                f"the leader {leader} is not responding; a majority of the masters must be running to elect a new one"
            ) from None
        finally:
            call.cancel()
        _check(reading)

    async def _forward(self, incoming: _Incoming, call: Any, data: bytes) -> None:
        allowance = None
        if incoming.kind is StartJobs or len(data) > INLINE_BYTES_MAX:  # see `_take`
            allowance = await self._router.acquire_permit(incoming.kind, data, incoming.caller)
        try:
            await call.write(data)
        finally:
            if allowance is not None:
                allowance.leave(len(data))


async def _announce_limit(incoming: _Incoming) -> None:
    if incoming.messages_max:
        await incoming.context.send_initial_metadata(((MESSAGES_MAX, str(incoming.messages_max)),))


async def _write(incoming: _Incoming, stream: CallStream, reading: asyncio.Task[None]) -> None:
    """Write the messages of a stream until it has failed, its reader has ended, or it has been idle for too long."""
    while True:
        message = stream.next_message()
        if message is not None:
            await incoming.context.write(codec.encode(message))
        elif stream.error is not None:
            raise stream.error
        elif reading.done() or monotonic() >= incoming.idle_at_s:
            return
        else:
            await stream.wakeup.wait(STREAM_IDLE_S / 4)


def _check(reading: asyncio.Task[None]) -> None:
    """Raise the error with which the reader of a stream has ended, unless the caller has merely left."""
    if not reading.done() or reading.cancelled():
        return
    error = reading.exception()
    if isinstance(error, TiflowError):
        raise error
    if error is not None and not isinstance(error, STREAM_ERRORS):
        raise Internal(f"{type(error).__name__}: {error}; see the master's log")
