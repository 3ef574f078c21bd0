"""What a worker process measures, and when it asks to be replaced."""

import pytest

from tiflow.exec.worker.recycling import Lifetime
from tiflow.exec.worker.surroundings.resources import Meter


def test_the_resident_memory_is_read_again_once_it_has_grown():
    meter = Meter()
    before_bytes = meter.resident_bytes()

    assert before_bytes < 16 << 20  # what the process had before is shared with its parent

    data = b"x" * (64 << 20)

    assert meter.resident_bytes() - before_bytes > len(data) // 2


@pytest.mark.parametrize(
    ("calls", "reason"),  # the function, and the resident, reserved and spare MiB
    [
        ([("a", 600, 0, 9_000), ("a", 1_200, 0, 9_000), ("a", 1_800, 0, 9_000), ("a", 1_800, 0, 0)], "is short"),
        ([("a", 50, 100, 9_000), ("a", 99, 100, 0), ("a", 101, 100, 9_000)], "reserve only 100 MiB"),
        ([("app", 300, 100, 0), ("app", 310, 100, 0), ("model", 900, 100, 0), ("app", 905, 100, 0)], ""),
        ([("a", 600, 0, 9_000), ("a", 1_200, 0, 9_000), ("b", 1_210, 50, 9_000), ("b", 1_220, 50, 9_000)], ""),
        ([("a", 100, 900, 9_000), ("a", 800, 900, 9_000), ("b", 810, 50, 9_000), ("b", 820, 50, 9_000)], ""),
    ],
)
def test_a_process_is_replaced_only_if_it_is_too_large_and_a_new_one_would_be_smaller(calls, reason):
    lifetime = Lifetime(100)

    *earlier, last = (
        lifetime.measure(function, *(mib << 20 for mib in sizes), is_idle=True) for function, *sizes in calls
    )

    assert not any(earlier)
    assert reason in last
    assert lifetime.is_too_large == bool(reason)


def test_the_memory_of_running_calls_is_suspected_only_once():
    lifetime = Lifetime(100)
    lifetime.measure("a", 100 << 20, 150 << 20, 0, is_idle=True)

    for is_suspected in (True, False):
        for resident_mib in (130, 160, 170, 150):
            lifetime.measure("a", resident_mib << 20, 150 << 20, 0, is_idle=False)
        assert lifetime.is_too_large == is_suspected
        lifetime.measure("a", 100 << 20, 150 << 20, 0, is_idle=True)
        assert not lifetime.is_too_large
