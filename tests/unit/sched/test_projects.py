"""Quotas of projects, and fair shares."""

from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.plan.shares import fair_shares
from tiflow.sched.state.commands import (
    AddToken,
    CancelJob,
    DeleteJob,
    DeleteProject,
    Place,
    PlaceTasks,
    PutSecret,
    SetProject,
    SubmitJob,
)
from tiflow.sched.state.model import AccessToken, Job, Placement, Secret
from tiflow.spec.model import Command, GroupSpec, JobSpec


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def submit(cluster: Cluster, id: str, project: str = "default", count: int = 1, priority: int = 50) -> Job:
    spec = JobSpec(id, (GroupSpec("g", Command(("true",)), count),), priority, project=project)
    return cluster.apply(SubmitJob(spec, f"token of {id}", cluster.now_ms))


def cycle(cluster: Cluster, depths: dict[int, int] | None = None) -> tuple[Placement, ...]:
    """Plan and apply once, like the leader. `depths`: by job uid: backlog per slot."""
    targets = {uid: 513 * executor.slots for uid, executor in cluster.state.executors.items()}
    depths = depths or {}
    places = plan(cluster.state, cluster.now_ms, targets, 10_000, lambda uid, group: depths.get(uid, 0))
    placed = cluster.apply(PlaceTasks(tuple(places)))
    assert len(placed) == len(places)
    return placed


def running(cluster: Cluster, job: Job) -> int:
    return cluster.state.groups[job.uid, "g"].running


# Quotas.


def test_a_job_that_exceeds_a_quota_is_rejected_with_the_quota_and_the_usage(cluster):
    cluster.apply(SetProject("p", tasks_max=10, jobs_max=2))
    submit(cluster, "a", "p", count=8)

    with pytest.raises(
        ResourceExhausted, match=r"project p: 8 tasks are waiting, this would add 3, and its quota is 10 tasks"
    ):
        submit(cluster, "b", "p", count=3)
    submit(cluster, "b", "p", count=2)
    with pytest.raises(ResourceExhausted, match=r"project p: 2 jobs have not ended, and its quota is 2 jobs"):
        submit(cluster, "c", "p")
    submit(cluster, "d", "default", count=1_000)
    cluster.apply(CancelJob("b"))
    assert submit(cluster, "c", "p")


def test_a_repeated_submission_is_not_rejected(cluster):
    cluster.apply(SetProject("p", jobs_max=1))
    job = submit(cluster, "a", "p")

    assert submit(cluster, "a", "p") == job


def test_running_and_ended_tasks_do_not_count_as_waiting(cluster):
    cluster.apply(SetProject("p", tasks_max=4))
    job, executor = submit(cluster, "a", "p", count=4), cluster.register(slots=4)
    placement = cluster.place(job, executor, 0, 2)
    assert submit(cluster, "b", "p", count=2)

    cluster.event(placement, "released")

    assert cluster.state.usage_of("p").waiting == 6, "accepted jobs remain"
    with pytest.raises(ResourceExhausted, match="6 tasks are waiting"):
        submit(cluster, "c", "p")


def test_a_quota_of_slots_limits_only_placement(cluster):
    cluster.apply(SetProject("p", slots_max=3))
    job, executor = submit(cluster, "a", "p", count=10), cluster.register(slots=8)

    cycle(cluster, {job.uid: 100})

    assert running(cluster, job) == 3
    (reason,) = explain(cluster.state, job.uid, cluster.now_ms, {executor.uid: 8})
    assert reason.summary == "g: 7 of 10 tasks wait: project p has reached its quota of 3 slots"
    beyond = Place(job.uid, "g", 3, 4, 1, executor.uid, executor.incarnation)
    assert cluster.apply(PlaceTasks((beyond,))) == (), "`apply` checks the quota again"
    cluster.event(next(cluster.state.placements_of(job.uid)), "succeeded")
    assert cycle(cluster)
    assert running(cluster, job) == 3


def test_slots_beyond_a_quota_are_given_to_other_projects(cluster):
    cluster.apply(SetProject("p", slots_max=2, weight=100))
    first, other = submit(cluster, "a", "p", count=100), submit(cluster, "b", count=100)
    cluster.register(slots=8)

    cycle(cluster)

    assert (running(cluster, first), running(cluster, other)) == (2, 6)


def test_a_job_of_an_unknown_project_is_rejected(cluster):
    with pytest.raises(NotFound, match="project p not found; `tiflow project set p` creates it"):
        submit(cluster, "a", "p")


def test_projects_can_be_changed_and_deleted_and_survive_a_restart(cluster):
    cluster.apply(SetProject("p", weight=7))
    cluster.apply(SetProject("default", jobs_max=1))
    submit(cluster, "a", "p", count=3)
    restarted = Machine()
    restarted.restore(b"".join(cluster.machine.snapshot()))
    assert restarted.state.projects == cluster.state.projects
    assert restarted.state.usage == cluster.state.usage

    with pytest.raises(FailedPrecondition, match="project p has 1 unfinished jobs; cancel them first"):
        cluster.apply(DeleteProject("p"))
    cluster.apply(CancelJob("a"))
    cluster.apply(DeleteProject("p"))
    cluster.apply(DeleteJob("a"))
    cluster.apply(DeleteProject("p", has_no_jobs=True))
    with pytest.raises(NotFound):
        cluster.apply(DeleteProject("p"))
    cluster.apply(DeleteProject("default"))
    assert cluster.state.project("default").jobs_max == 0
    assert cluster.state.usage_of("p").jobs == 0


def test_the_number_of_projects_is_limited(cluster, monkeypatch):
    cluster.limit(projects_max=1)
    cluster.apply(SetProject("p"))
    cluster.apply(SetProject("p", weight=2))

    with pytest.raises(ResourceExhausted, match="at most 1 projects can exist; delete some"):
        cluster.apply(SetProject("q"))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "a b"}, 'name = "a b": must be'),
        ({"weight": 0}, "weight = 0: must be between 1 and 1000"),
        ({"weight": 1_001}, "weight = 1001: must be between 1 and 1000"),
        ({"slots_max": -1}, "slots_max = -1: must be between 0 and"),
        ({"tasks_max": 1 << 60}, "tasks_max = 1152921504606846976: must be between"),
        ({"jobs_max": -1}, "jobs_max = -1: must be"),
    ],
)
def test_an_invalid_project_is_rejected_with_the_field_the_value_and_the_limits(
    cluster, fields: dict[str, Any], message: str
):
    with pytest.raises(InvalidArgument) as caught:
        cluster.apply(SetProject(**{"name": "p", **fields}))

    assert message in str(caught.value)


# Shares.


@given(
    rows=st.lists(st.tuples(st.integers(0, 50), st.integers(1, 20)), min_size=1, max_size=8),
    count=st.integers(0, 200),
)
@settings(deadline=None)
def test_fair_shares_equal_those_of_giving_units_one_by_one_to_the_lowest_usage(rows, count):
    used, weights = [float(one) for one, _ in rows], [weight for _, weight in rows]

    shares = fair_shares(used, weights, count)

    assert sum(shares) == count
    levels = [(u + share) / w for u, share, w in zip(used, shares, weights, strict=True)]
    for u, share, w in zip(used, shares, weights, strict=True):
        # no unit was given to a project while another one had less relative to its weight
        assert not share or (u + share - 1) / w <= min(levels) + 1e-9


@pytest.mark.tier(2)
@given(
    weights=st.lists(st.integers(1, 9), min_size=2, max_size=4),
    executors=st.integers(1, 3),
    extra=st.integers(0, 5),
    seed=st.integers(0, 1_000),
)
@settings(max_examples=30, deadline=None)
def test_slots_converge_to_the_weights_of_projects_with_enough_tasks(weights, executors, extra, seed):
    """This holds for any initial distribution, and for any order in which tasks end."""
    cluster, random = Cluster(), Random(seed)
    for number in range(executors):
        cluster.register(f"e{number}", slots=sum(weights) + (extra if number == 0 else 0))
    jobs = []
    for number, weight in enumerate(weights):
        cluster.apply(SetProject(f"p{number}", weight=weight))
        jobs.append(submit(cluster, f"j{number}", f"p{number}", count=100_000))
        cycle(cluster)

    for _ in range(40):
        for placement in list(cluster.state.placements.values()):
            if random.random() < 0.5:
                left = [
                    i for i in range(placement.start, placement.stop) if placement.left >> (i - placement.start) & 1
                ]
                cluster.event(placement, "succeeded", random.choice(left), placement.stop)
        cycle(cluster)

    total = executors * sum(weights) + extra
    ideal = [total * weight / sum(weights) for weight in weights]
    have = [running(cluster, job) for job in jobs]
    assert sum(have) == total
    assert all(number <= share + 1 for number, share in zip(have, ideal, strict=True)), (have, ideal)
    if extra == 0:
        assert have == ideal


def test_projects_take_turns_according_to_their_weights_if_there_are_fewer_slots(cluster):
    jobs = {}
    for name, weight in (("a", 1), ("b", 3), ("c", 1)):
        cluster.apply(SetProject(name, weight=weight))
        jobs[submit(cluster, name, name, count=1_000).uid] = name
    cluster.register(slots=1)
    ran = []

    for _ in range(200):
        (placement,) = cycle(cluster)
        ran.append(jobs[placement.uid])
        cluster.event(placement, "succeeded")

    counts = {name: ran.count(name) for name in "abc"}
    assert all(abs(counts[name] - 40 * weight) <= 10 for name, weight in (("a", 1), ("b", 3), ("c", 1))), counts


@pytest.mark.tier(2)
@pytest.mark.parametrize("project", ["default", "other"])
@pytest.mark.parametrize("crowd", [1, 7])
@pytest.mark.parametrize("slots", [1, 8])
def test_a_job_of_one_task_is_not_starved_by_jobs_of_a_million_short_tasks(cluster, project, crowd, slots):
    """The backlogs of the large jobs fill all executors. The task of the small job was never measured, so it needs a
    free slot."""
    cluster.apply(SetProject("other"))
    for name in ("a", "b"):
        cluster.register(name, slots=slots)
    large = [submit(cluster, f"large{number}", count=1_000_000) for number in range(crowd)]
    depths = {job.uid: 500 for job in large}
    for _ in range(10):
        cycle(cluster, depths)
    small = submit(cluster, "small", project)

    for number in range(100):
        end_tasks(cluster, 50 * slots)
        if any(placement.uid == small.uid for placement in cycle(cluster, depths)):
            assert number <= 14 + 2 * crowd, "a backlog ends after about ten steps"
            return
    pytest.fail("starved")


def end_tasks(cluster: Cluster, count: int) -> None:
    """End the `count` oldest tasks of each executor."""
    for executor in list(cluster.state.executors.values()):
        left = count
        for placement in list(cluster.state.placements_on(executor.uid)):
            first = placement.start + (placement.left & -placement.left).bit_length() - 1
            stop = min(placement.stop, first + left)
            if left > 0:
                cluster.event(placement, "succeeded", first, stop)
                left -= stop - first


def test_short_tasks_keep_their_backlog_while_a_job_with_long_tasks_has_its_share(cluster):
    """A job with long tasks that has its share of slots does not exclude others from backlogs."""
    cluster.register("a", slots=4)
    cluster.register("b", slots=4)
    short = submit(cluster, "short", count=1_000_000)
    long = submit(cluster, "long", count=1_000)
    for _ in range(30):
        cycle(cluster, {short.uid: 100})
        end_tasks(cluster, 0)

    assert running(cluster, long) == 4
    assert running(cluster, short) > 400


def test_a_job_with_lower_priority_does_not_take_the_backlog_of_one_with_higher_priority(cluster):
    cluster.register("a", slots=2)
    urgent = submit(cluster, "urgent", count=10_000, priority=60)
    cycle(cluster, {urgent.uid: 100})
    submit(cluster, "other", priority=50)
    before = running(cluster, urgent)

    end_tasks(cluster, 50)
    cycle(cluster, {urgent.uid: 100})

    assert running(cluster, urgent) == before == 202


def test_a_deep_backlog_does_not_starve_a_job_with_higher_priority_and_a_smaller_backlog(cluster):
    cluster.register(slots=1)
    tiny = submit(cluster, "tiny", count=10_000)
    cycle(cluster, {tiny.uid: 16})
    urgent = submit(cluster, "urgent", priority=60)

    for _ in range(4):
        end_tasks(cluster, 4)
        cycle(cluster, {tiny.uid: 16, urgent.uid: 4})

    assert running(cluster, urgent) == 1
    assert running(cluster, tiny) == 16, "the backlog is filled again"


def test_a_project_with_many_jobs_gets_the_same_share_as_one_with_a_single_job(cluster):
    cluster.apply(SetProject("many"))
    many = [submit(cluster, f"m{number}", "many", count=50) for number in range(20)]
    one = submit(cluster, "one", count=50)
    cluster.register(slots=20)

    cycle(cluster)

    assert running(cluster, one) == 10
    assert sum(running(cluster, job) for job in many) == 10


def test_a_backlog_counts_as_the_slots_that_it_uses(cluster):
    cluster.apply(SetProject("p", weight=3))
    short = submit(cluster, "short", "p", count=100_000)
    cluster.register("a", slots=4)
    cycle(cluster, {short.uid: 100})
    assert running(cluster, short) == 404
    long = submit(cluster, "long", count=100)
    cluster.register("b", slots=4)

    cycle(cluster, {short.uid: 100})

    assert running(cluster, long) == 2, "two of eight slots, not half of the free ones"


def test_priority_takes_precedence_over_weights(cluster):
    cluster.apply(SetProject("p", weight=1_000))
    rich, urgent = submit(cluster, "rich", "p", count=50), submit(cluster, "urgent", count=50, priority=51)
    cluster.register(slots=20)

    cycle(cluster)

    assert (running(cluster, rich), running(cluster, urgent)) == (0, 20)


def test_the_name_of_a_deleted_project_is_free_only_when_its_jobs_are_gone(cluster: Cluster):
    cluster.apply(SetProject("p"))
    submit(cluster, "p:ended", "p")
    cluster.apply(CancelJob("p:ended"))
    cluster.apply(DeleteProject("p"))
    cluster.apply(DeleteProject("p", has_no_jobs=True))

    with pytest.raises(FailedPrecondition, match="finish the deletion with `tiflow project delete p`"):
        cluster.apply(SetProject("p"))
    for late in (AddToken(AccessToken("id", b"", "ada", "viewer", ("p",))), PutSecret(Secret("p/db", "key", b""))):
        with pytest.raises(NotFound, match="it was deleted"):
            cluster.apply(late)
    cluster.apply(DeleteJob("p:ended"))
    cluster.apply(DeleteProject("p", has_no_jobs=True))
    cluster.apply(SetProject("p"))
    cluster.apply(DeleteProject("p", has_no_jobs=True))  # a late repeat
    assert "p" in cluster.state.projects
