"""The events of executors are validated before they enter the log."""

import pytest
from msgspec.msgpack import encode

from tests.unit.sched.support import Cluster
from tiflow.master.admission import admission, starting
from tiflow.master.executors.task_events import _success, record_event
from tiflow.master.translation.outcomes import decode_result
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.state.calls import Code
from tiflow.spec.causes import Cause
from tiflow.spec.model import AMOUNT_MAX, ERROR_CHARS_MAX, Command, JobSpec, TaskSpec, decode_results


def test_large_values_of_an_event_are_truncated():
    cluster, most = Cluster(), (1 << 64) - 1
    executor = cluster.join()
    admitted = admission.admit(JobSpec("job", TaskSpec(Command(("false",)))), "ada")
    uid = cluster.run(starting.start, admitted, Token("client", 1, cluster.now_ms)).uid
    event = pb.TaskEvent(
        fence=cluster[uid].lease.fence,
        stop=1,
        cause=Cause.RAISED,
        exit_code=1,
        error="x" * 9_000,
        cpu_us=most,
        memory_bytes=most,
    )

    cluster.run(record_event, executor=executor.uid, incarnation=executor.incarnation, event=event)

    (attempt,), outcome = cluster[uid].attempts, cluster[uid].outcome
    assert (outcome.code, len(outcome.message)) == (Code.RAISED, ERROR_CHARS_MAX)
    assert (attempt.cpu_us, attempt.memory_bytes) == (AMOUNT_MAX, AMOUNT_MAX)


@pytest.mark.parametrize(
    ("results", "error"),
    [
        (b"\xc1", "0 results for 2 tasks"),
        (b"\x92\xc1", "malformed"),
        (b"\x92" + b"\x91" * 100_000, "Expected `array` of at least length 2"),
        (encode([b"", b"", b""]), "3 results for 2 tasks"),
        (encode([b"", bytes(257)]), "length <= 256"),
        (encode([b"", [1 << 60, "0" * 64]]), "<= 9007199254740992"),
        (encode([b"", [1, "0" * 64, "x" * 2_001]]), "length <= 2000"),
        (encode([b"\xc0", b"\xc0"]), ""),
        (encode([b"", [1_000, "0" * 64]]), ""),
    ],
)
def test_tasks_with_unreadable_results_have_failed(results, error):
    received = pb.TaskEvent(fence=1, start=4, stop=6, cause=Cause.SUCCEEDED, results=results)

    outcome = _success(received, 2)

    assert outcome.code == (Code.EXECUTOR_FAULT if error else Code.SUCCEEDED)
    assert tuple(map(decode_result, outcome.values)) == (() if error else tuple(decode_results(results)))
    assert error in outcome.message
