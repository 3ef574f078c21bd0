"""Checkpoints and the archive of the masters, in the state machine."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.apply.archiving.prune import prunable
from tiflow.sched.apply.checkpoints import COPIED, is_garbage
from tiflow.sched.state.checkpoint_table import CheckpointTable
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    DeleteArchived,
    DeleteJob,
    ExpireArchived,
    PauseJob,
    ResumeJob,
    SetFormat,
    WriteCheckpoints,
)
from tiflow.sched.state.model import ArchivedJob, Saved
from tiflow.sched.state.snapshot import decode_state

SMALL, LARGE = Saved("small", 1, 1, 0, b"v"), Saved("large", 100, 1, 0, file="1-hash")


@pytest.fixture
def cluster():
    cluster = Cluster()
    cluster.changes = []
    cluster.machine.on_archived = lambda number, change: cluster.changes.append(change)
    cluster.replies(SetFormat(FORMAT))
    yield cluster
    assert len(cluster.changes) == cluster.state.archived
    assert decode_state(b"".join(cluster.machine.snapshot())).checkpoints == cluster.state.checkpoints


@pytest.mark.parametrize("removal", [DeleteArchived, lambda job: ExpireArchived(0, (job,))])
def test_a_file_is_kept_until_the_last_job_that_has_it_is_removed(cluster, removal):
    old, new = cluster.submit("old"), cluster.submit("new")
    cluster.apply(WriteCheckpoints(old.uid, "", 1, (SMALL, LARGE), files_from="2"))
    cluster.apply(WriteCheckpoints(new.uid, COPIED, 1, (LARGE,)))
    cluster.replies(CancelJob("old"), CancelJob("new"), DeleteJob("new"))
    cluster.apply(prunable(cluster.state, cluster.state.revision, cluster.now_ms, 0))

    assert [change.checkpoints for change in cluster.changes] == [(SMALL,)]
    assert not is_garbage(cluster.state, LARGE.file)
    with pytest.raises(NotFound):
        cluster.apply(WriteCheckpoints(old.uid, "", 1, (SMALL,)))
    cluster.apply(removal(ArchivedJob("old", old.uid, "canceled")))
    assert cluster.state.checkpoints == CheckpointTable()
    with pytest.raises(FailedPrecondition, match="was deleted"):
        cluster.apply(WriteCheckpoints(cluster.submit().uid, COPIED, 1, (LARGE,)))


def test_a_late_copy_does_not_overwrite_newer_values(cluster):
    uid = cluster.submit().uid
    copy = WriteCheckpoints(uid, COPIED, 1, (SMALL,))
    cluster.replies(copy, WriteCheckpoints(uid, "", 1, deletions=("small",)))

    cluster.replies(copy)

    assert cluster.state.checkpoints.of(uid).values == {}


@pytest.mark.parametrize("limit", ["job_checkpoints_max", "job_checkpoint_bytes_max", "job_fences_max"])
def test_at_a_limit_existing_checkpoints_can_still_be_written(cluster, limit):
    uid = cluster.submit().uid
    cluster.limit(**{limit: 1})
    cluster.apply(WriteCheckpoints(uid, "", 1, (SMALL,)))

    with pytest.raises(ResourceExhausted, match="at most 1 "):
        cluster.apply(WriteCheckpoints(uid, "other", 1, (LARGE,)))
    cluster.apply(WriteCheckpoints(uid, "", 2, (SMALL,)))


def test_old_events_move_to_the_archive_and_are_deleted_with_their_job(cluster):
    uid = cluster.submit().uid
    cluster.replies(*[PauseJob("j"), ResumeJob("j")] * 100)

    records = [*(change.events for change in cluster.changes), cluster.state.events[uid]]
    assert [event.kind for one in records for event in one.events] == ["submitted", *["paused", "resumed"] * 100]
    cluster.replies(CancelJob("j"), DeleteJob("j"))
    assert (cluster.changes[-1].uid, cluster.changes[-1].deleted) == (uid, True)
