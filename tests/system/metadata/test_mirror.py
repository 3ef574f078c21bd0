"""The metadata database mirrors the masters, and answers for the jobs that have expired there."""

import asyncio
import os
from functools import partial
from pathlib import Path

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.support.mysql import Server
from tests.system.metadata import conftest
from tests.system.metadata.conftest import backup, create_database, refusing_large, revert
from tests.system.metadata.masters import Master, mirrored
from tests.system.metadata.projectors import in_database, until
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.master.archive.archive import Archive
from tiflow.master.mirror import mirror_source
from tiflow.master.translation.outcomes import encode_result
from tiflow.master.views.history import job_events
from tiflow.master.views.jobs import archived_info, job_info
from tiflow.master.views.results import results_from
from tiflow.meta.archive_expiry import Keep
from tiflow.meta.tables import JOB_ARCHIVES, PROJECTION, RECEIPTS
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.actions.admin.projects import set_project
from tiflow.sched.actions.archive import delete_job
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Code
from tiflow.sched.state.cluster import History, Project


@pytest.fixture
def master(tmp_path: Path) -> Master:
    return Master(tmp_path / "master")


async def expire_all(master: Master, archive: Archive) -> None:
    master.archive_ended()
    await mirrored(archive)
    assert await archive.expire_once()


async def listed(place) -> list[str]:
    return [row.id for row in await place.read(conftest.listed)]


async def test_a_new_database_receives_the_archive_and_answers_for_expired_jobs(master: Master, url: str):
    cluster = master.cluster
    uid = master.start("old", count=2).uid
    cluster.run(cancel_and_pause.set_paused, "old", is_paused=True)
    cluster.run(cancel_and_pause.set_paused, "old", is_paused=False, by="löwe🦊")
    cluster.join()
    cluster.report(cluster.running()[0], values=(encode_result(b"a result"),))
    cluster.report(cluster.running()[0], Code.RAISED, message="☃", is_final=True)
    before = job_info(master.state, cluster[uid]), job_events(master.state, cluster[uid])
    async with master.leading() as archive:
        master.archive_ended()
        assert not (await archive.job("old")).is_expired

    async with master.leading(url) as archive:
        await expire_all(master, archive)

        assert master.state.cluster_row.archived == {}
        found = await archive.job("old")
        assert found.is_expired
        found.executors = master.state.executors
        outcomes = [result.outcome for _, result in results_from(found, uid, 0)]
        assert [(outcome.message, outcome.values) for outcome in outcomes] == [("", ()), ("☃", ())]
        assert (job_info(found, found.calls[uid]), job_events(found, found.calls[uid])) == before
        assert await listed(archive.mirror) == ["old"]
        with pytest.raises(FailedPrecondition, match="job old has expired"):
            await archive.unarchive("old")


async def test_a_job_expires_only_when_the_database_has_it(master: Master, url: str):
    async with master.leading(url) as archive:
        job = master.ended("j")
        await mirrored(archive)
        before_archiving = backup(url)
    async with master.leading(url, writes=False) as archive:
        master.archive_ended()
        assert await archive.expire_once() == 0, "the database has the job, but not as an archived job"
        assert archive.mirror.status()["behind"]
    async with master.leading(url) as archive:
        await mirrored(archive)
        revert(url, before_archiving | {PROJECTION: backup(url)[PROJECTION]})  # the position does not show it
        assert await archive.expire_once() == 0
        await until(lambda: in_database(url)[job.uid].change > 0)
        assert await archive.expire_once() == 1


async def test_no_job_expires_by_an_untrusted_clock_or_during_a_backup(master: Master):
    master.ended("j")
    async with master.leading(trusts_clock=lambda: False) as archive:
        master.archive_ended()
        assert await archive.expire_once() == 0
    async with master.leading() as archive:
        async with archive.without_expiry():
            assert await archive.expire_once() == 0
        assert await archive.expire_once() == 1
        assert await archive.job("j") is None


async def test_a_job_that_has_run_again_does_not_expire_because_of_an_earlier_read(master: Master):
    uid = master.ended("j").uid
    async with master.leading() as archive:
        master.archive_ended()
        async with archive._expiring:
            expiry = asyncio.create_task(archive.expire_once())
            await until(lambda: bool(archive._expiring._waiters))
            await archive.unarchive("j", uid, partial(manual_retries.retry, job_id="j", uid=uid, token="again"))
            master.cluster.run(cancel_and_pause.cancel, "j")
            master.archive_ended()

        assert await expiry == 0
        assert (await archive.with_id("j")).retry_token == "again"


async def test_a_new_id_needs_no_query_and_no_archived_id_is_missed(master: Master, monkeypatch):
    monkeypatch.setattr("tiflow.master.archive.id_filter.PAGE_IDS", 2)
    monkeypatch.setattr("tiflow.master.archive.id_filter.QUESTIONS_PER_PAGE", 1)
    ids = []

    async def archive_and_find(*new_ids: str) -> None:
        ids.extend(master.ended(id).request.id for id in new_ids)
        master.archive_ended()
        assert [(await archive.with_id(id)).request.id for id in ids] == ids

    async with master.leading() as archive, Scope("filter") as scope:
        await archive_and_find("m", "n", "o", "p", "q")
        scope.spawn(archive._ids.run())
        await until(lambda: bool(archive._ids._bits))
        await archive_and_find("during")
        await until(lambda: not archive._ids.may_contain("new"))
        await archive_and_find("after")

        monkeypatch.setattr(archive, "read", None)
        assert await archive.with_id("new") is None


async def test_a_job_stays_in_the_archive_if_the_request_that_needs_it_is_rejected(master: Master):
    uid = master.ended("j").uid
    async with master.leading() as archive:
        master.archive_ended()

        def refuse(state):
            assert uid in state.calls
            raise FailedPrecondition("no")

        with pytest.raises(FailedPrecondition):
            await archive.unarchive("j", 0, refuse)

        assert master.state.calls == master.state.unarchivings == {}
        assert master.state.cluster_row.archived == {"canceled": 1}


async def test_a_job_that_a_bug_keeps_from_being_shown_is_still_archived(master: Master, monkeypatch):
    monkeypatch.setattr("tiflow.master.archive.rows.job_info", lambda state, job: 1 / 0)
    master.ended("j")
    async with master.leading() as archive:
        master.archive_ended()

        (row,) = await archive.read(conftest.listed)

    assert (archived_info(row).id, row.state) == ("j", "canceled")


async def test_the_size_limit_counts_large_specs(master: Master):
    async with master.leading(in_archive=Keep(1 << 40, 1 << 40), archive_bytes_max=100_000) as archive:
        master.ended("large", env={name: os.urandom(60_000).hex() for name in "AB"})
        master.ended("small")
        master.archive_ended()

        assert [await archive.expire_once(), await archive.expire_once()] == [1, 0]
        assert await listed(archive) == ["small"]


async def test_jobs_with_the_same_id_are_read_and_deleted_one_by_one(master: Master, url: str):
    async with master.leading(url) as archive:
        old = master.ended("j")
        await expire_all(master, archive)
        new = master.ended("j")
        master.archive_ended()
        await mirrored(archive)

        assert [list((await archive.job("j", uid)).calls) for uid in (0, old.uid)] == [[new.uid], [old.uid]]
        assert await archive.delete("j") == new.uid
        assert list((await archive.job("j")).calls) == [old.uid]
        await mirrored(archive)
        assert list(in_database(url)) == [old.uid]
        assert [await archive.delete("j"), await archive.delete("j")] == [old.uid, 0]
        await mirrored(archive)
    assert {table for table, rows in backup(url).items() if rows} == {PROJECTION, RECEIPTS}


async def test_the_jobs_of_a_project_are_deleted_from_both_places(master: Master, url: str):
    master.cluster.run(set_project, Project("shop"))
    async with master.leading(url) as archive:
        master.ended("shop:expired", "shop")
        await expire_all(master, archive)
        master.ended("shop:archived", "shop")
        master.ended("other")
        master.archive_ended()

        await archive.delete_project("shop")

        await mirrored(archive)
        assert await listed(archive) == await listed(archive.mirror) == ["other"]
        assert master.state.cluster_row.archived == {"canceled": 1}


@pytest.mark.mysql
async def test_deletions_during_an_outage_reach_the_database_later(master: Master, server: Server):
    url = create_database(server)
    async with master.leading(url) as archive:
        expired = master.ended("expired")
        await expire_all(master, archive)
        for id in ("archived", "kept"):
            master.ended(id)
        master.archive_ended()
        master.ended("in-state")
        await mirrored(archive)
        server.kill()
        await until(lambda: archive.mirror.status()["state"] == "unavailable")

        master.cluster.run(delete_job, "in-state")
        assert await archive.delete("archived")
        for needs_database in (archive.expire_once(), archive.job("expired")):
            with pytest.raises(Unavailable):
                await needs_database
        assert await archive.deleted([expired.uid]) == [expired.uid], "executors still free their disks"
        assert await listed(archive) == ["kept"]
    await asyncio.to_thread(server.start)
    async with master.leading(url) as archive:
        await mirrored(archive)
    assert sorted(row.id for row in in_database(url).values()) == ["expired", "kept"]


async def test_changes_reach_the_database_after_a_leader_without_its_url(master: Master, url: str):
    """That happens while the masters are restarted one by one to add the database."""
    async with master.leading(url) as archive:
        master.ended("deleted")
        master.start("paused")
        await mirrored(archive)
    async with master.leading():
        master.cluster.run(delete_job, "deleted")
        master.cluster.run(cancel_and_pause.set_paused, "paused", is_paused=True)
    async with master.leading(url) as archive:
        await mirrored(archive)
    assert [(row.id, row.state) for row in in_database(url).values()] == [("paused", "paused")]


async def test_a_rejected_job_stays_on_the_masters(
    master: Master, url: str, request: pytest.FixtureRequest, monkeypatch
):
    # The items stand in for large results, which are not erased.
    monkeypatch.setattr("tiflow.master.mirror.erasure._erase_body", lambda record: record.body)
    async with master.leading(url) as archive:
        await mirrored(archive)
    items = msgpack.encode([os.urandom(30_000).hex() for _ in range(30)])
    large = master.ended("large", count=30, items=(items,))
    master.ended("small")
    with refusing_large(url, lambda: request.getfixturevalue("server")):
        async with master.leading(url) as archive:
            master.archive_ended()
            await until(lambda: len(in_database(url)) == 2 and not archive.mirror.projector.uncompared)
            await mirrored(archive)
            assert await archive.expire_once() == 1
            assert await listed(archive) == ["large"]
            assert archive.mirror.status()["refused"] == 1
    async with master.leading(url) as archive:
        await until(lambda: bool(in_database(url)[large.uid].change))
        await expire_all(master, archive)


async def test_executors_keep_the_data_of_the_jobs_that_the_masters_have(master: Master, url: str):
    async with master.leading(url) as archive:
        uids = {"expired": master.ended("expired").uid}
        await expire_all(master, archive)
        uids["archived"] = master.ended("archived").uid
        master.archive_ended()
        uids |= {id: master.ended(id).uid for id in ("here", "deleted")}
        master.cluster.run(delete_job, "deleted")
        asked = [*uids.values(), 1, 1 << 60]  # with a job that is gone, and a job of a later state

        assert set(await archive.deleted(asked)) == {uids["deleted"], uids["expired"], 1}
    async with master.leading() as archive:
        assert set(await archive.deleted(asked)) == {uids["deleted"], uids["expired"], 1}
        histories = (History("restored", master.state.next_uid, lacks_jobs=True),)
        master.cluster.run(lambda state: state.cluster.put(replace(state.cluster_row, histories=histories)))
        assert await archive.deleted(asked) == [uids["deleted"]], "the others may be in the archive that was left out"


async def test_a_batch_is_limited_by_its_size_and_repeated_until_it_is_written(master: Master, url: str, monkeypatch):
    monkeypatch.setattr(mirror_source, "BATCH_BYTES", 40_000)
    uids = [master.start(f"j{number}", items=(msgpack.encode(["x" * 10_000]),)).uid for number in range(6)]
    async with master.leading(url, writes=False) as archive:
        source, position = archive.mirror._source, archive.mirror.projector.position
        source.write_again(uids)
        lost, first = await source.batch(position), await source.batch(position)
        source.note_written()
        second = await source.batch(position)

    assert (len(lost.records), lost.is_cut, second.is_cut) == (4, True, False)
    assert sorted(record.uid for record in first.records + second.records) == uids


async def test_old_arguments_are_erased_in_slices_despite_a_damaged_row(master: Master, url: str, monkeypatch):
    with monkeypatch.context() as old_release:
        old_release.setattr(mirror_source.MirrorSource, "erase", lambda self, records: tuple(records))
        old_release.setattr("tiflow.meta.projector.ERASED_AT_ONCE", 0)
        async with master.leading(url) as archive:
            for number in range(5):
                master.ended(f"j{number}", arguments="hunter2")
            await expire_all(master, archive)
    saved = backup(url)
    saved[JOB_ARCHIVES][0]["body"] = b"damaged"
    revert(url, saved)
    assert "hunter2" in repr(saved)
    monkeypatch.setattr("tiflow.meta.projector.ERASED_AT_ONCE", 2)

    async with master.leading(url) as archive:
        await until(lambda: "hunter2" not in repr(backup(url)))
        assert len(await listed(archive.mirror)) == 5
