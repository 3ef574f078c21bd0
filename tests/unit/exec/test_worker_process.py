"""The agent does not trust the memory that it shares with a worker process."""

from unittest.mock import MagicMock

from tiflow.exec.run.worker_process import WorkerProcess


def test_a_position_that_changes_all_the_time_does_not_hang_the_agent():
    process = MagicMock()
    process._words.__getitem__.side_effect = range(1_000)  # raises StopIteration after that

    assert WorkerProcess.position(process) is None
