"""Log entries and snapshots, and what a bug or an oversized request can do to them."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched import invariants
from tests.unit.sched.support import Cluster
from tiflow.errors import Internal, ResourceExhausted
from tiflow.raft.storage.wal import ENTRY_BYTES_MAX
from tiflow.sched import entries
from tiflow.sched.actions import cancel_and_pause, settling, timers_and_chores
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.leader import BUG_PAUSE_MS, SchedulerLeader
from tiflow.sched.machine import Machine
from tiflow.sched.plan.planner import Planner
from tiflow.sched.state.calls import Call, Phase
from tiflow.sched.state.index import Index, Timer
from tiflow.sched.state.state import State


def unchecked() -> Cluster:
    """Return a cluster that tolerates bugs. Call `assert_consistent` at the end."""
    cluster = Cluster(checks=False)
    cluster.join(slots=9)
    cluster.function()
    return cluster


def assert_consistent(cluster: Cluster) -> None:
    follower = Machine()
    for entry in cluster.entries:
        follower.apply(entry)
    assert invariants.rows_of(follower.state) == invariants.rows_of(cluster.state)
    assert invariants.index_of(follower.state.index) == invariants.index_of(cluster.state.index)
    invariants.check(cluster.state)


def failing_for(function: Callable[..., Any], is_affected: Callable[..., bool]) -> Callable[..., Any]:
    def with_bug(*arguments: Any) -> Any:
        result = function(*arguments)
        if is_affected(*arguments):
            raise ZeroDivisionError
        return result

    return with_bug


def is_poisoned(call: Call) -> bool:
    return call.request.id == "poisoned"


@pytest.mark.parametrize(
    "damage",
    [
        lambda call: 1 / 0,
        lambda call: replace(call, priority="high"),
        lambda call: replace(call, attempt=1 << 70),
        lambda call: replace(call, retry_token="\ud800"),
        lambda call: replace(call, attempts=None),
        lambda call: replace(call, holds=(None,)),
    ],
    ids=["exception", "type", "overflow", "surrogate", "undecodable", "index"],
)
def test_a_bug_in_an_action_fails_only_its_own_request(damage: Callable[[Call], Call]) -> None:
    cluster = unchecked()
    before, start, after = (cluster.starting(id=name) for name in ("before", "poisoned", "after"))

    def action(state: State) -> None:
        state.calls.put(damage(state.calls[start(state).uid]))

    replies = cluster.commit(before, action, after)

    assert [type(reply.error) for reply in replies] == [type(None), Internal, type(None)]
    assert [call.request.id for call in cluster.running()] == ["before", "after"]
    assert_consistent(cluster)


@pytest.mark.parametrize("duty", ["timer", "chore"])
def test_a_duty_with_a_bug_holds_up_no_other_and_is_tried_again(duty: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = unchecked()
    sources = [cluster.start(id=name, delay_ms=10) for name in ("poisoned", "sound")]
    dependents = [cluster.start("f", InputSource(source)) for source in sources]
    with_bug = partial(failing_for, is_affected=lambda state, uid: is_poisoned(state.calls[uid]))
    if duty == "timer":
        monkeypatch.setitem(
            timers_and_chores.TIMER_HANDLERS, Timer.DELAY, with_bug(timers_and_chores.TIMER_HANDLERS[Timer.DELAY])
        )
    else:
        monkeypatch.setattr(settling, "settle", with_bug(settling.settle))

    cluster.advance(10)
    cluster.drain_work()
    assert [cluster[uid].phase for uid in dependents] == [Phase.AWAITING_INPUTS, Phase.SUCCEEDED]

    monkeypatch.undo()
    cluster.advance(BUG_PAUSE_MS)
    cluster.drain_work()
    assert cluster[dependents[0]].phase is Phase.SUCCEEDED
    assert_consistent(cluster)


def test_users_can_cancel_a_call_that_makes_the_planner_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = unchecked()

    def plan(planner: Planner, transaction: Any, plan: Any = Planner.plan) -> None:
        if any(is_poisoned(call) and call.outcome is None for call in cluster.state.calls.values()):
            raise ZeroDivisionError
        plan(planner, transaction)

    monkeypatch.setattr(Planner, "plan", plan)
    cluster.start(id="poisoned")
    uid = cluster.start()
    cluster.run(cancel_and_pause.cancel, "poisoned")
    cluster.advance(BUG_PAUSE_MS)

    assert cluster[uid].phase is Phase.RUNNING
    assert_consistent(cluster)


def test_a_master_whose_index_has_a_bug_still_stores_every_row(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = unchecked()
    cluster.start(id="poisoned")
    cluster.start(id="sound")
    with_bug = failing_for(Index._count_phase, lambda index, call, sign: is_poisoned(call))
    monkeypatch.setattr(Index, "_count_phase", with_bug)

    follower, restored = Machine(), Machine()
    bugs = [bug for entry in cluster.entries for bug in follower.apply(entry).bugs]
    restored.restore(b"".join(cluster.machine.snapshot()))

    assert len(bugs) == 1
    for machine in (follower, restored):
        assert invariants.rows_of(machine.state) == invariants.rows_of(cluster.state)
        assert "sound" in machine.state.index.jobs


def test_an_entry_has_no_effect_before_its_commit_nor_after_another_entry() -> None:
    cluster = unchecked()
    before = invariants.rows_of(cluster.state)
    deposed = SchedulerLeader(cluster.state, cluster.conditions)
    stale = deposed.next_entry(cluster.clock, deque([cluster.starting(id="stale")])).entry
    assert invariants.rows_of(cluster.state) == before
    cluster.start(id="committed")

    assert cluster.machine.apply(stale) is None
    assert cluster.machine.apply(cluster.entries[-1]) is None
    assert list(cluster.state.index.jobs) == ["committed"]
    with pytest.raises(entries.UnreadableEntry):
        cluster.machine.apply(stale[:-1])


def test_the_leader_decodes_its_own_rows_once_and_never_mistakes_other_rows_for_them() -> None:
    cluster = unchecked()
    leader = SchedulerLeader(cluster.state, cluster.conditions)
    committed = leader.next_entry(cluster.clock, deque([cluster.starting(id="committed")])).entry
    leader.next_entry(cluster.clock, deque([cluster.starting(id="dropped")]))
    cluster.machine.apply(committed)
    assert list(cluster.state.index.jobs) == ["committed"]

    own = leader.next_entry(cluster.clock, deque([cluster.starting(id="own")])).entry
    cluster.state.calls._decode = None
    cluster.machine.apply(own)
    assert list(cluster.state.index.jobs) == ["committed", "own"]


def test_a_master_stops_rather_than_skip_a_field_that_it_does_not_know() -> None:
    cluster = unchecked()
    cluster.report(cluster.start())
    *earlier, report = cluster.entries
    follower = Machine()
    for entry in earlier:
        follower.apply(entry)

    with pytest.raises(entries.UnreadableEntry):
        follower.apply(report.replace(b"archive_at_ms", b"unknown_field"))


def test_a_snapshot_has_the_state_of_its_beginning_in_the_same_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entries, "SLICE_BYTES", 1)
    cluster = unchecked()
    cluster.commit(*(cluster.starting() for _ in range(120)))
    captured, applied = invariants.rows_of(cluster.state), len(cluster.entries)
    slices = []
    for data in cluster.machine.snapshot():
        slices.append(data)
        cluster.commit(cluster.starting(), *map(cluster.reporting, cluster.running()))

    restored = Machine()
    restored.restore(b"".join(slices))
    assert invariants.rows_of(restored.state) == captured
    assert list(restored.state.calls) == list(captured["calls"])
    for entry in cluster.entries[applied:]:
        restored.apply(entry)
    with pytest.raises(entries.UnreadableEntry):
        restored.restore(b"".join(slices)[:-1])
    assert invariants.rows_of(restored.state) == invariants.rows_of(cluster.state)


def test_no_entry_is_too_large_for_raft_and_only_a_request_that_can_never_fit_is_refused() -> None:
    cluster = unchecked()
    sizes_kib = [1_900, 7_000, 9_000, 1, 7_000]

    replies = cluster.commit(*(cluster.starting(arguments=bytes(size << 10)) for size in sizes_kib))

    assert [isinstance(reply.error, ResourceExhausted) for reply in replies] == [False, False, True, False, False]
    assert len(cluster.running()) == 4
    assert max(map(len, cluster.entries)) <= ENTRY_BYTES_MAX


def test_grants_can_be_paused_while_requests_continue() -> None:
    cluster = Cluster()
    cluster.function()
    cluster.join()
    cluster.leader.set_granting(False)
    uid = cluster.start()
    assert cluster[uid].phase is Phase.QUEUED

    cluster.leader.set_granting(True)
    cluster.settle()

    assert cluster.state.index.fences == {cluster[uid].lease.fence: uid}


def test_no_timer_of_the_wall_clock_fires_while_that_clock_is_not_trusted() -> None:
    cluster, is_trusted = Cluster(), False
    cluster.leader = SchedulerLeader(cluster.state, cluster.conditions, lambda: is_trusted)
    cluster.function()
    uid = cluster.start(delay_ms=1_000)
    cluster.advance(2_000)
    assert cluster[uid].phase is Phase.DELAYED

    is_trusted = True
    cluster.advance(1)

    assert cluster[uid].phase is Phase.QUEUED
