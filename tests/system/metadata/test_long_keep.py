"""A `keep` above the default is a promise, and jobs with a chosen id expire last."""

import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from tests.system.metadata.archives import append, older_release, record
from tests.system.metadata.masters import TASK, Master
from tests.unit.store.support import KEEP_MS, NOW_MS, World
from tiflow.base.ids import new_id
from tiflow.errors import ResourceExhausted
from tiflow.master.admission import admission, starting
from tiflow.meta import archive_ranks
from tiflow.meta.archive_expiry import Keep
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.records import JobRecord, SharedCode
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.actions.quotas import check_promise
from tiflow.sched.state.cluster import Bounds, Project
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import Use
from tiflow.spec.deployed.celery_messages import digest
from tiflow.spec.idempotency_keys import derive_key
from tiflow.spec.model import DAY_MS, Blob, JobSpec

FOREVER = Keep(1 << 50, 1 << 50)


def job(uid, state="succeeded", *, id="", days=0, project="p", code=None, blobs=(), ended_at_ms=0):
    one, ended_at_ms = record(uid, state, project, code), ended_at_ms or uid
    times = {"ended_at_ms": ended_at_ms, "kept_until_ms": days and ended_at_ms + days * DAY_MS}
    return replace(one, job=replace(one.job, id=id or new_id("f", Random(uid), 0), **times), blobs=blobs)


def expiring(archive, size_bytes_max=0, now_ms=0):
    return list(archive.expirable(now_ms, FOREVER, size_bytes_max, (), 99).chosen)


def test_a_full_archive_keeps_promised_jobs_and_drops_chosen_ids_last(tmp_path):
    made_up = ["nightly-20270105T020000Z", "pay-42.on-failure-1f", "cart.next-2a", f"task.0.{digest('message')}"]
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, job(1, id="pay-42", days=90), job(2, "failed", id="a"), job(3, id="card-4242424242424242"))
        append(archive, job(4, "failed"), job(5, days=7), *(job(uid, id=id) for uid, id in enumerate(made_up, 6)))

        assert expiring(archive) == [5, 6, 7, 8, 9, 4, 3, 2]
        assert expiring(archive, 800) == [5]
        assert archive.expirable(0, FOREVER, 200, (), 99).freed_ids == {3: 3}
        assert expiring(archive, 900, 91 * DAY_MS) == [5, 1]
        assert archive.expirable(91 * DAY_MS, Keep(0, 0), 0, (), 99).freed_ids == {}


def test_promised_jobs_beyond_their_share_leave_other_projects_a_history(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, *(job(uid, days=8) for uid in range(1, 10)), *(job(uid, project="q") for uid in (10, 11, 12)))

        assert expiring(archive, 800) == [10]


def test_ranks_and_sums_catch_up_with_the_writes_of_an_older_release(tmp_path, monkeypatch):
    monkeypatch.setattr(archive_ranks, "RANKED_AT_ONCE", 2)
    code = SharedCode("digest", "p", bytes(1_000))
    blobs = (Blob("1" * 64, 5), Use.RESULT), (Blob("2" * 64, 70), Use.SPARE)
    with closing(ArchiveFile(tmp_path)) as archive:
        with older_release():
            append(archive, job(1, id="a"), *(job(uid, days=90, code=code, blobs=blobs) for uid in (2, 3, 4)), job(5))
        assert (archive.promised(), expiring(archive)) == ({}, [])
        assert (archive.index_old_jobs(), expiring(archive)) == (False, [])
        assert [archive.index_old_jobs() for _ in range(2)] == [False, True]
        assert (archive.promised(), expiring(archive)) == ({"p": (1_300, 15)}, [5, 1])

        with older_release():
            append(archive, JobRecord(4), job(3, "failed"), job(5, days=90))
        append(archive, job(6))
        assert archive.index_old_jobs()
        assert (archive.promised(), expiring(archive)) == ({"p": (1_200, 5)}, [6, 3, 1])

        append(archive, *map(JobRecord, range(1, 7)))
        with closing(sqlite3.connect(archive.path)) as connection:
            assert (archive.promised(), connection.execute("SELECT * FROM job_ranks").fetchall()) == ({}, [])


def test_expiry_does_not_visit_the_jobs_that_it_spares(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, *(job(uid, id=f"pay-{uid}", days=uid % 2 * 90) for uid in range(1, 2_000)), job(2_000))
        steps = []
        (connection,) = archive._idle
        connection.set_progress_handler(lambda: steps.append(None), 1)

        assert (expiring(archive, 199_900), archive.promised()) == ([2_000], {"p": (100_000, 0)})
        assert len(steps) < 2_000


def start(master: Master, id: str, days: int):
    admitted = admission.admit(JobSpec(id, TASK, keep_ms=days * DAY_MS), "")
    return master.cluster.run(starting.start, admitted, Token(f"client-{id}", 1, master.cluster.now_ms))


async def test_a_full_share_refuses_only_further_promises_and_early_expiry_is_noted(tmp_path: Path):
    master = Master(tmp_path)
    master.state.bounds = replace(master.state.bounds, archive_bytes_max=100)
    async with master.leading(in_archive=FOREVER, archive_bytes_max=100) as archive:
        start(master, "pay-42", 90)
        master.cluster.run(cancel_and_pause.cancel, "pay-42")
        master.archive_ended()
        assert (await archive.expire_once(), archive.freed_id_ms) == (0, (0, 0))

        with pytest.raises(ResourceExhausted, match=r"keep = 90d.* project default .*size-max"):
            start(master, "pay-43", 90)
        assert start(master, "report", 7).is_new

        ended = master.ended("order-1")
        master.archive_ended()
        assert await archive.expire_once() == 1
        assert archive.freed_id_ms == (master.wall_ms(), master.wall_ms() - ended.ended_at_ms)

        assert await archive.delete("pay-42")
        await archive.expire_once()
        assert start(master, "pay-43", 90).is_new


async def test_the_id_that_a_workflow_gives_its_child_is_not_a_chosen_one(tmp_path: Path):
    master, key = Master(tmp_path), derive_key("parent", "step")
    async with master.leading(in_archive=FOREVER, archive_bytes_max=0) as archive:
        child = master.ended(f"child-{key[:16]}")
        master.cluster.run(lambda state: state.calls.put(replace(child, request=replace(child.request, key=key))))
        master.archive_ended()

        assert (await archive.expire_once(), archive.freed_id_ms) == (1, (0, 0))


def test_no_project_can_use_up_the_share_of_another():
    state = State(Bounds(archive_bytes_max=8_000, project_data_bytes=400))
    state.projects.put(Project("other"))
    state.promised = {"default": (9_000, 0), "other": (1_000, 100)}
    check_promise(state, "other", 90 * DAY_MS)

    for used, remedy in ((1_001, 0), "size-max"), ((1, 101), "tiflow project set other --data-max"):
        state.promised["other"] = used
        with pytest.raises(ResourceExhausted, match=remedy):
            check_promise(state, "other", 90 * DAY_MS)


async def test_newer_results_and_age_do_not_displace_the_blobs_of_a_promised_job(tmp_path: Path):
    world = World(tmp_path)
    world.replica.state.bounds = Bounds(project_data_bytes=40)
    promised, spare, old_spare, older, newer = keys = [await world.put(b"%10d" % number) for number in range(5)]
    with closing(ArchiveFile(tmp_path)) as archive:

        async def read_blobs(feed):
            archive.read_blobs(feed)
            return feed.is_complete

        async def uses():
            await world.replicator.needs.archived.catch_up(1)
            return [world.replicator.needs.archived.need(world.replicator.catalog.entry(key))[0] for key in keys]

        world.archive.read_blobs = read_blobs
        long_ago_ms = NOW_MS - 2 * KEEP_MS
        append(
            archive,
            job(1, days=90, ended_at_ms=long_ago_ms, blobs=((promised.blob, Use.RESULT), (spare.blob, Use.SPARE))),
            job(2, ended_at_ms=long_ago_ms, blobs=((old_spare.blob, Use.SPARE),)),
            job(3, ended_at_ms=NOW_MS - 1, blobs=((older.blob, Use.RESULT),)),
            job(4, ended_at_ms=NOW_MS, blobs=((newer.blob, Use.RESULT),)),
        )
        assert await uses() == [Use.RESULT, Use.SPARE, Use.NONE, Use.RETRY, Use.RESULT]

        append(archive, JobRecord(1))
        assert await uses() == [Use.NONE, Use.NONE, Use.NONE, Use.RESULT, Use.RESULT]
