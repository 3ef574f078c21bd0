"""The report spool keeps the reports that the leader may not have received."""

from hypothesis import given, settings
from hypothesis import strategies as st

from tiflow.exec.agent.report_queue import PendingReport, ReportQueue
from tiflow.exec.ends import TaskEnd
from tiflow.exec.reports import spool
from tiflow.exec.reports.spool import ReportSpool
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.causes import Cause
from tiflow.spec.model import KeptResult

HELLO = pb.Hello(uid="u", boot_id="b", incarnation=7, cluster_id="c", gone=True)


def ends(batches):
    """Return (fence, index) of all tasks that have events in the batches."""
    return {(e.fence, i) for batch in batches for e in batch.events for i in range(e.start, e.stop)}


def unacknowledged(queue):
    return {(r.fence, i) for r in queue.unacknowledged() for i in range(r.start, r.stop)}


@settings(max_examples=60, deadline=None)
@given(
    steps=st.lists(
        st.sampled_from(["succeed", "succeed", "fail", "start", "keep", "take", "acknowledge"]), max_size=60
    ),
    compact_bytes=st.sampled_from([100, 1 << 20]),
)
def test_reports_that_are_not_acknowledged_can_be_read_at_any_time(tmp_path_factory, steps, compact_bytes):
    path = str(tmp_path_factory.mktemp("spool") / "spool")
    queue, kept, at = ReportQueue(), ReportSpool(path), {1: 0, 2: 0}
    kept.begin(HELLO)
    kept.compact_bytes = compact_bytes

    for number, step in enumerate(steps):
        fence = 1 + number % 2
        match step:
            case "succeed":
                queue.ended(
                    fence,
                    at[fence],
                    at[fence] + 2,
                    TaskEnd(Cause.SUCCEEDED, 5, results=[b"x", KeptResult(10, "sha")]),
                )
                at[fence] += 2
            case "fail":
                queue.ended(fence, at[fence], at[fence] + 1, TaskEnd(Cause.RAISED, error="no"))
                at[fence] += 1
            case "start":
                queue.started(fence, at[fence], at[fence] + 1)
            case "keep":
                kept.keep(queue)
            case "take" if queue.sendable:
                kept.keep(queue)
                queue.take()
            case "acknowledge" if queue.in_flight:
                queue.acknowledge(min(queue.in_flight))
                kept.trim(queue)
    kept.keep(queue)

    hello, batches = spool.read(path)
    assert hello == HELLO
    assert unacknowledged(queue) <= ends(batches)
    assert ends(batches) <= {(fence, i) for fence, stop in at.items() for i in range(stop)}


def test_a_torn_or_damaged_tail_is_ignored(tmp_path):
    path = tmp_path / "spool"
    queue, kept = ReportQueue(), ReportSpool(str(path))
    kept.begin(HELLO)
    sizes = [path.stat().st_size]
    for index in range(3):
        queue.ended(1, index, index + 1, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x"]))
        kept.keep(queue)
        sizes.append(path.stat().st_size)
    data = path.read_bytes()

    for length in range(len(data) + 1):
        for tail in (b"", b"\0" * 9, b"\xff" * 9):
            damaged = data[:length] + tail
            path.write_bytes(damaged)
            hello, batches = spool.read(str(path))
            whole = sum(damaged[:size] == data[:size] for size in sizes)  # a record may end with zeros
            assert (hello == HELLO) == (whole > 0)
            assert ends(batches) == {(1, index) for index in range(whole - 1)}


def test_records_of_another_version_that_cannot_be_read_are_ignored(tmp_path):
    path = tmp_path / "spool"
    queue, kept = ReportQueue(), ReportSpool(str(path))
    kept.begin(HELLO)
    queue.ended(1, 0, 1, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x"]))
    kept.keep(queue)
    good = path.read_bytes()

    path.write_bytes(good + spool._record(b"\x93\xff\xff\xff"))
    assert ends(spool.read(str(path))[1]) == {(1, 0)}
    ranges = ((1, 1 << 40, 5), (1, 1, 2), (-1, 1, 2))
    (record,) = spool._records([PendingReport(*one, Cause.RAISED) for one in ranges])
    (other,) = spool._bodies(record)
    path.write_bytes(good + spool._record(other) + spool._record(other.replace(b"failed", b"\xff" * 6)))
    assert ends(spool.read(str(path))[1]) == {(1, 0), (1, 1)}
    path.write_bytes(spool._record(b"\xff\xff\xff") + good)
    assert spool.read(str(path)) == (None, [])


def test_acknowledged_reports_do_not_make_the_spool_grow(tmp_path):
    path = tmp_path / "spool"
    queue, kept = ReportQueue(), ReportSpool(str(path))
    kept.begin(HELLO)

    for index in range(3_000):
        queue.ended(index, 0, 4, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x" * 256] * 4))
        kept.keep(queue)
        if queue.sendable:
            queue.acknowledge(queue.take().seq)
            kept.trim(queue)
        assert path.stat().st_size < 2 * kept.compact_bytes

    kept.remove()
    assert spool.read(str(path)) == (None, [])


def test_a_failed_write_raises_nothing_and_is_retried(tmp_path):
    path = tmp_path / "gone" / "spool"
    queue, kept = ReportQueue(), ReportSpool(str(path))
    kept.begin(HELLO)
    queue.ended(1, 0, 1, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x"]))
    kept.keep(queue)
    path.parent.mkdir()

    kept.trim(queue)

    hello, batches = spool.read(str(path))
    assert (hello, ends(batches)) == (HELLO, {(1, 0)})


def test_many_reports_are_split_into_records_that_can_be_read(tmp_path, monkeypatch):
    monkeypatch.setattr(spool, "RECORD_BYTES_MAX", 100_000)
    path = tmp_path / "spool"
    queue, kept = ReportQueue(), ReportSpool(str(path))
    kept.begin(HELLO)
    for fence in range(100):
        queue.ended(fence, 0, 60, TaskEnd(Cause.SUCCEEDED, 5, results=[b"x" * 256] * 60))

    kept.keep(queue)
    assert ends(spool.read(str(path))[1]) == unacknowledged(queue)
    kept.compact_bytes = kept._compact_at = 0
    kept.trim(queue)
    assert ends(spool.read(str(path))[1]) == unacknowledged(queue)
