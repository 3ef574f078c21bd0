"""A cluster takes over the database of a lost cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.system.metadata.masters import Master, mirrored
from tests.system.metadata.projectors import in_database, store_of
from tiflow.config.master import MasterConfig
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, OutcomeUnknown
from tiflow.master.mirror.rebuild import Takeover
from tiflow.meta.rebuild import adopt, find
from tiflow.meta.tables import JOB_ARCHIVES, open_engine
from tiflow.meta.writer import ForeignWriter
from tiflow.sched.actions.admin.cluster import name_history
from tiflow.spec.model import Attachment, Blob

BLOB = Blob("0" * 64, 10)


class FailingMaster(Master):
    """Loses its leadership after each action that it has not proposed before."""

    def __init__(self, directory: Path, cluster_id: str) -> None:
        super().__init__(directory, cluster_id)
        self._seen: set[object] = set()

    async def propose(self, action: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        reply = await super().propose(action, *args, **kwargs)
        if action not in self._seen:
            self._seen.add(action)
            raise OutcomeUnknown("the leadership was lost")
        return reply

    propose_internal = propose


async def take_over(master: Master, url: str) -> bool:
    engine = open_engine(url)
    async with master.leading(url, writes=False), Scope("takeover") as scope:
        takeover = Takeover(MasterConfig(), engine, "new", master.machine, master)
        try:
            await takeover.run(scope, wanted=True)
        except OutcomeUnknown:
            return False
        finally:
            engine.dispose()
    return True


async def test_a_takeover_restores_jobs_and_names_those_that_cannot_continue(url: str, tmp_path: Path):
    lost = Master(tmp_path / "lost", "lost")
    async with lost.leading(url) as archive:
        lost.start("good")
        bare, done = lost.start("bare"), lost.ended("done")
        lost.start("data", attachments=(Attachment(BLOB),))
        await mirrored(archive)
    engine = open_engine(url)
    with engine.begin() as connection:
        connection.execute(JOB_ARCHIVES.delete().where(JOB_ARCHIVES.c.uid == bare.uid))
    before = find(engine, "new")

    new = FailingMaster(tmp_path / "new", "new")
    with capture_logs() as logs:
        assert any([await take_over(new, url) for _ in range(10)])

    assert {entry["job_id"] for entry in logs if entry["event"] == "job_cannot_continue"} == {"bare"}
    assert (set(new.state.index.jobs), new.state.cluster_row.is_paused) == ({"good", "data"}, True)
    assert done.uid in {receipt.uid for receipt in new.state.receipts.values()}, "a repeated start runs no job again"
    new.cluster.run(name_history)
    async with new.leading(url) as archive:
        assert await archive.deleted([done.uid]) == [], "executors have the only copy of its files"
        await mirrored(archive)
        assert list((await archive.job("done")).calls) == [done.uid]
        assert [(await archive.lost_with_id(job_id)).uid for job_id in ("done", "bare")] == [done.uid, bare.uid]
        with pytest.raises(OutcomeUnknown):  # the deletion is committed all the same
            await archive.delete("done")
        assert await archive.lost_with_id("done") is None
        await mirrored(archive)
    states = {row.id: row.state for row in in_database(url).values()}
    assert states == {"good": "waiting", "bare": "failed", "data": "waiting"}
    assert await take_over(new, "sqlite:////no/such/directory.db"), "later leaders do not need the database"
    assert not adopt(engine, before, "newer", []), "another cluster was faster"
    with pytest.raises(ForeignWriter, match="belongs to cluster new"):
        store_of(url, "lost").claim()
    engine.dispose()


def test_a_database_without_an_owner_cannot_be_taken_over(url: str) -> None:
    engine = open_engine(url)
    with pytest.raises(FailedPrecondition, match="does not belong to a cluster yet"):
        find(engine, "new")
    engine.dispose()
