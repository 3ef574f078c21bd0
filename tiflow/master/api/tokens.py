"""The service for tokens and revocations. See `master.service` for the conventions."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any

import structlog

from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, TiflowError
from tiflow.master.api.dispatch import Api
from tiflow.master.auth.authentication import Authenticator, wrong_token
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.context import StateReader
from tiflow.master.replica.proposer import Proposer
from tiflow.rpc import api
from tiflow.sched.state.commands import AddToken, RevokeCertificates, RevokeToken
from tiflow.sched.state.model import AccessToken
from tiflow.security.principal import ADMIN, JOIN, METRICS, ROLES, Caller, Principal, check_role
from tiflow.security.tokens import TokenInfo
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.rules import check_id
from tiflow.spec.views import MasterInfo

CHECK_S = 0.5  #: interval at which the proofs of open streams are checked
SHARE_S = 0.1  #: interval of attempts to share the token of this master

log = structlog.get_logger()


class AccessService:
    def __init__(
        self,
        reader: StateReader,
        proposer: Proposer,
        identity: MasterIdentity,
        authenticator: Authenticator,
        ask_masters: Callable[[], Awaitable[Sequence[MasterInfo]]],
    ) -> None:
        self._reader = reader
        self._proposer = proposer
        self._identity = identity
        self._authenticator = authenticator
        self._ask_masters = ask_masters

    async def get_caller(self, request: api.GetCaller, caller: Caller) -> Principal:
        return caller.principal

    async def authenticate(self, request: api.Authenticate, caller: Caller) -> Principal:
        if (principal := self._authenticator.by_token(request.token)) is None:
            raise wrong_token()
        return principal

    async def create_token(self, request: api.CreateToken, caller: Caller) -> TokenInfo:
        check_id("name", request.name)
        check_role(request.role, request.projects, (*ROLES, METRICS, JOIN))
        projects = tuple(dict.fromkeys(request.projects))
        for name in projects:
            if name != DEFAULT_PROJECT and name not in self._reader.state.projects:
                raise NotFound(f"project {name} not found; `tiflow project set {name}` creates it")
        until_ms = request.ttl_ms and self._proposer.wall_ms() + request.ttl_ms
        token = AccessToken(
            request.id, request.digest, request.name, request.role, projects, caller.name, 0, until_ms
        )
        return self._info(await self._proposer.propose(AddToken(token)))

    async def share_token(self, request: api.ShareToken, caller: Caller) -> None:
        token = AccessToken(request.id, request.digest, ADMIN, ADMIN, by=caller.name, is_in_file=True)
        await self._proposer.propose(AddToken(token))

    async def list_tokens(self, request: api.ListTokens, caller: Caller) -> list[TokenInfo]:
        await self._reader.read()
        tokens = sorted(self._authenticator.tokens.values(), key=lambda one: (one.name, one.created_at_ms))
        return [self._info(token) async for token in in_slices(tokens)]

    async def revoke_token(self, request: api.RevokeToken, caller: Caller) -> TokenInfo:
        await self._reader.read()
        if (token := self._authenticator.tokens.get(request.id)) is None:
            raise NotFound(f"token {request.id} not found; `tiflow token list` lists the tokens")
        return self._info(await self._revoke(RevokeToken(token)))

    async def revoke_certificates(self, request: api.RevokeCertificates, caller: Caller) -> int:
        check_id("name", request.name)
        if self._identity.tls is None:
            raise FailedPrecondition("this cluster uses no certificates; `tiflow token revoke` revokes a token")
        joining = (one for one in self._authenticator.tokens.values() if one.role == JOIN)
        ids = tuple(one.id for one in joining if fnmatchcase(request.name, one.name))
        await self._revoke(RevokeCertificates(request.name, ids))
        if request.name in {master.name for master in await self._ask_masters()}:
            raise InvalidArgument(
                f"name = {request.name}: is a master, whose certificate cannot be revoked; replace the CA "
                "(docs/certificates.md). Those of users and executors with this name are revoked"
            )
        return self._reader.state.access.revoked_names[request.name]

    async def _revoke(self, command: RevokeToken | RevokeCertificates) -> Any:
        leader = self._reader.leader
        reply = await self._proposer.propose(command)
        leader.orders.send_access()
        self._authenticator.end_invalid()
        return reply

    async def watch_callers(self, requests: Api) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            self._authenticator.end_invalid()
            requests.limits.forget_idle()

    async def keep_files(self, requests: Api) -> None:
        """Keep the files of this master and the replicated state in agreement. Runs until it is canceled."""
        identity = self._identity
        while True:
            token = self._authenticator.tokens[identity.admin.id]
            try:
                if token.revoked_at_ms:
                    await asyncio.to_thread(identity.renew_admin_token)
            except OSError as error:
                log.error("access_file_not_written", throttle="access", reason=str(error))
            is_shared = token is not identity.admin or identity.is_insecure
            if not is_shared and self._reader.state.revision > 0:  # the first command of a cluster sets its format
                with suppress(TiflowError):
                    await requests.ask(api.ShareToken(token.id, token.digest), requests.own)
            await asyncio.sleep(CHECK_S if is_shared else SHARE_S)

    def _info(self, token: AccessToken) -> TokenInfo:
        has_expired = 0 < token.expires_at_ms <= self._proposer.wall_ms()
        # revoking the certificates of an executor also ends the join tokens for its name
        is_revoked = token.revoked_at_ms or f"{token.name}/{token.id}" in self._reader.state.access.revoked_names
        state = "revoked" if is_revoked else "used" if token.used_by else "expired" if has_expired else "valid"
        times = token.created_at_ms or None, token.expires_at_ms or None
        return TokenInfo(token.id, token.name, token.role, token.projects, state, token.by, *times)
