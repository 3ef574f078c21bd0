"""Tasks that wait for other jobs give up their slots, unless they could wait forever."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, ResourceExhausted
from tiflow.master.leader import waiting_tasks
from tiflow.master.leader.full_disks import AVOIDED_S, Refusals
from tiflow.master.leader.gpu_deadlocks import INDIRECT_DEADLOCK_S
from tiflow.master.leader.waiting_tasks import Waits
from tiflow.rpc.api.jobs import UNKNOWN_JOB
from tiflow.rpc.api.request import CallingTask
from tiflow.sched.actions import attempts, submissions
from tiflow.sched.state.calls import CallRequest, Phase
from tiflow.spec.limits import LimitSpec

GPU = (("gpu", 1_000),)


class World(Cluster):
    def __init__(self, slots: int = 1, **bounds: Any) -> None:
        super().__init__(**bounds)
        self.now_s = 0.0
        self.function()
        self.join(slots=slots, capacity=dict(GPU))
        self.begin_term()
        self.now_s += waiting_tasks.WAIT_TTL_S  # the term began long ago

    def begin_term(self) -> None:
        raft = SimpleNamespace(cluster_id="here")
        self.term: Any = SimpleNamespace(state=self.state, raft=raft, sessions={}, proposer=Mock())
        self.waits = Waits(self.term, lambda: self.now_s)

    def wait(self, waiter: int, awaited: int, index: int = 0, *, cluster_id: str = "here", attempt: int = 1) -> None:
        self.waits.record_wait(CallingTask(cluster_id, waiter, index, attempt), awaited)

    def log_changes(self, after_s: float = waiting_tasks.BLOCK_DELAY_S) -> list[int]:
        """Commit the changes that the leader would log, and return the blocked items of each."""
        self.now_s += after_s
        changes = self.waits.changes()
        for change in changes:
            self.run(attempts.set_blocked, *change)
        return [change.items for change in changes]


def test_a_task_is_blocked_while_it_waits_for_calls_that_have_not_ended():
    world = World()
    parent, calls = world.start(), world.start(client="c")
    world.wait(parent, calls)
    assert world.log_changes() == [], "there are no calls yet"

    call = world.run(submissions.submit, calls, 0, CallRequest("f"))
    assert world.log_changes(0.01) == [], "they may end at once"
    assert world.log_changes() == [1]
    assert world.log_changes() == []

    world.report(call)
    assert world.log_changes() == [0]


def test_an_item_of_a_map_is_found_by_its_index():
    world = World(slots=2)
    parents, child = world.start(items=2), world.start()
    world.wait(parents, child, index=1)

    assert world.log_changes() == [1]
    assert [call.position for call in world.running() if call.lease.blocked] == [1]
    assert world[child].phase is Phase.RUNNING


def test_a_silent_client_no_longer_waits():
    world = World()
    world.wait(world.start(), world.start())

    assert world.log_changes() == [1]
    assert world.log_changes(waiting_tasks.WAIT_TTL_S) == [0]


def test_a_new_leader_keeps_tasks_blocked_until_clients_had_time_to_contact_it():
    world = World()
    world.wait(world.start(), world.start())
    world.log_changes()

    world.begin_term()

    assert world.log_changes(waiting_tasks.WAIT_TTL_S - 1) == []
    assert world.log_changes(2) == [0]


def test_tasks_of_another_cluster_or_of_an_ended_attempt_are_not_blocked():
    world = World()
    parent, child = world.start(), world.start()
    world.wait(parent, child, cluster_id="there")
    world.wait(parent, child, attempt=2)

    assert world.log_changes() == []


def test_a_wait_above_the_limit_fails_unless_the_awaited_tasks_are_running():
    world = World(blocked_max=0)
    first, second, third = world.start(), world.start(), world.start()
    world.wait(first, second)
    assert world.log_changes() == [1]

    world.wait(second, first)
    world.wait(second, third)
    assert world.log_changes() == []

    world.wait(second, first)
    with pytest.raises(ResourceExhausted, match="no slot is free"):
        world.wait(second, third)


def test_a_task_that_waits_for_unknown_jobs_is_blocked_while_it_repeats_its_request():
    world = World()
    task = CallingTask("here", world.start(), 0, 1)
    world.waits.record_unknown_wait(task, 0.25)
    assert world.log_changes(0.25) == [], "the result may have been ready"

    world.waits.record_unknown_wait(task, 0.25)
    assert world.log_changes(0.25) == [1]
    assert world.log_changes(waiting_tasks.UNKNOWN_TTL_S) == [0]


def test_a_wait_for_unknown_jobs_above_the_limit_fails_only_if_such_waits_hold_all_slots_for_a_while():
    world = World(slots=2, blocked_max=0)
    *parents, last = [world.start() for _ in range(4)]

    def keep_waiting(duration_s: float, *uids: int) -> None:
        for _ in range(int(duration_s)):
            for uid in uids:
                world.wait(uid, UNKNOWN_JOB)
            world.log_changes(1)

    keep_waiting(2, *parents[:2])
    keep_waiting(2 * waiting_tasks.DEADLOCK_S, *parents)  # the last task may be what they wait for
    keep_waiting(waiting_tasks.DEADLOCK_S, *parents, last)
    with pytest.raises(ResourceExhausted, match="no slot is free"):
        keep_waiting(3, *parents, last)


def test_a_task_cannot_wait_for_a_call_that_needs_its_own_limit():
    world = World()
    world.function("mail", limits=(LimitSpec("default:mail", 1),))
    holder, last = world.start("mail"), world.start("mail")
    world.wait(holder, last)

    with pytest.raises(FailedPrecondition, match="which its caller holds"):
        world.wait(holder, last)


def test_a_task_that_waits_for_room_is_blocked_tries_less_and_less_often_and_says_why():
    world = World()
    uid = world.start()
    assert world.waits.record_stall(world[uid], 0, "it is full") == waiting_tasks.STALL_PAUSE_S_MIN
    assert world.log_changes() == [1]
    assert world.log_changes(waiting_tasks.STALL_TTL_S) == []

    assert world.waits.record_stall(world[uid], 0, "it is still full") > 3 * waiting_tasks.STALL_PAUSE_S_MIN
    assert world[uid].lease.is_stalled
    assert world.waits.stall_reason(uid) == "it is still full"

    world.waits.end_stall(world[uid].lease.fence, 0)
    assert world.log_changes() == [0]
    assert not world[uid].lease.is_stalled


def test_a_project_with_many_stalled_tasks_starts_no_more_jobs_until_they_continue():
    world = World(slots=2, stalled_max=1)
    stalled = world.start()
    world.waits.record_stall(world[stalled], 0, "it is full")
    world.log_changes()
    later = world.start()
    assert world[later].phase is Phase.QUEUED

    world.report(stalled)
    world.advance(1_000)

    assert world[later].phase is Phase.RUNNING


def test_a_wait_for_a_job_that_needs_the_own_gpu_is_a_deadlock_unless_there_is_another_gpu():
    world = World(slots=4)
    world.function("gpu", resources=GPU)
    outer, other, inner = world.start("gpu"), world.start("gpu"), world.start("gpu")
    world.join("e1", capacity=dict(GPU))
    world.wait(outer, inner)
    world.log_changes()
    world.wait(outer, inner)

    world.wait(other, inner)
    world.log_changes()
    world.wait(outer, inner)  # only the youngest task gives up
    with pytest.raises(FailedPrecondition, match="deadlock: this task keeps its GPU"):
        world.wait(other, inner)


def test_an_indirect_cycle_is_a_deadlock_only_if_nothing_in_it_works_for_a_while():
    world = World(slots=4)
    world.function("gpu", resources=GPU)
    outer, middle, leaf = world.start("gpu"), world.start(items=2), world.start("gpu")

    def keep_waiting(duration_s: float, *indexes: int) -> None:
        for _ in range(int(duration_s)):
            for index in indexes:
                world.wait(middle, leaf, index)
            world.wait(outer, middle)
            world.log_changes(1)

    keep_waiting(2 * INDIRECT_DEADLOCK_S, 0)
    keep_waiting(INDIRECT_DEADLOCK_S, 0, 1)
    with pytest.raises(FailedPrecondition, match="deadlock"):
        keep_waiting(3, 0, 1)


def test_a_call_tries_each_executor_that_has_no_room_for_it_once():
    world = World()
    refusals = Refusals(world.term, world.conditions, world.waits, lambda: world.now_s)
    uid = world.start()
    world.join("e1")

    assert refusals.refuse(world[uid], "no room")
    world.report(uid, attempts.Code.GIVEN_BACK)
    assert world[uid].lease.seat.executor == "e1"

    world.now_s += 2 * AVOIDED_S
    refusals.update()
    assert not world.conditions.refusing
    assert not refusals.refuse(world[uid], "no room")


def test_a_project_gets_nothing_on_an_executor_whose_disk_it_has_filled():
    world = World()
    world.conditions.full["default"] = {"e0"}
    uid = world.start()
    assert world[uid].phase is Phase.QUEUED

    world.conditions.full.clear()
    world.leader.planner.wake_all()
    world.settle()
    assert world[uid].phase is Phase.RUNNING
