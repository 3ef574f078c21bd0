"""An executor that is shutting down receives the calls that its blocked tasks have started, and no others."""

from functools import partial

import pytest

from tests.unit.sched.runs import Run
from tests.unit.sched.support import Cluster, own
from tiflow.sched.actions import attempts, cancel_and_pause, executors
from tiflow.sched.actions.lookup import ORIGINS_MAX, started_by
from tiflow.sched.state.calls import Code
from tiflow.sched.state.options import FollowUp
from tiflow.spec.limits import LimitSpec, Rate
from tiflow.spec.model import Selector


class Shutdown(Cluster):
    """The task `parent` runs on the executor e0, which is shutting down."""

    def __init__(self, *, slots: int = 1) -> None:
        super().__init__()
        self.function("once", at_most_once=True)
        self.function("f")
        self.join(slots=slots, labels={"disk": "ssd"})
        self.parent = self.start("once")
        self.stop("e0", self.parent)

    def stop(self, executor: str, awaited: int) -> None:
        self.connected.discard(executor)
        self.conditions.awaited[executor] = frozenset({self[awaited].lease.fence})
        self.leader.planner.wake_all()

    def start_in(self, starter: int, function: str = "f", **fields) -> int:
        action = self.starting(function, **fields)
        request = started_by(self.state, action.keywords["request"], self[starter])
        return self.run(partial(action, request=request)).uid

    def block(self, uid: int, items: int = 1) -> None:
        self.run(attempts.set_blocked, uid, self[uid].lease.fence, items)

    def executor_of(self, uid: int) -> str | None:
        lease = self[uid].lease
        return lease and lease.seat.executor


def test_a_child_passes_unrelated_calls_but_only_while_its_parent_is_blocked():
    cluster = Shutdown(slots=4)
    unrelated = cluster.start()
    child = cluster.start_in(cluster.parent)
    assert cluster.executor_of(child) is None

    cluster.block(cluster.parent)
    assert cluster.executor_of(child) == "e0"

    cluster.block(cluster.parent, 0)
    assert cluster.executor_of(cluster.start_in(cluster.parent)) is None
    assert cluster.executor_of(unrelated) is None


def test_short_children_are_prefetched_without_the_unrelated_calls_between_them():
    cluster = Shutdown()
    first = cluster.start_in(cluster.parent)
    cluster.block(cluster.parent)
    cluster.block(cluster.parent, 0)
    cluster.report(first, run_us=100)
    children = []
    for _ in range(3):
        cluster.start()
        children.append(cluster.start_in(cluster.parent))

    cluster.block(cluster.parent)

    assert [call.uid for call in cluster.running()] == [cluster.parent, *children]


def test_a_new_leader_finds_the_grandchildren_of_children_that_have_ended():
    cluster = Shutdown()
    cluster.block(cluster.parent)
    child = cluster.start_in(cluster.parent, "once")
    grandchildren = [cluster.start_in(child) for _ in range(3)]
    cluster.start()

    cluster.elect()
    cluster.report(child)

    for uid in grandchildren:
        assert cluster.executor_of(uid) == "e0"
        cluster.report(uid)
    assert len(cluster.running()) == 1


def test_the_items_the_retries_and_the_follow_ups_of_a_child_run_too():
    cluster = Shutdown()
    cluster.function("handler")
    cluster.function("flaky", retries=1, on_failure=FollowUp("handler"))
    cluster.start_in(cluster.parent, "flaky", items=2)
    cluster.block(cluster.parent)

    functions = []
    for _ in range(10):
        for call in cluster.running()[1:]:
            functions.append(call.request.function)
            cluster.report(call, Code.RAISED)
        cluster.advance(60_000)

    assert functions == 4 * ["flaky"] + ["handler"]


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_workflow_and_its_steps_run(is_drained):
    cluster = Shutdown(slots=2)
    if is_drained:
        cluster.run(executors.drain, "e0")
    cluster.function("w", is_workflow=True)
    cluster.block(cluster.parent)
    run = Run(cluster, cluster.start_in(cluster.parent, "w"))

    assert run.read() is not None, "it need not leave"
    assert cluster.executor_of(run.call(1)) == "e0"


@pytest.mark.parametrize(
    ("deadline_ms", "has_busy_executor", "expected"), [(None, False, "e0"), (None, True, None), (60_000, False, None)]
)
def test_a_drain_without_a_deadline_runs_a_child_that_has_no_other_executor(deadline_ms, has_busy_executor, expected):
    cluster = Shutdown(slots=4)
    cluster.connected.add("e0")
    cluster.conditions.awaited.clear()
    cluster.run(executors.drain, "e0", deadline_ms)
    if has_busy_executor:
        cluster.join("e1")
        cluster.start()
    unrelated, child = cluster.start(), cluster.start_in(cluster.parent)

    cluster.block(cluster.parent)

    assert [cluster.executor_of(uid) for uid in (unrelated, child)] == [None, expected]


def test_a_job_that_the_task_has_joined_runs():
    cluster = Shutdown()
    job = cluster.start(unique="report")
    assert cluster.start_in(cluster.parent, unique="report") == job

    cluster.block(cluster.parent)

    assert cluster.executor_of(job) == "e0"


def test_another_executor_comes_first_if_it_suits_the_call_and_has_room():
    cluster = Shutdown(slots=4)
    cluster.join("e1", slots=1)
    cluster.block(cluster.parent)

    picky = cluster.start_in(cluster.parent, overrides=own(selectors=(Selector("disk", "eq", ("ssd",)),)))
    first, second = cluster.start_in(cluster.parent), cluster.start_in(cluster.parent)

    assert [cluster.executor_of(uid) for uid in (picky, first, second)] == ["e0", "e1", "e0"]


def test_a_blocked_child_gets_its_own_child_although_its_parent_is_not_blocked():
    cluster = Shutdown()
    cluster.join("e1")
    child = cluster.start_in(cluster.parent, "once")
    cluster.stop("e1", child)
    grandchild = cluster.start_in(child)

    cluster.block(child)

    assert cluster.executor_of(grandchild) == "e1"


def test_children_keep_to_their_rate_and_need_no_other_event_to_continue():
    cluster = Shutdown(slots=4)
    limited = own(limits=(LimitSpec("default:api", rate=Rate(1, 1_000)),))
    first, second = (cluster.start_in(cluster.parent, overrides=limited) for _ in range(2))
    cluster.block(cluster.parent)
    cluster.report(first)
    assert cluster.executor_of(second) is None

    cluster.advance(2_000)

    assert cluster.executor_of(second) == "e0"


def test_a_request_keeps_only_a_few_origins_that_still_run():
    cluster = Shutdown()
    cluster.join("e1", slots=20)
    line = [cluster.parent]
    for _ in range(ORIGINS_MAX + 2):
        line.append(cluster.start_in(line[-1], "once"))
    cluster.report(line.pop(-2))

    origins = cluster[cluster.start_in(line[-1])].request.origins

    assert origins == tuple(cluster[uid].lease.fence for uid in line[-ORIGINS_MAX:])


def test_a_cancellation_reaches_a_call_that_a_drain_is_already_stopping():
    cluster = Shutdown()
    cluster.run(executors.drain, "e0", 0)
    cluster.advance(10)
    assert cluster[cluster.parent].lease.stop is Code.DRAINED

    cluster.run(cancel_and_pause.cancel, cluster.id_of(cluster.parent), cluster.parent)

    assert cluster[cluster.parent].lease.stop is Code.CANCELED
