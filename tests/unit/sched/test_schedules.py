"""Schedules and their runs. tests/unit/spec/test_cron.py tests how their times are computed."""

from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.errors import AlreadyExists, InvalidArgument, NotFound, ResourceExhausted
from tiflow.sched.apply.jobs import check_may_run_again
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.release import releases
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    DeleteSchedule,
    FireSchedule,
    PauseSchedule,
    PruneJobs,
    PutSchedule,
    ReleaseJobs,
    SetFormat,
    SubmitJob,
    TriggerSchedule,
)
from tiflow.sched.state.model import SCHEDULE_SPEC_BYTES_MAX, Job, JobState, Placement, Schedule
from tiflow.spec.model import Command, GroupSpec, JobSpec

SPEC = JobSpec("", (GroupSpec("g", Command(("true",))),))
MINUTE_MS = 60_000


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def put(cluster: Cluster, name: str = "s", **fields: Any) -> Schedule:
    """Create a schedule whose first run is in one minute."""
    defaults = {
        "spec": SPEC,
        "cron": "* * * * *",
        "timezone": "UTC",
        "token": f"token of {name}",
        "overlap": "skip",
        "missed": "skip",
        "next_at_ms": cluster.now_ms + MINUTE_MS,
    }
    return cluster.apply(PutSchedule(name, **{**defaults, **fields}))


def fire(cluster: Cluster, name: str = "s", **fields: Any) -> Job | None:
    """Start the run that is due next, as the leader does."""
    schedule = cluster.state.schedules[name]
    at_ms = schedule.next_at_ms
    cluster.now_ms = max(cluster.now_ms, at_ms)
    command = FireSchedule(name, schedule.uid, at_ms, at_ms, f"{name}-{at_ms}", at_ms + MINUTE_MS)
    return cluster.apply(replace(command, **fields))


def note(cluster: Cluster, name: str = "s") -> str:
    return cluster.state.schedules[name].note


def finish(cluster: Cluster, job: Job) -> None:
    executor = cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")


def test_a_run_is_a_new_job_and_the_schedule_then_waits_for_the_next_time(cluster):
    schedule = put(cluster)

    job = fire(cluster)

    assert job is not None
    assert (job.id, job.spec.groups) == (f"s-{schedule.next_at_ms}", SPEC.groups)
    after = cluster.state.schedules["s"]
    assert (after.next_at_ms, after.last_at_ms) == (schedule.next_at_ms + MINUTE_MS, schedule.next_at_ms)
    assert (after.runs, after.note) == ((job.uid,), f"started {job.id}")
    assert cluster.state.fires == [(after.next_at_ms, "s")]


def test_each_time_is_handled_once_even_if_the_leader_changes(cluster):
    schedule = put(cluster, overlap="allow")
    due_ms = schedule.next_at_ms
    assert fire(cluster) is not None

    for other in ({"job_id": "another"}, {"next_at_ms": 0}, {"at_ms": due_ms + 1}):
        fields = {"due_at_ms": due_ms, "at_ms": due_ms, **other}
        assert fire(cluster, **fields) is None

    assert len(cluster.state.jobs) == 1


def test_the_command_of_a_run_contains_the_items_that_were_read_for_it(cluster):
    group = replace(SPEC.groups[0], count=0, items_glob="/in/*")
    put(cluster, spec=replace(SPEC, groups=(group,)), overlap="allow")

    job = fire(cluster, items={"g": (2, (msgpack.encode(["a", "b"]),))})

    assert cluster.state.groups[job.uid, "g"].count == 2
    assert (job.spec.groups[0].items, job.spec.groups[0].items_from) == ((msgpack.encode(["a", "b"]),), "")
    assert fire(cluster) is None
    assert 'failed: items = "/in/*": must be read by the client' in note(cluster)
    assert fire(cluster, failure="no executor is alive") is None
    assert note(cluster) == "failed: no executor is alive"


def test_no_time_is_handled_twice_if_the_clock_is_set_back(cluster):
    put(cluster, overlap="allow")
    first = fire(cluster)
    cluster.now_ms -= 30_000

    early = cluster.state.schedules["s"].next_at_ms
    command = FireSchedule("s", cluster.state.schedules["s"].uid, early, early, "early", early + MINUTE_MS)
    assert cluster.apply(command) is None, "the time has not come"

    assert list(cluster.state.jobs) == [first.id]


def test_overlapping_runs_are_skipped_allowed_or_replaced(cluster):
    for overlap in ("skip", "allow", "replace"):
        put(cluster, overlap, overlap=overlap)
    first = {name: fire(cluster, name) for name in ("skip", "allow", "replace")}

    second = {name: fire(cluster, name) for name in ("skip", "allow", "replace")}

    assert second["skip"] is None
    assert note(cluster, "skip") == f"skipped: {first['skip'].id} has not ended"
    assert cluster.status(first["allow"]) is cluster.status(second["allow"]) is JobState.WAITING
    assert cluster.status(first["replace"]) is JobState.CANCELED
    assert cluster.status(second["replace"]) is JobState.WAITING
    cluster.apply(CancelJob(first["skip"].id))
    assert fire(cluster, "skip") is not None


def place_due_jobs(cluster: Cluster) -> list[int]:
    """Release and place jobs as the leader does, and return their uids."""
    due = releases(cluster.state, cluster.now_ms, cluster.now_ms, {})
    cluster.apply(ReleaseJobs(tuple(filter(None, due))))
    return [placement.uid for placement in cluster.schedule()]


def replace_a_running_run(cluster: Cluster) -> tuple[Placement, Job]:
    put(cluster, overlap="replace", spec=replace(SPEC, job_timeout_ms=10 * MINUTE_MS, queue_timeout_ms=MINUTE_MS))
    cluster.register(slots=4)
    fire(cluster)
    (stopping,) = cluster.schedule()
    return stopping, fire(cluster)


def test_a_run_starts_only_when_the_run_that_it_replaces_has_stopped(cluster):
    stopping, _ = replace_a_running_run(cluster)
    newest = fire(cluster)  # replaces the run that waits
    cluster.now_ms += 24 * 60 * MINUTE_MS
    assert place_due_jobs(cluster) == []
    assert not cluster.state.deadlines, "the wait does not count toward `deadline` and `expires`"

    cluster.event(stopping, "failed")

    assert place_due_jobs(cluster) == [newest.uid]
    assert cluster.state.jobs[newest.id].deadline_at_ms == cluster.state.now_ms + 10 * MINUTE_MS


def test_deleting_a_schedule_cancels_the_run_that_waits_to_replace_another(cluster):
    stopping, waiting = replace_a_running_run(cluster)

    cluster.apply(DeleteSchedule("s"))
    cluster.event(stopping, "failed")

    assert cluster.status(waiting) is JobState.CANCELED
    check_may_run_again(cluster.state, cluster.state.jobs[waiting.id])


def test_a_missed_time_is_noted_and_starts_no_run(cluster):
    schedule = put(cluster)

    assert fire(cluster, job_id="") is None

    assert note(cluster) == "missed: there was no leader at that time"
    assert cluster.state.schedules["s"].next_at_ms == schedule.next_at_ms + MINUTE_MS


def test_a_rejected_run_is_noted_and_the_schedule_continues(cluster):
    schedule = put(cluster)
    taken = JobSpec(f"s-{schedule.next_at_ms}", SPEC.groups)
    cluster.apply(SubmitJob(taken, "token", cluster.now_ms))

    assert fire(cluster) is None

    assert note(cluster).startswith(f"rejected: job {taken.id} already exists")
    assert fire(cluster) is not None


def test_a_schedule_lists_its_newest_runs_and_deletes_none(cluster):
    cluster.limit(schedule_ended_runs=2)
    put(cluster)
    runs = []
    for _ in range(5):
        runs.append(fire(cluster))
        finish(cluster, runs[-1])

    runs.append(fire(cluster))

    assert list(cluster.state.jobs) == [job.id for job in runs]
    assert cluster.state.schedules["s"].runs == tuple(job.uid for job in runs[-3:])


def test_the_number_of_active_runs_is_limited(cluster, monkeypatch):
    cluster.limit(schedule_runs_max=2)
    put(cluster, overlap="allow")
    assert fire(cluster)
    assert fire(cluster)

    assert fire(cluster) is None

    assert note(cluster) == "skipped: 2 runs have not ended"
    with pytest.raises(ResourceExhausted, match="schedule s can have at most 2 active runs; cancel some"):
        cluster.apply(TriggerSchedule("s", "now", "t", cluster.now_ms))


def test_a_paused_schedule_starts_no_runs_and_continues_with_the_given_time(cluster):
    put(cluster)
    before = cluster.apply(PauseSchedule("s", True, 0))

    assert cluster.state.fires == []
    assert cluster.apply(PauseSchedule("s", True, 5)) == cluster.state.schedules["s"], "a repeat has no effect"
    assert fire(cluster, due_at_ms=0, at_ms=0) is None
    resumed = cluster.apply(PauseSchedule("s", False, cluster.now_ms + 10))
    assert (before.paused, resumed.next_at_ms) == (True, cluster.now_ms + 10)
    assert fire(cluster) is not None


def test_a_triggered_run_starts_at_once_and_counts_for_the_overlap(cluster):
    put(cluster, paused=True)

    job = cluster.apply(TriggerSchedule("s", "s-now", "t", cluster.now_ms))

    assert cluster.apply(TriggerSchedule("s", "s-now", "t", cluster.now_ms)) == job, "a repeat with the same token"
    assert cluster.state.schedules["s"].runs == (job.uid,)
    cluster.apply(PauseSchedule("s", False, cluster.now_ms + 1))
    assert fire(cluster) is None
    assert note(cluster) == "skipped: s-now has not ended"


def test_the_runs_of_a_deleted_schedule_continue_and_its_name_can_be_used_again(cluster):
    old = put(cluster)
    job = fire(cluster)

    cluster.apply(DeleteSchedule("s"))

    assert cluster.status(job) is JobState.WAITING
    with pytest.raises(NotFound, match="schedule s not found"):
        cluster.apply(DeleteSchedule("s"))
    new = put(cluster)
    assert fire(cluster, uid=old.uid) is None, "the command is for the old schedule"
    assert new.uid > old.uid


def test_the_same_token_returns_the_same_schedule_and_another_one_is_rejected(cluster):
    schedule = put(cluster)

    assert put(cluster, cron="5 * * * *") == schedule
    with pytest.raises(AlreadyExists, match="schedule s already exists; use another name, or --replace"):
        put(cluster, token="another")


def test_the_number_of_schedules_is_limited(cluster, monkeypatch):
    cluster.limit(schedules_max=1)
    put(cluster)

    with pytest.raises(ResourceExhausted, match="project default can have at most 1 schedules; delete some"):
        put(cluster, "t")


def test_schedules_survive_a_restart(cluster):
    put(cluster)
    put(cluster, "paused", paused=True)
    fire(cluster)
    restarted = Machine()

    restarted.restore(b"".join(cluster.machine.snapshot()))

    assert restarted.state.schedules == cluster.state.schedules
    assert restarted.state.fires == cluster.state.fires


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "a b"}, 'name = "a b": must be'),
        ({"name": "a" * 101}, "name: must have 1 to 100 characters, got 101"),
        ({"cron": ""}, "cron: must have 1 to 256 characters, got 0"),
        ({"timezone": "x" * 200}, "timezone: must have 1 to 128 characters, got 200"),
        ({"overlap": "queue"}, 'overlap = "queue": must be one of skip, allow, replace'),
        ({"missed": "all"}, 'missed = "all": must be one of skip, run-once'),
        ({"next_at_ms": 0}, "next_at_ms = 0: must be between 1 and"),
        ({"token": ""}, "token: must have 1 to 128 characters, got 0"),
        ({"spec": JobSpec("", ())}, "groups: a job needs a group"),
        (
            {"spec": JobSpec("", (GroupSpec("g", Command(("x" * SCHEDULE_SPEC_BYTES_MAX,))),))},
            "at most 262144 bytes for a schedule",
        ),
    ],
)
def test_an_invalid_schedule_is_rejected_with_the_field_the_value_and_the_limits(cluster, fields, message):
    with pytest.raises(InvalidArgument) as caught:
        put(cluster, **{"name": "s", **fields})

    assert message in str(caught.value)
    assert not cluster.state.schedules


def test_a_repeated_trigger_of_a_pruned_run_does_not_start_it_again(cluster: Cluster):
    put(cluster)
    command = TriggerSchedule("s", "t", "token", cluster.now_ms)
    run = cluster.apply(command)
    finish(cluster, run)
    ended = cluster.state.jobs["t"]
    assert cluster.apply(PruneJobs(cluster.state.revision, ((ended.uid, ended.mod_revision),))) == 1

    assert cluster.apply(command).uid == run.uid
    assert cluster.state.jobs == {}
    assert fire(cluster) is not None


def test_a_run_without_items_says_so(cluster):
    cluster.apply(SetFormat(FORMAT))
    put(cluster, spec=replace(SPEC, groups=(replace(SPEC.groups[0], count=0, items_glob="/in/*"),)))

    job = fire(cluster, items={"g": (0, ())})

    warning = "the job has no tasks: no file matches /in/*"
    assert note(cluster) == f"started {job.id} ({warning})"
    assert ("warning", warning) in [(event.kind, event.message) for event in cluster.state.events[job.uid].events]
