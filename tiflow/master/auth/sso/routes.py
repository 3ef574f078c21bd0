"""The HTTP routes of single sign-on, and the start and the end of sessions. Only the dashboard calls them."""

import asyncio
import hmac
import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import structlog
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tiflow.config.master import MasterConfig
from tiflow.daemon.threads import in_daemon_thread
from tiflow.errors import (
    FailedPrecondition,
    PermissionDenied,
    Rejected,
    Throttled,
    TiflowError,
    Unauthenticated,
    Unavailable,
)
from tiflow.master.auth.audit import UNKNOWN
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.auth.sso import rules
from tiflow.master.auth.token_logins import bound_digest
from tiflow.rpc.api.access import AddCommandLineToken, AddLogin, AddTokenLogin, EndLogin, GetAuthority
from tiflow.rpc.api.request import Request as ApiRequest
from tiflow.security import tokens
from tiflow.security.principal import MASTER, STRANGER, USER, Caller, Principal
from tiflow.web.errors import error_response
from tiflow.web.route import CALLER, MasterApi, Parameters, convert, json_object, read_body
from tiflow.web.session import start_session, take_token

if TYPE_CHECKING:
    from tiflow.master.auth.sso.provider import Provider

T = TypeVar("T")

BODY_BYTES_MAX = 16 << 10
PROVIDER_S_MAX = 20.0  #: time limit for all requests to the provider in one step of a login
LEADER_S_MAX = 5.0  #: how long a login with a token, or a logout, waits for a leader; the page waits twice as long
THREADS_MAX = 16  #: steps that may wait for the provider at the same time; strangers can start them

log = structlog.get_logger()


class _Begin(Parameters, frozen=True):
    asks_again: bool = False  #: whether the person wants to use another account


class _Finish(Parameters, frozen=True):
    """The request that completes a login: the secret that the page has kept, and the provider's answer."""

    secret: Annotated[str, Meta(pattern="^([0-9a-f]{64})?$")] = ""
    state: str = ""
    code: str = ""
    error: str = ""


class SingleSignOn:
    """Serves the dashboard's login through OpenID Connect. The constructor raises FailedPrecondition if a configured
    file is unusable. It does not contact the provider, because a master must start while the provider is down."""

    def __init__(self, config: MasterConfig, master: MasterApi, gate: GrpcGate) -> None:
        self._config = config.sso
        self._dashboard_url = config.dashboard_url
        self._master = master
        self._own = Caller(Principal(MASTER, config.name))
        self._audit = gate.audit
        self._authenticator = gate.authenticator
        self._threads = threading.Semaphore(THREADS_MAX)
        if self._config.issuer:
            from tiflow.master.auth.sso import provider  # its libraries are slow to import

            provider.read_client_secret(self._config)
            provider.tls_context(self._config)

    def routes(self) -> list[Route]:
        """Return the HTTP routes of single sign-on. They are beside /login, so the cookie gets the same path."""
        handlers = {"begin": self._begin, "finish": self._finish, "token": self._create_command_line_token}
        return [Route(f"/sso-{name}", partial(self._serve, one), methods=["POST"]) for name, one in handlers.items()]

    async def exchange_token(self, request: Request, token: str) -> str:
        """Return the token of a new session for the valid token of a person. Raises PermissionDenied."""
        principal, logins = request.scope[CALLER].principal, self._authenticator.logins
        if self._authenticator.is_insecure or not logins.can_be_stored:
            return token
        if principal.proof != "token" or principal.key_id:
            raise PermissionDenied("a task or a session cannot log in; use a token from `tiflow token create`")
        session = tokens.new_token()
        id, digest = tokens.parse(session)
        login = id, bound_digest(digest, tokens.parse(token)[1]), principal.proof_id
        try:
            async with asyncio.timeout(LEADER_S_MAX):
                await self._master.ask(AddTokenLogin(*login), self._own)
        except (TiflowError, TimeoutError):  # an outage is when people need the dashboard most
            logins.add_read_only(*login)
        return session

    async def end_session(self, request: Request) -> None:
        """End a session on all masters. A pasted token has other uses, and stays valid."""
        peer, token = _peer(request), take_token(request)
        with suppress(TiflowError, TimeoutError):  # the browser must forget the session even if there is no leader
            async with asyncio.timeout(LEADER_S_MAX):
                principal = await self._authenticator.authenticate(token, None, peer)
                id = tokens.parse(token)[0]
                known = self._authenticator.tokens.get(id)
                self._authenticator.logins.end_read_only(id)  # a leader may have stored it too, without an answer
                if principal.proof == "token" and (known is None or known.is_login):
                    await self._ask(EndLogin(id), principal, peer, principal.proof_id)

    async def _serve(self, handler: Callable[[Request], Awaitable[Response]], request: Request) -> Response:
        try:
            if not self._config.issuer:
                raise FailedPrecondition("this master has no single sign-on; set [sso] on all masters")
            response = await handler(request)
        except TiflowError as error:
            return error_response(error)
        response.headers["cache-control"] = "no-store"
        return response

    async def _begin(self, request: Request) -> Response:
        body: _Begin = await _read(request, _Begin)
        secret = os.urandom(32).hex()
        url = await self._with_provider(lambda provider: provider.login_url(secret, asks_again=body.asks_again))
        return JSONResponse({"url": url, "secret": secret})

    async def _finish(self, request: Request) -> Response:
        body: _Finish = await _read(request, _Finish)
        principal, peer = STRANGER, _peer(request)
        try:
            person = rules.person_of(await self._claims(body), self._config)
            principal = Principal(USER, person.name)
            role, projects = rules.rights_of(person, self._config)
        except (Unauthenticated, PermissionDenied) as error:
            self._audit.record(principal, peer, AddLogin.__name__, error.code)
            raise
        token = await self._new_token()
        login = AddLogin(*tokens.parse(token), person.name, role, projects, self._config.session_ttl.ms)
        await self._ask(login, principal, peer, f"{login.id} as {role}", ",".join(projects))
        return start_session(request, token)

    async def _create_command_line_token(self, request: Request) -> Response:
        await _read(request, Parameters)
        caller: Caller = request.scope[CALLER]
        ttl = self._config.command_line_ttl
        if ttl is None:
            raise FailedPrecondition('sso.command-line-ttl = "off": ask an administrator for a token')
        token = await self._new_token()
        addition = AddCommandLineToken(*tokens.parse(token), caller.principal.proof_id, ttl.ms)
        info = await self._ask(addition, caller.principal, caller.peer, addition.id)
        return JSONResponse({"token": token, "expires_at_ms": info.expires_at_ms})

    async def _claims(self, answer: _Finish) -> dict[str, Any]:
        from tiflow.master.auth.sso.provider import derive

        state = derive("state", answer.secret)
        if not answer.secret or not hmac.compare_digest(answer.state.encode(), state.encode()):
            raise Unauthenticated("this login did not begin in this tab of the browser; try again")
        if answer.error or not answer.code:
            raise Unauthenticated(f"the provider has not logged you in ({answer.error or 'no code':.300}); try again")
        return await self._with_provider(lambda provider: provider.claims(answer.secret, answer.code))

    async def _with_provider(self, step: Callable[["Provider"], T]) -> T:
        """Run a step of a login in a thread. A thread that hangs counts toward the limit until it ends."""
        from tiflow.master.auth.sso.provider import Provider

        def work() -> T:
            try:
                return step(Provider(self._config, self._dashboard_url))
            except TiflowError as error:
                log.warning("sso_login_failed", throttle="sso", reason=str(error))
                raise
            finally:
                self._threads.release()

        if not self._threads.acquire(blocking=False):
            raise Throttled(f"{THREADS_MAX} logins are waiting for the provider; try again, or log in with a token")
        try:
            async with asyncio.timeout(PROVIDER_S_MAX):
                return await in_daemon_thread(work)
        except TimeoutError:
            raise Unavailable(
                f"timed out after {PROVIDER_S_MAX:g} s waiting for the provider; try again, or log in with a token"
            ) from None

    async def _new_token(self) -> str:
        return tokens.new_token(await self._master.ask(GetAuthority(), self._own))

    async def _ask(self, request: ApiRequest[T], person: Principal, peer: str, subject: str, project: str = "") -> T:
        """Send a request that only masters may send, and record it in the audit log under the person's name."""
        outcome = UNKNOWN
        try:
            reply = await self._master.ask(request, self._own)
            outcome = "OK"
            return reply
        except Rejected as error:
            outcome = error.code
            raise
        finally:
            self._audit.record(person, peer, type(request).__name__, outcome, subject, project)


async def _read(request: Request, kind: type[Parameters]) -> Any:
    return convert(json_object(await read_body(request, BODY_BYTES_MAX)), kind)


def _peer(request: Request) -> str:
    return request.client.host if request.client else ""
