"""The limit for the total size of the specs of all jobs, pools and schedules."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.errors import ResourceExhausted
from tiflow.sched.state.commands import (
    AddGroup,
    CancelJob,
    DeleteJob,
    DeleteSchedule,
    FireSchedule,
    PruneJobs,
    PutSchedule,
    SubmitJob,
    TriggerSchedule,
)
from tiflow.sched.state.model import Job
from tiflow.spec.model import Command, GroupSpec, JobSpec, encoded_bytes

GROUP = GroupSpec("g", Command(("true", "x" * 1_000)))
TICK = PutSchedule("tick", JobSpec("", (GROUP,)), "* * * * *", "UTC", "t", "skip", "skip", 1, 2_000_000)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def allow(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Return a function that sets the limit to the current size plus a number of bytes."""
    return lambda more: cluster.limit(specs_bytes_max=cluster.state.spec_bytes + more)


def submission(id: str) -> SubmitJob:
    return SubmitJob(JobSpec(id, (GROUP,)), f"token of {id}", 1_000_000)


def pool(cluster: Cluster) -> Job:
    return cluster.apply(SubmitJob(JobSpec("pool", (), open=True), "token of pool", cluster.now_ms))


def test_a_job_beyond_the_limit_is_rejected_and_a_repeated_submission_is_not(cluster, allow):
    known = cluster.apply(submission("a"))
    size = encoded_bytes(known.spec)
    allow(size)
    cluster.apply(submission("b"))

    with pytest.raises(ResourceExhausted) as caught:
        cluster.apply(submission("c"))

    for word in (f"has {size} bytes", f"have {2 * size} (", f"at most {3 * size - size} in total", "delete jobs"):
        assert word in str(caught.value)
    assert cluster.apply(submission("a")).uid == known.uid
    assert cluster.apply(submission("b")).id == "b"


def test_a_group_beyond_the_limit_is_rejected_until_others_are_dropped(cluster, allow):
    job = pool(cluster)
    cluster.apply(AddGroup(job.uid, 1, GROUP))
    executor = cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")
    second = AddGroup(job.uid, 2, replace(GROUP, name="h"))
    allow(encoded_bytes(GROUP) - 1)

    with pytest.raises(ResourceExhausted, match="group h of job pool: its spec has"):
        cluster.apply(second)

    assert cluster.apply(AddGroup(job.uid, 1, GROUP)).added == 1, "a repeat is not rejected"
    cluster.apply(replace(second, drop=("g",)))


@pytest.mark.parametrize("leave", ["delete", "prune"])
def test_the_size_of_a_job_does_not_count_after_it_was_deleted_or_pruned(cluster, allow, leave):
    job = pool(cluster)
    cluster.apply(AddGroup(job.uid, 1, GROUP))
    cluster.apply(CancelJob("pool"))
    allow(0)
    with pytest.raises(ResourceExhausted):
        cluster.apply(submission("a"))

    mod_revision = cluster.state.jobs["pool"].mod_revision
    cluster.apply(
        DeleteJob("pool") if leave == "delete" else PruneJobs(mod_revision, ((job.uid, mod_revision),)),
    )

    assert cluster.state.spec_bytes == 0
    cluster.apply(submission("a"))


def test_schedules_and_their_runs_count_and_the_schedule_notes_a_rejected_run(cluster, allow):
    allow(encoded_bytes(TICK.spec))
    schedule = cluster.apply(TICK)
    with pytest.raises(ResourceExhausted, match="schedule tock"):
        cluster.apply(replace(TICK, name="tock"))
    with pytest.raises(ResourceExhausted, match="job run-1"):
        cluster.apply(TriggerSchedule("tick", "run-1", "t1", cluster.now_ms))
    assert cluster.apply(TICK) == schedule

    cluster.now_ms = TICK.next_at_ms
    fire = FireSchedule("tick", schedule.uid, TICK.next_at_ms, TICK.next_at_ms, "run-2", TICK.next_at_ms + 60_000)
    assert cluster.apply(fire) is None

    assert cluster.state.schedules["tick"].note.startswith("rejected: job run-2: its spec has")
    cluster.apply(DeleteSchedule("tick"))
    assert cluster.state.spec_bytes == 0
