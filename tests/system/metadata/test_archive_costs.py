"""Counts the transactions and the queries that archived jobs cost."""

import asyncio
from pathlib import Path
from unittest.mock import patch

from tests.system.metadata.masters import Master
from tests.unit.sched.test_prune import finished
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.queries import History


def counting(owner: type, name: str):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def test_jobs_share_a_transaction_until_one_of_them_is_read(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("tiflow.master.archive.copy.COLLECT_S", 3_600)
    master = Master(tmp_path)
    async with master.leading() as archive:
        await archive.read(lambda history: None)
        with counting(ArchiveFile, "write") as write:
            for number in range(10):
                finished(master.cluster, f"j{number}")
                assert await archive.prune_once() == 1
                await asyncio.sleep(0)
            assert await archive.job("j9")
        assert write.call_count == 1


async def test_the_requests_of_a_reader_share_a_query_until_the_archive_changes(tmp_path: Path):
    master = Master(tmp_path)
    uid = finished(master.cluster, "j").uid
    async with master.leading() as archive:
        await archive.prune_once()
        with counting(History, "archived") as query:
            assert await archive.job("j") is await archive.job("j", uid)
        assert query.call_count == 1
        assert await archive.expire_once() == 1
        assert await archive.job("j", uid) is None
