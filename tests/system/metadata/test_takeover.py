"""A cluster takes over the database of a lost cluster."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from tests.system.metadata.masters import Master, mirrored
from tests.system.metadata.test_mirror import GROUPS
from tests.system.metadata.test_projector import in_database, store_of
from tests.unit.sched.test_prune import finished
from tiflow.config.master import MasterConfig
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, OutcomeUnknown
from tiflow.master.archive.takeover import Takeover, why_it_cannot_continue
from tiflow.meta.tables import JOBS, open_engine
from tiflow.meta.takeover import adopt, find
from tiflow.meta.writer import ForeignWriter
from tiflow.sched.state.commands import AnyCommand, MarkState, SubmitJob
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import Attachment, Blob, JobSpec, Python


class FailingMaster(Master):
    """Loses its leadership after each command of a kind that it has not proposed before."""

    def __init__(self, directory: Path, cluster_id: str) -> None:
        super().__init__(directory, cluster_id)
        self._seen: set[object] = set()

    async def propose(self, command: AnyCommand, term: int | None = None) -> object:
        reply = await super().propose(command, term)
        kind = type(command), getattr(command, "token", "")
        if kind not in self._seen:
            self._seen.add(kind)
            raise OutcomeUnknown("the leadership was lost")
        return reply


async def take_over(master: Master, url: str) -> bool:
    engine = open_engine(url)
    async with master.leading(url, writes=False), Scope("takeover") as scope:
        takeover = Takeover(MasterConfig(), engine, "new", master.cluster.machine, master)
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
        lost.cluster.submit("good")
        bare, done = lost.cluster.submit("bare"), finished(lost.cluster, "done")
        lost.cluster.apply(SubmitJob(JobSpec("pool", (), open=True), "pool", lost.cluster.now_ms))
        await mirrored(archive)
    engine = open_engine(url)
    with engine.begin() as connection:
        connection.execute(JOBS.update().where(JOBS.c.uid == bare.uid).values(spec=b""))
    before = find(engine, "new")

    new = FailingMaster(tmp_path / "new", "new")
    with capture_logs() as logs:
        assert any([await take_over(new, url) for _ in range(10)])

    assert {entry["job_id"] for entry in logs if entry["event"] == "job_cannot_continue"} == {"bare", "pool"}
    jobs = new.state.jobs
    assert {id: job.paused for id, job in jobs.items()} == {"good": False, "pool": True}
    assert "its calls and their results are lost" in jobs["pool"].restore_note
    repeated = new.cluster.apply(SubmitJob(done.spec, done.token, new.cluster.now_ms))
    assert (repeated.uid, "done" in jobs) == (done.uid, False), "a repeated submission does not run again"
    new.cluster.apply(MarkState())
    async with new.leading(url) as archive:
        assert await archive.deleted([done.uid]) == [], "executors have the only copy of its files"
        await mirrored(archive)
        assert (await archive.job("done")).jobs["done"].uid == done.uid
    states = {row.id: row.state for row in in_database(url).values()}
    assert states == {"good": "waiting", "bare": "failed", "done": "succeeded", "pool": "paused"}
    assert await take_over(new, "sqlite:////no/such/directory.db"), "later leaders do not need the database"
    assert not adopt(engine, before, "newer", {}), "another cluster was faster"
    with pytest.raises(ForeignWriter, match="belongs to cluster new"):
        store_of(url, "lost").claim()
    engine.dispose()


@pytest.mark.parametrize(
    ("of_job", "of_group", "reason"),
    [
        ({}, {"secrets": {"KEY": "file:/key"}}, ""),
        ({"open": True}, {}, "its calls and their results are lost"),
        ({}, {"work": Python("module:function", durable=True)}, "its steps are lost"),
        ({}, {"attachments": (Attachment(Blob("0" * 64, 10), "pack"),)}, "its uploaded code or data is lost"),
        ({}, {"secrets": {"DB": "default/db"}}, "store default/db again"),
        ({}, {"work": Python("module:function", deployed="shop/send")}, "deploy shop again"),
        ({}, {"limits": (LimitUse(LimitSpec("db")),)}, "define db again"),
        ({}, {"limits": (LimitUse(LimitSpec("db", concurrency=1)),)}, ""),
    ],
)
def test_a_job_needs_more_than_its_spec(of_job: dict[str, object], of_group: dict[str, object], reason: str):
    found = why_it_cannot_continue(JobSpec("j", (replace(GROUPS[0], **of_group),), **of_job))
    assert reason in found
    assert bool(reason) == bool(found)


def test_a_database_without_an_owner_cannot_be_taken_over(url: str) -> None:
    engine = open_engine(url)
    with pytest.raises(FailedPrecondition, match="does not belong to a cluster yet"):
        find(engine, "new")
    engine.dispose()
