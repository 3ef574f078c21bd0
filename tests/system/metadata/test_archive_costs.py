"""Counts the transactions, the queries and the Python calls that archived jobs cost."""

import asyncio
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from tests.system.metadata.masters import Master
from tiflow.master.archive.copy import page_of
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
