"""The gate of a master's HTTP ports, which determines the `Caller` of each request before its body is read."""

from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tiflow.errors import PermissionDenied, Throttled, TiflowError, Unauthenticated
from tiflow.master.auth.audit import UNKNOWN
from tiflow.master.auth.authentication import EndedToken
from tiflow.master.auth.gate import GrpcGate
from tiflow.security import rights
from tiflow.security.principal import STRANGER, Caller
from tiflow.web.errors import error_response
from tiflow.web.route import CALLER
from tiflow.web.server import ABORT_AFTER, CERTIFICATE
from tiflow.web.session import take_token


class WebGate:
    def __init__(self, gate: GrpcGate) -> None:
        self._connections, self._authenticator, self._audit = gate.connections, gate.authenticator, gate.audit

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
            async with self._authenticator.while_valid(principal):
                is_audited = right.is_audited
                await app(scope, receive, send_and_note)
        except TiflowError as error:
            if isinstance(error, Unauthenticated | PermissionDenied | Throttled):
                refused = error.principal if isinstance(error, EndedToken) else principal
                self._audit.record(refused, peer, row, error.code)
            respond = _break_off if status else error_response(error)
            await respond(scope, receive, send)
        finally:
            if is_audited:
                outcome = "OK" if 0 < status < 400 else UNKNOWN  # a request may change something, and then fail
                self._audit.record(principal, peer, f"{scope['method']} {scope['path']}", outcome)

    def note_other_site(self, scope: Scope) -> None:
        """Record a refusal by `SiteGuard`. The path is left out, so that repeated refusals are equal."""
        self._audit.record(STRANGER, _peer(scope), "HTTP with a foreign Host or Origin", PermissionDenied.code)

    def _is_open(self, row: str) -> bool:
        right = rights.RIGHTS.get(row)
        return right is not None and right.is_open


def _peer(scope: Scope) -> str:
    return str(scope["client"][0]) if scope.get("client") else ""


async def _break_off(scope: Scope, receive: Receive, _: Send) -> None:
    """End a stream without its last chunk, so that the client sees that it is incomplete."""
    scope["state"][ABORT_AFTER](0)
    while (await receive())["type"] != "http.disconnect":
        pass
