"""Counts the transactions, the queries and the Python calls that archived jobs cost."""

import asyncio
import sys
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

from tests.system.metadata.archives import older_release
from tests.system.metadata.conftest import listed
from tests.system.metadata.masters import Master, mirrored
from tests.system.metadata.projectors import in_database, until
from tiflow.daemon.tasks import Scope
from tiflow.master.archive import id_filter
from tiflow.master.archive.archive import EXPIRE_INTERVAL_S, EXPIRE_PAUSE_S, REMOVED_AT_ONCE
from tiflow.master.archive.copy import page_of
from tiflow.meta import job_terms, projector
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.queries import MirrorReader

CALLS_PER_JOB_MAX = 45


def counting(owner: type, name: str):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def test_jobs_share_a_transaction_until_one_of_them_is_read(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("tiflow.master.archive.copy.COLLECT_S", 3_600)
    master = Master(tmp_path)
    async with master.leading() as archive:
        await archive.read(lambda history: None)
        with counting(ArchiveFile, "write") as write:
            for number in range(10):
                master.ended(f"j{number}")
                master.archive_ended()
                await asyncio.sleep(0)
            assert await archive.job("j9")
        assert write.call_count == 1


async def test_the_requests_of_a_reader_share_a_query_until_the_archive_changes(tmp_path: Path):
    master = Master(tmp_path)
    uid = master.ended("j").uid
    async with master.leading() as archive:
        master.archive_ended()
        with counting(MirrorReader, "find") as query:
            assert await archive.job("j") is await archive.job("j", uid)
        assert query.call_count == 1
        assert await archive.expire_once() == 1
        assert await archive.job("j", uid) is None


def test_a_plain_job_is_written_with_few_python_calls(tmp_path: Path):
    master, calls = Master(tmp_path / "master"), []
    for number in range(301):
        master.ended(f"j{number}")
    master.archive_ended()
    first, *others = master.cluster.archive
    with closing(ArchiveFile(tmp_path)) as file:
        file.write(page_of(0, [first]))  # this creates the tables, and compiles the statements
        sys.setprofile(lambda frame, event, argument: calls.append(event))
        try:
            extent = file.write(page_of(1, others))
        finally:
            sys.setprofile(None)

    assert extent.position == 301
    assert calls.count("call") / len(others) <= CALLS_PER_JOB_MAX


async def test_a_master_indexes_the_jobs_that_an_older_release_has_archived(tmp_path: Path, url: str, monkeypatch):
    monkeypatch.setattr(job_terms, "INDEXED_AT_ONCE", 2)
    master = Master(tmp_path / "master")
    for number in range(7):
        master.ended(f"j{number}")
    with older_release():
        async with master.leading(url) as archive:
            master.archive_ended()
            await mirrored(archive)
    master._copy._file.history.is_indexed = False  # as after a restart

    async with master.leading(url) as archive:
        history = await archive.read(lambda history: history)
        await until(lambda: history.is_indexed and archive.mirror.projector.is_indexed)
        for place in archive, archive.mirror:
            assert len(await place.read(partial(listed, type=("command",)))) == 7


async def test_jobs_that_become_due_one_by_one_expire_together(tmp_path: Path):
    async with Master(tmp_path).leading() as archive:
        expired = AsyncMock(side_effect=[REMOVED_AT_ONCE, 3, 1, StopAsyncIteration])
        with (
            patch.object(archive, "expire_once", expired),
            patch("asyncio.sleep") as sleep,
            suppress(StopAsyncIteration),
        ):
            await archive._expire()

    pauses_s = [call.args[0] for call in sleep.call_args_list]
    assert pauses_s == [EXPIRE_INTERVAL_S, EXPIRE_PAUSE_S, EXPIRE_INTERVAL_S, EXPIRE_INTERVAL_S]


async def test_a_few_chosen_ids_do_not_make_a_leader_read_all_ids(monkeypatch):
    monkeypatch.setattr(id_filter, "BITS", 64)
    machine, read = Mock(cluster_listeners=[]), AsyncMock(return_value=["id"] * id_filter.PAGE_IDS)
    machine.state.cluster_row.archive_changes = 5_000_000
    ids = id_filter.IdFilter(machine, read)
    async with Scope("filter") as scope:
        scope.spawn(ids.run())
        for _ in range(3 * id_filter.QUESTIONS_PER_PAGE):
            assert ids.may_contain("new")
            await asyncio.sleep(0)

    assert read.call_count == 3


async def test_the_mirror_keeps_old_jobs_only_while_the_masters_have_them(tmp_path: Path, url: str, monkeypatch):
    monkeypatch.setattr(projector, "PRUNED_AT_ONCE", 1)
    master = Master(tmp_path / "master")
    master.start("unfinished")
    master.ended("old")
    master.ended("also-old")
    kept_from_ms = master.ended("recent").ended_at_ms
    async with master.leading(url) as archive:
        master.archive_ended()
        await mirrored(archive)
        assert await archive.expire_once() == 3
        kept = master.ended("not-expired")
        await mirrored(archive)

    for from_ms, left in (kept_from_ms, {"recent"}), (kept.ended_at_ms + 1, set()):
        async with master.leading(url, kept_from_ms=from_ms) as archive:
            await until(lambda: archive.mirror.projector._prune_at_s > 0)
        assert {row.id for row in in_database(url).values()} == {"unfinished", "not-expired", *left}
