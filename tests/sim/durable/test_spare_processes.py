"""Real replays in spare processes. Simulated tasks take no time, so the test denies slots to woken workflows."""

from collections import Counter

import pytest

from tests.sim.durable.schedule import run
from tiflow.replay.history import WorkflowHistory
from tiflow.replay.replay import Replay
from tiflow.sched.actions.busy import spare_quantum
from tiflow.sched.plan import fit, spare_processes
from tiflow.sched.plan.obstacles import Obstacle, Reason


@pytest.mark.tier(2)
def test_functions_in_spare_processes_run_no_steps_and_violate_no_invariant(monkeypatch: pytest.MonkeyPatch):
    counts = Counter()
    perform, wait_for_slot, room_on = Replay._perform, WorkflowHistory.wait_for_slot, fit.room_on

    def deny_slot(state, conditions, load, demand, shunned):
        if demand.call.spare_at_ms and not spare_processes.needs_more_than_a_process(state, demand.call):
            return Obstacle(Reason.SLOTS)
        return room_on(state, conditions, load, demand, shunned)

    def count_step(replay: Replay, *step):
        counts["steps in a spare process"] += replay._process.allocation.is_spare and replay.history.crash is None
        return perform(replay, *step)

    def count_wait(history: WorkflowHistory, number: int):
        counts["waits for a slot"] += 1
        wait_for_slot(history, number)

    monkeypatch.setattr(spare_quantum, "SLOT_WAIT_MS", 0)
    monkeypatch.setattr(fit, "room_on", deny_slot)
    monkeypatch.setattr(Replay, "_perform", count_step)
    monkeypatch.setattr(WorkflowHistory, "wait_for_slot", count_wait)
    for seed in range(4):
        run(seed)

    assert counts["waits for a slot"]
    assert not counts["steps in a spare process"]
