"""The service for tokens and revocations."""

import re
from collections.abc import Collection

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from tiflow.master.api.cluster.masters import MasterService
from tiflow.master.auth.authentication import wrong_token
from tiflow.master.auth.token_logins import SESSION_MS
from tiflow.master.context import Context
from tiflow.master.replica.disk_reserve import ends_work
from tiflow.rpc.api.access import (
    AddCommandLineToken,
    AddLogin,
    AddTokenLogin,
    Authenticate,
    CreateToken,
    EndLogin,
    GetCaller,
    ListTokens,
    RevokeCertificates,
    RevokeToken,
    ShareToken,
)
from tiflow.sched.actions.admin import logins, tokens
from tiflow.sched.state.access import AccessToken, TokenLogin
from tiflow.sched.state.state import State
from tiflow.security.principal import ADMIN, JOIN, METRICS, ROLES, Caller, Principal, check_role
from tiflow.security.tokens import TokenInfo, covers_name
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.rules import check_id


class TokenService:
    def __init__(self, context: Context, masters: MasterService) -> None:
        self._context = context
        self._proposer = context.proposer
        self._identity = context.identity
        self._authenticator = context.authenticator
        self._masters = masters

    async def get_caller(self, request: GetCaller, caller: Caller) -> Principal:
        return caller.principal

    async def authenticate(self, request: Authenticate, caller: Caller) -> Principal:
        principal = self._authenticator.by_token(request.token)
        if principal is None:
            raise wrong_token()
        return principal

    async def create_token(self, request: CreateToken, caller: Caller) -> TokenInfo:
        check_id("name", request.name)
        check_role(request.role, request.projects, (*ROLES, METRICS, JOIN))
        projects = tuple(dict.fromkeys(request.projects))
        for name in projects:
            if name != DEFAULT_PROJECT and name not in self._context.state.projects:
                raise NotFound(f"project {name} not found; create it with `tiflow project set {name}`")
        until_ms = request.ttl_ms and self._proposer.wall_ms() + request.ttl_ms
        token = AccessToken(
            request.id, request.digest, request.name, request.role, projects, caller.name, 0, until_ms
        )
        token = replace(token, authority=self._identity.authority_digest())
        return self._info(await self._proposer.propose(tokens.add_token, token))

    async def share_token(self, request: ShareToken, caller: Caller) -> None:
        token = AccessToken(
            request.id, request.digest, ADMIN, ADMIN, by=caller.name, is_in_file=True, master=request.address
        )
        await self._proposer.propose(_replace_master_token, token, self._context.raft.membership.addresses)

    async def add_login(self, request: AddLogin, caller: Caller) -> TokenInfo:
        state = await self._context.read()
        projects = tuple(name for name in request.projects if name == DEFAULT_PROJECT or name in state.projects)
        if request.projects and not projects:  # a token without projects would have access to all projects
            raise PermissionDenied(
                f"you are logged in as {request.name}, but your projects do not exist: {', '.join(request.projects)}"
                ". Ask an administrator to create them with `tiflow project set`"
            )
        check_role(request.role, projects)
        token = AccessToken(
            request.id,
            request.digest,
            request.name,
            request.role,
            projects,
            expires_at_ms=self._proposer.wall_ms() + request.ttl_ms,
            authority=self._identity.authority_digest(),
        )
        return self._info(await self._proposer.propose(logins.add_login, token))

    async def add_token_login(self, request: AddTokenLogin, caller: Caller) -> None:
        login = TokenLogin(request.id, request.digest, request.token_id, self._proposer.wall_ms() + SESSION_MS)
        await self._proposer.propose(logins.add_token_login, login)

    async def add_command_line_token(self, request: AddCommandLineToken, caller: Caller) -> TokenInfo:
        token = await self._proposer.propose(
            logins.add_command_line_token, request.login_id, request.id, request.digest, request.ttl_ms
        )
        return self._info(token)

    async def end_login(self, request: EndLogin, caller: Caller) -> None:
        await self._proposer.propose(logins.end_login, request.id)
        self._authenticator.end_invalid()

    async def list_tokens(self, request: ListTokens, caller: Caller) -> list[TokenInfo]:
        await self._context.read()
        known = sorted(self._revocable().values(), key=lambda one: (one.name, one.created_at_ms))
        return [self._info(token) async for token in in_slices(known) if not token.is_deleted]

    async def revoke_token(self, request: RevokeToken, caller: Caller) -> TokenInfo:
        await self._context.read()
        token = self._revocable().get(request.id)
        if token is None:
            message = f"token {request.id} not found; `tiflow token list` lists the tokens"
            if re.fullmatch("[0-9a-f]{12}", request.id):  # a typo, or a forgotten token whose certificates are valid
                await self._proposer.propose(tokens.end_certificates_of, request.id)
                self._authenticator.end_invalid()
                message += ". If it was a join token, all certificates that have come from it are now revoked"
            raise NotFound(message)
        if token.role == JOIN:
            revoked = await self._proposer.propose(tokens.revoke_join_token, token, request.keep_executors)
        else:
            revoked = await self._proposer.propose(tokens.revoke_token, token)
        self._authenticator.end_invalid()
        return self._info(revoked)

    async def revoke_certificates(self, request: RevokeCertificates, caller: Caller) -> int:
        check_id("name", request.name)
        if self._identity.tls is None:
            raise FailedPrecondition("this cluster does not use certificates; use `tiflow token revoke` instead")
        joining = (one for one in self._authenticator.tokens.values() if one.role == JOIN)
        ids = tuple(one.id for one in joining if covers_name(request.name, one.name))
        revoked = await self._proposer.propose(tokens.revoke_certificates, request.name, ids)
        self._authenticator.end_invalid()
        if request.name in {master.name for master in await self._masters.ask_masters()}:
            raise InvalidArgument(
                f"name = {request.name}: is a master, whose certificate cannot be revoked; rotate the CA "
                "(docs/operate/runbooks.md). The certificates of users and executors with this name were revoked"
            )
        return revoked.at_ms

    def _revocable(self) -> dict[str, AccessToken]:
        """Return the known tokens, and the forgotten join tokens that the rows of executors still name."""
        state, forgotten = self._context.state, {}
        for one in state.executors.values():
            if id := one.joined_with:
                ended = state.revoked_names.get(f"*/{id}")
                token = AccessToken(id, b"", one.name, JOIN, one.binding, used_by=one.key_id.encode())
                forgotten[id] = replace(token, revoked_at_ms=ended.at_ms if ended else 0)
        return forgotten | self._authenticator.tokens

    def _info(self, token: AccessToken) -> TokenInfo:
        has_expired = 0 < token.expires_at_ms <= self._proposer.wall_ms()
        # revoking an executor's certificates also invalidates the join tokens for its name
        is_revoked = token.revoked_at_ms or f"{token.name}/{token.id}" in self._context.state.revoked_names
        if is_revoked:
            state = "revoked"
        elif token.used_by:
            state = "used"
        elif has_expired:
            state = "expired"
        else:
            state = "valid"
        times = token.created_at_ms or None, token.expires_at_ms or None
        return TokenInfo(token.id, token.name, token.role, token.projects, state, token.by, *times, token.authority)


@ends_work
def _replace_master_token(state: State, token: AccessToken, masters: Collection[str]) -> None:
    """An action that replaces a master's token. It revokes the old token, so a full disk must not prevent it."""
    tokens.add_token(state, token, masters)
