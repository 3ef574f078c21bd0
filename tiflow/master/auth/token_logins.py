"""The dashboard sessions of people who log in with a token.

A session has a secret of its own, so ending it leaves the token alone. Its principal is the token's principal, which
is looked up for each request, with `ID-REVISION` of the session as the `key_id`.
"""

from collections.abc import Callable
from hashlib import sha256

from msgspec.structs import replace

from tiflow.sched.actions.admin.logins import displaced_by
from tiflow.sched.machine import Machine
from tiflow.sched.state.access import TokenLogin
from tiflow.security.principal import VIEWER, Principal

SESSION_MS, READ_ONLY_MS = 30 * 86_400_000, 15 * 60_000
ENDED = "this session has ended; log in to the dashboard again"


def bound_digest(own: bytes, of_token: bytes) -> bytes:
    """Return the digest of a session. It ends if the masters' settings give the token's id another secret."""
    return sha256(own + of_token).digest()


class TokenLogins:
    """The replicated sessions, and the read-only sessions that this master has started without a leader."""

    def __init__(self, machine: Machine, wall_ms: Callable[[], int]) -> None:
        self._machine, self._wall_ms = machine, wall_ms
        self._read_only: dict[str, TokenLogin] = {}

    @property
    def can_be_stored(self) -> bool:
        """False until the upgrade is final, because not all masters may know such sessions."""
        state = self._machine.state
        return not state.revision or state.is_upgraded

    def get(self, id: str) -> TokenLogin | None:
        return self._read_only.get(id) or self._machine.state.token_logins.get(id)

    def add_read_only(self, id: str, digest: bytes, token_id: str) -> None:
        login = TokenLogin(id, digest, token_id, self._wall_ms() + READ_ONLY_MS)
        if displaced := displaced_by(login, self._read_only.values()):
            del self._read_only[displaced.id]
        self._read_only[id] = login

    def end_read_only(self, id: str) -> None:
        """The session stays known, so that no leader is needed to refuse it."""
        if id in self._read_only:
            self._read_only[id] = replace(self._read_only[id], expires_at_ms=1)

    def has_ended(self, principal: Principal) -> bool:
        id, _, revision = principal.key_id.partition("-")
        if principal.expires_at_ms <= self._wall_ms():
            return True
        if login := self.get(id):
            return login.expires_at_ms <= self._wall_ms()
        return 0 < int(revision) <= self._machine.state.revision  # otherwise, only another master knows it


def principal_of(login: TokenLogin, of_token: Principal) -> Principal:
    role = of_token.role if login.revision else VIEWER
    expires_at_ms = min(login.expires_at_ms, of_token.expires_at_ms or login.expires_at_ms)
    return replace(of_token, role=role, expires_at_ms=expires_at_ms, key_id=f"{login.id}-{login.revision}")
