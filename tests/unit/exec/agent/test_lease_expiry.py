"""A grant that arrives after the executor's lease has ended does not revive the lease."""

import pytest

from tests.unit.exec.agent.support import leased
from tiflow.exec.agent.lease_expiry import ExecutorLease


def lapsed_lease() -> ExecutorLease:
    agent = leased(until=10.0)
    agent.expire()
    return agent.executor_lease


@pytest.mark.parametrize("are_tasks_killed", [False, True])
def test_a_late_grant_does_not_revive_a_lapsed_executor(are_tasks_killed: bool):
    """The leader may already have given the tasks of this incarnation to other executors."""
    lease, now = lapsed_lease(), 11.0
    if are_tasks_killed:
        lease.note_all_killed()

    lease.extend(until=now + 5, long_until=now + 60)

    assert lease.is_over(now)
    assert lease.begins_until < now


def test_grants_count_again_in_the_next_incarnation():
    lease, now = lapsed_lease(), 11.0
    lease.note_all_killed()
    lease.begin_incarnation()

    lease.extend(until=now + 5, long_until=now + 60)

    assert (lease.begins_until, lease.until) == (now + 5, now + 60)
