"""Decisions of the agent: which task starts in which slot, what is reported, and that no task outlives the lease.

The last test sends it events in random order, and checks its actions against a model of an executor's slots.
"""

import re
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Raw, msgpack
from msgspec.structs import replace

from tests.unit.exec.agent.support import check_indexes, leased, reports
from tests.unit.exec.fake_leader import kind_of
from tiflow.exec.agent.actions import (
    Assignment,
    Kill,
    KillAll,
    Replicate,
    Resume,
    Run,
    Skip,
    Stage,
    Terminate,
    call_id,
)
from tiflow.exec.agent.core import Agent
from tiflow.exec.agent.decisions.yielding import RESUME_S_MAX, YIELDED_PER_SLOT
from tiflow.exec.agent.local_steps import STEP_CHECK_S, STEP_GRACE_S, TimedStep
from tiflow.exec.agent.report_queue import PendingReport
from tiflow.exec.ends import TaskEnd
from tiflow.spec.causes import Cause
from tiflow.spec.model import CURRENT_RULES, FIRST_RULES, Command, KeptResult, Python, TaskSpec

PYTHON = Python("m:f")
COMMAND = Command(("true",))


def assignment(fence, stop, *, start=0, work=PYTHON, timeout_ms=0, grace_ms=0, heartbeat_ms=0, **fields):
    spec = TaskSpec(work, stop, timeout_ms=timeout_ms, grace_ms=grace_ms, heartbeat_ms=heartbeat_ms)
    return Assignment(fence, "j", 1, spec, start, stop, 1, **fields)


def test_one_spare_batch_runs_beside_the_slots_and_takes_none_of_them():
    agent = leased()
    (busy,) = agent.assign([assignment(1, 1), assignment(2, 1)], 0.0)

    (spare,) = agent.assign([assignment(number, 1, is_spare=True) for number in (3, 4, 5)], 0.0)
    assert spare.assignment.fence == 3
    assert not agent.revoke([4], 0.0)

    for ending, following in ((busy, 2), (spare, 5)):
        agent.tasks_ended(ending.slot, ending.number, TaskEnd(Cause.LEFT, 1), 0.0)
        (run,) = agent.batch_ended(ending.slot, ending.number, 0.0)
        assert run.assignment.fence == following


@pytest.mark.parametrize("work", [PYTHON, COMMAND])
def test_a_single_task_is_reported_only_when_its_large_result_is_replicated(work):
    agent, single = leased(), assignment(1, 1, work=work)
    forged = KeptResult(9_999, "sha", is_blob=True)
    (run,) = agent.assign([single], 0.0)
    if work is COMMAND:
        actions = agent.command_ended(
            run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, exit_code=0, results=[forged]), 0.0
        )
    else:
        actions = agent.tasks_ended(
            run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[forged]), 0.0
        ) + agent.batch_ended(0, run.number, 0.0)

    assert actions == [Replicate(single, forged)]
    assert agent.assign([single], 0.0) + agent.drain(0.0) + agent.revoke([1], 0.0, "drained") == []
    assert (reports(agent), agent.leases.held(), agent.slots.busy) == ([], [1], 0)

    agent.replicated(1, forged)

    assert (reports(agent), agent.leases.has(1)) == ([("succeeded", 1, 0, 1)], False)


def test_a_failure_keeps_its_step_and_cause_while_its_exception_is_replicated():
    agent, exception = leased(), KeptResult(9_999, "sha", is_blob=True)
    (run,) = agent.assign([assignment(1, 1)], 0.0)
    agent.tasks_ended(
        run.slot, run.number, TaskEnd(Cause.EXECUTOR_FAULT, 1, error="error", exception=exception, step=3), 0.0
    )

    agent.replicated(1, exception)

    (report,) = agent.report_queue.take().reports
    assert (report.step, report.cause) == (3, Cause.EXECUTOR_FAULT)


def test_with_at_most_once_a_failed_replication_is_not_the_tasks_own_failure():
    agent = leased()
    (run,) = agent.assign([Assignment(1, "j", 1, TaskSpec(PYTHON, 1, at_most_once=True), 0, 1, 1)], 0.0)
    agent.tasks_ended(
        run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[KeptResult(9_999, "sha", is_blob=True)]), 0.0
    )

    agent.replicated(1, None, "no room")

    assert [report.cause for report in agent.report_queue.take().reports] == [Cause.EXECUTOR_FAULT]


@pytest.mark.parametrize(
    ("tasks", "work", "url"),
    [(2, PYTHON, ""), (1, Python("", attached=True, functions=(b"f",)), ""), (1, PYTHON, "s3://a")],
)
def test_results_of_batches_and_in_a_shared_store_are_reported_at_once(tasks, work, url):
    agent = leased()
    (run,) = agent.assign([assignment(1, tasks, work=work)], 0.0)

    assert (
        agent.tasks_ended(
            run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[KeptResult(9_999, "sha", url)]), 0.0
        )
        == []
    )
    assert reports(agent) == [("succeeded", 1, 0, 1)]


def test_workflows_share_a_slot_while_their_steps_are_committed_but_never_run_at_once():
    agent = leased()
    (first,) = agent.assign([assignment(number, 1) for number in range(1, 10)], 0.0)
    runs = [first]
    while started := agent.yield_slot(runs[-1].slot, runs[-1].number, 0.0):
        runs += started
    assert len(runs) == 1 + YIELDED_PER_SLOT

    assert [agent.answered(run.slot, 0.0) for run in runs[:3]] == [True, False, False]
    assert agent.yield_slot(first.slot, first.number, 0.0) == [Resume(runs[1].slot)]
    assert agent.drain(0.0) == [Skip(run.slot, run.number) for run in runs]
    assert agent.worker_died(runs[1].slot, runs[1].number, 0, TaskEnd(Cause.CRASHED, error="killed"), 0.0) == [
        Resume(runs[2].slot)
    ]


def test_a_workflow_whose_slot_was_taken_by_a_long_task_leaves_between_its_steps():
    agent = leased()
    (workflow,) = agent.assign([assignment(1, 1), assignment(2, 1)], 0.0)
    (long,) = agent.yield_slot(workflow.slot, workflow.number, 0.0)
    positions = {run.slot: (run.number, 0, 0.0) for run in (workflow, long)}
    assert not agent.answered(workflow.slot, 0.0)

    assert agent.tick(positions, 0.1) == []
    assert reports(agent) == [("started", 2, 0, 1)]
    assert agent.tick(positions, 0.9 * RESUME_S_MAX) == []
    assert agent.next_tick() == RESUME_S_MAX
    assert agent.tick(positions, RESUME_S_MAX) == [Resume(workflow.slot, must_exit=True)]


def test_a_workflow_with_an_allocation_of_its_own_keeps_its_slot():
    agent = leased()
    (run,) = agent.assign([assignment(1, 1, allocation=7), assignment(2, 1)], 0.0)

    assert agent.yield_slot(run.slot, run.number, 0.0) == []
    assert agent.answered(run.slot, 0.0)


def in_timed_step():
    agent = leased(until=1_000.0)
    (run,) = agent.assign([assignment(1, 1, work=Python("m:f", runs_as="workflow"), grace_ms=300_000)], 0.0)
    agent.probes.read_step = lambda _: TimedStep(1, 0.0, 2.0)
    assert agent.tick({0: (run.number, 0, 0.0)}, 1.0) == []
    assert reports(agent) == [("started", 1, 0, 1)]
    return agent, run


def test_only_the_deadline_of_the_running_step_stops_a_workflow():
    agent, run = in_timed_step()
    assert agent.next_tick() == 1.0 + STEP_CHECK_S  # the next step may have a shorter timeout

    agent.probes.read_step = lambda _: None
    assert agent.tick({}, 3.0) == []
    agent.probes.read_step = lambda _: TimedStep(2, 3.0, 2.0)
    assert agent.tick({}, 4.99) == []
    assert agent.next_tick() == 5.0
    assert agent.tick({}, 5.0) == [Skip(0, run.number), Terminate(0, "timeout")]
    assert agent.tick({}, 5.0 + STEP_GRACE_S) == [Kill(0)]

    agent.worker_died(0, run.number, 0, TaskEnd(Cause.CRASHED, error="killed", step=3), 20.0)
    (report,) = agent.report_queue.take().reports
    assert (report.error, report.cause, report.step) == ("timed out after 2 s", Cause.HUNG, 2)


def test_a_timed_step_that_ignores_a_cancellation_leaves_time_for_the_cleanup():
    agent, _ = in_timed_step()
    agent.revoke([1], 1.0)
    assert agent.tick({}, 1.0 + STEP_GRACE_S) == [Kill(0)]


def test_a_wait_for_storage_does_not_count_toward_the_timeout_of_a_step():
    agent, _ = in_timed_step()
    agent.block([(1, 0)], 1.0, stalled={1})
    assert agent.tick({}, 100.0) == []


def test_a_task_begins_when_its_function_begins():
    agent = leased(until=1e6)
    (run,) = agent.assign([assignment(1, 1, timeout_ms=2_000)], 0.0)

    assert agent.tick({0: (run.number, 0, 0.0)}, 4.0, {0: Stage.LOADING}) == []
    assert reports(agent) == []
    assert agent.tick({0: (run.number, 0, 4.0)}, 5.9) == []
    assert reports(agent) == [("started", 1, 0, 1)]
    assert Kill(0) in agent.tick({0: (run.number, 0, 4.0)}, 6.0)


@pytest.mark.parametrize(
    ("stage", "limit_s", "error"),
    [
        (Stage.STARTING, 2, "timed out after 2 s"),
        (Stage.LOADING, 600, "timed out after 600 s while its code was being imported"),
    ],
)
def test_a_task_with_a_timeout_cannot_hang_before_its_function(stage, limit_s, error):
    agent = leased(until=1e6)
    (run,) = agent.assign([assignment(1, 1, timeout_ms=2_000)], 0.0)

    assert agent.tick({0: (run.number, 0, 0.0)}, limit_s - 0.1, {0: stage}) == []
    assert Kill(0) in agent.tick({0: (run.number, 0, 0.0)}, limit_s, {0: stage})
    agent.worker_died(0, run.number, 0, TaskEnd(Cause.CRASHED, error="killed"), limit_s)

    assert [report.error for report in agent.report_queue.take().reports] == [error]


@pytest.mark.parametrize("worker", ["", "shared"])
@pytest.mark.parametrize("timeout_ms", [0, 2_000, 3_600_000])
@pytest.mark.parametrize("rules", [FIRST_RULES, CURRENT_RULES])
def test_loading_takes_at_most_ten_minutes_unless_stored_code_may_rely_on_more(worker, timeout_ms, rules):
    agent, task = leased(until=1e6), assignment(1, 1, timeout_ms=timeout_ms, worker=worker)
    (run,) = agent.assign([replace(task, spec=replace(task.spec, work=Python("a:b", rules=rules)))], 0.0)
    positions = {} if worker else {run.slot: (run.number, 0, 0.0)}

    stops = (now for now in range(1, 700) if agent.tick(positions, now, {run.slot: Stage.LOADING}))

    is_stopped = rules == CURRENT_RULES or timeout_ms == 2_000
    assert next(stops, None) in ((600, 601) if is_stopped else (None,))


@pytest.mark.parametrize("worker", ["", "shared"])
def test_an_outage_of_the_masters_does_not_count_against_the_heartbeat(worker: str):
    agent = leased(until=1e6)
    (run,) = agent.assign([assignment(1, 1, heartbeat_ms=3_000, worker=worker)], 0.0)

    for now in range(100):
        if not 0 < now < 60:
            agent.contact.note_grant(now, interval_s=1)
        if agent.tick({} if worker else {run.slot: (run.number, 0, 0.0)}, now):
            break

    assert now == 63


@pytest.mark.parametrize("worker", ["", "shared"])
@pytest.mark.parametrize(
    ("last_beat", "stopped_at", "error"),
    [(0, 7, "2 s without a heartbeat"), (9, 11, "2 s without a heartbeat"), (99, 25, "after 20 s$")],
)
def test_heartbeats_count_from_the_start_of_the_function_and_do_not_extend_its_timeout(
    worker, last_beat, stopped_at, error
):
    agent, now = leased(until=1e6), 5.0
    (run,) = agent.assign([assignment(1, 1, timeout_ms=20_000, heartbeat_ms=2_000, worker=worker)], 0.0)
    agent.probes.read_beats = lambda slot: {(1, 0): min(now, last_beat), (1, 1): now, (2, 0): now}
    assert agent.tick({run.slot: (run.number, 0, 0.0)} if not worker else {}, 4.0, {run.slot: Stage.LOADING}) == []

    while not agent.tick({run.slot: (run.number, 0, 5.0)} if not worker else {}, now):
        now = agent.next_tick()

    assert now == pytest.approx(stopped_at)
    if worker:
        agent.calls_ended(run.slot, [(call_id(run.number, 0), TaskEnd(Cause.SUCCEEDED, 1, results=[b"\xc0"]))], now)
    else:
        agent.worker_died(run.slot, run.number, 0, TaskEnd(Cause.CRASHED, error="killed"), now)
    *_, report = agent.report_queue.unacknowledged()
    assert report.cause is (Cause.TIMED_OUT if worker else Cause.HUNG)
    assert re.search(error, report.error)


def test_calls_that_share_a_process_begin_after_its_import():
    agent = leased(until=1e6)
    (run,) = agent.assign([assignment(1, 2, timeout_ms=2_000, worker="w")], 0.0)

    assert agent.tick({}, 4.0, {run.slot: Stage.LOADING}) + agent.tick({}, 4.1) == []
    assert reports(agent) == []
    for index in range(2):
        agent.mark_begun(run.slot, call_id(run.number, index), 4.1)
    assert agent.tick({}, 6.0) == []
    assert reports(agent) == [("started", 1, 0, 2)]
    assert len(agent.tick({}, 6.2)) == 2


@pytest.mark.parametrize("allocation", [0, 7])
def test_the_tasks_behind_a_slow_task_move_to_an_idle_slot_or_to_the_leader(allocation):
    agent = leased(slots=2)
    (first,) = agent.assign([assignment(1, 1)], 0.0)
    agent.tasks_ended(first.slot, first.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b""]), 0.0)
    agent.batch_ended(first.slot, first.number, 0.0)
    (run,) = agent.assign([assignment(2, 9, start=1, allocation=allocation)], 0.0)
    positions = {run.slot: (run.number, 1, 0.0)}

    assert agent.tick(positions, 0.06) == [Skip(run.slot, run.number)]
    moved = [(one.slot, one.start, one.stop) for one in agent.tick(positions, 0.07)]

    if allocation:
        assert (moved, reports(agent)[-1]) == ([], ("released", 2, 2, 9))
    else:
        assert moved == [(1, 2, 9)]


def test_starts_nothing_without_a_lease():
    agent = Agent(1)

    assert agent.assign([assignment(1, 5)], now=0.0) == []
    assert agent.grant(2.0, now=0.5) == [Run(0, 1, assignment(1, 5), 0, 1, ())]


def test_a_large_backlog_of_tasks_that_turn_out_to_be_long_is_released():
    agent = leased()
    agent.assign([assignment(1, 512), assignment(2, 1_024, start=512)], now=0.0)
    agent.grant(10.0, now=1.0)
    assert reports(agent) == []

    agent.grant(10.0, now=4.0)

    assert reports(agent) == [("released", 1, 1, 512), ("released", 2, 512, 1_024)]


@pytest.mark.parametrize(("task_us", "is_released"), [(200_000, True), (1_000, False)])
def test_a_small_backlog_is_released_if_it_would_delay_other_jobs_for_seconds(task_us: int, is_released: bool):
    agent = leased()
    (run,) = agent.assign([assignment(1, 64)], now=0.0)
    agent.tasks_ended(run.slot, run.number, TaskEnd(Cause.SUCCEEDED, task_us, results=[b"r"]), 0.2)
    agent.batch_ended(run.slot, run.number, 0.2)

    agent.grant(10.0, now=4.0)

    assert ("released" in [kind for kind, *_ in reports(agent)]) == is_released


def test_the_tasks_of_an_allocation_run_one_after_another_and_do_not_wait_behind_a_long_one():
    agent = leased(slots=4)
    (first,) = agent.assign([assignment(number, 1, allocation=7) for number in (1, 2, 3)], now=0.0)
    agent.tasks_ended(first.slot, first.number, TaskEnd(Cause.SUCCEEDED, 100, results=[b"\xc0"]), now=0.0)
    (second,) = agent.batch_ended(first.slot, first.number, now=0.0)

    assert not agent.tick({second.slot: (second.number, 0, 0.0)}, now=0.1)
    assert reports(agent) == [("succeeded", 1, 0, 1), ("started", 2, 0, 1), ("released", 3, 0, 1)]


def test_a_tentative_task_does_not_wait_behind_a_long_one():
    agent = leased()
    (run,) = agent.assign([assignment(1, 1), assignment(2, 1, tentative=True), assignment(3, 1)], now=0.0)
    agent.tick({0: (run.number, 0, 0.0)}, now=0.01)
    assert reports(agent) == []

    agent.tick({0: (run.number, 0, 0.0)}, now=0.1)
    agent.assign([assignment(4, 1, tentative=True)], now=0.2)

    assert reports(agent) == [("started", 1, 0, 1), ("released", 2, 0, 1), ("released", 4, 0, 1)]


@pytest.mark.parametrize("slots", [1, 2])
def test_a_medium_task_waits_for_its_own_allocation_but_not_behind_a_long_task(slots):
    agent = leased(slots)
    (run,) = agent.assign(
        [assignment(number, 1, allocation=7, tentative=True, is_medium=True) for number in (1, 2)], 0.0
    )
    positions = {run.slot: (run.number, 0, 0.0)}
    assert agent.tick(positions, 0.2) == []
    assert reports(agent) == [("started", 1, 0, 1)]
    assert agent.next_tick() == 0.3

    agent.tick(positions, 0.3)

    assert reports(agent) == [("released", 2, 0, 1)]


def test_tasks_do_not_wait_for_the_grace_period_of_a_task_that_was_canceled_at_once():
    agent = leased()
    agent.assign([assignment(number, 1, allocation=7, grace_ms=5_000) for number in (1, 2)], 0.0)
    agent.revoke([1], 0.01)
    assert agent.next_tick() == 0.3

    agent.tick({}, 0.3)

    assert reports(agent) == [("released", 2, 0, 1)]


def test_a_medium_task_does_not_wait_behind_a_blocked_task():
    agent = leased()
    agent.assign([assignment(number, 1, allocation=7, is_medium=True) for number in (1, 2)], 0.0)

    agent.block([(1, 0)], 0.01)

    assert reports(agent) == [("released", 2, 0, 1)]


def test_a_higher_priority_passes_the_prefetched_items_of_a_running_batch():
    agent = leased()
    (first,) = agent.assign([assignment(1, 20, tentative=True)], 0.0)
    agent.tasks_ended(first.slot, first.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b""]), 0.0)
    (run,) = agent.batch_ended(first.slot, first.number, 0.0)

    assert agent.assign([assignment(2, 1, priority=1)], 0.0) == [Skip(run.slot, run.number)]
    agent.tasks_ended(run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b""]), 0.0)
    (urgent,) = agent.batch_ended(run.slot, run.number, 0.0)

    assert urgent.assignment.fence == 2


def test_a_command_has_a_slot_of_its_own_and_may_have_a_result():
    agent = leased(slots=2)
    runs = agent.assign([assignment(1, 2, work=COMMAND)], now=0.0)
    assert [(run.slot, run.start, run.stop) for run in runs] == [(0, 0, 1), (1, 1, 2)]

    agent.command_ended(0, runs[0].number, TaskEnd(Cause.SUCCEEDED, 5, exit_code=0, results=[b"r"]), now=1.0)
    agent.command_ended(
        1, runs[1].number, TaskEnd(Cause.RAISED, 5, error="ValueError: x", final=True, exit_code=0), now=1.0
    )

    ended = [(kind_of(r), r.start, r.results, r.error, r.final) for r in agent.report_queue.take().reports]
    assert ended == [("succeeded", 0, [b"r"], "", False), ("failed", 1, None, "ValueError: x", True)]


def test_a_task_receives_the_reason_why_it_is_stopped():
    agent = leased(slots=2)
    first, second = agent.assign([assignment(n, 1, work=COMMAND, grace_ms=100) for n in (1, 2)], now=0.0)

    assert agent.revoke([1], now=1.0, why="drained") == [Skip(0, first.number), Terminate(0, "drained")]
    assert agent.revoke([1], now=1.0, why="canceled") == [], "the reason is sent once"
    assert agent.revoke([2], now=1.0) == [Skip(1, second.number), Terminate(1, "canceled")]
    assert agent.tick({}, now=1.1) == [Kill(0), Kill(1)]
    for slot, run in enumerate((first, second)):
        agent.command_ended(
            slot, run.number, TaskEnd(Cause.CRASHED, 5, error="killed by SIGKILL", exit_code=-9), now=1.2
        )
    assert reports(agent) == [("canceled", 1, 0, 1), ("canceled", 2, 0, 1)]


def test_a_running_function_continues_while_its_executor_drains():
    agent = leased()
    (run,) = agent.assign([assignment(1, 1)], now=0.0)

    assert agent.drain(now=1.0) == [Skip(0, run.number)]


def test_a_lease_that_has_expired_when_its_grant_arrives_starts_nothing():
    agent = Agent(1)
    agent.assign([assignment(1, 5)], now=0.0)

    assert agent.grant(2.0, now=2.0) == []


def test_all_tasks_are_killed_when_the_lease_expires_and_are_not_reported():
    agent = leased(until=3.0)
    agent.assign([assignment(1, 5)], now=0.1)

    assert agent.tick({}, now=2.9) == []
    assert agent.tick({}, now=3.0) == [KillAll()]
    assert agent.tasks_ended(0, 1, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x"]), now=3.1) == []
    assert agent.executor_lease.has_lapsed
    assert not agent.report_queue
    assert agent.leases.held() == []


def test_a_task_that_ends_after_the_lease_is_not_reported():
    agent = leased(until=3.0)
    agent.assign([assignment(1, 5)], now=0.1)

    assert agent.tasks_ended(0, 1, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x"]), now=3.0) == [KillAll()]
    assert not agent.report_queue


def test_messages_to_an_incarnation_that_has_ended_start_nothing():
    agent = leased(until=3.0)
    agent.assign([assignment(1, 5)], now=0.1)
    agent.tick({}, now=3.0)
    agent.all_killed(now=3.1)

    assert agent.grant(8.0, now=3.2) == []  # the leader had sent both before it noticed
    assert agent.assign([assignment(2, 5)], now=3.2) == []

    agent.executor_lease.begin_incarnation()
    assert agent.leases.held() == []
    assert agent.grant(9.0, now=3.3) == []


def test_batches_of_short_tasks_grow():
    agent = leased()
    (run,) = agent.assign([assignment(1, 512)], now=0.0)
    sizes = []
    while run is not None:
        sizes.append(run.stop - run.start)
        agent.tasks_ended(
            0, run.number, TaskEnd(Cause.SUCCEEDED, 10 * sizes[-1], results=[b"x"] * sizes[-1]), now=0.1
        )
        run = next(iter(agent.batch_ended(0, run.number, now=0.1)), None)

    assert sizes == [1, 8, 64, 439]
    assert reports(agent) == [("succeeded", 1, 0, 512)]


def test_a_long_task_is_alone_in_its_batch():
    agent = leased()
    (run,) = agent.assign([assignment(1, 512)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 30_000, results=[b"x"]), now=0.1)

    (run,) = agent.batch_ended(0, run.number, now=0.1)

    assert (run.start, run.stop) == (1, 2)


def test_a_task_gets_its_own_item():
    agent = leased()
    items = tuple(Raw(msgpack.encode(item)) for item in "abc")

    (run,) = agent.assign([assignment(1, 12, start=9, items=items, left=b"\x06")], now=0.0)

    assert (run.start, [msgpack.decode(item) for item in run.items]) == (10, ["b"])


def test_a_repeated_assignment_starts_nothing_twice():
    agent = leased(slots=2)
    agent.assign([assignment(1, 1)], now=0.0)

    assert agent.assign([assignment(1, 1)], now=0.1) == []
    agent.tasks_ended(0, 1, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x"]), now=0.2)
    agent.batch_ended(0, 1, now=0.2)
    assert agent.assign([assignment(1, 1)], now=0.3) == []
    assert agent.leases.held() == [1]


def test_a_crash_fails_only_the_running_task():
    agent = leased()
    (run,) = agent.assign([assignment(1, 200)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.1)
    (run,) = agent.batch_ended(0, run.number, now=0.1)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 2, results=[b"x", b"x"]), now=0.2)

    (again,) = agent.worker_died(
        0, run.number, 3, TaskEnd(Cause.CRASHED, error="worker was killed by SIGSEGV"), now=0.3
    )

    assert (again.start, again.stop) == (4, 9)
    assert reports(agent) == [("succeeded", 1, 0, 3), ("failed", 1, 3, 4)]


def test_the_run_time_of_a_task_that_crashed_its_worker_is_reported():
    """The option `backoff-reset` depends on it."""
    agent = leased()
    (run,) = agent.assign([assignment(1, 3)], now=0.0)
    agent.tick({0: (run.number, 0, 0.5)}, now=1.0)

    agent.worker_died(0, run.number, 0, TaskEnd(Cause.CRASHED, error="worker was killed by SIGSEGV"), now=3.5)

    failed = [report for report in agent.report_queue.take().reports if kind_of(report) == "failed"]
    assert [report.run_us for report in failed] == [3_000_000]


def test_a_task_fails_after_three_workers_have_died_before_they_started_it():
    agent = leased()
    (run,) = agent.assign([assignment(1, 1)], now=0.0)
    deaths = 0
    while run is not None:
        deaths += 1
        run = next(
            iter(agent.worker_died(0, run.number, None, TaskEnd(Cause.CRASHED, error="worker ended"), now=0.1)), None
        )

    assert deaths == 3
    assert [report.cause for report in agent.report_queue.unacknowledged()] == [Cause.NOT_STARTED]
    assert reports(agent) == [("failed", 1, 0, 1)]


def test_a_task_is_reported_as_started_after_it_has_run_for_a_while():
    agent = leased()
    (run,) = agent.assign([assignment(1, 1)], now=0.0)

    agent.tick({}, now=0.06)  # its worker is not ready yet
    agent.tick({0: (run.number, 0, 0.1)}, now=0.11)
    agent.tick({0: (run.number, 0, 0.1)}, now=0.14)
    assert reports(agent) == []
    agent.tick({0: (run.number, 0, 0.1)}, now=0.151)
    agent.tick({0: (run.number, 0, 0.1)}, now=0.3)
    assert reports(agent) == [("started", 1, 0, 1)]


def test_a_function_that_times_out_is_killed_and_the_rest_of_its_batch_runs():
    agent = leased()
    (run,) = agent.assign([assignment(1, 200, timeout_ms=500)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.1)
    (run,) = agent.batch_ended(0, run.number, now=0.1)

    assert agent.tick({0: (run.number, 1, 0.1)}, now=0.6) == [Skip(0, run.number), Kill(0)]
    (again,) = agent.worker_died(
        0, run.number, 1, TaskEnd(Cause.CRASHED, error="worker was killed by SIGKILL"), now=0.7
    )

    assert (again.start, again.stop) == (2, 9)
    failed = next(r for r in agent.report_queue.take().reports if kind_of(r) == "failed")
    assert failed.error == "timed out after 0.5 s"


def test_the_timeout_of_a_task_begins_when_its_worker_is_ready():
    agent = leased()
    (run,) = agent.assign([assignment(1, 1, timeout_ms=500)], now=0.0)

    assert agent.tick({}, now=0.6) == []
    assert 0.6 < agent.next_tick() < 0.7  # the agent checks whether to report it as started
    assert agent.tick({0: (run.number, 0, 0.62)}, now=0.65) == []
    assert agent.tick({0: (run.number, 0, 0.62)}, now=1.11) == []
    assert agent.tick({0: (run.number, 0, 0.62)}, now=1.12) == [Skip(0, run.number), Kill(0)]


def test_a_function_is_terminated_before_it_is_killed():
    agent = leased()
    (run,) = agent.assign([assignment(1, 200, timeout_ms=500, grace_ms=1_000)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.1)
    (run,) = agent.batch_ended(0, run.number, now=0.1)

    assert agent.tick({0: (run.number, 1, 0.1)}, now=0.6) == [Skip(0, run.number), Terminate(0, "timeout")]
    assert agent.tasks_ended(0, run.number, TaskEnd(Cause.STOPPED, 500_000), now=0.7) == []
    (again,) = agent.worker_died(
        0, run.number, 1, TaskEnd(Cause.CRASHED, error="worker ended with exit code 0"), now=0.7
    )

    assert (again.start, again.stop) == (2, 9)
    assert [r for r in reports(agent) if r[0] == "failed"] == [("failed", 1, 1, 2)]


STOPS = {
    "timeout": (lambda agent, run: agent.tick({0: (run.number, 3, 0.1)}, 0.6), "failed"),
    "canceled": (lambda agent, run: agent.revoke([1], 0.6), "canceled"),
    "drained": (lambda agent, run: agent.revoke([1], 0.6, "drained"), "canceled"),
    "preempted": (lambda agent, run: agent.revoke_tasks(1, [3], 0.6, "preempted"), "canceled"),
    "shutdown": (lambda agent, run: agent.release(0.6), "released"),
}


@pytest.mark.parametrize("raises", [False, True])
@pytest.mark.parametrize("reason", STOPS)
def test_a_stop_decides_the_outcome_of_the_running_task_but_not_of_those_that_had_ended(reason, raises):
    stop, kind = STOPS[reason]
    agent = leased()
    (run,) = agent.assign([assignment(1, 9, timeout_ms=500, grace_ms=1_000)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.1)
    (run,) = agent.batch_ended(0, run.number, now=0.1)
    agent.probes.count_ended = lambda *_: 2  # the outcomes of tasks 1 and 2 are on their way

    assert stop(agent, run)[-1] == Terminate(0, reason)
    assert agent.grace_left_s(0.6) == pytest.approx(1.0)
    if raises:
        agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x", b"x"]), now=0.7)
        agent.tasks_ended(
            0, run.number, TaskEnd(Cause.RAISED, 1, error="OSError: in the cleanup", final=True), now=0.7
        )
    else:
        agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x", b"x", b"partial"]), now=0.7)

    ends = [(kind_of(r), r.start, r.stop, r.error, r.final) for r in agent.report_queue.unacknowledged()]
    error = "timed out after 0.5 s" if reason == "timeout" else ""
    assert ends[0] == ("succeeded", 0, 3, "", False)
    assert ends[-1] == (kind, 3, 4, error, False)


@pytest.mark.parametrize(("has_exited", "kind"), [(True, "succeeded"), (False, "released")])
def test_exit_code_0_counts_only_if_the_command_had_exited_before_its_stop(has_exited, kind):
    agent = leased()
    (run,) = agent.assign([assignment(1, 1, work=COMMAND, grace_ms=1_000)], now=0.0)
    agent.probes.count_ended = lambda *_: int(has_exited)

    agent.release(now=1.0)
    agent.command_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, exit_code=0), now=1.1)

    assert reports(agent) == [(kind, 1, 0, 1)]


def test_a_command_is_terminated_before_it_is_killed():
    agent = leased()
    agent.assign([assignment(1, 1, work=COMMAND, grace_ms=1_000)], now=0.0)

    assert agent.revoke([1], now=1.0) == [Skip(0, 1), Terminate(0, "canceled")]
    assert agent.tick({}, now=1.9) == []
    assert agent.tick({}, now=2.0) == [Kill(0)]
    agent.command_ended(0, 1, TaskEnd(Cause.CRASHED, 0, error="killed by SIGKILL", exit_code=-9), now=2.1)
    assert reports(agent) == [("canceled", 1, 0, 1)]


def test_a_revoked_lease_does_not_continue_after_a_timeout():
    agent = leased()
    (run,) = agent.assign([assignment(1, 200, timeout_ms=500)], now=0.0)
    assert agent.tick({0: (run.number, 0, 0.0)}, now=0.5) == [Skip(0, run.number), Kill(0)]
    agent.revoke([1], now=0.6)

    assert agent.worker_died(0, run.number, 0, TaskEnd(Cause.CRASHED, error="killed"), now=0.7) == []
    assert reports(agent) == [("canceled", 1, 1, 200), ("failed", 1, 0, 1)]


def test_finished_tasks_of_a_revoked_batch_are_not_canceled():
    agent = leased()
    (run,) = agent.assign([assignment(1, 200)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.1)
    (run,) = agent.batch_ended(0, run.number, now=0.1)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"] * 3), now=0.1)

    agent.revoke([1], now=0.2)
    agent.batch_ended(0, run.number, now=0.3)

    assert reports(agent) == [("succeeded", 1, 0, 4), ("canceled", 1, 9, 200), ("canceled", 1, 4, 9)]


def test_single_tasks_are_revoked_and_the_others_of_their_batch_run():
    agent = leased()
    (run,) = agent.assign([assignment(1, 200, grace_ms=100)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.1)
    (run,) = agent.batch_ended(0, run.number, now=0.1)
    assert (run.start, run.stop) == (1, 9)

    assert agent.revoke_tasks(1, [0, 4, 20, 21, 300], now=0.2) == [Skip(0, run.number)], "4 is returned"
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"] * 2), now=0.2)
    (run,) = agent.batch_ended(0, run.number, now=0.3)

    assert (run.start, run.stop) == (3, 4)
    assert reports(agent) == [
        ("succeeded", 1, 0, 3),
        ("canceled", 1, 20, 22),
        ("canceled", 1, 4, 5),
    ]


def test_a_running_task_that_is_revoked_is_stopped_and_the_others_continue():
    agent = leased(slots=2)
    first, second = agent.assign([assignment(1, 2, grace_ms=100)], now=0.0)

    assert agent.revoke_tasks(1, [0], now=0.2) == [Skip(0, first.number), Terminate(0, "canceled")]
    assert agent.revoke_tasks(1, [0], now=0.2) == [], "the task is being stopped already"
    assert agent.revoke_tasks(7, [0], now=0.2) == [], "the lease is unknown"
    agent.tasks_ended(0, first.number, TaskEnd(Cause.STOPPED, 10), now=0.25)
    agent.worker_died(0, first.number, 1, TaskEnd(Cause.CRASHED), now=0.25)
    agent.tasks_ended(1, second.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.3)

    assert reports(agent) == [("canceled", 1, 0, 1), ("succeeded", 1, 1, 2)]


def test_the_batch_size_for_calls_of_a_function_does_not_depend_on_their_options():
    agent = leased()
    work = Python("", attached=True, functions=(b"f",))
    (run,) = agent.assign([assignment(1, 1, work=work)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 10, results=[b"x"]), now=0.1)
    agent.batch_ended(0, run.number, now=0.1)

    other = assignment(2, 20, work=work, grace_ms=1)
    (run,) = agent.assign([other], now=0.2)

    assert run.stop - run.start == 8


def test_a_drain_releases_tasks_that_have_not_started():
    agent = leased()
    (run,) = agent.assign([assignment(1, 5)], now=0.0)

    assert agent.drain(now=0.1) == [Skip(0, run.number)]
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.2)
    assert agent.batch_ended(0, run.number, now=0.2) == []
    assert reports(agent) == [("released", 1, 1, 5), ("succeeded", 1, 0, 1)]


def test_a_batch_of_reports_never_changes_and_is_kept_until_it_is_acknowledged():
    agent = leased(slots=2)
    agent.assign([assignment(1, 1), assignment(2, 1)], now=0.0)
    agent.tasks_ended(0, 1, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x"]), now=0.1)
    first = agent.report_queue.take()
    agent.tasks_ended(1, 2, TaskEnd(Cause.SUCCEEDED, 5, results=[b"y"]), now=0.1)
    second = agent.report_queue.take()

    assert list(agent.report_queue.in_flight.values()) == [first, second]
    agent.report_queue.acknowledge(first.seq)
    assert list(agent.report_queue.in_flight.values()) == [second]


def test_an_unhealthy_agent_releases_waiting_tasks_and_starts_none_until_it_is_healthy():
    agent = leased()
    agent.assign([assignment(1, 3)], now=0)
    run_slot, number = 0, 1

    assert agent.set_health("disk full", now=0.1) == [Skip(0, number)]
    agent.tasks_ended(run_slot, number, TaskEnd(Cause.SUCCEEDED, 10, results=[b"x"]), now=0.2)
    assert agent.batch_ended(run_slot, number, now=0.2) == []
    assert agent.assign([assignment(2, 1)], now=0.3) == []
    assert {(r.fence, r.start, r.stop, kind_of(r)) for r in agent.report_queue.take().reports} == {
        (1, 0, 1, "succeeded"), (1, 1, 3, "released"), (2, 0, 1, "released"),
    }  # fmt: skip

    agent.set_health("", now=0.4)
    (run,) = agent.assign([assignment(3, 1)], now=0.4)
    assert run.assignment.fence == 3


def test_a_task_that_waits_for_room_has_no_time_limit_and_the_backlog_of_its_project_is_released():
    agent = leased(until=100.0)
    backlog = [assignment(2, 1, project="full"), assignment(3, 1, project="other")]
    (run,) = agent.assign([assignment(1, 3, project="full", timeout_ms=1_000), *backlog], now=0.0)
    position = {0: (run.number, 0, 0.0)}

    (other,) = agent.block([(1, 0)], now=0.0, stalled={1})

    assert other.assignment.project == "other"
    assert reports(agent) == [("released", 1, 1, 3), ("released", 2, 0, 1)]
    assert agent.tick(position, now=50.0) == []
    agent.block([], now=50.0)
    assert agent.tick(position, now=50.9) == []
    assert agent.tick(position, now=51.0) == [Skip(0, run.number), Kill(0)]


def test_a_blocked_task_lets_another_batch_run_and_gives_up_the_rest_of_its_own():
    agent = leased()
    (run,) = agent.assign([assignment(1, 9)], now=0.0)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.1)
    (run,) = agent.batch_ended(0, run.number, now=0.1)
    assert (run.start, run.stop) == (1, 9)

    assert agent.block([(1, 1)], now=0.2) == [Skip(0, run.number)]
    assert agent.next_tick() < 0.21
    (other,) = agent.tick({0: (run.number, 1, 0.1)}, now=0.21)
    assert (other.slot, other.start, other.stop) == (1, 2, 9)

    assert agent.block([], now=0.3) == [], "the task continues, and both batches run to their end"
    agent.assign([assignment(2, 1)], now=0.4)
    agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now=0.5)
    assert agent.batch_ended(0, run.number, now=0.5) == [], "the agent has only one slot"
    agent.tasks_ended(1, other.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"] * 7), now=0.6)
    (last,) = agent.batch_ended(1, other.number, now=0.6)
    assert (last.slot, last.assignment.fence) == (0, 2)


# ---- random order


@dataclass
class World:
    """A model of slots that run batches. It carries out the agent's actions, as the runner and the supervisor do."""

    agent: Agent
    slots: int
    now: float = 0.0
    running: dict[int, Run] = field(default_factory=dict)
    progress: dict[int, int] = field(default_factory=dict)
    skipped: set[int] = field(default_factory=set)
    killed: set[int] = field(default_factory=set)
    terminated: set[int] = field(default_factory=set)  #: numbers of batches whose running task was terminated
    #: (fence, task) of the tasks that have returned in a batch that had been sent a signal
    stopped: set[tuple[int, int]] = field(default_factory=set)
    signaled: set[int] = field(default_factory=set)  #: numbers of batches that were terminated or killed
    all_dying: bool = False
    reported: dict[tuple[int, int, int], str] = field(default_factory=dict)
    incarnation: int = 0
    next_fence: int = 1
    assigned: dict[int, Assignment] = field(default_factory=dict)

    blocked: set[tuple[int, int]] = field(default_factory=set)  #: (fence, task) of tasks that wait for other jobs
    last: dict[int, int] = field(default_factory=dict)  #: number of a skipped batch → index after its last task

    def stop(self, run):
        return self.last.get(run.number, run.stop)

    def note_returns(self, run, count):
        """Let the next tasks of a batch return, even if they were stopped."""
        start = self.progress[run.slot]
        self.progress[run.slot] += count
        if run.number in self.signaled:
            self.stopped |= {(run.assignment.fence, index) for index in range(start, start + count)}

    def active(self):
        """Return the slots whose batches are not blocked."""
        return [
            slot
            for slot, run in self.running.items()
            if (run.assignment.fence, self.progress[slot]) not in self.blocked
        ]

    def positions(self):
        """Return the positions of the workers some time later: a worker that received a Skip starts no other task."""
        for slot, run in self.running.items():
            if run.number in self.skipped:
                self.last.setdefault(run.number, min(run.stop, self.progress[slot] + 1))
        return {slot: (run.number, self.progress[slot], self.now) for slot, run in self.running.items()}

    def do(self, actions):
        for action in actions:
            if isinstance(action, Terminate | Kill) and action.slot in self.running:
                self.signaled.add(self.running[action.slot].number)
            match action:
                case Run(slot, _, _, start, stop, _):
                    assert self.now < self.agent.executor_lease.until, "started without a lease"
                    assert not self.agent.executor_lease.has_lapsed, "started for an incarnation that has ended"
                    assert not self.agent.intake.problem, "started while unhealthy"
                    assert slot not in self.running, "two batches in a slot"
                    assert not self.all_dying
                    assert stop > start
                    self.running[slot] = action
                    self.progress[slot] = start
                    assert len(self.active()) <= self.slots
                case Skip(slot, number):
                    self.skipped.add(number)
                case Kill(slot):
                    self.killed.add(slot)
                case KillAll():
                    self.all_dying = True
                case Terminate(slot):
                    if slot in self.running:
                        self.terminated.add(self.running[slot].number)
        # the supervisor enforces the same deadline
        if self.now >= self.agent.executor_lease.until and not self.all_dying:
            assert self.agent.slots.busy == 0

    def take(self):
        while self.agent.report_queue.sendable:
            batch = self.agent.report_queue.take()
            for r in batch.reports:
                self.check(r)

    def check(self, r: PendingReport):
        if kind_of(r) == "started":
            return
        for index in range(r.start, r.stop):
            key = (self.incarnation, r.fence, index)
            assert key not in self.reported, f"{key} ended twice"
            self.reported[key] = kind_of(r)
            assert kind_of(r) != "succeeded" or (r.fence, index) not in self.stopped, f"{key} succeeded after a stop"
        if r.results is not None:
            assert kind_of(r) == "succeeded"
            assert len(r.results) == r.stop - r.start


KINDS = ("assign", "grant", "grant", "succeed", "succeed", "fail", "end", "die", "time", "repeat", "late", "register")
KINDS += ("revoke", "forget", "ack", "take", "expire", "killed")
KINDS += ("drain", "stop", "unhealthy", "healthy", "revoke-tasks", "block")
EVENTS = st.lists(
    st.tuples(
        st.sampled_from(KINDS),
        st.integers(0, 3),
        st.integers(0, 40),
    ),
    min_size=20,
    max_size=120,
)


@pytest.mark.hypothesis
@pytest.mark.parametrize("examples", [80, pytest.param(400, marks=pytest.mark.tier(2))])
def test_in_any_order_nothing_outlives_the_lease_or_survives_a_stop_and_each_end_is_reported_once(examples: int):
    check = given(EVENTS, st.integers(1, 3))(check_events)
    settings(max_examples=examples)(check)()


def check_events(events, slots):
    agent = Agent(slots)
    world = World(agent, slots)
    world.do(agent.grant(1.0, 0.0))
    for kind, slot, amount in events:
        slot = sorted(world.running)[slot % len(world.running)] if world.running else slot
        run = world.running.get(slot)
        world.now += 0.01
        now = world.now
        match kind:
            case "assign":
                work = COMMAND if amount % 5 == 0 else PYTHON
                grace_ms = (amount % 2) * 100
                new = assignment(
                    world.next_fence, 1 + amount, work=work, timeout_ms=(amount % 3) * 200, grace_ms=grace_ms
                )
                new = replace(new, allocation=max(0, amount % 7 - 4), tentative=amount > 30, priority=amount % 4 // 3)
                world.assigned[world.next_fence] = new
                world.next_fence += 1
                world.do(agent.assign([new], now))
            case "repeat" if world.assigned:
                known = [p for p in agent.leases.held() if p in world.assigned]
                world.do(agent.assign([world.assigned[p] for p in known], now))
            case "grant":
                world.do(agent.grant(now - 0.05 + amount / 20, now))
            case "succeed" if run and isinstance(run.assignment.spec.work, Python):
                count = min(amount, world.stop(run) - world.progress[slot])
                world.note_returns(run, count)
                world.do(
                    agent.tasks_ended(
                        slot, run.number, TaskEnd(Cause.SUCCEEDED, count * 10, results=[b"x"] * count), now
                    )
                )
            case "fail" if (
                run and isinstance(run.assignment.spec.work, Python) and world.progress[slot] < world.stop(run)
            ):
                world.progress[slot] += 1
                world.do(agent.tasks_ended(slot, run.number, TaskEnd(Cause.RAISED, 10, error="E"), now))
            case "end" if run:
                del world.running[slot]
                if isinstance(run.assignment.spec.work, Command):
                    world.note_returns(run, 1)
                    world.do(
                        agent.command_ended(
                            slot,
                            run.number,
                            TaskEnd(
                                Cause.RAISED if amount % 2 else Cause.SUCCEEDED,
                                1,
                                error="E" * (amount % 2),
                                exit_code=amount % 2,
                            ),
                            now,
                        )
                    )
                elif world.progress[slot] == run.stop or run.number in world.skipped:
                    world.do(agent.batch_ended(slot, run.number, now))
                else:
                    world.running[slot] = run
            case "die" if run:
                del world.running[slot]
                if isinstance(run.assignment.spec.work, Command):
                    world.do(
                        agent.command_ended(
                            slot, run.number, TaskEnd(Cause.CRASHED, 1, error="killed", exit_code=-9), now
                        )
                    )
                else:
                    at = world.progress[slot]
                    world.do(
                        agent.worker_died(
                            slot,
                            run.number,
                            at if amount % 2 and at < world.stop(run) else None,
                            TaskEnd(Cause.RAISED, error="E"),
                            now,
                        )
                    )
            case "stop" if (
                run
                and run.number in world.terminated
                and isinstance(run.assignment.spec.work, Python)
                and world.progress[slot] < world.stop(run)
            ):
                del world.running[slot]
                world.do(agent.tasks_ended(slot, run.number, TaskEnd(Cause.STOPPED, 10), now))
                if not world.all_dying:
                    world.do(
                        agent.worker_died(
                            slot, run.number, world.progress[slot], TaskEnd(Cause.RAISED, error="E"), now
                        )
                    )
            case "time":
                world.now += amount / 50
                world.do(agent.tick(world.positions(), world.now))
            case "block":
                known = [(r.assignment.fence, world.progress[s]) for s, r in world.running.items()]
                world.blocked = set(known[: amount % 4])
                world.do(agent.block(world.blocked, now))
            case "revoke":
                world.do(agent.revoke(list(world.assigned)[-1 - amount % 3 :], now))
            case "revoke-tasks" if world.assigned:
                fence = list(world.assigned)[-1 - amount % min(3, len(world.assigned))]
                world.do(agent.revoke_tasks(fence, range(amount % 7, amount), now))
            case "forget":
                known = agent.leases.held()[:1]
                world.do(agent.forget(known, now))
            case "ack":
                agent.report_queue.acknowledge(max(agent.report_queue.in_flight, default=0))
            case "take":
                world.take()
            case "unhealthy" if amount < 15:
                world.do(agent.set_health("disk full", now))
            case "healthy":
                world.do(agent.set_health("", now))
            case "drain" if amount < 5:
                world.do(agent.drain(now) if amount else agent.release(now))
            case "expire":
                world.do(agent.expire())
            case "killed" if world.all_dying:
                world.all_dying = False
                world.running.clear()
                world.do(agent.all_killed(now))
            case "register" if agent.executor_lease.has_lapsed and not world.all_dying:
                assert not world.running, "an agent registers only when nothing runs"
                agent.executor_lease.begin_incarnation()
                world.incarnation += 1
            case "late" if run:
                world.do(
                    agent.tasks_ended(slot, run.number - 1, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"]), now)
                )  # for an earlier batch
        check_indexes(agent)
        at = agent.next_tick()
        assert at is None or at <= agent.executor_lease.until
    world.take()
    # liveness: with a lease and working slots, all assigned tasks end
    world.now += 1
    if world.all_dying:
        world.all_dying = False
        world.running.clear()
        world.do(agent.all_killed(world.now))
    if agent.executor_lease.has_lapsed:
        agent.executor_lease.begin_incarnation()
        world.incarnation += 1
    if agent.intake.is_draining:
        world.do(agent.release(world.now))
    world.do(agent.grant(world.now + 1e6, world.now))
    if world.all_dying:
        world.all_dying = False
        world.running.clear()
        world.do(agent.all_killed(world.now))
        agent.executor_lease.begin_incarnation()
        world.incarnation += 1
        world.do(agent.grant(world.now + 1e6, world.now))
    while world.running:
        for slot, run in list(world.running.items()):
            del world.running[slot]
            if isinstance(run.assignment.spec.work, Command):
                world.do(agent.command_ended(slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, exit_code=0), world.now))
            else:
                count = world.stop(run) - world.progress[slot]
                world.note_returns(run, count)
                world.do(
                    agent.tasks_ended(
                        slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"x"] * count), world.now
                    )
                )
                world.do(agent.batch_ended(slot, run.number, world.now))
        world.take()
        agent.report_queue.acknowledge(1 << 60)
    for _ in range(3):  # two batches of reports were in flight, and there may be one more after them
        world.take()
        agent.report_queue.acknowledge(1 << 60)
    assert agent.leases.held() == []
    assert agent.slots.busy == 0


def test_a_long_lease_lets_tasks_continue_but_not_begin():
    agent = Agent(1)
    agent.grant(5.0, now=0.0, long_until=120.0)
    (run,) = agent.assign([assignment(1, 1), assignment(2, 1)], 4.0)

    agent.tasks_ended(run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b"1"]), 6.0)

    assert agent.batch_ended(run.slot, run.number, 6.0) == []
    assert reports(agent) == [("succeeded", 1, 0, 1)]
    assert [run.assignment.fence for run in agent.grant(12.0, now=7.0)] == [2]
