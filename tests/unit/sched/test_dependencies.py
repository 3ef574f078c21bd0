"""Dependencies between the groups of a job."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.unit.sched.support import KEPT, Cluster
from tiflow.errors import InvalidArgument
from tiflow.sched.apply.dependencies import why_not
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import task_state, tasks
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    ExpireExecutor,
    PauseJob,
    Place,
    PlaceTasks,
    RerunLost,
    SetFormat,
    SubmitJob,
)
from tiflow.sched.state.model import Executor, Job, JobState, TaskState, progress
from tiflow.spec.model import AFTER_PER_JOB_MAX, After, Command, GroupSpec, JobSpec, RetryPolicy
from tiflow.spec.validate import check_job

ONCE = RetryPolicy(attempts=1)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def spec(*after: tuple[str, *tuple[str, ...]], count: int = 1, **limits: Any) -> JobSpec:
    """Return a spec. `("b", "a", "c?")`: group b comes after a (on success) and c (on completion).
    `"a!"`: on failure."""
    ons = {"?": "always", "!": "failure"}
    groups = tuple(
        GroupSpec(
            name,
            Command(("true",)),
            count,
            retry=ONCE,
            after=tuple(After(one.rstrip("?!"), ons.get(one[-1], "success")) for one in befores),
        )
        for name, *befores in after
    )
    return JobSpec("j", groups, **limits)


def submit(cluster: Cluster, *after: tuple[str, *tuple[str, ...]], **options: Any) -> Job:
    return cluster.apply(SubmitJob(spec(*after, **options), "token", cluster.now_ms))


def reasons(cluster: Cluster, job: Job) -> list[str]:
    targets = {uid: executor.slots for uid, executor in cluster.state.executors.items()}
    return [one.held for one in explain(cluster.state, job.uid, cluster.now_ms, targets)]


def run(cluster: Cluster, executor: Executor, room: int = 100, **ends: str) -> list[str]:
    """Place all tasks that can be placed, and end them as `ends` says (default: succeeded). Returns: their groups."""
    placed = cluster.apply(PlaceTasks(tuple(plan(cluster.state, cluster.now_ms, {executor.uid: room}))))
    for placement in placed:
        cluster.event(placement, ends.get(placement.group, "succeeded"))
    return [placement.group for placement in placed]


def test_a_group_without_tasks_succeeds_at_once(cluster):
    groups = spec(("empty",), ("next", "empty"), ("later", "next"), ("last", "later")).groups
    groups = (replace(groups[0], count=0), groups[1], replace(groups[2], count=0), groups[3])
    job = cluster.apply(SubmitJob(JobSpec("j", groups), "token", cluster.now_ms))
    executor = cluster.register(slots=100)

    assert [run(cluster, executor) for _ in range(3)] == [["next"], ["last"], []]
    assert cluster.status(job) is JobState.SUCCEEDED


def test_a_group_without_tasks_is_skipped_like_any_other(cluster):
    groups = spec(("a",), ("empty", "a"), ("last", "empty")).groups
    job = cluster.apply(SubmitJob(JobSpec("j", (groups[0], replace(groups[1], count=0), groups[2])), "t", 1_000_000))

    assert [run(cluster, cluster.register(), a="failed") for _ in range(2)] == [["a"], []]
    assert cluster.status(job) is JobState.FAILED


def test_a_job_without_tasks_is_finished_when_it_is_submitted(cluster):
    job = submit(cluster, ("a",), ("b", "a"), count=0, job_timeout_ms=9)

    assert cluster.status(job) is JobState.SUCCEEDED
    assert cluster.state.jobs["j"].ended_at_ms


def test_a_group_runs_when_all_groups_before_it_have_succeeded(cluster):
    job = submit(cluster, ("end", "left", "right"), ("left", "begin"), ("right", "begin"), ("begin",), count=3)
    executor = cluster.register(slots=100)

    turns = [run(cluster, executor) for _ in range(4)]

    assert turns == [["begin"], ["left", "right"], ["end"], []]
    assert cluster.status(job) is JobState.SUCCEEDED


@pytest.mark.parametrize(
    ("failing", "turns", "status"),
    [
        ("", [["a"], ["b"], ["last"], [], []], JobState.SUCCEEDED),
        ("a", [["a"], ["alarm"], ["page"], ["last"], []], JobState.FAILED),
        ("b", [["a"], ["b"], ["alarm"], ["page"], ["last"]], JobState.FAILED),
    ],
)
def test_a_group_on_failure_runs_only_after_a_failure_which_it_does_not_repair(cluster, failing, turns, status):
    cluster.apply(SetFormat(FORMAT))
    groups = ("a",), ("b", "a"), ("alarm", "b!"), ("page", "alarm"), ("unpaged", "page!"), ("last", "unpaged?")
    job, executor = submit(cluster, *groups), cluster.register(slots=100)
    assert reasons(cluster, job)[2] == "after b (failure)"

    assert [run(cluster, executor, **{failing: "failed"}) for _ in range(5)] == turns
    assert cluster.status(job) is status
    ended = cluster.state.groups_of(job)
    assert why_not(job, ended[4], ended) == "skipped, because no task of page failed"


def test_a_group_on_failure_that_could_never_run_is_refused():
    with pytest.raises(InvalidArgument, match=r"max_failures = 1: cancels the groups .* notify with a follow-up"):
        check_job(spec(("a",), ("alarm", "a!"), max_failures=1))


def test_the_explanation_names_the_groups_that_a_group_waits_for(cluster):
    job = submit(cluster, ("a",), ("b",), ("c", "a", "b?"), count=2)
    executor = cluster.register(slots=2)

    assert reasons(cluster, job) == ["", "", "after a, b (always)"]
    assert run(cluster, executor, room=2) == ["a"]

    assert progress(cluster.state.groups_of(cluster.state.jobs[job.id])).waiting == 4
    assert reasons(cluster, job) == ["", "after b (always)"]


def test_a_group_is_skipped_if_a_group_that_had_to_succeed_did_not_and_so_are_its_successors(cluster):
    job = submit(cluster, ("a",), ("b", "a"), ("c", "b"), ("always", "c?"), count=2)
    executor = cluster.register(slots=2)

    assert run(cluster, executor, a="failed") == ["a"]

    assert [task_state(cluster.state, job, name, 1)[0] for name in "abc"] == ["failed", "skipped", "skipped"]
    assert [row.state for row in tasks(cluster.state, job, 10)] == ["failed", "skipped", "skipped", "waiting"]
    groups = cluster.state.groups_of(job)
    assert [why_not(job, group, groups) for group in groups] == [
        "",
        "skipped, because not all tasks of a succeeded",
        "skipped, because not all tasks of b succeeded",
        "",
    ]
    assert cluster.status(job) is JobState.RUNNING
    assert run(cluster, executor) == ["always"]
    assert cluster.status(job) is JobState.FAILED
    assert (progress(cluster.state.groups_of(job)).skipped, progress(cluster.state.groups_of(job)).succeeded) == (
        4,
        2,
    )


def test_a_group_is_not_skipped_before_all_groups_before_it_have_ended(cluster):
    """Otherwise a group that runs after the completion of a skipped one could run beside tasks of an earlier one."""
    job = submit(cluster, ("a",), ("b",), ("c", "a", "b"), ("always", "c?"))
    executor = cluster.register(slots=2)
    first, second = cluster.apply(PlaceTasks(tuple(plan(cluster.state, cluster.now_ms, {executor.uid: 2}))))

    cluster.event(first, "failed")

    assert task_state(cluster.state, job, "c", 0)[0] is TaskState.WAITING
    assert run(cluster, executor) == []
    cluster.event(second, "succeeded")
    assert task_state(cluster.state, job, "c", 0)[0] is TaskState.SKIPPED
    assert run(cluster, executor) == ["always"]


def test_held_groups_of_a_job_that_is_canceled_or_fails_early_are_canceled_and_not_skipped(cluster):
    job = submit(cluster, ("a",), ("b", "a"), ("c", "b?"), max_failures=1)
    executor = cluster.register()

    assert run(cluster, executor, a="failed") == ["a"]

    assert cluster.status(job) is JobState.FAILED
    assert [task_state(cluster.state, job, name, 0)[0] for name in "bc"] == ["canceled", "canceled"]
    assert [why_not(job, group, cluster.state.groups_of(job)) for group in cluster.state.groups_of(job)] == [""] * 3


def test_a_skipped_group_remains_skipped_when_its_job_is_canceled(cluster):
    job = submit(cluster, ("a",), ("b", "a"), ("c", "b?"))
    run(cluster, cluster.register(), a="failed")

    cluster.apply(CancelJob(job.id))

    assert cluster.status(job) is JobState.CANCELED
    assert [task_state(cluster.state, job, name, 0)[0] for name in "abc"] == ["failed", "skipped", "canceled"]


def test_groups_of_a_paused_job_are_skipped_too(cluster):
    job, executor = submit(cluster, ("a",), ("b", "a"), ("c", "b")), cluster.register()
    (placement,) = cluster.apply(PlaceTasks(tuple(plan(cluster.state, cluster.now_ms, {executor.uid: 2}))))
    cluster.apply(PauseJob(job.id))

    cluster.event(placement, "failed")

    assert cluster.status(job) is JobState.FAILED


def test_an_old_plan_places_no_task_of_a_held_group(cluster):
    job, executor = submit(cluster, ("a",), ("b", "a")), cluster.register()

    assert cluster.apply(PlaceTasks((Place(job.uid, "b", 0, 1, 1, executor.uid, executor.incarnation),))) == ()


def test_a_group_waits_for_an_earlier_group_that_runs_again_unless_it_was_released_before(cluster):
    job = submit(cluster, ("a",), ("b",), ("after_a", "a"), ("after_both", "a", "b"))
    executor, keeper = cluster.register("e", slots=9), cluster.register("k", slots=9)
    a = cluster.apply(PlaceTasks((Place(job.uid, "a", 0, 1, 1, keeper.uid, keeper.incarnation),)))[0]
    b = cluster.apply(PlaceTasks((Place(job.uid, "b", 0, 1, 1, executor.uid, executor.incarnation),)))[0]
    cluster.event(a, "succeeded", results=KEPT)
    cluster.apply(ExpireExecutor(keeper.uid, keeper.incarnation))
    cluster.apply(RerunLost(job.uid, 0, 0))

    cluster.event(b, "succeeded")

    assert run(cluster, executor) == ["a", "after_a"]
    assert run(cluster, executor) == ["after_both"]
    assert cluster.status(job) is JobState.SUCCEEDED


REFUSED = [
    (spec(("a", "a")), 'after = "a": a group cannot wait for itself; remove it'),
    (spec(("a", "b")), 'after = "b": is not a group of the job; its groups are a'),
    (spec(("a", "b", "b"), ("b",)), "groups[0].after: contains a group twice: b, b"),
    (
        spec(("a", "c"), ("b", "a"), ("c", "b"), ("d", "a")),
        "after: has a cycle: a before b before c before a; remove one of these",
    ),
    (
        spec(*((f"g{i}", *(f"g{j}" for j in range(i))) for i in range(50))),
        f"after: must have at most {AFTER_PER_JOB_MAX} entries in total, got 1225",
    ),
    (
        replace(spec(("a",)), groups=(replace(spec(("a",)).groups[0], after=(After("a", "luck"),)),)),
        'after.on = "luck": must be one of success, failure, always',
    ),
]


@pytest.mark.parametrize(("job", "message"), REFUSED, ids=lambda value: value[:30] if isinstance(value, str) else "")
def test_invalid_dependencies_are_rejected_with_the_group_and_the_remedy(job, message):
    with pytest.raises(InvalidArgument) as caught:
        check_job(job)

    assert message in str(caught.value)


@given(edges=st.sets(st.tuples(st.integers(0, 6), st.integers(0, 6)).filter(lambda edge: edge[0] != edge[1])))
@settings(deadline=None)
def test_a_job_is_rejected_if_and_only_if_one_of_its_groups_could_never_run(edges):
    job = spec(*((f"g{i}", *(f"g{b}" for a, b in sorted(edges) if a == i)) for i in range(7)))
    reached: set[int] = set()
    while turn := {i for i in range(7) if i not in reached and all(b in reached for a, b in edges if a == i)}:
        reached |= turn

    try:
        check_job(job)
        refused = False
    except InvalidArgument:
        refused = True

    assert refused is (len(reached) < 7)


def test_a_long_chain_is_skipped_at_once(cluster):
    job = submit(cluster, ("g0",), *((f"g{i}", f"g{i - 1}") for i in range(1, 100)))

    run(cluster, cluster.register(), g0="failed")

    assert cluster.status(job) is JobState.FAILED
    assert progress(cluster.state.groups_of(job)).skipped == 99
