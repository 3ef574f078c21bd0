"""This release reads the logs and snapshots of all released formats, and has not changed those formats."""

import pytest

from tests.unit.golden.recording import DIRECTORY, Schema, read_histories
from tiflow.errors import FailedPrecondition
from tiflow.exec.worker.loading.functions import Functions
from tiflow.sched.actions.admin.cluster import raise_format
from tiflow.sched.entries import check_not_outdated
from tiflow.sched.machine import Machine
from tiflow.sched.state.cluster import FORMAT, FORMAT_MIN
from tiflow.sched.transaction import Transaction

RELEASED = sorted(int(path.name.split(".")[0].removeprefix("format-")) for path in DIRECTORY.glob("*.log.gz"))


def test_only_the_newest_format_may_lack_a_recording():
    assert RELEASED
    assert RELEASED in (list(range(1, FORMAT)), list(range(1, FORMAT + 1)))


@pytest.mark.parametrize("format", range(FORMAT_MIN, RELEASED[-1] + 1))
def test_the_fields_of_a_released_format_are_unchanged(format: int):
    """A new field or value needs `Since` and a higher `FORMAT`. No field may be removed, or get another default."""
    assert Schema(format).lines == (DIRECTORY / f"format-{format}.txt").read_text().splitlines()


@pytest.mark.parametrize("format", RELEASED)
def test_a_recorded_log_leads_to_the_state_in_its_snapshot(format: int):
    """Formats below `FORMAT_MIN` count too, because their rows remain in the logs and archives of clusters."""
    for history in read_histories(DIRECTORY / f"format-{format}.log.gz"):
        replayed, restored = Machine(), Machine()
        restored.restore(history.snapshot)
        for entry in history.entries[: history.revision]:
            assert replayed.apply(entry).bugs == []
        assert replayed.state.calls
        assert replayed.state.tables == restored.state.tables

        for entry in history.entries[history.revision :]:
            assert restored.apply(entry).bugs == []


def test_a_state_of_0_1_is_refused_until_the_previous_release_has_raised_its_format():
    machine = Machine()
    check_not_outdated(machine.state, "a new cluster")
    machine.restore(read_histories(DIRECTORY / "format-1.log.gz")[0].snapshot)
    state = machine.state
    assert machine.apply(Transaction(state, state.clock).finish())

    with pytest.raises(FailedPrecondition, match=r"data/master: has the data of tiflow 0.1 .* tiflow 0.2 first"):
        check_not_outdated(state, "data/master")

    transaction = Transaction(state, state.clock)
    transaction.run(raise_format, FORMAT_MIN)
    machine.apply(transaction.finish())
    check_not_outdated(state, "data/master")


@pytest.mark.parametrize(
    "name",
    [
        "tiflow.builtin:webhook",
        "tiflow.fake:count_ticks",
        "tiflow.python.discovery:describe_app",
        "tiflow.sdk.crashes:tiflow_report_crash",
    ],
)
def test_a_worker_finds_the_functions_of_tiflow_that_stored_jobs_name(name: str):
    """If one of them moves, add its old name to `_BUILT_IN` in tiflow/exec/worker/loading/functions.py."""
    assert callable(Functions()._find(name))
