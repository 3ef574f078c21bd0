"""The leader archives jobs only as fast as its disk takes them, because reads of the archive wait for the disk."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.sched.support import Cluster
from tiflow.master.archive import archive
from tiflow.meta.archive_file import Keep
from tiflow.meta.job_records import PAGE_JOBS


async def test_pruning_waits_for_a_page_of_changes_and_then_continues_at_once(monkeypatch: pytest.MonkeyPatch):
    cluster, pauses = Cluster(), []
    cluster.submit(count=0)
    copy: Any = SimpleNamespace(behind=PAGE_JOBS + 1, error="")

    async def propose(command: Any, term: int) -> Any:
        return cluster.apply(command)

    async def sleep(seconds: float) -> None:
        pauses.append((seconds, len(cluster.state.jobs)))
        if len(pauses) == 2:
            copy.behind = 0
        if len(pauses) == 3:
            raise asyncio.CancelledError

    proposer: Any = SimpleNamespace(propose=propose, wall_ms=lambda: cluster.now_ms)
    retention = archive.Retention(0, Keep(0, 0), 0, lambda: True)
    pruner = archive.Archive(cluster.machine, proposer, copy, None, retention, 1)  # type: ignore[arg-type]
    monkeypatch.setattr(asyncio, "sleep", sleep)

    with pytest.raises(asyncio.CancelledError):
        await pruner._prune()

    assert pauses[1] == (archive.BEHIND_PAUSE_S, 1)
    assert not cluster.state.jobs
