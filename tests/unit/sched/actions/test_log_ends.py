"""The ends of logs that jobs keep are bounded."""

from collections.abc import Iterable

from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.master.archive import rows
from tiflow.sched.actions import archive
from tiflow.sched.actions.data import log_ends
from tiflow.sched.state.calls import Code
from tiflow.spec.data.logs import END_BYTES_MAX, LogEnd, StreamEnd

STREAMS = (StreamEnd("stdout", b"x" * END_BYTES_MAX, 0),)


def keep(
    cluster: Cluster, uid: int, tasks: Iterable[int] = (0,), attempt: int = 1, *, is_final: bool = False
) -> None:
    def action(state) -> None:
        for task in tasks:
            call = replace(cluster[uid], attempt=attempt)
            log_ends.keep_end(state, cluster[uid], call, LogEnd(task, STREAMS), is_final=is_final)

    cluster.now_ms += 1
    cluster.run(action)


def test_a_task_keeps_its_newest_ends_until_its_job_is_deleted():
    cluster = Cluster()
    cluster.join()
    cluster.function()
    uid = cluster.start()
    for attempt in range(1, 16):
        keep(cluster, uid, attempt=attempt)
    cluster.report(uid, Code.RAISED)

    assert sorted(row.attempt for row in cluster.state.logs.values()) == list(range(6, 16))
    assert "logs" not in rows.rows_for_mirror(cluster.state, cluster[uid])
    cluster.run(archive.delete_job, cluster.id_of(uid))
    assert not cluster.state.logs
    assert cluster.state.index.usage["default"].log_bytes == 0


def test_a_job_keeps_its_first_ends_and_prefers_last_attempts():
    cluster = Cluster(checks=False)
    cluster.function(retries=3)
    uid = cluster.start()
    keep(cluster, uid, range(300))
    assert {row.task for row in cluster.state.logs.values()} == set(range(100))

    keep(cluster, uid, range(500, 800), is_final=True)
    assert {row.task for row in cluster.state.logs.values()} == set(range(500, 600))


def test_calls_that_wait_for_a_retry_fill_little_memory_and_leave_room_for_failures():
    cluster = Cluster(checks=False, memory_bytes_max=8 << 20)
    cluster.function(retries=3)
    uids = [cluster.start() for _ in range(100)]
    for uid in uids:
        keep(cluster, uid)
    assert 0 < cluster.state.index.usage["default"].log_bytes < (8 << 20) // 32

    keep(cluster, uids[-1], is_final=True)
    assert (uids[-1], 0, 1) in cluster.state.logs
    for uid in uids:
        keep(cluster, uid, attempt=2, is_final=True)
    assert cluster.state.index.usage["default"].log_bytes < (8 << 20) // 16
