"""Finds the principal of a call, and ends its streams when its proof expires or is revoked."""

import asyncio
import hmac
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.errors import NotLeader, OutcomeUnknown, Throttled, Unauthenticated, Unavailable
from tiflow.master.auth import token_logins
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.translation.locations import location_of
from tiflow.sched.actions.authors import author_of
from tiflow.sched.actions.calls import stop_by_owner
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.sched.machine import Machine
from tiflow.sched.state.access import Access, AccessToken
from tiflow.sched.state.calls import Call, Code
from tiflow.sched.state.state import State
from tiflow.security import task_tokens_and_tickets, tokens
from tiflow.security.principal import (
    ADMIN,
    EXECUTOR,
    JOIN,
    MASTER,
    RENEWAL,
    SUBMITTER,
    TASK,
    UNVERIFIED,
    USER,
    VIEWER,
    Principal,
    is_within,
)
from tiflow.spec import names

QUESTIONS_MAX = 64  #: maximum number of concurrent requests to the leader about unknown tokens
KNOWN_MAX = 4_096
STREAMS_MAX = 4_096  #: per principal
NO_PROOF = (
    "not allowed without a token; set TIFLOW_TOKEN, or send the header `Authorization: Bearer TOKEN`. The first "
    "token is in the file admin-token in the data directory of a master"
)
NO_LEADER_TO_ASK = (
    "this master does not know the token and cannot reach a leader; try again, or use the token in the file "
    "admin-token in its data directory"
)
_TASK_ENDED = "a task's token expires when its attempt ends; read TIFLOW_TOKEN_FILE again, or use your own token"


class EndedToken(Unauthenticated):
    """A genuine token that has expired or was revoked. The audit log names its owner."""

    def __init__(self, reason: str, principal: Principal) -> None:
        super().__init__(reason)
        self.principal = principal


class Authenticator:
    """Identifies callers by their tokens or their connections. Methods raise Unauthenticated."""

    #: returns the key of an executor by its uid; b"": it has no session. Raises NotLeader
    key_of: Callable[[str], bytes]
    #: returns the uid of the executor and the app of a trial by its number, or None. Raises NotLeader
    trial_of: Callable[[int], tuple[str, str, str] | None]
    ask_leader: Callable[[str], Awaitable[Principal]]  #: looks up a token that this master does not know yet

    def __init__(self, identity: MasterIdentity, machine: Machine, wall_ms: Callable[[], int]) -> None:
        self._identity = identity
        self._machine = machine
        self._wall_ms = wall_ms
        self._indexed: tuple[Access | None, AccessToken | None] = None, None
        self._tokens: dict[str, AccessToken] = {}
        self._known: dict[str, Principal] = {}  #: by the header of a token that was accepted
        self._streams: dict[Principal, set[asyncio.Timeout]] = {}
        self._questions = 0
        self.logins = token_logins.TokenLogins(machine, wall_ms)
        #: By id, when a token that can expire was last sent to this master, or had an open stream.
        self.used_at_ms: dict[str, int] = {}

    @property
    def is_insecure(self) -> bool:
        """Whether the master runs with `insecure`, so that every caller may do anything."""
        return self._identity.is_insecure

    @property
    def tokens(self) -> dict[str, AccessToken]:
        """The tokens in this master's files and the replicated tokens, by id."""
        state, admin = self._machine.state, self._identity.admin
        if self._indexed[0] is not state.access or self._indexed[1] is not admin:
            self._indexed, self._known = (state.access, admin), {}
            self._tokens = {token.id: token for token in (admin, *self._identity.configured)} | state.tokens
            self.used_at_ms = {id: at_ms for id, at_ms in self.used_at_ms.items() if id in self._tokens}
        return self._tokens

    @property
    def is_admin_token_shared(self) -> bool:
        """Whether the other masters accept this master's admin token, because it has been replicated."""
        admin = self._identity.admin
        return self.is_insecure or self.tokens[admin.id] is not admin

    def known(self, header: str) -> Principal | None:
        """Return the caller with this `authorization` header, if `remember` cached it and it is still valid. Python's
        string hashes are keyed, so the duration of the lookup reveals nothing about a secret."""
        principal = self._known.get(header)
        if principal is None or self._indexed[0] is not self._machine.state.access:
            return None
        if principal.expires_at_ms:
            now_ms = self.used_at_ms[principal.proof_id] = self._wall_ms()
            if principal.expires_at_ms <= now_ms:
                return None
        return principal

    def remember(self, header: str, principal: Principal) -> None:
        """Cache the principal of a verified token under its `authorization` header, until the tokens change."""
        if principal.proof == "token" and principal.proof_id in self.tokens and len(self._known) < KNOWN_MAX:
            self._known[header] = self.check(principal)

    async def authenticate(self, token: str, connected: Principal | None, name: str) -> Principal:
        """Return the caller. Also raises Unavailable if only a leader could know its token.

        Args:
            token: The caller's token, or "" if it sent no token.
            connected: The identity that the caller's connection proves.
            name: The caller's name in an insecure cluster.
        """
        if self.is_insecure:
            return Principal(UNVERIFIED, name)
        if token:
            return self.by_token(token) or await self._ask(token)
        if connected is None:
            raise Unauthenticated(NO_PROOF)
        return self.check(connected)

    def by_token(self, text: str) -> Principal | None:
        """Return the principal of a token; None if this master does not know its id."""
        if claim := task_tokens_and_tickets.claim_of(text):
            return self._by_task_token(text, *claim)
        id, digest = tokens.parse(text)
        login = self.logins.get(id)
        token = self.tokens.get(login.token_id if login else id)
        if id and token is None:
            return None
        if token and login:
            digest = token_logins.bound_digest(digest, token.digest)
        if token is None or not hmac.compare_digest((login or token).digest, digest):
            raise wrong_token()
        principal = Principal(USER, token.name, token.role, token.projects, "token", token.id, 0, token.expires_at_ms)
        return self.check(token_logins.principal_of(login, principal) if login else principal)

    def check(self, principal: Principal) -> Principal:
        """Return the principal if its token or certificate is still valid. Raises Unauthenticated.

        An executor keeps the rest of its binding if one of its projects was deleted."""
        if principal.kind == EXECUTOR and principal.projects:
            state = self._machine.state
            left = tuple(one for one in principal.projects if not _was_deleted(state, one, principal))
            principal = replace(principal, projects=left or principal.projects)
        if reason := self._refusal(principal):
            raise EndedToken(reason, principal) if principal.proof == "token" else Unauthenticated(reason)
        return principal

    def is_unchanged(self, principal: Principal, access: Access | None) -> bool:
        """Whether an earlier authentication is still valid, so that it need not be repeated. `access` is
        `State.access` at that time. The answer for a task is always False, because its rights depend on its call."""
        if principal.kind == TASK or access is not self._machine.state.access:
            return False
        return not 0 < principal.expires_at_ms <= self._wall_ms()

    @asynccontextmanager
    async def while_valid(self, principal: Principal) -> AsyncIterator[None]:
        """Run the block of a stream until `end_invalid` finds its proof invalid. Also raises Throttled."""
        if len(self._streams.get(principal, ())) >= STREAMS_MAX and principal.kind not in (MASTER, UNVERIFIED):
            raise Throttled(f"{principal} already has {STREAMS_MAX} open streams; close some")
        streams, scope = self._streams.setdefault(principal, set()), asyncio.timeout(None)
        try:
            async with scope:
                streams.add(scope)
                yield
        except TimeoutError:
            self.check(principal)
            if scope.expired():
                raise OutcomeUnknown("a CA was retired, so the certificate must be verified again") from None
            raise
        finally:
            streams.discard(scope)
            if not streams:
                del self._streams[principal]

    def end_invalid(self, *, all_certificates: bool = False) -> None:
        """End the streams whose proof is invalid. With `all_certificates`, also end the streams of all callers that
        use a certificate. These callers reconnect if their CA is still trusted."""
        for principal, streams in self._streams.items():
            if self._refusal(principal) or (all_certificates and principal.proof == "certificate"):
                for scope in streams:
                    if not scope.expired():
                        scope.reschedule(0)

    def _by_task_token(self, text: str, fence: int, start: int, stop: int) -> Principal | None:
        if fence >= task_tokens_and_tickets.TRIAL_FENCE_MIN:
            return self._by_trial_token(text, fence, start, stop)
        state = self._machine.state
        call = call_with_fence(state, fence)
        lease = None if call is None else call.lease
        try:
            key = self.key_of("" if lease is None else lease.seat.executor)
        except NotLeader:
            return None
        if call is None or lease is None:
            raise Unauthenticated(_TASK_ENDED)
        if not key:
            raise Unavailable("the executor of this task is not connected to the leader yet; try again")
        if not hmac.compare_digest(text, task_tokens_and_tickets.task_token(key, fence, start, stop)):
            raise wrong_token()

        role = SUBMITTER
        if _is_stopping(state, call) or not _items_of(state, call, start, stop) & ~lease.canceled:
            role = VIEWER  # a canceled task can last for its grace period, and must not start a successor
        name = f"job/{location_of(state, call).job.request.id}"
        projects, proof_id, author = (call.request.project,), f"{fence}-{start}-{stop}", author_of(state, call)
        return self.check(Principal(TASK, name, role, projects, TASK, proof_id, task_author=author))

    def _by_trial_token(self, text: str, fence: int, start: int, stop: int) -> Principal | None:
        try:
            executor, app, author = self.trial_of(fence) or ("", "", "")
            key = self.key_of(executor)
        except NotLeader:
            return None
        if not key:
            raise Unauthenticated(_TASK_ENDED)
        if not hmac.compare_digest(text, task_tokens_and_tickets.task_token(key, fence, start, stop)):
            raise wrong_token()
        projects, proof_id = (names.project_in(app),), f"{fence}-{start}-{stop}"
        return self.check(Principal(TASK, f"app/{app}", SUBMITTER, projects, TASK, proof_id, task_author=author))

    def _task_runs(self, principal: Principal) -> bool:
        state = self._machine.state
        fence, start, stop = map(int, principal.proof_id.split("-"))
        if fence >= task_tokens_and_tickets.TRIAL_FENCE_MIN:
            return principal.name.removeprefix("app/") in state.apps
        call = call_with_fence(state, fence)
        if call is None:
            return fence >= state.next_uid  # the leader has granted the lease, but this master has not seen it yet
        return bool(_items_of(state, call, start, stop))

    def _refusal(self, principal: Principal) -> str:
        state, proof = self._machine.state, principal.proof
        if principal.kind == UNVERIFIED and not self.is_insecure:
            return NO_PROOF
        if principal.kind == MASTER:  # a wrong clock must not cut off its peers
            return ""
        if principal.kind == TASK:
            return "" if self._task_runs(principal) else _TASK_ENDED
        if proof == "token" and principal.key_id and self.logins.has_ended(principal):
            return token_logins.ENDED
        if principal.expires_at_ms and proof != RENEWAL:
            now_ms = self._wall_ms()
            if proof == "token":
                self.used_at_ms[principal.proof_id] = now_ms
            if principal.expires_at_ms <= now_ms:
                return _has_ended(principal, "has expired", self.tokens.get(principal.proof_id))
        if proof == "token" and (token := self.tokens.get(principal.proof_id)):
            if token.is_deleted or not set(principal.projects) <= set(token.projects):
                return _has_ended(principal, "was for a project that has been deleted")
            if token.revoked_at_ms:
                return _has_ended(principal, "was revoked", token)
        if proof in ("certificate", RENEWAL):
            for project in principal.projects:
                if _was_deleted(state, project, principal):
                    return _has_ended(principal, f"is older than the deletion of the project {project}")
            origin = self.tokens.get(principal.joined_with)
            if origin and origin.projects and not is_within(principal.projects, origin.projects):
                return _has_ended(principal, f"has more projects than its token {origin.id} has now")
            ended = principal.joined_with and state.revoked_names.get(f"*/{principal.joined_with}")
            if ended and principal.key_id not in ended.spared_keys:
                return _has_ended(principal, f"has come from the token {principal.joined_with}, which was revoked")
        if proof in ("certificate", RENEWAL) and principal.name in state.revoked_names:
            from tiflow.security.certificates import is_revoked

            at_ms = state.revoked_names[principal.name].at_ms
            if is_revoked(principal, at_ms):
                return f"{_has_ended(principal, 'was revoked')}; `tiflow cert issue` needs --after-revocation {at_ms}"
        return ""

    async def _ask(self, token: str) -> Principal:
        if self._questions >= QUESTIONS_MAX:
            raise Throttled("too many callers have a token that this master does not know; try again")
        self._questions += 1
        try:
            return await self.ask_leader(token)
        except NotLeader:
            raise Unavailable(NO_LEADER_TO_ASK) from None
        finally:
            self._questions -= 1


def _was_deleted(state: State, project: str, principal: Principal) -> bool:
    """Whether the project that a certificate names is gone, so that the name can only mean another project."""
    deleted = state.deleted_projects.get(project)
    return deleted is not None and (principal.bound_at_ms or principal.issued_at_ms) <= deleted.at_ms


def _items_of(state: State, call: Call, start: int, stop: int) -> int:
    """Return a bit set of the job's tasks in [start, stop) that still run under the lease of a call."""
    first = location_of(state, call).index
    if call.lease is None or not first <= start < stop <= first + call.count:
        return 0
    return call.lease.left & bitsets.mask(start, stop, first)


def _is_stopping(state: State, call: Call) -> bool:
    """Whether a running call was canceled. Its owner may have been canceled before a chore has reached the call."""
    if call.stop is not None or (call.lease is not None and call.lease.stop is Code.CANCELED):
        return True
    if call.request.id:
        return False
    return stop_by_owner(state, call) is not None or _is_stopping(state, state.calls[call.owner])


def wrong_token() -> Unauthenticated:
    return Unauthenticated(
        "the token is wrong, has ended, or is for another cluster; ask an administrator for a new one"
    )


def _has_ended(principal: Principal, how: str, token: AccessToken | None = None) -> str:
    joins = principal.kind == EXECUTOR or principal.role == JOIN
    remedy = (
        "join with a new token from `tiflow token create --role executor`"
        if joins
        else "ask an administrator for a new one"
    )
    if token is not None and token.is_login:
        remedy = "log in to the dashboard again for a new one"
    elif principal.role == ADMIN:
        remedy += ", or use the file admin-token in the data directory of a master, which never expires"
    return f"{principal.proof} {principal.proof_id} of {principal.name} {how}; {remedy}"
