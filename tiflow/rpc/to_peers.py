"""Calls from a master or an executor to other processes of the cluster, in an event loop."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any, TypeAlias, TypeVar

import grpc.aio

from tiflow.errors import NotLeader, OutcomeUnknown, Unavailable
from tiflow.rpc import tiflow_pb2_grpc as rpc
from tiflow.rpc.api import codec
from tiflow.rpc.api.blobs import HolderRequest
from tiflow.rpc.api.request import Request
from tiflow.rpc.executor_calls import call_executor, holder_call, read_error
from tiflow.rpc.leader_search import Backoff, LeaderSearch
from tiflow.rpc.options import Option, channel_options
from tiflow.rpc.status import from_rpc_error
from tiflow.security.tls import Credentials, open_aio_channel
from tiflow.spec.data.blobs import Route

Reply = TypeVar("Reply")
Metadata: TypeAlias = tuple[tuple[str, str | bytes], ...]

LEADER_CALL_S = 10.0
RETIRED_S = 600.0
CHANNELS_MAX = 1_000  #: maximum number of channels; beyond it, the least recently used channel is closed


class Channels:
    """Channels that are opened at the first call, and reopened when the certificates change.

    `changes` are the gRPC options that differ from the defaults."""

    def __init__(self, credentials: Credentials, changes: Sequence[Option] = ()) -> None:
        self._options = channel_options(changes)
        self._credentials = credentials
        self._stamp = credentials.stamp() if credentials is not None else ()
        self._channels: dict[tuple[str, bool], grpc.aio.Channel] = {}  #: the least recently used first
        #: replaced channels, which may still have calls, and the time when they were replaced
        self._old: dict[grpc.aio.Channel, float] = {}

    async def ask(self, address: str, request: Request[Reply], *, timeout_s: float, metadata: Metadata = ()) -> Reply:
        """Send a request to a master and return its reply. Raises grpc.RpcError."""
        kind = type(request)
        return codec.decode_reply(
            kind,
            await self.forward(address, kind, codec.encode_request(request), timeout_s=timeout_s, metadata=metadata),
        )

    async def forward(
        self, address: str, kind: type[Request[Any]], data: bytes, *, timeout_s: float, metadata: Metadata = ()
    ) -> bytes:
        """Like `ask`, with an encoded request and reply."""
        call = self._channel(address).unary_unary(codec.path(kind))
        reply: bytes = await call(data, timeout=timeout_s, metadata=metadata)
        return reply

    async def stream(
        self, address: str, request: Request[Reply], *, timeout_s: float, metadata: Metadata = ()
    ) -> AsyncIterator[Reply]:
        """Like `ask`, for a method that returns a stream of replies."""
        kind = type(request)
        async for part in self.forward_stream(
            address, kind, codec.encode_request(request), timeout_s=timeout_s, metadata=metadata
        ):
            yield codec.decode_reply(kind, part)

    def forward_stream(
        self,
        address: str,
        kind: type[Request[Any]],
        data: bytes,
        *,
        timeout_s: float | None = None,
        metadata: Metadata = (),
    ) -> AsyncIterator[bytes]:
        """Like `forward`, for a method that returns a stream of replies."""
        call = self._channel(address).unary_stream(codec.path(kind))
        answers: AsyncIterator[bytes] = call(data, timeout=timeout_s, metadata=metadata)
        return answers

    def forward_duplex(self, address: str, kind: type[Request[Any]], metadata: Metadata) -> Any:
        """Open a stream in which both sides send encoded messages. Return the call, with `read` and `write`."""
        return self._channel(address).stream_stream(codec.path(kind))(metadata=metadata)

    async def ask_holder(self, route: Route, request: HolderRequest[Reply], timeout_s: float) -> Reply:
        """Send a request to a blob holder, or to a master that relays it. Raises TiflowError."""
        path, metadata = holder_call(route, type(request))
        call = self._channel(route.address, to_master=route.is_master).unary_unary(path)
        try:
            reply = await call(codec.encode(request), timeout=timeout_s, metadata=metadata)
        except grpc.RpcError as failure:
            raise read_error(failure) from None
        return codec.decode_reply(type(request), reply)

    def executor(self, address: str) -> Any:
        """Return a stub for the methods of an executor. Raises InvalidArgument if a certificate cannot be read."""
        return rpc.ExecutorStub(self._channel(address, to_master=False))

    def read_executor(self, address: str, uid: str, method: str, request: bytes) -> Any:
        """Return a call that yields the encoded replies of an executor."""
        return call_executor(self._channel(address, to_master=False), uid, method, request)

    def session(self, address: str, messages: AsyncIterator[Any], metadata: Metadata) -> Any:
        """Open the session of an executor with a master. Return the call, which yields the answers."""
        return rpc.SessionsStub(self._channel(address)).Session(messages, metadata=metadata)

    async def why(self, address: str, error: grpc.aio.AioRpcError) -> str:
        """Explain in one line why a call failed."""
        details = str(error.details() or error.code().name)
        if self._credentials is None:
            return details
        return await asyncio.to_thread(self._credentials.explain, address, details) or details

    async def close(self) -> None:
        """Close all channels. A later call opens a new channel, because a stopping server may still be serving."""
        channels = (*self._old, *self._channels.values())
        self._old, self._channels = {}, {}
        for channel in channels:
            await channel.close()

    def _channel(self, address: str, *, to_master: bool = True) -> grpc.aio.Channel:
        stamp = self._stamp
        if self._credentials is not None:
            stamp = self._credentials.stamp()
        if stamp != self._stamp:
            self._stamp = stamp
            self._retire(*self._channels.values())
            self._channels.clear()
        channel = self._channels.pop((address, to_master), None) or open_aio_channel(
            address, self._credentials, self._options, to_master=to_master
        )
        self._channels[address, to_master] = channel
        if len(self._channels) > CHANNELS_MAX:
            self._retire(self._channels.pop(next(iter(self._channels))))
        return channel

    def _retire(self, *channels: grpc.aio.Channel) -> None:
        """Keep replaced channels for a while, so that their calls can finish. gRPC closes unreferenced channels."""
        now_s = time.monotonic()
        self._old = {one: since_s for one, since_s in self._old.items() if now_s - since_s < RETIRED_S}
        self._old |= dict.fromkeys(channels, now_s)


class Masters:
    """Calls from an executor to the leader. The caller must close `channels`.

    A call is not retried here. Each caller retries and pauses in its own way, and its next call goes to the master
    that the search has chosen.
    """

    def __init__(self, channels: Channels, addresses: Sequence[str]) -> None:
        self._channels = channels
        self.follow(addresses[0], addresses)

    def follow(self, leader: str, addresses: Sequence[str]) -> None:
        """Send future calls to `leader`, which the session has found. `addresses` lists all masters."""
        self.addresses = list(addresses)
        self._search = LeaderSearch([leader, *addresses], Backoff(0.0, 0.0))

    async def call(self, request: Request[Reply], *, timeout_s: float = LEADER_CALL_S) -> Reply:
        """Call the leader. Raises the error that the master returns. If the master does not reply, raises
        Unavailable, or OutcomeUnknown for a write."""
        search = self._search  # a late failure must not undo a `follow`
        address = search.address
        try:
            return await self._channels.ask(address, request, timeout_s=timeout_s)
        except grpc.RpcError as failure:
            error = from_rpc_error(failure, write=not request.reads)
        if isinstance(error, NotLeader):
            search.failed(address, error.leader or "")
            raise Unavailable(str(error))
        if isinstance(error, Unavailable | OutcomeUnknown):
            search.failed(address)
            raise type(error)(f"master {address}: {error}")
        raise error
