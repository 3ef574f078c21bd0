"""Checks and dispatches client requests: handled here if this master is the leader, otherwise forwarded to it."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import Any, TypeVar

import grpc
import structlog
from msgspec.structs import replace

from tiflow.base.counting import has_more_values
from tiflow.compat import wire
from tiflow.daemon.offload import INLINE_BYTES_MAX, current_account, offload
from tiflow.daemon.pacing import next_slice
from tiflow.errors import (
    Internal,
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    PermissionDenied,
    Rejected,
    Throttled,
    TiflowError,
    Unauthenticated,
    Unavailable,
)
from tiflow.master.api.authorization import authorized, subject_of
from tiflow.master.api.handlers import Handler
from tiflow.master.auth.audit import ANY, UNKNOWN
from tiflow.master.auth.forwarding import on_behalf
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.auth.rate_limits import Allowance, RateLimits
from tiflow.master.context import Context, reads_stale
from tiflow.master.replica.proposer import request_bytes
from tiflow.master.views.naming import restore_name, with_keys, with_names
from tiflow.rpc.api.codec import check_request_size, decode_reply, decode_request, encode, encode_request
from tiflow.rpc.api.jobs import CloneJob
from tiflow.rpc.api.methods import STALE_READS
from tiflow.rpc.api.request import Request
from tiflow.rpc.api.starts import Start
from tiflow.rpc.status import from_rpc_error, is_ours
from tiflow.security import rights
from tiflow.security.principal import ADMIN, MASTER, UNVERIFIED, Caller, Principal
from tiflow.spec import names

FORWARD_TIMEOUT_S = 15.0
STREAM_REQUEST_BYTES_MAX = 32 << 10
INLINE_VALUES_MAX = 2_000  #: a request with more values is counted and decoded in a thread

T = TypeVar("T")
log = structlog.get_logger()


class RequestRouter:
    """Checks the rights for each request, and passes it to its handler in `master.api.handlers`."""

    def __init__(self, context: Context, gate: GrpcGate, handlers: Mapping[type[Request[Any]], Handler]) -> None:
        self.own = Caller(Principal(MASTER, context.config.name))  #: this master as a caller
        self.limits = RateLimits()
        self._context = context
        self._gate = gate
        self._audit = context.audit
        self._channels = context.channels
        self._handlers = handlers

    async def answer(self, kind: type[Request[Any]], data: bytes, caller: Caller) -> bytes:
        """Return the encoded answer to an encoded request. Raises TiflowError."""
        self.check_right(kind, caller)
        allowance = await self.acquire_permit(kind, data, caller)
        try:
            try:
                reply: bytes = await _guarded(kind, lambda: self._answer_here(kind, data, caller))
                return reply
            except NotLeader as error:
                leader = _address(error, caller)
            return await self._channels.forward(
                leader, kind, data, timeout_s=FORWARD_TIMEOUT_S, metadata=on_behalf(self.own.name, caller)
            )
        except grpc.RpcError as failure:
            raise _forward_error(failure, leader, kind) from None
        finally:
            if allowance is not None:
                allowance.leave(len(data))

    def check_right(self, kind: type[Request[Any]], caller: Caller) -> None:
        """Raise PermissionDenied unless a caller may use a method. Also set the context variables for the caller's
        account, its current project, and whether it accepts stale reads."""
        principal = caller.principal
        current_account.set(principal.account)
        names.current_project.set(caller.current_project)
        if caller.accepts_stale:
            reads_stale.set(kind in STALE_READS)
        try:
            rights.check(principal, kind.__name__, kind.right)
        except PermissionDenied as error:
            self._audit.record(principal, caller.peer, kind.__name__, error.code)
            raise

    async def acquire_permit(self, kind: type[Request[Any]], data: bytes, caller: Caller) -> Allowance | None:
        """Check a request's size, and wait for the caller's rate limit. Call `leave` on the result afterwards."""
        principal = caller.principal
        if len(data) > INLINE_BYTES_MAX:
            check_request_size(kind, data)
        request_bytes.set(len(data))
        if principal.kind in (MASTER, UNVERIFIED):
            return None
        allowance = self.limits.of(principal)
        try:
            if permit := allowance.enter(len(data), submits=kind.right.submits):
                await permit
                try:
                    self._gate.authenticator.check(principal)  # it may have been revoked while it waited
                except Unauthenticated:
                    allowance.leave(len(data))
                    raise
        except (Throttled, Unauthenticated) as error:
            self._audit.record(principal, caller.peer, kind.__name__, error.code)
            raise
        return allowance

    async def _answer_here(self, kind: type[Request[Any]], data: bytes, caller: Caller) -> bytes:
        self._check_leader(kind)
        reply = await self._handle(await decode(kind, data), caller)
        return encode(with_names(reply, caller.current_project))

    async def _handle(self, given: Request[Any], caller: Caller) -> Any:
        """Authorize a request, run its handler, and audit it if required. Return the reply or the stream of
        replies."""
        if isinstance(given, Start):  # `starts.start_jobs` checks and audits each start, however it has arrived
            return await self._handlers[type(given)](given, caller)
        request = with_keys(given, caller)
        kind, principal, outcome = type(request), caller.principal, UNKNOWN
        right, reply = kind.right, None
        about = subject_of(self._context.state, right, request) if right.is_audited or not kind.reads else None
        try:
            reply = self._handlers[kind](await authorized(self._context, principal, request), caller)
            reply, outcome = reply if kind.streams else await reply, "OK"
            return reply
        except TiflowError as error:
            outcome = UNKNOWN if isinstance(error, OutcomeUnknown) else error.code
            if isinstance(error, Rejected):
                restore_name(error, given, request, caller.current_project)
            raise
        finally:
            is_internal = principal.kind == MASTER and not right.role
            if (about and not is_internal) or outcome == PermissionDenied.code:
                subject, project = about or subject_of(self._context.state, right, request)
                project = getattr(reply, "project", project)  # this also works for an archived job
                if isinstance(request, CloneJob) and outcome != PermissionDenied.code:
                    subject = f"{getattr(reply, 'id', request.new_id)} from {subject}"
                if getattr(request, "dry_run", False):
                    subject += " (dry run)"
                is_routine = right.is_routine or (kind.reads and right.role != ADMIN)
                counted_as = ANY if is_routine else ""
                method = kind.__name__
                self._audit.record(principal, caller.peer, method, outcome, subject, project, counted_as=counted_as)

    async def answers(self, kind: type[Request[Any]], data: bytes, caller: Caller) -> AsyncGenerator[bytes, None]:
        """Yield the encoded answers of a streaming method. See `answer`."""
        if len(data) > STREAM_REQUEST_BYTES_MAX:
            raise InvalidArgument(
                f"{kind.__name__}: must have at most {STREAM_REQUEST_BYTES_MAX} bytes, got {len(data)}"
            )
        self.check_right(kind, caller)
        allowance = await self.acquire_permit(kind, data, caller)
        if allowance is not None:
            allowance.leave(len(data))  # open streams have a limit of their own
        parts: AsyncGenerator[Any, None] | None = None

        async def work() -> bytes | None:
            nonlocal parts
            if parts is None:
                self._check_leader(kind)
                parts = await self._handle(await decode(kind, data), caller)
            part = await anext(parts, None)
            if part is None:
                return None
            return encode(with_names(part, caller.current_project))

        try:
            while (answer := await _guarded(kind, work)) is not None:
                yield answer
            return
        except NotLeader as error:
            leader = _address(error, caller)
        finally:
            if parts is not None:
                await parts.aclose()
        call: Any = self._channels.forward_stream(leader, kind, data, metadata=on_behalf(self.own.name, caller))
        try:
            async for part in call:
                yield part
        except grpc.RpcError as failure:
            raise _forward_error(failure, leader, kind) from None
        finally:
            call.cancel()  # otherwise the leader continues until a garbage collection

    # ---- for the REST API: `web.route.MasterApi`

    async def ask(self, request: Request[T], by: Caller) -> T:
        kind = type(request)
        return decode_reply(
            kind, await self.answer(kind, encode_request(request), replace(by, timeout_s=FORWARD_TIMEOUT_S))
        )

    async def stream(self, request: Request[T], by: Caller) -> AsyncGenerator[T, None]:
        async with aclosing(self.answers(type(request), encode_request(request), by)) as parts:
            async for part in parts:
                yield decode_reply(type(request), part)

    def allow_stale(self, allowed: bool) -> None:
        reads_stale.set(allowed)

    async def compute(self, work: Callable[[], T], by: Caller | None) -> T:
        current_account.set(by.principal.account if by else "")
        return await offload(work)

    async def next_slice(self) -> None:
        await next_slice()

    def _check_leader(self, kind: type[Request[Any]]) -> None:
        """Raise NotLeader on a follower, before the request is decoded, unless any master may answer it."""
        if not kind.anywhere:
            _ = self._context.reading_leader


async def decode(kind: type[Request[Any]], data: bytes) -> Request[Any]:
    if len(data) > INLINE_BYTES_MAX and has_more_values(data, INLINE_VALUES_MAX):
        return await offload(lambda: decode_request(kind, data))
    return decode_request(kind, wire.read_request(kind.__name__, data))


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
    text = f"the leader {leader} is not responding; a majority of the masters must be running to elect a new one"
    return Unavailable(text) if kind.reads else OutcomeUnknown(text)
