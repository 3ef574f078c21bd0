"""Dispatches client requests: handled here if this master is the leader, otherwise forwarded to the leader."""

import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, TypeVar

import grpc
import structlog
from msgspec import Struct

from tiflow.errors import Internal, NotLeader, OutcomeUnknown, TiflowError, Unavailable
from tiflow.master.offload import INLINE_BYTES_MAX, current_caller, offload
from tiflow.master.slices import next_turn
from tiflow.master.state_reader import reads_stale
from tiflow.rpc.api import METHODS, Request, check_request_size, decode_reply, decode_request, encode, encode_request
from tiflow.rpc.callers import FORWARDED, USER
from tiflow.rpc.channels import Channels, Metadata
from tiflow.rpc.status import from_rpc_error, is_ours
from tiflow.spec.counting import has_more_values

FORWARD_TIMEOUT_S = 15.0
INLINE_VALUES_MAX = 2_000  #: a request with more values is counted and decoded in a thread

T = TypeVar("T")
log = structlog.get_logger()


class Caller(Struct, frozen=True):
    """The caller of a request."""

    name: str
    timeout_s: float = float("inf")  #: time that the caller waits for the answer, in seconds
    forwarded: bool = False  #: whether a follower has forwarded the request
    by_master: bool = False  #: whether a master has sent it; verified only with certificates


class Api:
    """Dispatches each request to the service method with its name in lower case: `cancel_job(request, caller)`.
    `leader` raises NotLeader if this master is not the leader."""

    subscribe: Callable[[frozenset[str], int | None], AsyncGenerator[bytes, None]]  #: `Feed.subscribe`

    def __init__(self, name: str, leader: Callable[[], object], channels: Channels, *services: object) -> None:
        self._name = name
        self._leader = leader
        self._channels = channels
        self._handlers: dict[type[Request[Any]], Callable[..., Any]] = {
            kind: next(getattr(service, method) for service in services if hasattr(service, method))
            for kind, method in ((kind, method_name(kind)) for kind in METHODS.values())
        }

    async def answer(self, kind: type[Request[Any]], data: bytes, caller: Caller) -> bytes:
        """Return the encoded answer to an encoded request. Raises TiflowError."""
        current_caller.set(caller.name)

        async def work() -> bytes:
            check_request_size(kind, data)
            self._check_leader(kind)
            return encode(await self._handlers[kind](await _decode(kind, data), caller))

        try:
            reply: bytes = await _guarded(kind, work)
            return reply
        except NotLeader as error:
            leader = _address(error, caller)
        try:
            return await self._channels.forward(
                leader, kind, data, timeout_s=FORWARD_TIMEOUT_S, metadata=self._metadata(caller)
            )
        except grpc.RpcError as failure:
            raise _forward_error(failure, leader, kind) from None

    async def answers(self, kind: type[Request[Any]], data: bytes, caller: Caller) -> AsyncGenerator[bytes, None]:
        """Yield the encoded answers of a streaming method. See `answer`."""
        current_caller.set(caller.name)
        parts: AsyncGenerator[Any, None] | None = None

        async def work() -> bytes | None:
            nonlocal parts
            if parts is None:
                check_request_size(kind, data)
                self._check_leader(kind)
                parts = self._handlers[kind](await _decode(kind, data), caller)
            part = await anext(parts, None)
            return None if part is None else encode(part)

        try:
            while (answer := await _guarded(kind, work)) is not None:
                yield answer
            return
        except NotLeader as error:
            leader = _address(error, caller)
        finally:
            if parts is not None:
                await parts.aclose()
        call: Any = self._channels.forward_stream(leader, kind, data, metadata=self._metadata(caller))
        try:
            async for part in call:
                yield part
        except grpc.RpcError as failure:
            raise _forward_error(failure, leader, kind) from None
        finally:
            call.cancel()  # otherwise the leader continues until a garbage collection

    # ---- for the REST API: `web.route.Master`

    async def ask(self, request: Request[T], by: str) -> T:
        kind = type(request)
        return decode_reply(kind, await self.answer(kind, encode_request(request), Caller(by, FORWARD_TIMEOUT_S)))

    async def stream(self, request: Request[T], by: str) -> AsyncGenerator[T, None]:
        async with aclosing(self.answers(type(request), encode_request(request), Caller(by))) as parts:
            async for part in parts:
                yield decode_reply(type(request), part)

    def allow_stale(self, allowed: bool) -> None:
        reads_stale.set(allowed)

    async def compute(self, work: Callable[[], T], by: str) -> T:
        current_caller.set(by)
        return await offload(work)

    async def next_turn(self) -> None:
        await next_turn()

    def _check_leader(self, kind: type[Request[Any]]) -> None:
        """Raise NotLeader on a follower, before the request is decoded, unless any master may answer it."""
        if not kind.anywhere:
            self._leader()

    def _metadata(self, caller: Caller) -> Metadata:
        return (FORWARDED, self._name), (USER, caller.name.encode())


def method_name(kind: type[Request[Any]]) -> str:
    """Convert the name of a request to that of its method: CancelJob → cancel_job."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", kind.__name__).lower()


async def _decode(kind: type[Request[Any]], data: bytes) -> Request[Any]:
    if len(data) > INLINE_BYTES_MAX and has_more_values(data, INLINE_VALUES_MAX):
        return await offload(lambda: decode_request(kind, data))
    return decode_request(kind, data)


async def _guarded(kind: type[Request[Any]], work: Callable[[], Awaitable[Any]]) -> Any:
    """Run `work`. An exception that is not a TiflowError is a bug: it fails only this request."""
    try:
        return await work()
    except TiflowError:
        raise
    except Exception as bug:
        log.exception("request_failed", throttle=(kind, type(bug)), method=kind.__name__)
        raise Internal(f"{type(bug).__name__}: {bug}; see the master's log") from bug


def _address(error: NotLeader, caller: Caller) -> str:
    """Return the leader's address. Raise the error if it is unknown or the request was already forwarded."""
    if error.leader is None or caller.forwarded:
        raise error
    return error.leader


def _forward_error(failure: grpc.RpcError, leader: str, kind: type[Request[Any]]) -> TiflowError:
    """Convert an error of a forwarded request. If the leader did not answer, the message says so."""
    error = from_rpc_error(failure, write=not kind.reads)
    if is_ours(failure) or not isinstance(error, Unavailable | OutcomeUnknown):
        return error
    text = f"the leader {leader} does not answer; a majority of the masters must be running to elect a new one"
    return Unavailable(text) if kind.reads else OutcomeUnknown(text)
