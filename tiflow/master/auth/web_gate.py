"""The gate of a master's HTTP ports, which determines the `Caller` of each request before its body is read."""

from functools import partial

from starlette.datastructures import Headers
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tiflow.errors import PermissionDenied, Throttled, TiflowError, Unauthenticated
from tiflow.master.auth.audit import UNKNOWN
from tiflow.master.auth.authentication import EndedToken
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.auth.rate_limits import RateLimits
from tiflow.security import rights
from tiflow.security.principal import MASTER, STRANGER, UNVERIFIED, Caller
from tiflow.spec import names
from tiflow.web.errors import error_response
from tiflow.web.route import BODY_BYTES_MAX, CALLER
from tiflow.web.server import ABORT_AFTER, CERTIFICATE
from tiflow.web.session import take_token


class WebGate:
    def __init__(self, gate: GrpcGate, limits: RateLimits) -> None:
        self._connections, self._authenticator, self._audit = gate.connections, gate.authenticator, gate.audit
        self._limits = limits

    async def serve(self, pattern: str, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the route with this pattern, if the table of rights allows it."""
        method = scope["method"]
        if method == "HEAD":
            method = "GET"
        row = f"{method} {pattern}"
        if self._is_open(row):
            await app(scope, receive, send)
            return
        principal, peer, status, is_audited = STRANGER, _peer(scope), 0, False
        about, leave = ("", ""), None  # job and project

        async def send_and_note(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        try:
            token, certificate = take_token(HTTPConnection(scope)), scope["state"].get(CERTIFICATE)
            connected = None
            if certificate and not token:
                connected = self._connections.by_verified_certificate(certificate)
            principal = connected or STRANGER  # for the audit log, if the certificate is revoked
            principal = await self._authenticator.authenticate(token, connected, peer)
            right = rights.right_of(row)
            rights.check(principal, row, right)
            scope[CALLER] = Caller(principal, peer)
            if right.job and principal.kind not in (MASTER, UNVERIFIED):  # other routes are limited by their calls
                allowance, size_bytes = self._limits.of(principal), _body_bytes(scope)
                if turn := allowance.enter(size_bytes, submits=False):
                    await turn
                leave = partial(allowance.leave, size_bytes)
                self._authenticator.check(principal)
            if right.job:
                key = names.resolve(scope["path_params"][right.job], principal.default_project)
                scope["path_params"][right.job] = key
                about = key, names.project_in(key)
                principal.check_sees(names.project_in(key), f"job {key[:260]}")
            async with self._authenticator.while_valid(principal):
                is_audited = right.is_audited
                await app(scope, receive, send_and_note)
        except TiflowError as error:
            if isinstance(error, Unauthenticated | PermissionDenied | Throttled):
                refused = error.principal if isinstance(error, EndedToken) else principal
                self._audit.record(refused, peer, row, error.code, *about)
            respond = _break_off if status else error_response(error)
            await respond(scope, receive, send)
        finally:
            if leave:
                leave()
            if is_audited:
                outcome = "OK" if 0 < status < 400 else UNKNOWN  # a request may change something, and then fail
                self._audit.record(principal, peer, f"{scope['method']} {scope['path']}", outcome, *about)

    def note_other_site(self, scope: Scope) -> None:
        """Record a refusal by `SiteGuard`. The path is left out, so that repeated refusals are equal."""
        self._audit.record(STRANGER, _peer(scope), "HTTP with a foreign Host or Origin", PermissionDenied.code)

    def _is_open(self, row: str) -> bool:
        right = rights.RIGHTS.get(row)
        return right is not None and right.is_open


def _body_bytes(scope: Scope) -> int:
    headers = Headers(scope=scope)
    return (
        BODY_BYTES_MAX
        if "transfer-encoding" in headers
        else min(int(headers.get("content-length", 0)), BODY_BYTES_MAX)
    )


def _peer(scope: Scope) -> str:
    return str(scope["client"][0]) if scope.get("client") else ""


async def _break_off(scope: Scope, receive: Receive, _: Send) -> None:
    """End a stream without its last chunk, so that the client sees that it is incomplete."""
    scope["state"][ABORT_AFTER](0)
    while (await receive())["type"] != "http.disconnect":
        pass
