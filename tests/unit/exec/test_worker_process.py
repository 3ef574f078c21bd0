"""The memory that the agent shares with a worker process, and what that process measures."""

from unittest.mock import MagicMock

from tiflow.exec.run.worker_process import WorkerProcess
from tiflow.exec.worker.lifetime import Lifetime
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


def test_each_function_may_import_modules_and_load_a_model_later_but_must_not_go_on_growing():
    lifetime = Lifetime(100, growth_bytes_max=50)

    for function, resident_bytes in [("a", 300), ("b", 600), ("a", 610), ("a", 2_000), ("b", 4_000), ("b", 4_040)]:
        lifetime.measure(function, resident_bytes, is_idle=True)
        assert not lifetime.is_leaking

    lifetime.measure("a", 4_041, is_idle=True)
    assert lifetime.is_leaking


def test_the_memory_of_running_calls_is_suspected_only_once():
    lifetime = Lifetime(100, growth_bytes_max=50)
    lifetime.measure("a", 100, is_idle=True)

    for is_suspected in (True, False):
        for resident_bytes in (130, 160, 190, 150):
            lifetime.measure("a", resident_bytes, is_idle=False)
        assert lifetime.is_leaking == is_suspected
        lifetime.measure("a", 100, is_idle=True)
        assert not lifetime.is_leaking
