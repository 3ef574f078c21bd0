"""Adds and ends the logins to the dashboard.

Single sign-on creates ordinary tokens, whose field `by` says so. Their number is limited for each person, and they
leave a part of the table to the tokens that administrators create. Logins with a token have a table of their own.
"""

from collections import Counter
from collections.abc import Collection
from operator import attrgetter

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, PermissionDenied, ResourceExhausted
from tiflow.sched.actions.admin import tokens
from tiflow.sched.state.access import BY_COMMAND_LINE, BY_LOGIN, AccessToken, TokenLogin
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

VALID_MAX = 10  #: sessions of one person, and likewise tokens for the command line; one more revokes the oldest
KEPT_MAX = 2 * VALID_MAX  #: the same, including the tokens that have ended
ENDED_KEPT_MS = 60_000  #: an ended token stays this long, because each master must see it to end its streams
TABLE_SHARE = 0.8  #: the part of `Bounds.tokens_max` that logins may fill
PER_TOKEN_MAX, TOKEN_LOGINS_MAX = 100, 5_000  #: a team may share one token


def add_login(state: State, token: AccessToken) -> AccessToken:
    """Store and return the token of a single sign-on. Raises ResourceExhausted, and the errors of `add_token`."""
    return _add(state, replace(token, by=BY_LOGIN))


def add_token_login(state: State, login: TokenLogin) -> None:
    if login.id not in state.token_logins:
        for expired in [one for one in state.token_logins.values() if one.expires_at_ms <= state.clock.wall_ms][:10]:
            state.token_logins.delete(expired.id)
        if displaced := displaced_by(login, state.token_logins.values()):
            state.token_logins.delete(displaced.id)
        state.token_logins.put(replace(login, revision=state.revision + 1))


def displaced_by(new: TokenLogin, logins: Collection[TokenLogin]) -> TokenLogin | None:
    """Return the login that must make room: the oldest one of the same token, or else of the busiest token."""
    counts, token_id = Counter(login.token_id for login in logins), new.token_id
    if counts[token_id] < PER_TOKEN_MAX:
        if len(logins) < TOKEN_LOGINS_MAX:
            return None
        token_id = max(counts, key=counts.__getitem__)
    return min((login for login in logins if login.token_id == token_id), key=attrgetter("expires_at_ms"))


def add_command_line_token(state: State, login_id: str, id: str, digest: bytes, ttl_ms: Millis) -> AccessToken:
    """Add a token for the command line with the rights of a single sign-on session, and return the token.

    Its lifetime counts from the login, and it cannot create further tokens, so only the provider can extend a
    person's access.

    Raises:
        PermissionDenied: `login_id` is not the token of a valid session.
        FailedPrecondition: The login is older than `ttl_ms`.
    """
    login = state.tokens.get(login_id)
    if login is None or login.by != BY_LOGIN or not _is_valid(state, login):
        raise PermissionDenied("only a session of single sign-on can create this token; log in that way first")
    expires_at_ms = login.created_at_ms + ttl_ms
    if expires_at_ms <= state.clock.wall_ms:
        raise FailedPrecondition("your login is older than sso.command-line-ttl; log out, and log in again")
    return _add(state, replace(login, id=id, digest=digest, by=BY_COMMAND_LINE, expires_at_ms=expires_at_ms))


def end_login(state: State, login_id: str) -> None:
    """End a login with a token, or revoke the token of a single sign-on session. Other tokens are left alone."""
    if login_id in state.token_logins:
        state.token_logins.delete(login_id)
    login = state.tokens.get(login_id)
    if login is not None and login.by == BY_LOGIN and _is_valid(state, login):
        tokens.revoke_token(state, login)


def _add(state: State, token: AccessToken) -> AccessToken:
    if token.id not in state.tokens:
        _make_room(state, token)
    return tokens.add_token(state, token, share=TABLE_SHARE)


def _make_room(state: State, new: AccessToken) -> None:
    """Forget a person's ended login tokens of this kind, and revoke the oldest valid one if there are too many."""
    own = [token for token in state.tokens.values() if (token.name, token.by) == (new.name, new.by)]
    forgettable = [token for token in own if state.clock.wall_ms - _end_ms(token) > ENDED_KEPT_MS]
    if len(own) - len(forgettable) >= KEPT_MAX:
        raise ResourceExhausted(f"{new.name} has created too many tokens in the last minute; wait a minute")
    for token in forgettable:
        state.tokens.delete(token.id)
    valid = [token for token in own if _is_valid(state, token)]
    if len(valid) >= VALID_MAX:
        tokens.revoke_token(state, min(valid, key=attrgetter("created_at_ms", "id")))


def _is_valid(state: State, token: AccessToken) -> bool:
    return not token.revoked_at_ms and state.clock.wall_ms < token.expires_at_ms


def _end_ms(token: AccessToken) -> Millis:
    return token.revoked_at_ms or token.expires_at_ms
