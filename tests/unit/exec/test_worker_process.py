"""The memory that the agent shares with a worker process, and what that process measures."""

from unittest.mock import MagicMock

from tiflow.exec.run.worker_process import WorkerProcess
from tiflow.exec.worker.resources import Meter


def test_a_position_that_changes_all_the_time_does_not_hang_the_agent():
    process = MagicMock()
    process._words.__getitem__.side_effect = range(1_000)  # raises StopIteration after that

    assert WorkerProcess.position(process) is None


def test_the_resident_memory_is_read_again_once_it_has_grown():
    meter = Meter()
    before_bytes = meter.resident_bytes()

    data = b"x" * (64 << 20)

    assert meter.resident_bytes() - before_bytes > len(data) // 2
