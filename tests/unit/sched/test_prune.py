"""Jobs that are moved to the archive, and jobs of a lost cluster that are restored from the metadata database."""

import pytest
from msgspec import msgpack

from tests.unit.sched.support import KEPT, START_MS, Cluster
from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.apply.admission import BOUNDS
from tiflow.sched.apply.archiving import prune
from tiflow.sched.apply.archiving.prune import prunable
from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.tasks import job_state, results, tasks
from tiflow.sched.state.commands import (
    AddGroup,
    CancelJob,
    CloseGroups,
    DeleteJob,
    Place,
    PlaceTasks,
    PruneJobs,
    RestoreJob,
    SetProject,
    SubmitJob,
)
from tiflow.sched.state.model import Job
from tiflow.sched.state.snapshot import decode_state, encode_state
from tiflow.spec.model import Command, GroupSpec, JobSpec, Python

DAY_MS = 86_400_000


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def finished(cluster: Cluster, id: str, *, count: int = 1, results: bytes = b"") -> Job:
    """Return a job that has ended."""
    executor = cluster.register()
    job = cluster.submit(id, count=count)
    placement = cluster.place(job, executor, 0, count)
    cluster.event(placement, "succeeded", results=results)
    return cluster.state.jobs[id]


def prune_all(cluster: Cluster) -> int:
    state = cluster.state
    pairs = tuple((job.uid, job.mod_revision) for job in state.jobs.values())
    return cluster.apply(PruneJobs(state.revision, pairs))


def test_an_ended_job_is_pruned_and_an_active_one_is_not(cluster: Cluster):
    finished(cluster, "done")
    cluster.submit("waiting")

    assert prune_all(cluster) == 1

    assert set(cluster.state.jobs) == {"waiting"}
    assert (cluster.state.pruned_total, cluster.state.results) == (1, {})
    assert cluster.state.deleted == {}, "a pruned job was not deleted"
    assert prune_all(cluster) == 0


def test_a_job_is_not_pruned_if_it_has_changed_since_the_leader_has_looked(cluster: Cluster):
    job = finished(cluster, "done")
    revision = cluster.state.revision

    assert cluster.apply(PruneJobs(revision, ((job.uid, job.mod_revision - 1),))) == 0
    assert cluster.apply(PruneJobs(revision, ((job.uid, job.mod_revision),) * 2)) == 1


def test_notes_of_deletions_stay_until_the_database_has_them_and_they_are_not_among_the_newest(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(prune, "DELETIONS_KEPT", 1)
    state, revisions = cluster.state, []
    for id in "abc":
        finished(cluster, id)
        cluster.apply(DeleteJob(id))
        revisions.append(state.revision)

    assert prunable(state, revisions[0] - 1, cluster.now_ms, 0) is None
    for persisted, left in ((revisions[0], "bc"), (state.revision, "c")):
        cluster.apply(prunable(state, persisted, cluster.now_ms, 0))
        assert [note.job_id for note in state.deleted.values()] == list(left)
    assert prunable(state, state.revision, cluster.now_ms, 0) is None
    cluster.apply(PruneJobs(revisions[0]))
    assert state.persisted == revisions[1], "it never decreases"


def test_a_repeated_submission_of_a_pruned_job_does_not_run_it_again(cluster: Cluster):
    job = finished(cluster, "j")
    first_token_at_ms = cluster.now_ms
    prune_all(cluster)
    again = SubmitJob(job.spec, job.token, first_token_at_ms)

    assert (cluster.apply(again).uid, cluster.state.jobs) == (job.uid, {})


def test_deletions_are_rejected_if_too_many_are_not_in_the_database(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    cluster.limit(deleted_max=2)
    for number in range(3):
        finished(cluster, f"j{number}")
    for number in range(2):
        cluster.apply(DeleteJob(f"j{number}"))
    with pytest.raises(ResourceExhausted, match="tiflow status -o wide"):
        cluster.apply(DeleteJob("j2"))
    cluster.apply(PruneJobs(cluster.state.revision))
    cluster.apply(DeleteJob("j2"))


def test_the_oldest_jobs_are_pruned_first_and_after_their_retention(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    ended = []
    for number in range(4):
        ended.append(finished(cluster, f"j{number}"))
        cluster.now_ms += DAY_MS
    state, now_ms = cluster.state, cluster.now_ms

    def pruned(persisted: int, retention_ms: int) -> list[str]:
        command = prunable(state, persisted, now_ms, retention_ms)
        uids = [uid for uid, _ in command.jobs] if command is not None else []
        return [job.id for job in ended if job.uid in uids]

    assert pruned(state.revision, 2 * DAY_MS) == ["j0", "j1", "j2"]
    assert pruned(0, 2 * DAY_MS) == ["j0", "j1", "j2"], "the archive does not wait for the database"
    assert pruned(state.revision, 9 * DAY_MS) == []
    monkeypatch.setattr(prune, "JOBS_KEPT_MAX", 3)
    assert pruned(state.revision, 9 * DAY_MS) == ["j0"], "there are too many jobs"
    cluster.apply(PruneJobs(state.revision))
    monkeypatch.setattr(prune, "JOBS_KEPT_MAX", 4)
    assert prunable(state, state.revision, now_ms, 9 * DAY_MS) is None, "nothing to propose"


def test_only_the_jobs_that_are_due_are_looked_at(cluster: Cluster):
    short = JobSpec("short", (GroupSpec("g", Command(("true",)), 0),), keep_ms=5)
    finished(cluster, "old")
    cluster.now_ms += DAY_MS
    uid = cluster.apply(SubmitJob(short, "token", cluster.now_ms)).uid
    cluster.state.jobs.pop("old")  # a look at this job would raise KeyError

    assert prunable(cluster.state, 0, cluster.now_ms + 4, 9 * DAY_MS) is None
    assert prunable(cluster.state, 0, cluster.now_ms + 5, 9 * DAY_MS) == PruneJobs(0, ((uid, uid),))


def test_pruning_reduces_the_state_and_the_snapshot(cluster: Cluster):
    empty = len(b"".join(cluster.machine.snapshot()))
    for number in range(60):
        finished(cluster, f"j{number}", count=4, results=b"\x94\xc4\x64" + b"r" * 100)
    full = len(b"".join(cluster.machine.snapshot()))
    assert full > empty + 60 * 100
    cluster.now_ms += BOUNDS.submit_window_ms + 3_600_000 + 1

    assert prune_all(cluster) == 60

    state = cluster.state
    for table in ("jobs", "groups", "results", "ended", "events", "job_ids", "finished"):
        assert not getattr(state, table), table
    assert len(b"".join(cluster.machine.snapshot())) < empty + 60 * 70, "only the id and the token of each job remain"


def test_a_replica_that_starts_from_a_snapshot_has_the_same_state(cluster: Cluster):
    finished(cluster, "gone")
    prune_all(cluster)
    cluster.submit("here")
    again = Machine()
    again.restore(b"".join(cluster.machine.snapshot()))
    assert again.digest() == cluster.machine.digest()
    assert again.state.submissions == cluster.state.submissions
    assert again.state.events == cluster.state.events


def test_an_archive_contains_only_its_job(cluster: Cluster):
    job = finished(cluster, "j", count=3, results=b"\x93\xc4\x01a\xc4\x01b\xc4\x01c")
    cluster.submit("other")
    archive = cluster.state.copy_of(job)
    assert archive.jobs == {"j": job}
    assert archive.results == cluster.state.results


def test_an_archive_contains_the_arguments_of_a_pool(cluster: Cluster):
    executor = cluster.register()
    job = cluster.apply(SubmitJob(JobSpec("pool", (), open=True), "token", cluster.now_ms))
    for number, work in enumerate(
        (
            Python("", attached=True, functions=(bytes(1_000),)),
            Python("", attached=True, functions=(bytes(999),)),
            Command(("x" * 1_000,)),
        ),
        1,
    ):
        items = (msgpack.encode([b"1"]),) if isinstance(work, Python) else ()
        cluster.apply(AddGroup(job.uid, number, GroupSpec(f"g{number}", work, items=items)))
        place = Place(job.uid, f"g{number}", 0, 1, 1, executor.uid, executor.incarnation)
        cluster.event(cluster.apply(PlaceTasks((place,)))[0], "succeeded", results=KEPT)
    cluster.apply(CloseGroups(job.uid))
    job = cluster.state.jobs["pool"]

    archive = decode_state(b"".join(encode_state(cluster.state.copy_of(job))))

    first, second, third = archive.groups_of(archive.jobs["pool"])
    assert first.spec == cluster.state.groups[job.uid, "g1"].spec
    assert second.spec == cluster.state.groups[job.uid, "g2"].spec
    assert third.spec == cluster.state.groups[job.uid, "g3"].spec
    assert results(archive, job.uid, 0, 9) == results(cluster.state, job.uid, 0, 9)
    assert job_state(archive, archive.jobs["pool"]) == "succeeded"
    assert tasks(archive, archive.jobs["pool"], 9) == tasks(cluster.state, job, 9)


def test_an_archive_contains_the_usage_of_tasks(cluster: Cluster):
    executor = cluster.register()
    spec = JobSpec("j", (GroupSpec("g", Command(("true",)), 2),), project="p")
    cluster.apply(SetProject("p"))
    job = cluster.apply(SubmitJob(spec, "t", cluster.now_ms))
    placement = cluster.place(job, executor, 0, 2)
    cluster.event(placement, "failed", final=True, cpu_us=70, memory_bytes=9)
    before = cluster.state
    archive = decode_state(b"".join(encode_state(before.copy_of(before.jobs["j"]))))
    prune_all(cluster)
    assert cluster.state.jobs == {}

    kept = archive.jobs["j"]
    (first,) = archive.groups_of(kept)
    assert (kept.spec, job_state(archive, kept)) == (spec, "failed")
    assert (first.failed, first.cpu_us, first.memory_bytes) == (2, 70, 9)
    assert [row.cpu_us for _, row in results(archive, kept.uid, 0, 9)] == [70]
    assert [(one.group, one.stop, one.state) for one in tasks(archive, kept, 9)] == [("g", 2, "failed")]


class TestHistory:
    def kinds(self, cluster: Cluster, job: Job) -> list[str]:
        return [event.kind for event in cluster.state.events[job.uid].events]

    def test_events_have_a_kind_and_a_message(self, cluster: Cluster):
        executor = cluster.register()
        job = cluster.submit("j", count=10)
        cluster.place(job, executor, 0, 9)
        placement = next(iter(cluster.state.placements.values()))
        for start in range(7):
            cluster.event(placement, "failed", start, start + 1, error=f"error {start}", final=True)
        cluster.apply(CancelJob("j"))
        cluster.event(placement, "canceled", 7, 9)
        events = cluster.state.events[job.uid].events
        assert [(event.kind, event.message) for event in events] == [
            ("submitted", "10 tasks"),
            ("started", ""),
            ("failures", "1 task has failed; last error: error 0"),
            ("failures", "2 tasks have failed; last error: error 1"),
            ("failures", "4 tasks have failed; last error: error 3"),
            ("canceling", ""),
            ("ended", "canceled: 0 succeeded, 7 failed, 3 canceled"),
        ]
        assert [event.revision for event in events] == sorted({event.revision for event in events})
        assert {event.at_ms for event in events} == {START_MS}
        assert (events[-1].state, events[-1].failed, events[-1].canceled) == ("canceled", 7, 3)


class TestRestore:
    SPEC = JobSpec("j", (GroupSpec("g", Command(("true",)), 3),))

    def command(self, **fields: object) -> RestoreJob:
        return RestoreJob("lost", 500, **fields)  # type: ignore[arg-type]

    def test_the_jobs_of_a_lost_cluster_are_restored(self, cluster: Cluster):
        cluster.apply(self.command())
        cluster.apply(self.command())  # a repeat
        restored = self.command(spec=self.SPEC, token="t", submitted_at_ms=7, paused=True)
        cluster.apply(restored)
        cluster.apply(restored)  # a repeat
        job = cluster.state.jobs["j"]
        assert job.uid > 500
        assert (job.submitted_at_ms, job.paused, job.token) == (7, True, "t")
        assert [event.kind for event in cluster.state.events[job.uid].events] == ["restored", "paused"]
        with pytest.raises(AlreadyExists):
            cluster.apply(self.command(spec=self.SPEC, token="another"))
        again = Machine()
        again.restore(b"".join(cluster.machine.snapshot()))
        assert again.state.restored_from == "lost"

    def test_a_job_that_is_submitted_after_a_restore_is_not_called_restored(self, cluster: Cluster):
        cluster.apply(self.command())
        cluster.apply(self.command(spec=self.SPEC, token="t"))
        cluster.machine.restore(b"".join(cluster.machine.snapshot()))
        job = cluster.submit("new")
        assert [(event.kind, event.tasks) for event in cluster.state.events[job.uid].events] == [("submitted", 1)]

    def test_a_cluster_with_jobs_cannot_restore_others(self, cluster: Cluster):
        cluster.submit("mine")
        with pytest.raises(FailedPrecondition, match="this cluster has jobs"):
            cluster.apply(self.command())

    def test_jobs_of_a_third_cluster_are_rejected(self, cluster: Cluster):
        cluster.apply(self.command())
        with pytest.raises(FailedPrecondition, match="is not taking over the jobs of cluster third"):
            cluster.apply(RestoreJob("third", 1, spec=self.SPEC))
        with pytest.raises(NotFound):
            cluster.apply(CancelJob("j"))
