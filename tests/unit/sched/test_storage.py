"""The archive of the masters, in the state machine."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    DeleteJob,
    PauseJob,
    ResumeJob,
    SetFormat,
)


@pytest.fixture
def cluster():
    cluster = Cluster()
    cluster.changes = []
    cluster.machine.on_archived = lambda number, change: cluster.changes.append(change)
    cluster.replies(SetFormat(FORMAT))
    yield cluster
    assert len(cluster.changes) == cluster.state.archived


def test_old_events_move_to_the_archive_and_are_deleted_with_their_job(cluster):
    uid = cluster.submit().uid
    cluster.replies(*[PauseJob("j"), ResumeJob("j")] * 100)

    records = [*(change.events for change in cluster.changes), cluster.state.events[uid]]
    assert [event.kind for one in records for event in one.events] == ["submitted", *["paused", "resumed"] * 100]
    cluster.replies(CancelJob("j"), DeleteJob("j"))
    assert (cluster.changes[-1].uid, cluster.changes[-1].deleted) == (uid, True)
