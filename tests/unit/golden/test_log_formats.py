"""This release reads the logs and snapshots of all released formats, and has not changed those formats."""

import pytest

from tests.unit.golden.recording import DIRECTORY, Schema, read_histories
from tiflow.compat.rows import REMOVED
from tiflow.exec.worker.loading.functions import Functions
from tiflow.sched.machine import Machine
from tiflow.sched.state.cluster import FORMAT, FORMAT_MIN
from tiflow.sched.transaction import Transaction

RELEASED = sorted(int(path.name.split(".")[0].removeprefix("format-")) for path in DIRECTORY.glob("*.log.gz"))


def test_only_the_newest_format_may_lack_a_recording():
    assert RELEASED
    assert RELEASED in (list(range(1, FORMAT)), list(range(1, FORMAT + 1)))


@pytest.mark.parametrize("format", range(FORMAT_MIN, RELEASED[-1] + 1))
def test_the_fields_of_a_released_format_are_unchanged(format: int):
    """A new field or value needs `Since` and a higher `FORMAT`. No field may get another default, and a removed field
    must be listed in `tiflow.compat.rows`."""
    removed = {".".join((table, *path)) for table, paths in REMOVED.items() for path in paths}
    released = (DIRECTORY / f"format-{format}.txt").read_text().splitlines()

    assert Schema(format).lines == [line for line in released if line.split()[0] not in removed]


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


@pytest.mark.parametrize("format", range(1, FORMAT_MIN))
def test_the_first_entry_raises_an_older_format(format: int):
    machine = Machine()
    machine.restore(read_histories(DIRECTORY / f"format-{format}.log.gz")[0].snapshot)

    machine.apply(Transaction(machine.state, machine.state.clock).finish())

    assert machine.state.cluster_row.format == FORMAT_MIN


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
    """If one of them moves, add its old name to `FUNCTIONS` in tiflow/compat/pickled_names.py."""
    assert callable(Functions()._find(name))
