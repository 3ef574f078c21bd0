"""The definition of a REST route, and the steps that all routes share: parsing parameters and encoding responses."""

import asyncio
import hashlib
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from enum import EnumType
from functools import cache, partial
from typing import Annotated, Any, Literal, Protocol, TypeVar, get_args, get_origin
from urllib.parse import quote
from uuid import uuid4

import msgspec
import structlog
from msgspec import Meta, Struct, json
from msgspec.structs import fields, replace
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from tiflow.base.counting import DATA_VALUES_MAX, TOO_DEEP, VALUES_MAX, has_too_many_values, is_too_deep
from tiflow.base.suggestions import suggest
from tiflow.base.user_text import decode_text
from tiflow.daemon import tasks
from tiflow.errors import Internal, InvalidArgument, NotLeader, OutcomeUnknown, TiflowError, Unavailable
from tiflow.rpc.api.arguments import JSON_ARGUMENTS_BYTES_MAX
from tiflow.rpc.api.jobs import CloneJob
from tiflow.rpc.api.request import Request as ApiRequest
from tiflow.rpc.api.request import outcome_unknown
from tiflow.rpc.api.schedules import TriggerSchedule
from tiflow.rpc.api.starts import StartCall, SubmitJob
from tiflow.rpc.api.workflows import SendSignal
from tiflow.security.principal import UNVERIFIED, Caller
from tiflow.security.rights import RIGHTS
from tiflow.spec.idempotency_keys import keyed_token
from tiflow.web.errors import TooLarge, error_response, request_id
from tiflow.web.server import ABORT_AFTER, REQUEST_S

T = TypeVar("T")

PREFIX = "/api/v1/"
CALLER = "tiflow.caller"  #: ASGI scope key for the caller, set once a request has passed the gate
BODY_BYTES_MAX = JSON_ARGUMENTS_BYTES_MAX
PAGE_SIZE, PAGE_SIZE_MAX = 100, 1_000
ANSWER_S_MAX = 45.0
CONSISTENCIES = ("strong", "available", "stale")
LEADER_S_MAX = 1.0  #: how long `consistency=available` waits for the leader
#: the requests whose repeat with the same idempotency key has no further effect
_RECOGNIZED_BY_KEY = SubmitJob, StartCall, CloneJob, TriggerSchedule, SendSignal

log = structlog.get_logger()


class MasterApi(Protocol):
    """The parts of a master that routes can use. Their requests follow the same path as gRPC requests."""

    async def ask(self, request: ApiRequest[T], by: Caller) -> T: ...

    def stream(self, request: ApiRequest[T], by: Caller) -> AsyncGenerator[T, None]: ...

    def allow_stale(self, allowed: bool) -> None:
        """Set whether this master answers the current request from its own copy of the state."""

    async def compute(self, work: Callable[[], T], by: Caller | None) -> T:
        """Run expensive work in a thread."""

    async def next_slice(self) -> None:
        """Wait before a slice of work, so that many streams delay the event loop no more than a single stream."""


class ReplicaPosition(Struct, frozen=True):
    """How up to date a master's copy of the state is."""

    revision: int
    leader: str  #: empty if there is no leader
    contact_ms: int | None  #: time since the master last heard from a leader; None: never
    is_leader: bool

    def headers(self) -> dict[str, str]:
        contact = "" if self.contact_ms is None else str(self.contact_ms)
        return {
            "tiflow-revision": str(self.revision),
            "tiflow-leader": quote(self.leader, ":[]"),
            "tiflow-contact-ms": contact,
        }


class Parameters(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base class of queries and bodies."""


class Empty(Struct, frozen=True):
    pass


class StreamedResponse(Struct, frozen=True):
    """A streamed response. An error before the first part becomes a normal error response, and a later error breaks
    the connection. Parts must be less than `server.REQUEST_S` apart, and may be empty."""

    parts: AsyncGenerator[bytes, None]
    media_type: str
    headers: dict[str, str] = {}
    status: int = 200


class Paging(Parameters, frozen=True):
    page_size: Annotated[int, Meta(ge=0, description="0 means 100, and more than 1,000 means 1,000")] = PAGE_SIZE
    page_token: Annotated[str, Meta(description="`next_page_token` of the previous page")] = ""

    @property
    def size(self) -> int:
        return min(self.page_size or PAGE_SIZE, PAGE_SIZE_MAX)


class RouteRequest(Struct):
    """A request to a route."""

    master: MasterApi
    by: Caller
    url_path: str
    path: dict[str, str]
    query: Any
    body: Any
    headers: Mapping[str, str]
    without_leader: bool = False  #: whether a follower is answering; it knows no sessions
    may_be_stale: bool = False  #: whether the follower answers if the leader does not
    raw_body: bytes = b""
    write: ApiRequest[Any] | None = None  #: the newest request that may have changed something

    @property
    def key(self) -> str:
        return self.headers.get("idempotency-key", "")

    async def ask(self, request: ApiRequest[T]) -> T:
        if not request.reads:
            self.write = request
        try:
            if self.may_be_stale and not (self.without_leader or request.anywhere):
                with suppress(TimeoutError, Unavailable, NotLeader):
                    async with asyncio.timeout(LEADER_S_MAX):
                        return await self.master.ask(request, self.by)
                self.without_leader = True
                self.master.allow_stale(True)
            return await self.master.ask(request, self.by)
        except OutcomeUnknown as error:
            raise self.outcome_unknown(error, request) from None
        except OverflowError:  # JSON has larger numbers than msgpack
            raise InvalidArgument("body: has a number that is too large; use one below 2^53") from None

    def outcome_unknown(self, cause: object, request: ApiRequest[Any]) -> OutcomeUnknown:
        """Return the error for a request that has not been answered."""
        advice = request.advice()
        if self.key and isinstance(request, _RECOGNIZED_BY_KEY):
            advice = f"it is safe to repeat the request with the idempotency key {self.key[:200]}"
        return outcome_unknown(cause, advice)

    def token(self) -> str:
        """Return an idempotency token that is the same for requests with the same key, path and caller.

        The caller is included because a guessed key would otherwise return the job of another project.
        """
        who = self.by.principal
        owner = () if who.kind == UNVERIFIED else (who.name, who.projects)  # an unverified name is only an address
        return _digest([self.url_path, self.key, *owner]) if self.key else uuid4().hex

    def submission_token(self, content: object) -> str:
        """Return the token for starting a job. It ties the idempotency key to `content`, which must be what the
        caller sent, without defaults that a deploy could change. See `master.admission.starting.token_of`."""
        if not self.key:
            return self.token()
        return keyed_token(self.token(), int(_digest(content)[:12], 16))

    def page_token(self, position: object) -> str:
        return urlsafe_b64encode(json.encode([self._filters(), position])).decode().rstrip("=")

    def position(self, kind: Any, first: T) -> T:
        """Decode the position, of type `kind`, that was passed to `page_token`. Return `first` on the first page."""
        if not self.query.page_token:
            return first
        with suppress(ValueError, RecursionError):
            filters, position = json.decode(urlsafe_b64decode(self.query.page_token + "=="), type=tuple[str, kind])
            if filters == self._filters():
                return position  # type: ignore[no-any-return]
        raise InvalidArgument("page_token: does not belong to this list and these filters; start again without it")

    def _filters(self) -> str:
        return _digest([self.url_path, replace(self.query, page_size=0, page_token="")])[:8]


class RestRoute(Struct, frozen=True):
    """One REST route. The router, the OpenAPI document and the reference in the docs are generated from these."""

    method: str
    path: str  #: below PREFIX
    summary: str
    handler: Callable[[RouteRequest], Awaitable[Any]]
    answer: Any  #: a struct, or the media types of a `StreamedResponse` as a tuple
    query: type[Struct] = Parameters
    body: Any = None  #: a struct, or a tuple of alternative structs
    errors: tuple[int, ...] = ()  #: HTTP error statuses, in addition to the ones that every route can return
    takes_key: bool = False  #: whether it reads the header Idempotency-Key
    converts_body: bool = False  #: whether the handler gets the body as a dict, to give better errors
    ignored: tuple[str, ...] = ()  #: names that the query and the body accept but ignore

    @property
    def role(self) -> str:
        """The lowest role that may use this route."""
        return RIGHTS[f"{self.method} {PREFIX}{self.path}"].role

    async def serve(self, master: MasterApi, request: Request, position: ReplicaPosition) -> Response:
        response = await self._respond(master, request, position.is_leader)
        response.headers.update(position.headers())
        return response

    async def _respond(self, master: MasterApi, request: Request, is_leader: bool) -> Response:
        call = None
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                call = await self._call(master, request, is_leader)
                answer = await self.handler(call)
                if isinstance(answer, StreamedResponse):
                    return _StreamResponse(answer, await anext(answer.parts, b""))
            return Response(json.encode(answer), media_type="application/json")
        except TiflowError as error:
            return error_response(error)
        except TimeoutError:
            problem = f"timed out after {ANSWER_S_MAX:.0f} s waiting for the leader or an executor"
            if call is not None and call.write is not None:
                return error_response(call.outcome_unknown(problem, call.write))
            return error_response(Unavailable(f"{problem}; repeat the request"))
        except Exception as bug:
            log.exception(
                "request_failed",
                throttle=(self.path, type(bug)),
                method=self.method,
                route=self.path,
                request_id=request_id.get(),
            )
            return error_response(Internal(f"{type(bug).__name__}: {bug}; see the master's log"))

    async def _call(self, master: MasterApi, request: Request, is_leader: bool) -> RouteRequest:
        consistency = request.query_params.getlist("consistency") if self.method == "GET" else []
        wanted = ",".join(consistency) if consistency else "strong"
        if wanted not in CONSISTENCIES:
            raise InvalidArgument(f"consistency = {wanted[:40]!r}: must be strong, available or stale")
        master.allow_stale(is_stale := wanted == "stale" or (wanted == "available" and is_leader))
        query = _query(request, self.query, self.ignored)
        raw_body = await read_body(request, BODY_BYTES_MAX)
        if len(raw_body) > VALUES_MAX:  # it may have too many values to count them in the event loop
            body = await master.compute(partial(json_object, raw_body), request.scope[CALLER])
        else:
            body = json_object(raw_body)
        for name in self.ignored:
            body.pop(name, None)
        return RouteRequest(
            master,
            request.scope[CALLER],
            request.scope["path"],
            request.path_params,
            query,
            body if self.converts_body else convert(body, self.body or Parameters),
            request.headers,
            is_stale and not is_leader,
            wanted == "available" and not is_leader,
            raw_body,
        )


class _StreamResponse(Response):
    def __init__(self, stream: StreamedResponse, first: bytes) -> None:
        self._parts, self._first = stream.parts, first
        self.status_code, self.media_type = stream.status, stream.media_type
        self.init_headers(stream.headers)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(self._parts), tasks.Scope("response") as sending:
            sending.spawn(self._send(scope, send))
            while (await receive())["type"] != "http.disconnect":  # also after the end of the response
                pass

    async def _send(self, scope: Scope, send: Send) -> None:
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        part = None if scope["method"] == "HEAD" else self._first
        try:
            while part is not None:
                scope["state"][ABORT_AFTER](REQUEST_S)
                await send({"type": "http.response.body", "body": part, "more_body": True})
                await asyncio.sleep(0)
                part = await anext(self._parts, None)
        except TiflowError as error:  # without the last chunk, the client sees that the answer is incomplete
            log.info("stream_broken", throttle="stream", reason=str(error))
            scope["state"][ABORT_AFTER](0)
        else:
            await send({"type": "http.response.body"})


def accepts_gzip(headers: Mapping[str, str]) -> bool:
    return bool(re.search(r"gzip(?!\s*;\s*q=0(?!\.0*[1-9]))", headers.get("accept-encoding", "")))


async def read_body(request: Request, bytes_max: int) -> bytes:
    """Read a request body of at most `bytes_max` bytes, and return its text in UTF-8. Raises InvalidArgument."""
    body = bytearray()
    try:
        async for chunk in request.stream():
            body += chunk
            if len(body) > bytes_max:
                break
    except ClientDisconnect:
        raise InvalidArgument("body: the connection was closed before the body was complete") from None
    if len(body) > bytes_max or len(text := decode_text(bytes(body), "body").encode()) > bytes_max:
        raise TooLarge(f"body: must have at most {bytes_max} bytes; split the input, or send a URL")
    return text


def convert(given: dict[str, Any], kind: Any, *, strict: bool = True) -> Any:
    """Return a struct of this kind. Raises InvalidArgument, which names the field."""
    known = kind.__struct_encode_fields__
    for name in given:
        if name not in known:
            remedy = suggest(name, known) if known else "remove it"
            raise InvalidArgument(f"{name[:100]}: is not known; {remedy}")
    try:
        return msgspec.convert(given, kind, strict=strict)
    except msgspec.ValidationError as error:
        text, _, at = str(error).partition(" - at `$")
        name = at.strip(".`") or "body"
        choices = _choices(kind, name) if text.startswith("Invalid enum value ") else []
        if choices:
            wrong = text.removeprefix("Invalid enum value ")[:100]
            raise InvalidArgument(f"{name} = {wrong}: must be one of {', '.join(choices)}") from None
        value = f" = {given[name]!r:.100}" if name in given else ""
        raise InvalidArgument(f"{name}{value}: {text[:1].lower()}{text[1:]}") from None


def _choices(kind: Any, path: str) -> list[str]:
    """Return the values that are allowed at a path such as `filter.state[0]`."""
    if get_origin(kind) is Literal:
        return [str(one) for one in get_args(kind)]
    if isinstance(kind, EnumType):
        return list(map(str, kind))
    if hasattr(kind, "__struct_fields__"):
        name, _, path = path.partition(".")
        inner = tuple(field.type for field in fields(kind) if field.encode_name == name.partition("[")[0])
    else:
        inner = get_args(kind)
    return [choice for one in inner for choice in _choices(one, path)]


def json_object(data: bytes, name: str = "body") -> dict[str, Any]:
    if has_too_many_values(data):
        raise TooLarge(
            f"{name}: must have at most {DATA_VALUES_MAX} values; send large input as a URL or a file name"
        )
    if is_too_deep(data):
        raise InvalidArgument(f"{name}: {TOO_DEEP}")
    try:
        return json.decode(data, type=dict[str, Any]) if data else {}
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"{name}: must be a JSON object ({error})") from None


def _query(request: Request, kind: type[Struct], ignored: tuple[str, ...]) -> Any:
    given: dict[str, Any] = {}
    for name, value in request.query_params.multi_items():
        if name in ignored:
            continue
        if name == "consistency" and request.method in ("GET", "HEAD"):
            continue
        if name in _lists(kind):
            given.setdefault(name, []).append(value)
        elif name in given:
            raise InvalidArgument(f"{name[:100]}: must be given only once")
        else:
            given[name] = value
    return convert(given, kind, strict=False)


@cache
def _lists(kind: type[Struct]) -> set[str]:
    return {field.name for field in fields(kind) if field.default == () or get_origin(field.type) is tuple}


def _digest(value: object) -> str:
    return hashlib.sha256(json.encode(value, order="deterministic")).hexdigest()[:32]
