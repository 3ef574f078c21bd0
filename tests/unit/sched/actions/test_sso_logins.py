"""The tokens of single sign-on are limited in number and in time."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, PermissionDenied, ResourceExhausted
from tiflow.master.auth.token_expiry import is_near_end
from tiflow.sched.actions.admin import logins, tokens
from tiflow.sched.state.access import AccessToken, TokenLogin

HOUR_MS = 3_600_000


def log_in(cluster: Cluster, id: str, name: str = "ada") -> AccessToken:
    cluster.now_ms += 1
    token = AccessToken(id, b"", name, "viewer", ("default",), expires_at_ms=cluster.clock.wall_ms + 8 * HOUR_MS)
    added: AccessToken = cluster.run(logins.add_login, token)
    return added


def test_a_person_has_a_limited_number_of_tokens():
    cluster = Cluster(checks=False)
    log_in(cluster, "other", "bob")
    for number in range(logins.KEPT_MAX):
        log_in(cluster, str(number))
    log_in(cluster, "19")  # a repeat

    valid = {token.id for token in cluster.state.tokens.values() if not token.revoked_at_ms}
    assert valid == {"other", *map(str, range(10, 20))}
    with pytest.raises(ResourceExhausted, match="wait a minute"):
        log_in(cluster, "hasty")
    cluster.now_ms += logins.ENDED_KEPT_MS
    log_in(cluster, "patient")
    assert len(cluster.state.tokens) == logins.VALID_MAX + 2


def test_logins_with_a_token_displace_each_other_and_no_token(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(logins, "PER_TOKEN_MAX", 3)
    monkeypatch.setattr(logins, "TOKEN_LOGINS_MAX", 5)
    cluster = Cluster(checks=False)

    for number, id in enumerate(["a1", "b1", "b2", "b3", "b4", "b4", "c1", "d1"]):
        cluster.run(logins.add_token_login, TokenLogin(id, b"", id[0], cluster.clock.wall_ms + HOUR_MS + number))

    assert (set(cluster.state.token_logins), len(cluster.state.tokens)) == ({"a1", "b3", "b4", "c1", "d1"}, 0)


def test_logins_leave_room_for_other_tokens_and_are_forgotten_after_they_expire():
    cluster = Cluster(tokens_max=5)
    for name in "abcd":
        log_in(cluster, name, name)
    with pytest.raises(ResourceExhausted):
        log_in(cluster, "e", "e")
    cluster.run(tokens.add_token, AccessToken("web", b"", "web", "viewer"))

    cluster.now_ms += 10 * HOUR_MS
    log_in(cluster, "e", "e")

    assert set(cluster.state.tokens) == {"web", "e"}


def test_a_token_for_commands_has_the_rights_of_its_login_and_cannot_prolong_it():
    cluster = Cluster()
    login = log_in(cluster, "login")
    log_in(cluster, "ended")
    cluster.run(logins.end_login, "ended")
    cluster.now_ms += 7 * HOUR_MS

    token = cluster.run(logins.add_command_line_token, "login", "cli", b"", 24 * HOUR_MS)

    assert (token.name, token.role, token.projects) == ("ada", "viewer", ("default",))
    assert token.expires_at_ms == login.created_at_ms + 24 * HOUR_MS
    assert not any(is_near_end(one, one.expires_at_ms - 1) for one in (login, token))
    with pytest.raises(FailedPrecondition, match="log in again"):
        cluster.run(logins.add_command_line_token, "login", "next", b"", HOUR_MS)
    for parent, passed_ms in (("cli", 0), ("ended", 0), ("unknown", 0), ("login", HOUR_MS)):
        cluster.now_ms += passed_ms
        with pytest.raises(PermissionDenied):
            cluster.run(logins.add_command_line_token, parent, "next", b"", 24 * HOUR_MS)
