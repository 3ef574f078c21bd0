"""The agent's decisions about calls that share a process."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.exec.agent.support import check_indexes
from tiflow.exec.agent.actions import Assignment, Cancel, Kill, Recall, Run, call_id
from tiflow.exec.agent.calls_per_worker import FINISH_S_MAX, Death
from tiflow.exec.agent.core import Agent
from tiflow.exec.ends import TaskEnd
from tiflow.spec.causes import Cause
from tiflow.spec.model import Python, TaskSpec


def calls(fence, count, worker="a", timeout_ms=0, attempt=1, **fields):
    spec = TaskSpec(Python("m:f"), count, timeout_ms=timeout_ms, grace_ms=1_000, calls_per_worker=9, **fields)
    return Assignment(fence, "job", fence, spec, 0, count, attempt, worker=worker)


def leased(slots):
    agent = Agent(slots)
    agent.grant(1e6, now=0.0)
    return agent


def ends(agent):
    return {one.fence: one.cause for one in agent.report_queue.unacknowledged()}


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_call_that_times_out_while_the_loop_is_blocked_fails_instead_of_running_twice(is_killed):
    agent = leased(1)
    victim, _ = agent.assign([calls(1, 1, timeout_ms=1_000), calls(2, 1)], now=0.0)
    call = call_id(victim.number, 0)
    assert agent.tick({}, now=1.0) == [Cancel(victim.slot, call, "timeout")]

    if is_killed:
        assert agent.tick({}, now=2.0) == [Kill(victim.slot)]
        agent.shared_worker_died(victim.slot, Death("killed"), now=2.1)
    else:
        agent.calls_ended(victim.slot, [(call, TaskEnd(Cause.SUCCEEDED, 1, results=[b"\xc0"]))], now=1.9)

    assert ends(agent)[1] == (Cause.HUNG if is_killed else Cause.TIMED_OUT)


@pytest.mark.parametrize(("ends_at", "cause"), [(0.4, Cause.SUCCEEDED), (0.6, Cause.RELEASED)])
def test_a_thread_may_finish_during_a_shutdown_but_not_after_its_timeout(ends_at, cause):
    agent = leased(1)
    (run,) = agent.assign([calls(1, 1, timeout_ms=500)], now=0.0)
    call = call_id(run.number, 0)
    agent.mark_threads(run.slot)
    agent.mark_begun(run.slot, call, now=0.0)
    assert agent.release(now=0.1) == [Cancel(run.slot, call, "shutdown")]

    second_stops = agent.tick({}, now=ends_at)
    agent.calls_ended(run.slot, [(call, TaskEnd(Cause.SUCCEEDED, 1, results=[b"\xc0"]))], now=ends_at)

    assert second_stops == ([] if cause is Cause.SUCCEEDED else [Cancel(run.slot, call, "timeout")])
    assert ends(agent)[1] is cause


def test_a_batch_that_begins_later_gets_a_timer_for_its_timeout():
    agent = leased(1)
    (run,) = agent.assign([calls(1, 1, timeout_ms=1_000)], now=0.0)
    call = call_id(run.number, 0)
    agent.mark_collected(run.slot, call)
    agent.tick({}, now=1.0)
    assert agent.next_tick() > 100

    agent.begin_batch(run.slot, [call], now=2.0)

    assert agent.next_tick() == 3


@pytest.mark.parametrize("has_threads", [False, True])
def test_a_batch_that_blocks_its_process_fails_no_call_that_has_arrived_behind_it(has_threads):
    agent = leased(1)
    (run,) = agent.assign([calls(1, 1, timeout_ms=3_000)], now=0.0)
    hanging = call_id(run.number, 0)
    if has_threads:
        agent.mark_threads(run.slot)
    agent.mark_collected(run.slot, hanging)
    agent.begin_batch(run.slot, [hanging], now=0.0)
    agent.assign([calls(2, 1, timeout_ms=1_000)], now=0.5)

    assert agent.tick({}, now=2.0) == []
    assert agent.tick({}, now=3.0) == [Cancel(run.slot, hanging, "timeout")]
    assert agent.tick({}, now=4.0) == [Kill(run.slot)]
    agent.shared_worker_died(run.slot, Death("killed"), now=4.1)
    assert ends(agent) == {1: Cause.HUNG}


def test_a_call_that_hangs_before_its_line_times_out_after_the_batch_ahead_of_it():
    agent = leased(1)
    (run,) = agent.assign([calls(1, 1)], now=0.0)
    first = call_id(run.number, 0)
    agent.mark_collected(run.slot, first)
    agent.begin_batch(run.slot, [first], now=0.0)
    (late,) = agent.assign([calls(2, 1, timeout_ms=1_000)], now=0.0)
    agent.calls_ended(run.slot, [(first, TaskEnd(Cause.SUCCEEDED, 1, results=[b"\xc0"]))], now=0.9)

    assert agent.tick({}, now=1.0) == []
    assert agent.tick({}, now=2.0) == [Cancel(run.slot, call_id(late.number, 0), "timeout")]


def test_a_shutdown_asks_only_for_the_calls_that_have_not_begun():
    agent = leased(1)
    (run,) = agent.assign([calls(1, 2)], now=0.0)
    agent.mark_begun(run.slot, call_id(run.number, 0), now=0.0)

    assert agent.drain(now=0.0) == [Recall(run.slot, call_id(run.number, 1))]
    agent.calls_ended(run.slot, (), now=0.0, refused=[call_id(run.number, 1)])
    assert ends(agent) == {1: Cause.GIVEN_BACK}


def test_calls_whose_process_keeps_dying_before_any_batch_run_alone_in_the_end():
    agent = leased(1)
    runs = agent.assign([calls(1, 4)], now=0.0)

    for _ in range(3):
        run = runs[0]
        agent.mark_collected(run.slot, call_id(run.number, 0))
        runs = agent.shared_worker_died(run.slot, Death("out of memory"), now=0.0)

    assert runs == []
    assert ends(agent) == {1: Cause.RUN_ALONE}


def test_a_transfer_protects_only_its_own_call_and_only_while_it_lasts():
    agent = leased(1)
    runs = agent.assign([calls(1, 1, timeout_ms=500), calls(2, 1, timeout_ms=500)], now=0.0)
    step, other = (call_id(run.number, 0) for run in runs)
    slot = runs[0].slot

    agent.mark_transfer(slot, step, is_active=True)
    assert agent.tick({}, now=60.0) == [Cancel(slot, other, "timeout")]
    agent.mark_transfer(slot, step, is_active=False)
    assert agent.tick({}, now=60.5) == [Cancel(slot, step, "timeout")]


def test_a_call_that_outlasts_its_grace_is_charged_and_repeats_no_other_call_forever():
    agent = leased(1)
    run, *_ = agent.assign([calls(1, 1, timeout_ms=1_000), calls(2, 1), calls(3, 1, attempt=3)], now=0.0)
    agent.tick({}, now=1.0)

    assert agent.tick({}, now=2.0) == [Kill(run.slot)]
    agent.shared_worker_died(run.slot, Death("killed"), now=2.1)
    assert ends(agent) == {1: Cause.HUNG, 2: Cause.RELEASED, 3: Cause.RUN_ALONE}


@pytest.mark.parametrize(
    ("has_threads", "neighbor", "kill_at"),
    [
        (True, {}, 2 + FINISH_S_MAX),
        (True, {"timeout_ms": 500_000}, 501),
        (False, {"timeout_ms": 500_000, "at_most_once": True}, 501),
        (True, {"at_most_once": True}, None),
    ],
)
def test_how_long_a_kill_waits_for_another_call(has_threads, neighbor, kill_at):
    agent = leased(1)
    run, _ = agent.assign([calls(1, 1, timeout_ms=1_000), calls(2, 1, **neighbor)], now=0.0)
    if has_threads:
        agent.mark_threads(run.slot)

    kills = (now for now in range(600) if Kill(run.slot) in agent.tick({}, now=now))

    assert next(kills, None) == kill_at
    assert agent.assign([calls(3, 1)], now=600.0) == []


def test_a_process_takes_no_calls_until_its_stopped_thread_has_ended():
    agent = leased(1)
    run, _ = agent.assign([calls(1, 1, timeout_ms=1_000), calls(2, 1)], now=0.0)
    agent.mark_threads(run.slot)
    agent.tick({}, now=1.0)
    assert agent.assign([calls(3, 1)], now=1.1) == []
    agent.tick({}, now=3.0)

    agent.calls_ended(run.slot, [(call_id(run.number, 0), TaskEnd(Cause.SUCCEEDED, 1, results=[b"late"]))], now=4.0)
    (started,) = agent.assign([calls(4, 1)], now=4.0)

    assert (started.slot, started.assignment.fence) == (run.slot, 4)
    assert ends(agent).items() >= {1: Cause.TIMED_OUT, 3: Cause.PROCESS_STOPPING}.items()
    assert agent.tick({}, now=600.0) == []


def test_no_call_outlives_the_lease():
    agent = leased(1)
    agent.assign([calls(1, 3)], now=0.0)
    agent.tick({}, now=1.0)

    assert agent.next_tick() == agent.executor_lease.until
    agent.tick({}, now=agent.executor_lease.until)
    assert (agent.executor_lease.is_killing, agent.slots.busy) == (True, 0)


EVENTS = ("assign", "assign", "end", "fail", "refuse", "die", "revoke", "revoke one", "tick", "drain")


@settings(max_examples=80, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(EVENTS), st.integers(0, 99)), max_size=40))
def test_each_call_is_reported_once_and_processes_never_exceed_the_slots(events):
    agent, now = leased(2), 0.0
    sizes: dict[int, int] = {}
    running: dict[int, list[int]] = {}
    stopped: set[int] = set()
    failures: dict[int, tuple[int, TaskEnd]] = {}  # as in the driver, a failed call ends with its failure

    def perform(actions):
        for action in actions:
            if isinstance(action, Cancel):
                stopped.add(action.call)
            if isinstance(action, Run):
                ids = [call_id(action.number, index) for index in range(action.start, action.stop)]
                running.setdefault(action.slot, []).extend(ids)
        assert agent.slots.busy == len(running) <= 2
        check_indexes(agent)

    def take(number):
        slot = sorted(running)[number % len(running)]
        call = running[slot].pop(number % len(running[slot]))
        if not running[slot]:
            del running[slot]
        return slot, call

    def end(number):
        slot, call = take(number)
        returned = (call, TaskEnd(Cause.SUCCEEDED, 1, results=[b"partial" if call in stopped else b"x"]))
        perform(agent.calls_ended(slot, [failures.get(call, returned)], now))

    for event, number in events:
        now += 0.3
        if event == "assign":
            sizes[len(sizes) + 1] = 1 + number % 4
            perform(agent.assign([calls(len(sizes), 1 + number % 4, "abc"[number % 3], number % 2 * 500)], now))
        elif event == "revoke":
            perform(agent.revoke([number % 5], now))
        elif event == "revoke one":
            perform(agent.revoke_tasks(number % 5, [number % 3], now))
        elif event == "tick":
            perform(agent.tick({}, now))
        elif event == "drain" and number < 20:
            perform(agent.drain(now))
        elif event == "end" and running:
            end(number)
        elif event == "fail" and running:
            slot = min(running)
            failure = failures[running[slot][0]] = (running[slot][0], TaskEnd(Cause.RAISED, 1, error="E"))
            perform(agent.calls_ended(slot, [], now, failures=[failure]))
        elif event == "refuse" and running:
            slot, call = take(number)
            perform(agent.calls_ended(slot, [], now, refused=[call]))
        elif event == "die" and running:
            slot, _ = running.popitem()
            perform(agent.shared_worker_died(slot, Death("worker ended"), now))
    while running:
        end(0)

    reports = agent.report_queue.unacknowledged()
    reported = Counter((one.fence, index) for one in reports for index in range(one.start, one.stop))
    assert reported == {(fence, index): 1 for fence, size in sizes.items() for index in range(size)}
    assert not agent.leases.assignments()
    assert not any(b"partial" in (one.results or ()) for one in reports), "a call has succeeded after its stop"


def test_the_threads_of_a_failed_call_get_its_grace_period():
    agent = leased(1)
    failed, _ = agent.assign([calls(1, 1), calls(2, 1)], now=0.0)
    agent.calls_ended(
        failed.slot, [], now=0.5, failures=[(call_id(failed.number, 0), TaskEnd(Cause.RAISED, 1, error="E"))]
    )

    assert agent.tick({}, now=1.4) == []
    assert agent.tick({}, now=1.5) == [Kill(failed.slot)]
    agent.shared_worker_died(failed.slot, Death("killed"), now=1.6)
    assert ends(agent) == {1: Cause.RAISED, 2: Cause.RELEASED}


def test_a_call_that_had_failed_before_its_stop_keeps_its_failure():
    agent = leased(1)
    runs = agent.assign([calls(1, 1), calls(2, 1)], now=0.0)
    early, late = ((call_id(run.number, 0), TaskEnd(Cause.RAISED, 1, error="E")) for run in runs)
    agent.calls_ended(runs[0].slot, [], now=0.5, failures=[early])

    agent.release(now=1.0)
    agent.calls_ended(runs[0].slot, [early, late], now=1.1, failures=[late])

    assert ends(agent) == {1: Cause.RAISED, 2: Cause.RELEASED}
