"""The events of executors are validated before they enter the log."""

import pytest
from msgspec.msgpack import encode

from tiflow.master.sessions.task_events import task_event
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.model import AMOUNT_MAX, ERROR_CHARS_MAX


def test_large_values_of_an_event_are_truncated():
    most = (1 << 64) - 1
    received = pb.TaskEvent(
        placement=1, start=2, stop=3, kind="failed", error="x" * 9_000, cpu_us=most, memory_bytes=most
    )

    event = task_event(received)

    assert (event.placement, event.start, event.stop, event.kind) == (1, 2, 3, "failed")
    assert (len(event.error), event.cpu_us, event.memory_bytes) == (ERROR_CHARS_MAX, AMOUNT_MAX, AMOUNT_MAX)


@pytest.mark.parametrize(
    ("results", "error"),
    [
        (b"\xc1", "malformed"),
        (b"\x91" * 100_000, "Expected `array` of at least length 2"),
        (encode([b"", b"", b""]), "3 results for 2 tasks"),
        (encode([b"", bytes(257)]), "length <= 256"),
        (encode([b"", [1 << 60, "0" * 64]]), "<= 9007199254740992"),
        (encode([b"", [1, "0" * 64, "x" * 2_001]]), "length <= 2000"),
        (encode([b"\xc0", b"\xc0"]), ""),
        (encode([b"", [1_000, "0" * 64]]), ""),
    ],
)
def test_tasks_with_unreadable_results_have_failed(results, error):
    received = pb.TaskEvent(placement=1, start=4, stop=6, kind="succeeded", results=results)

    event = task_event(received)

    assert (event.start, event.stop, event.kind) == (4, 6, "failed" if error else "succeeded")
    assert event.results == (b"" if error else results)
    assert error in event.error
