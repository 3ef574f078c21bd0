import pytest

from tests.unit.master.test_clients import Clock, pool
from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, ResourceExhausted
from tiflow.master.leader import blocked_tasks as waits
from tiflow.master.leader.blocked_tasks import Waits
from tiflow.rpc.api import Task
from tiflow.sched.state.commands import AddGroup, BlockTasks
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import Command, GroupSpec, JobSpec


class World:
    """An executor with two slots runs two tasks. Each task has a pool with one call."""

    def __init__(self) -> None:
        self.cluster, self.clock = Cluster(), Clock()
        self.executor = self.cluster.register("e1", slots=2)
        self.parents = self.cluster.submit("parents", count=2)
        self.pools = [pool(self.cluster, f"pool-{index}") for index in range(2)]
        self.placement = self.cluster.place(self.parents, self.executor, 0, 2)
        self.waits = Waits("here", self.clock)
        self.clock.now_s += waits.WAIT_TTL_S  # the term began long ago

    def add_calls(self) -> None:
        for job in self.pools:
            self.cluster.apply(AddGroup(job.uid, 1, GroupSpec("g", Command(("true",)))))

    def record_wait(self, index: int, *, cluster_id: str = "here", attempt: int = 1) -> None:
        task = Task(cluster_id=cluster_id, job_uid=self.parents.uid, group="g", index=index, attempt=attempt)
        self.waits.record_wait(self.cluster.state, task, self.pools[index].uid)

    def log_changes(self, after_s: float = waits.BLOCK_DELAY_S) -> list[tuple[int, ...]]:
        """Apply the changes that the leader would log, and return the blocked tasks of each."""
        self.clock.now_s += after_s
        changes = self.waits.changes(self.cluster.state)
        for change in changes:
            assert change.placement == self.placement.id
            self.cluster.apply(change)
        return [change.tasks for change in changes]


@pytest.fixture
def world() -> World:
    return World()


def test_a_task_cannot_wait_for_a_deferred_call_that_needs_its_own_limit():
    cluster, known = Cluster(), Waits("here", Clock())
    cluster.limit(front_jobs_max=2)
    cluster.register()
    holder, *_, last = (cluster.submit(id, limits=(LimitUse(LimitSpec("mail", 1)),)) for id in "abcd")
    cluster.schedule()
    task = Task(cluster_id="here", job_uid=holder.uid, group="g", index=0, attempt=1)
    known.record_wait(cluster.state, task, last.uid)

    with pytest.raises(FailedPrecondition, match="which its caller holds"):
        known.record_wait(cluster.state, task, last.uid)


def test_a_task_is_blocked_while_it_waits_for_calls_that_have_not_ended(world: World):
    world.record_wait(1)
    assert world.log_changes() == [], "the pool has no calls yet"
    world.add_calls()
    assert world.log_changes(0.01) == [], "they may end at once"
    assert world.log_changes() == [(1,)]
    assert world.log_changes() == []
    assert world.cluster.state.active(world.executor.uid) == 1

    row = world.cluster.place(world.pools[1], world.executor, 0, 1)
    assert world.log_changes() == []
    world.cluster.event(row, "succeeded")
    assert world.log_changes() == [()]


def test_a_silent_client_no_longer_waits(world: World):
    world.add_calls()
    world.record_wait(0)
    assert world.log_changes() == [(0,)]

    assert world.log_changes(waits.WAIT_TTL_S) == [()]
    assert not world.waits


def test_a_new_leader_keeps_tasks_blocked_until_clients_had_time_to_contact_it(world: World):
    world.cluster.apply(BlockTasks(world.placement.id, (0, 1)))
    world.add_calls()
    world.waits = Waits("here", world.clock)

    assert world.log_changes() == []
    world.clock.now_s += waits.WAIT_TTL_S - 1
    world.record_wait(1)
    assert world.log_changes(2) == [(1,)]


def test_tasks_of_another_cluster_or_of_an_ended_attempt_are_not_blocked(world: World):
    world.add_calls()
    world.record_wait(0, cluster_id="there")
    world.record_wait(1, attempt=2)

    assert world.log_changes() == []


def test_a_job_that_a_task_submits_inherits_a_higher_priority(world: World):
    uid = world.cluster.submit("urgent", priority=90).uid

    def inherited(priority: int, cluster_id: str = "here") -> int:
        task = Task(cluster_id, uid, "g", 0, 1)
        return world.waits.inherit_priority(world.cluster.state, task, JobSpec("inner", (), priority)).priority

    assert (inherited(50), inherited(95)) == (90, 95)
    assert inherited(50, "there") == 50


def test_a_wait_above_the_limit_fails_unless_the_tasks_it_waits_for_are_placed(
    world: World, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(waits, "blocked_max", lambda *_: 1)
    world.add_calls()
    world.record_wait(0)
    assert world.log_changes() == [(0,)]
    row = world.cluster.place(world.pools[1], world.executor, 0, 1)
    world.record_wait(1)
    assert world.log_changes() == []
    world.record_wait(1)

    world.cluster.event(row, "released")
    assert world.log_changes() == []
    with pytest.raises(ResourceExhausted, match="no slot is free"):
        world.record_wait(1)


def test_a_task_that_waits_for_room_is_blocked_tries_less_and_less_often_and_says_why(world):
    assert world.waits.record_stall(world.placement, 0, "it is full") == waits.STALL_PAUSE_S_MIN
    assert world.log_changes() == [(0,)]
    assert world.log_changes(waits.STALL_TTL_S) == []
    assert world.waits.record_stall(world.placement, 0, "it is still full") > 3 * waits.STALL_PAUSE_S_MIN
    assert world.cluster.state.usage["default"].stalled == 1
    assert [one.reason for one in world.waits.explain(world.cluster.state, world.parents.uid)] == ["it is still full"]

    world.waits.end_stall(world.placement.id, 0)

    assert world.log_changes() == [()]
    assert world.cluster.state.usage["default"].stalled == 0
