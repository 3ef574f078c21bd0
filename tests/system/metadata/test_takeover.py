"""A cluster takes over the database of a lost cluster."""

import pytest
import sqlalchemy as sa
from msgspec import msgpack
from structlog.testing import capture_logs

from tests.system.metadata.conftest import State
from tests.system.metadata.test_history import write
from tests.system.metadata.test_projector import in_database
from tiflow.errors import FailedPrecondition
from tiflow.master.archive import takeover
from tiflow.meta.checkpoints import Checkpoints, ForeignDatabase, Holder, Write
from tiflow.meta.moving import Source
from tiflow.meta.tables import JOB_FENCES, open_engine
from tiflow.meta.takeover import adopt, find, foreign_jobs
from tiflow.sched.state.commands import RestoreJob
from tiflow.spec.model import Command, GroupSpec, JobSpec


class Proposals(list[RestoreJob]):
    async def propose(self, command: RestoreJob) -> None:
        self.append(command)


async def test_a_job_that_cannot_be_restored_does_not_block_the_others(url: str) -> None:
    spec = JobSpec("good", (GroupSpec("g", Command(("true",))),))
    state = State("lost")
    good = state.put("good", state="Running", spec=msgpack.encode(spec))
    bare = state.put("bare", state="Running", spec=b"")
    odd = state.put("odd", spec=b"\xc1")
    write(url, state)
    engine = open_engine(url)
    lost_leader, holder = Checkpoints(engine, "lost", 1), Holder(good, "", 1)
    lost_leader.raise_fence(holder)
    assert lost_leader.write([Write(holder, "k", b"v", 7)]) == [None]
    lost = find(engine, "new")
    assert lost is not None
    proposals = Proposals()
    with capture_logs() as logs:
        for row in lost.jobs:
            await takeover._restore(row, lost, proposals)  # type: ignore[arg-type]
    assert [proposal.spec for proposal in proposals] == [spec]
    assert [entry["job_id"] for entry in logs if entry["event"] == "restore_refused"] == ["bare", "odd"]

    assert adopt(engine, lost, "new", {good: lost.floor + 1})

    assert find(engine, "new") is None
    assert not adopt(engine, lost, "newer", {}), "another cluster was faster"
    assert {uid: row.state for uid, row in in_database(url).items()} == {bare: "Failed", odd: "Failed"}
    assert Checkpoints(engine, "new", 1).get(lost.floor + 1, "k").value == b"v"  # type: ignore[union-attr]
    with engine.connect() as connection:
        assert connection.execute(sa.select(JOB_FENCES)).all() == []
    with pytest.raises(ForeignDatabase, match="belongs to cluster new, but this is lost"):
        lost_leader.write([Write(holder, "k", b"late", 7)])
    engine.dispose()


def test_a_database_from_which_the_metadata_has_moved_is_not_taken_over(url: str) -> None:
    state = State("lost")
    state.put("canceled-later", state="Running")
    write(url, state)
    engine = open_engine(url)
    Source(engine, "lost").abandon(100)

    with pytest.raises(FailedPrecondition, match="is outdated"):
        find(engine, "new")
    assert (find(engine, "new", required=False), foreign_jobs(engine, "lost")) == (None, 0)
    engine.dispose()


def test_a_database_without_an_owner_cannot_be_taken_over(url: str) -> None:
    engine = open_engine(url)
    with pytest.raises(FailedPrecondition, match="does not belong to a cluster yet"):
        find(engine, "new")
    engine.dispose()
