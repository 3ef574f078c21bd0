"""The quota of memory. After each command, `Cluster` also compares the accounts with a recount."""

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.errors import ResourceExhausted
from tiflow.sched.apply.archiving.prune import prunable
from tiflow.sched.plan.duties import due_wakes
from tiflow.sched.plan.explain import explain
from tiflow.sched.state.bounds import Bounds
from tiflow.sched.state.commands import (
    AddGroup,
    BlockTasks,
    CancelJob,
    CancelTasks,
    DeleteJob,
    DeleteSchedule,
    FireSchedule,
    PauseJob,
    PruneJobs,
    PutSchedule,
    PutSecret,
    RecordSteps,
    ResumeJob,
    SendSignal,
    SetLimit,
    SetProject,
    SubmitJob,
    SuspendJob,
)
from tiflow.sched.state.model import Job, Placement, Secret
from tiflow.sched.state.quota import GROUP_BYTES, JOB_BYTES, Level, QuotaExceeded, memory_quota, shortage
from tiflow.spec.model import DURABLE_RETRY, MASTER_GROUP, Command, GroupSpec, JobSpec, Python
from tiflow.spec.steps import ANY, CALL, JOB, Need, Outcome, StepSpec

KIB = 1 << 10
QUOTA = 256 * KIB
DATA = bytes(20 * KIB)
GROUP = GroupSpec("g", Command(("true", "x" * len(DATA))))
MASTER = GroupSpec(MASTER_GROUP, Python("m:f", durable=True), items=(msgpack.encode([{}]),), retry=DURABLE_RETRY)
TICK = PutSchedule("tick", JobSpec("", (GROUP,), project="a"), "* * * * *", "UTC", "t", "skip", "skip", 2_000_000)


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.limit(memory_bytes_max=8 * QUOTA, project_memory_bytes=QUOTA)
    cluster.replies(SetProject("a"), SetProject("b"))
    cluster.register(slots=4)
    return cluster


def submit(
    cluster: Cluster, id: str, project: str = "a", groups: tuple[GroupSpec, ...] = (GROUP,), **more: Any
) -> Job:
    return cluster.apply(SubmitJob(JobSpec(id, groups, project=project, **more), f"token of {id}", cluster.now_ms))


def workflow(cluster: Cluster, id: str, project: str = "a") -> Placement:
    submit(cluster, id, project, (MASTER,), open=True)
    return next(row for row in cluster.schedule() if row.job_id == id)


def step(placement: Placement, number: int) -> RecordSteps:
    return RecordSteps(placement.id, begin=(StepSpec(number, CALL, "f"),), outcome=Outcome(DATA))


def child(placement: Placement, number: int) -> RecordSteps:
    spec = JobSpec(f"{placement.job_id}-{number}", (MASTER,), open=True)
    return RecordSteps(placement.id, begin=(StepSpec(number, JOB, "f"),), child=spec)


def fill(add: Callable[[int], object]) -> QuotaExceeded:
    for number in range(1, 200):
        try:
            add(number)
        except QuotaExceeded as error:
            return error
    raise AssertionError("the quota is never reached")


def used(cluster: Cluster, project: str = "a") -> int:
    return cluster.state.usage_of(project).memory_bytes


def reasons(cluster: Cluster, uid: int) -> list[tuple[str, str]]:
    return [(one.cause, one.reason) for one in explain(cluster.state, uid, cluster.now_ms, {})]


@pytest.mark.parametrize(
    ("kind", "level"),
    [
        ("jobs", Level.SUBMITTED),
        ("schedules", Level.SUBMITTED),
        ("secrets", Level.SUBMITTED),
        ("calls", Level.ADDED),
        ("children", Level.ADDED),
        ("signals", Level.RUNNING),
        ("steps", Level.DONE),
    ],
)
def test_whatever_fills_a_project_stops_at_its_quota_and_other_projects_go_on(cluster, kind, level):
    own, victim = workflow(cluster, "own"), workflow(cluster, "victim", "b")
    pool = submit(cluster, "pool", groups=(), open=True)
    command = {
        "jobs": lambda n: SubmitJob(JobSpec(f"j{n}", (GROUP,), project="a"), f"t{n}", cluster.now_ms),
        "schedules": lambda n: replace(TICK, name=f"s{n}"),
        "secrets": lambda n: PutSecret(Secret(f"a/s{n}", "key", DATA)),
        "calls": lambda n: AddGroup(pool.uid, n, replace(GROUP, name=f"g{n}")),
        "children": lambda n: child(own, n),
        "signals": lambda n: SendSignal("own", 0, f"t{n}", "go", DATA),
        "steps": lambda n: step(own, n),
    }[kind]

    error = fill(lambda number: cluster.apply(command(number)))

    assert "`tiflow project set a --memory-max SIZE`" in str(error)
    assert QUOTA * level // 8 - 2 * len(DATA) < used(cluster) < QUOTA * level // 8 + KIB
    cluster.apply(command(1))  # a repeated request has taken effect, so a refusal would be wrong
    cluster.apply(step(victim, 1))
    job = submit(cluster, "new", "b")
    assert job.uid in [row.uid for row in cluster.schedule()]
    assert memory_quota(cluster.state, "b") == QUOTA


@pytest.mark.parametrize(
    "event", [{"kind": "succeeded", "results": msgpack.encode([bytes(256)])}, {"kind": "failed", "error": "e" * 999}]
)
def test_results_and_retries_stop_the_placement_until_the_quota_is_raised(cluster, event):
    cluster.apply(SetProject("a", memory_bytes_max=20 * KIB))
    job = submit(cluster, "j", groups=(GroupSpec("g", Command(("true",)), 1_000, retry=DURABLE_RETRY),))
    while placed := cluster.schedule():
        for row in placed:
            for index in range(row.start, row.stop):
                cluster.event(row, start=index, stop=index + 1, **event)

    assert 20 * KIB <= used(cluster) < 24 * KIB
    assert not cluster.state.jobs["j"].closed
    ((cause, reason),) = reasons(cluster, job.uid)
    assert (cause, "its quota is 20 KiB" in reason) == ("room", True)
    cluster.apply(SetProject("a"))
    assert cluster.schedule()


def test_a_project_that_is_full_of_new_jobs_can_still_finish_them(cluster):
    fill(lambda number: submit(cluster, f"j{number}", groups=(MASTER,), open=True))

    cluster.apply(child(cluster.schedule()[0], 1))


def test_no_project_alone_reduces_the_quota_of_another(cluster):
    for greedy, other, quota in (("default", "a", QUOTA), ("a", "default", 5 * QUOTA)):
        own = workflow(cluster, greedy, greedy)
        fill(lambda number, own=own: cluster.apply(step(own, number)))
        assert memory_quota(cluster.state, other) == quota


def test_all_projects_together_stay_within_the_masters_and_a_new_project_has_room(cluster):
    for name in ("default", "a", "b", "c", "d"):
        cluster.apply(SetProject(name, memory_bytes_max=100 * QUOTA))
        error = fill(lambda number, name=name: submit(cluster, f"{name}{number}", name))
        assert "raise [metadata] memory-max" in str(error)

    cluster.apply(SetProject("late"))
    submit(cluster, "late", "late")
    assert cluster.state.memory_bytes <= 8 * QUOTA


def test_the_default_project_has_the_documented_scale():
    state = Cluster().state
    jobs = 100_000 * (JOB_BYTES + GROUP_BYTES + KIB) + (512 << 20)

    assert state.bounds == Bounds()
    assert not shortage(state, "default", Need(jobs), Level.SUBMITTED)
    assert not shortage(state, "default", Need(2 << 30), Level.RUNNING)


@pytest.mark.parametrize(
    ("need", "setting"), [(Need(QUOTA), "--memory-max"), (Need(data_bytes=1 << 40), "--data-max")]
)
def test_what_can_never_fit_names_the_setting(cluster, need, setting):
    message = shortage(cluster.state, "a", need, Level.SUBMITTED)

    assert f"it can never fit, so raise the quota with `tiflow project set a {setting} SIZE`" in message


def test_workflows_wait_without_a_slot_and_only_as_many_continue_as_fit(cluster):
    cluster.apply(SetProject("a", jobs_max=3))
    parents = [workflow(cluster, id) for id in "xyz"]
    for row in parents:
        with pytest.raises(QuotaExceeded) as caught:
            cluster.apply(child(row, 1))
        assert cluster.apply(SuspendJob(row.id, ANY, 0, caught.value.need))
        cluster.event(row, "released")
    assert (cluster.schedule(), due_wakes(cluster.state)) == ((), None)
    assert [(cause, "--jobs N" in text) for cause, text in reasons(cluster, parents[0].uid)] == [("room", True)]

    cluster.apply(CancelJob("x", force=True))
    cluster.apply(due_wakes(cluster.state))

    assert [row.job_id for row in cluster.schedule()] == ["y"]
    assert cluster.state.in_need == {"a": {parents[2].uid: None}}


def test_a_project_with_many_stalled_tasks_leaves_the_slots_to_others(cluster):
    cluster.limit(stalled_max=4)
    job = submit(cluster, "j", groups=(replace(GROUP, count=100),))
    placed = cluster.schedule()
    for row in placed:
        cluster.apply(BlockTasks(row.id, tuple(range(row.start, row.stop)), stalled=True))
    submit(cluster, "other", "b")

    assert [row.job_id for row in cluster.schedule()] == ["other"]
    assert reasons(cluster, job.uid)[0][1].startswith("4 tasks of project a are waiting for room")
    cluster.event(placed[0], "succeeded")
    assert [row.job_id for row in cluster.schedule()] == ["j"]


def test_canceled_tasks_cannot_exceed_the_quota(cluster):
    job = submit(cluster, "j", groups=(replace(GROUP, count=1_000_000),))
    cluster.apply(SetProject("a", memory_bytes_max=used(cluster) + KIB))

    with pytest.raises(QuotaExceeded):
        cluster.apply(CancelTasks(job.uid, "g", 1, 1_000_000))
    cluster.apply(CancelJob("j"))


def test_a_full_pool_can_replace_its_groups(cluster):
    job = submit(cluster, "pool", groups=(), open=True)
    cluster.apply(AddGroup(job.uid, 1, GROUP))
    cluster.event(cluster.schedule()[0], "succeeded")
    cluster.apply(SetProject("a", memory_bytes_max=used(cluster)))
    second = AddGroup(job.uid, 2, replace(GROUP, name="h"))

    with pytest.raises(QuotaExceeded):
        cluster.apply(second)
    cluster.apply(replace(second, drop=("g",)))


@pytest.mark.parametrize("leave", ["delete", "prune"])
def test_a_job_does_not_count_after_it_was_deleted_or_pruned(cluster, leave):
    submit(cluster, "j")
    cluster.apply(CancelJob("j"))

    early = prunable(cluster.state, 0, cluster.now_ms, retention_ms=300_000)
    assert isinstance(early, PruneJobs), "ended jobs must not keep the quota for their retention time"
    cluster.apply(DeleteJob("j") if leave == "delete" else early)

    assert cluster.state.usage == {}


def test_the_events_of_a_full_project_move_to_the_archive_sooner(cluster):
    submit(cluster, "j")
    cluster.apply(SetProject("a", memory_bytes_max=(before := used(cluster))))

    cluster.replies(*[PauseJob("j", reason="x" * 999), ResumeJob("j", reason="x" * 999)] * 20)

    assert used(cluster) < before + 6 * KIB


def test_a_schedule_notes_a_run_without_room(cluster):
    schedule = cluster.apply(TICK)
    cluster.apply(SetProject("a", memory_bytes_max=used(cluster)))
    cluster.now_ms = TICK.next_at_ms

    cluster.apply(
        FireSchedule("tick", schedule.uid, TICK.next_at_ms, TICK.next_at_ms, "run", TICK.next_at_ms + 60_000)
    )

    assert cluster.state.schedules["tick"].note.startswith("rejected: project a uses")
    cluster.apply(DeleteSchedule("tick"))
    assert cluster.state.usage == {}


def test_the_numbers_of_schedules_and_secrets_are_limited_per_project(cluster):
    cluster.limit(schedules_max=1, secrets_max=1)
    numbers = count()
    for project in "aab":
        with suppress(ResourceExhausted):
            cluster.apply(replace(TICK, name=f"s{next(numbers)}", spec=replace(TICK.spec, project=project)))
        with suppress(ResourceExhausted):
            cluster.apply(PutSecret(Secret(f"{project}/s{next(numbers)}", "key", b"x")))

    assert [one.spec.project for one in cluster.state.schedules.values()] == ["a", "b"]
    assert [name[0] for name in cluster.state.access.secrets] == ["a", "b"]


def test_limits_count_towards_the_quota_but_a_full_project_can_change_them():
    cluster = Cluster()
    cluster.apply(SetProject("a", memory_bytes_max=64 * KIB))
    with suppress(QuotaExceeded):
        for number in range(100):
            cluster.apply(SetLimit("a", f"limit-{number}", concurrency=1))

    assert 0 < len(cluster.state.limits) < 100
    assert cluster.apply(SetLimit("a", "limit-0", concurrency=2)).concurrency == 2
