"""Serves the methods in which both sides keep sending messages. A follower passes such a stream on to the leader.

Each message is authenticated and counts against the caller's rate limits, like an ordinary request. One task reads
the messages while the handler of the gRPC call writes. A read is never canceled, because grpcio would not free its
memory; it ends with its stream.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any

import grpc

from tiflow.daemon.tasks import Scope
from tiflow.errors import Internal, NotLeader, OutcomeUnknown, TiflowError, Unavailable
from tiflow.master.api.call_streams import StartStream, Stream, SubmitStream
from tiflow.master.auth.forwarding import on_behalf
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.context import Context
from tiflow.master.leader.clients.actions import has_changes
from tiflow.master.server.requests import RequestRouter, decode
from tiflow.raft.network.streams import STREAM_ERRORS
from tiflow.rpc import api
from tiflow.rpc.status import from_rpc_error, is_ours
from tiflow.security.principal import Caller

Kind = type[api.Request[Any]]


class DuplexServer:
    """`counts` has the number of answered messages by method and status code."""

    def __init__(
        self, master: Context, router: RequestRouter, gate: GrpcGate, counts: Counter[tuple[str, str]]
    ) -> None:
        self._master = master
        self._router = router
        self._gate = gate
        self._counts = counts
        self._readers = Scope("duplex streams")

    async def serve(self, kind: Kind, context: Any, caller: Caller, first: bytes) -> None:
        """Serve a gRPC call whose first message was read. Raises TiflowError."""
        await self._router.admit(kind, b"", caller, waits=False)  # a caller without the right gets no stream
        async with self._gate.authenticator.while_valid(caller.principal):
            try:
                stream = self._new_stream(kind)
            except NotLeader as error:
                if error.leader is None or caller.forwarded:
                    raise
                await self._relay(kind, context, caller, first, error.leader)
                return
            try:
                await self._answer(kind, context, caller, first, stream)
            finally:
                stream.close()

    def _new_stream(self, kind: Kind) -> Stream:
        if kind is api.StartJobs:
            return StartStream(self._master, self._router.answer_decoded)
        return SubmitStream(self._master)

    async def _read(
        self, kind: Kind, context: Any, caller: Caller, data: Any, take: Callable[[bytes], Awaitable[None]]
    ) -> None:
        """Pass on the messages of a call, beginning with `data`, for as long as its caller stays the same."""
        while True:
            await take(data)
            data = await context.read()
            if data is grpc.aio.EOF:
                return
            present = await self._gate.caller(kind.__name__, context)
            if present.principal != caller.principal:  # for example, a task was canceled
                raise Unavailable("the rights of the caller have changed; open a new stream")

    # ---- on the leader

    async def _answer(self, kind: Kind, context: Any, caller: Caller, first: bytes, stream: Stream) -> None:
        idle_at_s = monotonic() + api.STREAM_IDLE_S

        async def take(data: bytes) -> None:
            nonlocal idle_at_s
            idle_at_s = monotonic() + api.STREAM_IDLE_S
            # A client must keep its lease while its other requests wait, so a mere renewal does not wait.
            allowance = await self._router.admit(kind, data, caller, waits=kind is api.StartJobs)
            try:
                message = await decode(kind, data)
                if allowance is None and type(message) is api.SubmitCalls and (message.parts or has_changes(message)):
                    allowance = await self._router.admit(kind, data, caller)
                if not stream.is_closed:
                    self._counts[await stream.take(message, len(data), caller)] += 1
            finally:
                if allowance is not None:
                    allowance.leave(len(data))

        reading = self._spawn(self._read(kind, context, caller, first, take))
        reading.add_done_callback(lambda _: stream.wakeup.set())
        while True:
            message = stream.next_message()
            if message is not None:
                await context.write(api.encode(message))
            elif stream.error is not None:
                raise stream.error
            elif reading.done() or monotonic() >= idle_at_s:
                _check(reading)
                return
            else:
                await stream.wakeup.wait(api.STREAM_IDLE_S / 4)

    def _spawn(self, reading: Any) -> asyncio.Task[None]:
        return self._readers.spawn_contained(reading, expected=(TiflowError, *STREAM_ERRORS))

    # ---- on a follower

    async def _relay(self, kind: Kind, context: Any, caller: Caller, first: bytes, leader: str) -> None:
        call = self._master.channels.forward_duplex(leader, kind, on_behalf(self._router.own.name, caller))

        async def upward() -> None:
            try:
                await self._read(kind, context, caller, first, partial(self._forward, kind, caller, call))
            finally:
                await call.done_writing()  # the leader then ends the stream

        reading = self._spawn(upward())
        try:
            while (message := await call.read()) is not grpc.aio.EOF:
                await context.write(message)
        except grpc.RpcError as failure:
            if is_ours(failure):
                raise from_rpc_error(failure, write=True) from None
            raise OutcomeUnknown(
                f"the leader {leader} is not responding; a majority of the masters must be running to elect a new one"
            ) from None
        finally:
            call.cancel()
        _check(reading)

    async def _forward(self, kind: Kind, caller: Caller, call: Any, data: bytes) -> None:
        allowance = await self._router.admit(kind, data, caller, waits=kind is api.StartJobs)
        try:
            await call.write(data)
        finally:
            if allowance is not None:
                allowance.leave(len(data))


def _check(reading: asyncio.Task[None]) -> None:
    """Raise the error with which the reader of a stream has ended, unless the caller has merely left."""
    if not reading.done() or reading.cancelled():
        return
    error = reading.exception()
    if isinstance(error, TiflowError):
        raise error
    if error is not None and not isinstance(error, STREAM_ERRORS):
        raise Internal(f"{type(error).__name__}: {error}; see the master's log")
