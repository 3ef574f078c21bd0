"""The token of a task is valid while the task runs, and may start jobs only until the task is canceled."""

from unittest.mock import Mock

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import Unauthenticated
from tiflow.master.auth.authentication import Authenticator
from tiflow.sched.actions import cancel_and_pause, maps
from tiflow.sched.actions.admin import tokens
from tiflow.sched.state.calls import Call
from tiflow.security.principal import SUBMITTER, VIEWER, Principal
from tiflow.security.task_tokens_and_tickets import TRIAL_FENCE_MIN, task_token

KEY = b"k" * 32


class Master(Cluster):
    """Runs the three items of the map `j` on the executor e0."""

    def __init__(self) -> None:
        super().__init__()
        self.authenticator = Authenticator(Mock(is_insecure=False), self.machine, lambda: self.clock.wall_ms)
        self.authenticator.key_of = lambda executor: KEY if executor == "e0" else b""
        self.function()
        self.join(slots=3)
        self.start(id="j", items=3)

    def principal(self, call: Call, index: int | None = None, key: bytes = KEY) -> Principal:
        start = call.position if index is None else index
        return self.authenticator.by_token(task_token(key, call.lease.fence, start, start + 1))


def test_a_token_names_its_job_and_ends_with_its_task():
    master = Master()
    first, second, _ = master.running()
    principal = master.principal(second)
    assert (principal.name, principal.role, principal.projects) == ("job/j", SUBMITTER, ("default",))

    master.report(second)

    with pytest.raises(Unauthenticated, match="expires when its attempt ends"):
        master.principal(second)
    with pytest.raises(Unauthenticated, match="expires when its attempt ends"):
        master.authenticator.check(principal)
    assert master.principal(first).role == SUBMITTER


def test_a_trial_has_a_token_only_while_the_leader_knows_it_and_its_app():
    master, fence = Master(), TRIAL_FENCE_MIN + 7
    master.deploy("v1", app="shop")
    authenticator = master.authenticator
    authenticator.trial_of = {fence: ("e0", "shop", ""), fence + 2: ("e0", "red:deleted", "")}.get

    assert authenticator.by_token(task_token(KEY, fence, 0, 1)).projects == ("default",)
    for key, claimed in (b"x" * 32, fence), (KEY, fence + 1), (b"", fence + 1), (KEY, fence + 2):
        with pytest.raises(Unauthenticated):
            authenticator.by_token(task_token(key, claimed, 0, 1))


def test_an_executor_cannot_sign_for_other_tasks():
    master = Master()
    first, second, _ = master.running()

    with pytest.raises(Unauthenticated, match="wrong"):
        master.principal(first, key=b"x" * 32)
    with pytest.raises(Unauthenticated):
        master.principal(first, second.position)
    with pytest.raises(Unauthenticated):
        master.principal(second, first.position)


def test_a_canceled_task_can_only_read():
    master = Master()
    first, second, _ = master.running()

    master.run(maps.cancel_items, first.owner, 0, 1, stops_running=True)
    assert [master.principal(call).role for call in (first, second)] == [VIEWER, SUBMITTER]

    master.run(cancel_and_pause.cancel, "j")
    assert master.principal(second).role == VIEWER


def test_a_follower_accepts_a_lease_that_it_has_not_seen_yet():
    master = Master()
    principal = master.principal(master.running()[0])

    assert Authenticator(Mock(is_insecure=False), Cluster().machine, lambda: 0).check(principal)


def test_the_caller_of_a_stream_is_authenticated_again_only_if_its_rights_may_have_changed():
    master = Master()
    is_unchanged, access = master.authenticator.is_unchanged, master.state.access
    user = Principal("user", "ada", SUBMITTER, proof="certificate", expires_at_ms=master.clock.wall_ms + 1_000)
    assert is_unchanged(user, access)
    assert not is_unchanged(master.principal(master.running()[0]), access)

    master.run(tokens.revoke_certificates, "ada")
    assert not is_unchanged(user, access)
    assert is_unchanged(user, master.state.access)

    master.advance(2_000)
    assert not is_unchanged(user, master.state.access)
