"""A cluster takes over the database of a lost cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.system.metadata.masters import Master, mirrored
from tests.system.metadata.test_projector import in_database, store_of
from tiflow.config.master import MasterConfig
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, OutcomeUnknown
from tiflow.master.archive.takeover import Takeover, why_it_cannot_continue
from tiflow.master.views.jobs import restore_note
from tiflow.meta.tables import JOB_ARCHIVES, open_engine
from tiflow.meta.takeover import adopt, find
from tiflow.meta.writer import ForeignWriter
from tiflow.sched.actions.admin.cluster import name_history
from tiflow.sched.state.calls import Call, CallRequest, Kind
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions
from tiflow.spec.limits import LimitSpec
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
        data = lost.start("data", attachments=(Attachment(BLOB),))
        await mirrored(archive)
    engine = open_engine(url)
    with engine.begin() as connection:
        connection.execute(JOB_ARCHIVES.delete().where(JOB_ARCHIVES.c.uid == bare.uid))
    before = find(engine, "new")

    new = FailingMaster(tmp_path / "new", "new")
    with capture_logs() as logs:
        assert any([await take_over(new, url) for _ in range(10)])

    assert {entry["job_id"] for entry in logs if entry["event"] == "job_cannot_continue"} == {"bare", "data"}
    assert {job.request.id: job.is_paused for job in new.state.calls.values()} == {"good": False, "data": True}
    assert "its uploaded code or data is lost" in restore_note(new.cluster[data.uid])
    assert done.uid in {receipt.uid for receipt in new.state.receipts.values()}, "a repeated start runs no job again"
    new.cluster.run(name_history)
    async with new.leading(url) as archive:
        assert await archive.deleted([done.uid]) == [], "executors have the only copy of its files"
        await mirrored(archive)
        assert list((await archive.job("done")).calls) == [done.uid]
    states = {row.id: row.state for row in in_database(url).values()}
    assert states == {"good": "waiting", "bare": "failed", "done": "canceled", "data": "paused"}
    assert await take_over(new, "sqlite:////no/such/directory.db"), "later leaders do not need the database"
    assert not adopt(engine, before, "newer", []), "another cluster was faster"
    with pytest.raises(ForeignWriter, match="belongs to cluster new"):
        store_of(url, "lost").claim()
    engine.dispose()


@pytest.mark.parametrize(
    ("kind", "template", "reason"),
    [
        (Kind.CALL, Template("f"), ""),
        (Kind.SUBMISSIONS, Template("f"), "its calls and their results are lost"),
        (Kind.WORKFLOW, Template("f"), "its steps are lost"),
        (Kind.CALL, Template("f", blobs=(BLOB,)), "its uploaded code or data is lost"),
        (Kind.CALL, Template("f", options=CallOptions(secrets=("default/db",))), "store default/db again"),
        (Kind.CALL, Template("shop/send", "v1", blobs=(BLOB,)), "its app is lost; deploy shop again"),
        (Kind.CALL, Template("f", options=CallOptions(limits=(LimitSpec("default:db"),))), "set db again"),
        (Kind.CALL, Template("f", options=CallOptions(limits=(LimitSpec("default:db", concurrency=1),))), ""),
    ],
)
def test_a_job_needs_more_than_its_rows(kind: Kind, template: Template, reason: str):
    job = Call(1, CallRequest(template.name, id="j"), 0, kind=kind)
    found = why_it_cannot_continue({"calls": [job], "templates": [template]})
    assert reason in found
    assert found.count(" lost") == bool(reason)


def test_a_database_without_an_owner_cannot_be_taken_over(url: str) -> None:
    engine = open_engine(url)
    with pytest.raises(FailedPrecondition, match="does not belong to a cluster yet"):
        find(engine, "new")
    engine.dispose()
