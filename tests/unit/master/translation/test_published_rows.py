"""The rows of checkpoints and published values: their limits, their lifetime, and what progress does to losses."""

import asyncio
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import Cluster
from tiflow.errors import PermissionDenied, Rejected, ResourceExhausted
from tiflow.master.api.published import ValueService
from tiflow.master.archive import rows
from tiflow.master.auth.redaction import shown_job
from tiflow.master.translation.locations import location_of
from tiflow.master.translation.published import checkpoint_of, take
from tiflow.master.views.published import page_of
from tiflow.rpc.api.published import WatchValues
from tiflow.sched.actions import archive, submissions
from tiflow.sched.actions.recovery import unarchiving
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.actions.retries import LOSSES_MAX
from tiflow.sched.state.calls import Call, CallRequest, Code, Phase
from tiflow.sched.state.sizes import ROW_BYTES
from tiflow.security.principal import Principal
from tiflow.spec.model import DAY_MS
from tiflow.spec.published import CHECKPOINTS, Author, ValueBatch
from tiflow.views.records import JobInfo, ValuePreview

_serials = count(1)


def author_of(cluster: Cluster, call: Call, step: int = 0) -> Author:
    location = location_of(cluster.state, call)
    return Author(location.job.request.id, call.attempt, "key", call.lease.fence, step, location.index)


def send(cluster: Cluster, call: Call, *values: bytes, checkpoint: bytes | None = None, step: int = 0) -> None:
    named = tuple(("name", value) for value in values)
    cluster.run(take, ValueBatch(author_of(cluster, call, step), next(_serials), named, checkpoint))


def values_of(cluster: Cluster, uid: int) -> list[bytes]:
    return [one.data for one in page_of(cluster.state, cluster[uid], "name", None).values]


def assert_nothing_is_left(cluster: Cluster) -> None:
    index = cluster.state.index
    assert not any((cluster.state.published, index.published, index.checkpoints, index.published_batches.size))


def test_the_values_of_each_job_have_a_limit_that_does_not_apply_to_checkpoints():
    value = bytes(10 * ROW_BYTES)
    cluster = cluster_with_workflow(published_bytes_max=25 * ROW_BYTES)
    first, second = cluster[cluster.start()], cluster[cluster.start()]
    send(cluster, first, value, checkpoint=3 * value)
    send(cluster, first, value)

    with pytest.raises(ResourceExhausted, match=r"name = 'name': the values of a job can take at most .*KiB"):
        send(cluster, first, value, checkpoint=b"after a gap")
    assert checkpoint_of(cluster.state, author_of(cluster, first)) == 3 * value
    send(cluster, first, checkpoint=b"alone")
    send(cluster, second, value)

    assert (values_of(cluster, first.uid), values_of(cluster, second.uid)) == ([value] * 2, [value])


@pytest.mark.parametrize("items", [None, 1])
def test_the_rows_of_a_job_go_to_the_archive_return_for_a_retry_and_are_deleted_with_it(items: int | None):
    cluster = cluster_with_workflow(ended_kept_ms=1_000, slice_rows=2)
    uid = cluster.start(id="copy", items=items)
    (call,) = cluster.running()
    for value in (b"a", b"b", b"c"):
        send(cluster, call, value, checkpoint=value)
    cluster.report(call, Code.RAISED)
    cluster.advance(5_000)
    assert_nothing_is_left(cluster)

    archived = rows.unpack(rows.RecordPacker().for_archive(cluster.archive[-1]))
    ticket = cluster.run(unarchiving.begin, uid)
    for batch in unarchiving.batches_of(archived):
        cluster.run(unarchiving.add_batch, ticket, batch)
    cluster.run(manual_retries.retry, "copy", uid, "token")
    (call,) = cluster.running()
    send(cluster, call, b"d")
    assert checkpoint_of(cluster.state, author_of(cluster, call)) == b"c"
    assert values_of(cluster, uid) == [b"a", b"b", b"c", b"d"]

    cluster.report(call, Code.RAISED)
    cluster.run(archive.delete_job, "copy")
    assert_nothing_is_left(cluster)


@pytest.mark.parametrize("end", ["release", "client"])
def test_submitted_calls_that_have_failed_leave_no_checkpoints(end: str):
    cluster = cluster_with_workflow()
    job = cluster.start(client="laptop")
    for position, items in enumerate((None, 2)):
        cluster.run(submissions.submit, job, position, CallRequest("f", items=items), ())
    while running := cluster.running():
        send(cluster, running[0], b"unreadable", checkpoint=b"saved")
        cluster.report(running[0], Code.RAISED)
    assert len(cluster.state.published) == 3

    if end == "release":
        cluster.run(submissions.release, job, 3, [0, 1])
    else:
        cluster.run(submissions.expire_client, "laptop")

    assert_nothing_is_left(cluster)


def test_a_reader_gets_an_error_if_the_job_expires_between_two_pages():
    cluster = cluster_with_workflow()
    uid = cluster.start(id="job")
    send(cluster, cluster[uid], *[b"value"] * 600)
    cluster.report(uid)
    expired = rows.state_of({"calls": [cluster[uid]]})
    expired.is_expired = True
    find = AsyncMock(side_effect=[(cluster.state, cluster[uid]), (expired, cluster[uid])])
    service = ValueService(Mock(state=cluster.state, read=AsyncMock(), find=find))

    async def read() -> None:
        async for page in service.watch_values(WatchValues("job", "name"), Mock()):
            assert not page.end

    with pytest.raises(Rejected, match="its published values cannot be read"):
        asyncio.run(read())


def lose_executor(cluster: Cluster) -> None:
    cluster.lose()
    cluster.join(slots=8)
    cluster.advance(60_000)


@pytest.mark.parametrize("makes_progress", [True, False])
def test_only_a_call_that_makes_progress_survives_any_number_of_lost_executors(makes_progress: bool):
    cluster = cluster_with_workflow(ended_kept_ms=DAY_MS)
    uid = cluster.start()

    for number in range(2 * LOSSES_MAX):
        for call in cluster.running():
            send(cluster, call, checkpoint=b"%d" % (number * makes_progress))
        lose_executor(cluster)

    assert cluster[uid].phase is (Phase.RUNNING if makes_progress else Phase.FAILED)


def test_the_checkpoints_of_one_member_are_the_progress_of_its_gang():
    cluster = cluster_with_workflow()
    uid = cluster.start(cluster.function("train", gang=True), items=2)

    for number in range(2 * LOSSES_MAX):
        _, last = sorted(cluster.running(), key=lambda member: member.position)
        send(cluster, last, checkpoint=b"%d" % number)
        lose_executor(cluster)

    assert cluster[uid].outcome is None


def test_the_attempts_of_a_step_in_the_process_of_its_workflow_keep_rising_although_it_saves():
    cluster = cluster_with_workflow()
    run = Run.start(cluster)

    for losses in range(2 * LOSSES_MAX):
        assert run.read().losses == losses
        send(cluster, run.job, checkpoint=b"%d" % losses, step=1)
        lose_executor(cluster)
    run.local(1)

    assert run.read().losses == 0
    assert_nothing_is_left(cluster)


def test_viewers_cannot_read_the_value_of_a_checkpoint():
    viewer = Principal("user", "ada", "viewer")
    info = JobInfo(checkpoints=(ValuePreview("", "'private'", 1, 0, 1, 0),))
    pages = ValueService(Mock()).watch_values(WatchValues("job", CHECKPOINTS), Mock(principal=viewer))

    assert [one.text for one in shown_job(info, viewer).checkpoints] == [""]
    with pytest.raises(PermissionDenied, match="needs the role caller"):
        asyncio.run(pages.__anext__())
