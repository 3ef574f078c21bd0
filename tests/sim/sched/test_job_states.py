"""The table of job states in the docs lists every change that an action makes in a simulation."""

import re
from pathlib import Path

import pytest

from tests.sim.sched.schedule import run
from tests.sim.sched.world import ACTIVITIES
from tiflow.master.views.jobs import job_state
from tiflow.sched.state.state import State
from tiflow.sched.transaction import Transaction

PAGE = Path(__file__).parents[3] / "docs/concepts/jobs.md"


def documented_changes() -> set[tuple[str, str]]:
    section = PAGE.read_text().partition("## The states of a job")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", section, re.MULTILINE)
    return {(old, new) for old, cell in rows for new in re.findall(r"\w+", cell)}


def job_states(state: State) -> dict[int, str]:
    return {uid: job_state(state, call) for uid, call in state.calls.items() if call.request.id}


def test_jobs_change_their_states_only_as_documented(monkeypatch: pytest.MonkeyPatch):
    changes = set()
    run_action = Transaction.run

    def run_and_compare(transaction: Transaction, *arguments):
        before = job_states(transaction.state)
        reply = run_action(transaction, *arguments)
        after = job_states(transaction.state)
        changes.update((old, after[uid]) for uid, old in before.items() if after.get(uid, old) != old)
        return reply

    monkeypatch.setattr(Transaction, "run", run_and_compare)

    run(0, changes={"activities": tuple(ACTIVITIES), "activity_rate": 0.1}, steps=600)

    assert len(changes) >= 6
    assert changes - documented_changes() == set()
