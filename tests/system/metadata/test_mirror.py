"""The metadata database mirrors the masters, and answers for the jobs that have expired there."""

import asyncio
import os
from pathlib import Path

import pytest
from msgspec import msgpack

from tests.support.mysql import Server
from tests.system.metadata.conftest import backup, create_database, refusing_large, revert
from tests.system.metadata.masters import Master, mirrored
from tests.system.metadata.test_projector import in_database, until
from tests.unit.sched.test_prune import finished
from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.master.api.job_list import list_jobs
from tiflow.master.archive import mirror_source
from tiflow.master.archive.archive import Archive
from tiflow.meta.archive_file import Keep
from tiflow.meta.tables import PROJECTION
from tiflow.rpc import api
from tiflow.sched.state.commands import CancelJob, DeleteJob, PauseJob, ResumeJob, SubmitJob
from tiflow.sched.state.model import History
from tiflow.spec.model import Command, GroupSpec, JobSpec

GROUPS = (GroupSpec("g", Command(("true",))),)


@pytest.fixture
def master(tmp_path: Path) -> Master:
    return Master(tmp_path / "master")


async def expire_all(archive: Archive) -> None:
    await archive.prune_once()
    await mirrored(archive)
    assert await archive.expire_once()


async def test_a_new_database_receives_the_archive_and_answers_for_expired_jobs(master: Master, url: str):
    cluster = master.cluster
    executor, job = cluster.register(), cluster.submit("old", count=2)
    cluster.replies(*[PauseJob("old"), ResumeJob("old", by="löwe🦊")] * 40)
    placement = cluster.place(job, executor, 0, 2)
    cluster.event(placement, "succeeded", 0, 1, results=msgpack.encode([b"a result"]))
    cluster.event(placement, "failed", 1, 2, error="☃", final=True)
    async with master.leading() as archive:
        assert await archive.prune_once() == 1
        events = await archive.events(job, (0, 0), 1_000)
        listed = (await list_jobs(master.state, archive, api.ListJobs())).jobs

    async with master.leading(url) as archive:
        await expire_all(archive)

        assert master.state.job_counts() == {}
        found = await archive.job("old")
        assert found.jobs["old"].expired
        assert [(row.error, row.results) for row in found.results.values()] == [("☃", b"")]
        assert await archive.events(found.jobs["old"], (0, 0), 1_000) == events
        assert len(events.events) > 80
        assert (await list_jobs(master.state, archive, api.ListJobs())).jobs == listed
        with pytest.raises(FailedPrecondition, match="job old has expired"):
            await archive.unarchive("old")


async def test_a_job_expires_only_when_the_database_has_it(master: Master, url: str):
    async with master.leading(url) as archive:
        job = finished(master.cluster, "j")
        await mirrored(archive)
        before_archiving = backup(url)
    async with master.leading(url, writes=False) as archive:
        assert await archive.prune_once() == 1
        assert await archive.expire_once() == 0, "the database has the job, but not as an archived job"
        assert archive.mirror.status()["behind"]
    async with master.leading(url) as archive:
        await mirrored(archive)
        revert(url, before_archiving | {PROJECTION: backup(url)[PROJECTION]})  # the position does not show it
        assert await archive.expire_once() == 0
        await until(lambda: in_database(url)[job.uid].archived_bytes > 0)
        assert await archive.expire_once() == 1


async def test_no_job_expires_by_an_untrusted_clock_or_during_a_backup(master: Master):
    finished(master.cluster, "j")
    async with master.leading(trusts_clock=lambda: False) as archive:
        await archive.prune_once()
        assert await archive.expire_once() == 0
    async with master.leading() as archive:
        async with archive.without_expiry():
            assert await archive.expire_once() == 0
        assert await archive.expire_once() == 1
        assert await archive.job("j") is None


async def test_the_size_limit_counts_large_specs(master: Master):
    async with master.leading(in_archive=Keep(1 << 40, 1 << 40), archive_bytes_max=100_000) as archive:
        groups = (GroupSpec("g", Command(("true",)), env={"LARGE": os.urandom(120_000).hex()}),)
        master.cluster.apply(SubmitJob(JobSpec("large", groups), "token", master.cluster.now_ms))
        master.cluster.apply(CancelJob("large"))
        master.cluster.now_ms += 1
        master.cluster.submit("small")
        master.cluster.apply(CancelJob("small"))
        await archive.prune_once()

        assert [await archive.expire_once(), await archive.expire_once()] == [1, 0]
        assert list(master.state.archived_jobs.uids) == ["small"]


async def test_jobs_with_the_same_id_are_read_and_deleted_one_by_one(master: Master, url: str):
    async with master.leading(url) as archive:
        old = finished(master.cluster, "j")
        await expire_all(archive)
        new = master.cluster.apply(SubmitJob(JobSpec("j", GROUPS), "new", master.cluster.now_ms))
        master.cluster.apply(CancelJob("j"))
        await archive.prune_once()
        await mirrored(archive)

        page = await list_jobs(master.state, archive, api.ListJobs())
        assert [job.uid for job in page.jobs] == [new.uid, old.uid]
        assert [(await archive.job("j", uid)).jobs["j"].uid for uid in (0, old.uid)] == [new.uid, old.uid]
        assert await archive.delete("j") == new.uid
        await mirrored(archive)
        assert list(in_database(url)) == [old.uid]
        assert [await archive.delete("j"), await archive.delete("j")] == [old.uid, 0]
        await mirrored(archive)
    assert [table for table, rows in backup(url).items() if rows] == [PROJECTION]


@pytest.mark.mysql
async def test_deletions_during_an_outage_reach_the_database_later(master: Master, server: Server):
    url = create_database(server)
    async with master.leading(url) as archive:
        expired = finished(master.cluster, "expired")
        await expire_all(archive)
        for id in ("archived", "kept"):
            finished(master.cluster, id)
        await archive.prune_once()
        finished(master.cluster, "in-state")
        await mirrored(archive)
        server.kill()
        await until(lambda: archive.mirror.status()["state"] == "unavailable")

        master.cluster.apply(DeleteJob("in-state"))
        assert await archive.delete("archived")
        await archive.prune_once()
        for needs_database in (archive.expire_once(), archive.job("expired")):
            with pytest.raises(Unavailable):
                await needs_database
        assert await archive.deleted([expired.uid]) == [expired.uid], "executors still free their disks"
        page = await list_jobs(master.state, archive, api.ListJobs())
        assert [job.id for job in page.jobs] == ["kept"]
        assert page.warning.startswith("expired jobs are missing")
    await asyncio.to_thread(server.start)
    async with master.leading(url) as archive:
        await mirrored(archive)
    assert sorted(row.id for row in in_database(url).values()) == ["expired", "kept"]


async def test_a_deletion_reaches_the_database_after_a_leader_without_its_url(master: Master, url: str):
    """That happens while the masters are restarted one by one to add the database."""
    async with master.leading(url) as archive:
        finished(master.cluster, "j")
        await mirrored(archive)
    async with master.leading() as archive:
        master.cluster.apply(DeleteJob("j"))
        await archive.prune_once()
    async with master.leading(url) as archive:
        await mirrored(archive)
    assert in_database(url) == {}


async def test_a_rejected_job_stays_on_the_masters(master: Master, url: str, request: pytest.FixtureRequest):
    async with master.leading(url) as archive:
        await mirrored(archive)
    groups = (GroupSpec("g", Command(("true",)), 9, items=(msgpack.encode(["x" * 100_000] * 9),)),)
    large = master.cluster.apply(SubmitJob(JobSpec("large", groups), "token", master.cluster.now_ms))
    master.cluster.apply(CancelJob("large"))
    finished(master.cluster, "small")
    with refusing_large(url, lambda: request.getfixturevalue("server")):
        async with master.leading(url) as archive:
            await expire_all(archive)
            assert list(master.state.archived_jobs.uids) == ["large"]
            assert archive.mirror.status()["refused"] == 1
    async with master.leading(url) as archive:
        await until(lambda: bool(in_database(url)[large.uid].spec))
        await expire_all(archive)


async def test_executors_keep_the_data_of_the_jobs_that_the_masters_have(master: Master, url: str):
    async with master.leading(url) as archive:
        uids = {"expired": finished(master.cluster, "expired").uid}
        await expire_all(archive)
        uids["archived"] = finished(master.cluster, "archived").uid
        await archive.prune_once()
        uids |= {id: finished(master.cluster, id).uid for id in ("here", "deleted")}
        master.cluster.apply(DeleteJob("deleted"))
        asked = [*uids.values(), 1, 10_000]  # with a job that is gone, and a job of a later state

        assert set(await archive.deleted(asked)) == {uids["deleted"], uids["expired"], 1}
    async with master.leading() as archive:
        assert set(await archive.deleted(asked)) == {uids["deleted"], uids["expired"], 1}
        master.state.histories = (History("restored", master.state.revision, lacks_jobs=True),)
        assert await archive.deleted(asked) == [uids["deleted"]], "the others may be in the archive that was left out"


async def test_a_batch_is_limited_by_the_size_of_its_specs(master: Master, url: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(mirror_source, "BATCH_BYTES", 40_000)
    for number in range(10):
        spec = JobSpec(f"j{number}", (GroupSpec("g", Command(("true",)), env={"LARGE": "x" * 10_000}),))
        master.cluster.apply(SubmitJob(spec, f"t{number}", master.cluster.now_ms))
    async with master.leading(url, writes=False) as archive:
        batch = await archive.mirror._source.batch(archive.mirror.projector.position)
    assert (len(batch.written), batch.is_cut, batch.to.revision) == (4, True, batch.written[-1].job.mod_revision)
