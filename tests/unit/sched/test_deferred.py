"""Delayed and unique jobs, and calls that wait in a compact form."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import POLICY, Cluster
from tests.unit.sched.test_calls import deploy, rebind, send, submission
from tiflow.errors import FailedPrecondition, Rejected
from tiflow.master.archive.backup_check import Available, problems
from tiflow.master.views.apps import call_warnings
from tiflow.python.signatures import parameters_of
from tiflow.sched.plan.duties import due
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.release import Cursors, releases
from tiflow.sched.state import sorted_rows
from tiflow.sched.state.commands import (
    CancelJob,
    CancelTasks,
    DeleteJob,
    ExpireJob,
    PauseJob,
    Place,
    PlaceTasks,
    RecordSteps,
    ReleaseJobs,
    RestoreJob,
    ResumeJob,
    RetryTasks,
    SetBounds,
    SetLimit,
    SetProject,
    SubmitJob,
    SuspendJob,
)
from tiflow.sched.state.model import Job, JobState
from tiflow.sched.state.quota import Level, shortage
from tiflow.spec.deployed.calls import version_of
from tiflow.spec.limits import LimitSpec, LimitUse, Rate, limit_id
from tiflow.spec.model import Attachment, Blob, Command, GroupSpec, JobSpec
from tiflow.spec.steps import SIGNAL, START, Need, StepSpec

CALL = GroupSpec("g", Command(("true",)), retry=POLICY)
MAIL = LimitUse(LimitSpec("mail", 1))


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.apply(SetBounds(replace(cluster.state.bounds, front_jobs_max=2)))
    return cluster


def start(cluster: Cluster, id: str, group: GroupSpec = CALL, token: str = "", **fields: Any) -> Any:
    return cluster.apply(SubmitJob(JobSpec(id, (group,), **fields), token or f"token of {id}", cluster.now_ms))


def call_for(key: str, *shared: LimitUse) -> GroupSpec:
    return replace(CALL, limits=(*shared, LimitUse(LimitSpec("each", 1, key="customer"), (key,))))


def release(cluster: Cluster) -> None:
    cluster.apply(ReleaseJobs(tuple(filter(None, releases(cluster.state, cluster.now_ms, cluster.now_ms, {})))))


def run(cluster: Cluster) -> list[str]:
    """Run all jobs that are due, and return their ids in that order."""
    ids = []
    while True:
        release(cluster)
        placements = cluster.schedule()
        if not placements:
            return ids
        for placement in placements:
            ids.append(placement.job_id)
            cluster.event(placement, "succeeded")


def test_a_delayed_job_starts_at_its_time_and_expires_from_then(cluster):
    executor = cluster.register()
    job = start(cluster, "a", delay_ms=60_000, queue_timeout_ms=1_000)
    cluster.now_ms += 59_999
    cluster.apply(ReleaseJobs((job.uid,)))

    assert cluster.apply(PlaceTasks((Place(job.uid, "g", 0, 1, 1, executor.uid, executor.incarnation),))) == ()
    assert [one.cause for one in explain(cluster.state, job.uid, cluster.now_ms, {})] == ["delay"]
    assert not due(cluster.state, (), cluster.now_ms)
    assert not cluster.state.tasks_due().total()

    cluster.now_ms += 1
    assert run(cluster) == ["a"]


def test_a_job_that_is_released_too_late_has_expired(cluster):
    cluster.register()
    job = start(cluster, "a", delay_ms=10, queue_timeout_ms=5)
    cluster.now_ms += 15

    assert run(cluster) == []
    assert cluster.status(job) is JobState.FAILED


def test_a_retry_does_not_skip_the_delay(cluster):
    start(cluster, "a", delay_ms=10)
    cluster.apply(CancelJob("a"))

    with pytest.raises(FailedPrecondition, match="too early"):
        cluster.apply(RetryTasks("a", "retry"))


def test_a_repeated_submission_that_has_joined_a_job_never_runs(cluster):
    cluster.register()
    first = start(cluster, "a", unique="k")
    assert start(cluster, "b", unique="k").uid == first.uid
    assert run(cluster) == ["a"]

    assert start(cluster, "b", unique="k").joined_id == "a"
    assert start(cluster, "b", token="of another process", unique="k").joined_id == "a"
    assert start(cluster, "c", unique="k").id == "c"
    assert run(cluster) == ["c"]


@pytest.mark.parametrize("is_canceled", [True, False])
def test_a_submission_does_not_join_a_job_that_is_being_stopped(cluster, is_canceled):
    cluster.register()
    old = start(cluster, "old", unique="k", job_timeout_ms=5)
    (placement,) = cluster.schedule()
    start(cluster, "joined", unique="k")
    cluster.now_ms += 10
    cluster.apply(CancelJob("old") if is_canceled else ExpireJob(old.uid))

    with pytest.raises(FailedPrecondition, match=r"job old has the same key .* wait for that job to end"):
        start(cluster, "new", unique="k")

    assert start(cluster, "old", unique="k").uid == start(cluster, "joined", unique="k").uid == old.uid
    cluster.event(placement, "canceled")
    start(cluster, "new", unique="k")
    assert run(cluster) == ["new"]


def test_a_workflow_does_not_join_a_job_that_is_being_stopped(cluster):
    cluster.register(slots=2)
    deploy(cluster, "a", durable=True)
    cluster.apply(submission(cluster, "workflow"))
    start(cluster, "old", unique="k")
    placements = {one.job_id: one.id for one in cluster.schedule()}
    cluster.apply(CancelJob("old"))
    child = replace(cluster.state.jobs["workflow"].spec, id="new", unique="k")

    with pytest.raises(FailedPrecondition, match="job old has the same key"):
        cluster.apply(RecordSteps(placements["workflow"], begin=(StepSpec(1, START, "g"),), child=child))


def test_a_backup_without_their_data_names_all_deferred_jobs(cluster):
    group = replace(CALL, attachments=(Attachment(Blob("0" * 64, 10), "value"),))
    for id in "abcdef":
        start(cluster, id, group)
    start(cluster, "without-data", delay_ms=10)
    cluster.apply(CancelJob("f"))

    assert sorted(problem.name for problem in problems(cluster.state, Available((), ()))) == list("abcde")


def test_calls_that_a_rebuild_pauses_fit_into_the_quota_as_they_did_before(cluster):
    cluster.apply(SetBounds(replace(cluster.state.bounds, project_memory_bytes=200_000)))
    cluster.apply(RestoreJob("lost", 500))
    ids = [f"shop:j{number}" for number in range(30)]
    for id in ids:
        cluster.apply(RestoreJob("lost", 500, JobSpec(id, (CALL,), project="shop"), id, paused=True))
    cluster.register()
    for id in ids:
        cluster.apply(ResumeJob(id))

    assert run(cluster)[:5] == ids[:5], "later, the ended jobs fill the quota, because nothing archives them here"


def test_a_retry_respects_the_key(cluster):
    start(cluster, "old", unique="k")
    cluster.apply(CancelJob("old"))
    start(cluster, "new", unique="k", delay_ms=5)

    with pytest.raises(FailedPrecondition, match="job new has the same key"):
        cluster.apply(RetryTasks("old", "retry"))

    cluster.apply(CancelJob("new"))
    cluster.apply(RetryTasks("old", "retry"))
    assert start(cluster, "third", unique="k").joined_id == "old"


def test_deferred_calls_run_by_priority_and_age_also_after_a_restart(cluster):
    jobs = [start(cluster, f"j{number}", labels={"n": str(number)}) for number in range(8)]
    start(cluster, "urgent", priority=60)
    cluster.machine.restore(b"".join(cluster.machine.snapshot()))

    assert (len(cluster.state.deferred), len(cluster.state.deferred.templates)) == (6, 1)
    assert [cluster.state.jobs[job.id] for job in jobs] == jobs
    assert cluster.state.job_counts() == {"waiting": 9}
    cluster.register()
    ran = run(cluster)
    assert (ran[0], sorted(ran[1:3])) == ("urgent", ["j0", "j1"])
    assert sorted(ran[-2:]) == ["j6", "j7"]
    assert len(ran) == 9


def test_delayed_calls_by_name_share_a_template_keep_their_limit_and_follow_a_deploy(cluster):
    limits = (LimitUse(LimitSpec("each", 1, key="customer"), ("",)),)
    deploy(cluster, "a", limits=limits)
    for customer in ("ada", "bob"):
        command = submission(cluster, customer, delay=1)
        spec = replace(command.spec, call=replace(command.spec.call, keys=((customer,),), digest=ord(customer[0])))
        job = cluster.apply(replace(command, spec=spec))
        assert cluster.state.jobs[customer] == job
    assert len(cluster.state.deferred.templates) == 1
    assert cluster.state.limit_index.usage_of(limit_id("default", "each")).waiting == 2

    newer = deploy(cluster, "b", limits=limits)
    cluster.now_ms += 1_000
    release(cluster)
    rebind(cluster)

    spec = cluster.state.jobs["bob"].spec
    assert (version_of(spec), spec.groups[0].limits[0].keys) == (newer, ("bob",))


def test_calls_behind_one_key_do_not_hold_up_another_key(cluster):
    for number in range(5):
        start(cluster, f"j{number}", call_for("busy"))

    assert start(cluster, "other", call_for("idle")).uid not in cluster.state.deferred
    assert len(cluster.state.deferred) == 3


@pytest.mark.parametrize("delay_ms", [0, 5])
def test_calls_with_a_key_each_stay_deferred_behind_a_shared_limit_and_run_in_order(cluster, delay_ms):
    ids = [start(cluster, f"j{number}", call_for(str(number), MAIL), delay_ms=delay_ms).id for number in range(8)]
    cluster.now_ms += delay_ms
    release(cluster)
    release(cluster)

    assert len(cluster.state.deferred) == 6
    cluster.register()
    assert run(cluster) == ids


def test_calls_behind_many_busy_keys_stay_deferred_and_hold_up_no_other_key(cluster, monkeypatch):
    monkeypatch.setattr("tiflow.sched.plan.release.OLDEST_KEYS", 1)
    monkeypatch.setattr("tiflow.sched.plan.release.FURTHER_KEYS", 2)
    cluster.register(slots=20)
    for key in "abcdefgh":
        start(cluster, f"running-{key}", call_for(key))
        cluster.schedule()
    for key in "abcdefghz":
        start(cluster, key, call_for(key), delay_ms=1)
    cluster.now_ms += 1
    cursors: Cursors = {}
    for _ in range(4):
        found = releases(cluster.state, cluster.now_ms, cluster.now_ms, cursors)
        cluster.apply(ReleaseJobs(tuple(filter(None, found))))

    assert [placement.job_id for placement in cluster.schedule()] == ["z"]
    assert len(cluster.state.deferred) == 6


def test_a_deferred_call_names_the_limit_that_it_waits_for(cluster):
    cluster.register()
    jobs = [start(cluster, f"j{number}", call_for("ada")) for number in range(3)]
    cluster.schedule()

    (explanation,) = explain(cluster.state, jobs[-1].uid, cluster.now_ms, {"uid-e": 2})
    assert explanation.reason == "limit each (per customer): 1 running, and its concurrency is 1"


@pytest.mark.parametrize("limit", [LimitSpec("mail", 2), LimitSpec("other", 1)], ids=["new value", "new limit"])
def test_queued_calls_stay_deferred_after_a_deploy_that_changes_their_limit(cluster, limit):
    deploy(cluster, "a", limits=(MAIL,))
    for number in range(8):
        cluster.apply(submission(cluster, f"j{number}"))
    deploy(cluster, "b", limits=(LimitUse(limit),))
    for _ in range(4):
        rebind(cluster)
        release(cluster)

    assert len(cluster.state.deferred) == 6


@pytest.mark.parametrize(
    ("name", "function", "problem"),
    [("send", send, ""), ("renamed", send, "has no such function"), ("send", lambda customer, lang: 0, "lang")],
)
def test_a_deploy_warns_of_the_waiting_calls_that_it_cannot_run(cluster, name, function, problem):
    deploy(cluster, "a")
    for number in range(8):
        cluster.apply(submission(cluster, f"j{number}"))
    cluster.apply(submission(cluster, "map", 3))
    assert len(cluster.state.deferred) == 6
    old = cluster.state.apps["shop"].current.version
    new = replace(old, functions={name: replace(old.functions["send"], parameters=parameters_of(function))})

    warnings = asyncio.run(call_warnings(cluster.state, "shop", new))

    assert len(warnings) == bool(problem)
    assert all(one.startswith("shop/send") and "; 11 of its waiting" in one and problem in one for one in warnings)
    assert asyncio.run(call_warnings(cluster.state, "other", new)) == ()


def test_a_deploy_frees_deferred_calls_from_a_paused_limit_that_it_removes(cluster):
    deploy(cluster, "a", limits=call_for("").limits)
    cluster.apply(SetLimit("default", "each", paused=True))
    for number in range(6):
        cluster.apply(submission(cluster, f"j{number}"))
    deploy(cluster, "b")
    rebind(cluster)
    cluster.register()

    assert len(run(cluster)) == 6


def test_released_workflows_leave_room_for_their_steps(cluster):
    cluster.register()
    cluster.apply(SetProject("default", memory_bytes_max=200_000))
    deploy(cluster, "a", durable=True)
    for number in range(16):
        cluster.apply(submission(cluster, f"j{number}"))
    while placements := cluster.schedule():
        for placement in placements:
            cluster.apply(RecordSteps(placement.id, begin=(StepSpec(1, SIGNAL, name="go"),)))
            cluster.apply(SuspendJob(placement.id, 1, 0))
            cluster.event(placement, "released")
        release(cluster)

    assert cluster.state.deferred
    assert not shortage(cluster.state, "default", Need(5_000), Level.ADDED)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.tier(2)) for seed in range(1, 8))])
def test_random_commands_keep_the_invariants_and_run_no_job_early_or_twice(cluster, seed):
    random, ran = Random(seed), set[int]()
    mirror: dict[int, Job] = {}
    mirrored = 0
    cluster.register(slots=1)
    for step in range(200):
        state, id = cluster.state, f"j{random.randrange(15)}"
        uid = state.jobs[id].uid if id in state.jobs else 0
        spec = JobSpec(
            id,
            (replace(CALL, count=random.choice([1, 1, 1, 2])),),
            delay_ms=random.choice([0, 0, 30]),
            unique=random.choice(["", "", "", "k"]),
            queue_timeout_ms=random.choice([0, 0, 50]),
        )
        submit = SubmitJob(spec, f"t{step}", cluster.now_ms)
        others = [CancelJob(id), PauseJob(id), ResumeJob(id), DeleteJob(id), RetryTasks(id, f"r{step}")]
        with suppress(Rejected):
            cluster.apply(random.choice([*[submit] * 5, *others, CancelTasks(uid, "g", 0, 1), ReleaseJobs((uid,))]))
        cluster.now_ms += 2
        if step % 9 == 0:
            cluster.replies(*due(state, (), cluster.now_ms))
            release(cluster)
            for placement in cluster.schedule():
                job = state.jobs[placement.job_id]
                assert cluster.now_ms >= job.submitted_at_ms + job.spec.delay_ms
                assert (job.uid * 2 + placement.start) not in ran
                ran.add(job.uid * 2 + placement.start)
                cluster.event(placement, "succeeded")
        while changed := state.changed_since(mirrored, 2):
            mirror.update((one.uid, one) for one in changed if isinstance(one, Job))
            mirrored = changed[-1].mod_revision
        assert all(mirror[uid] == state.job_of(uid) for uid in state.job_states)
        if step % 20 == 0:
            cluster.machine.restore(b"".join(cluster.machine.snapshot()))

    replica = Cluster().machine
    for entry in cluster.log:
        replica.apply(entry)
    assert replica.digest() == cluster.machine.digest()
    cluster.now_ms += 30
    run(cluster)
    assert cluster.state.job_counts().keys() <= {"succeeded", "failed", "canceled", "paused"}


@pytest.mark.tier(2)
@pytest.mark.parametrize("seed", range(2))
def test_deferred_calls_with_keys_all_run_through_deploys_and_faults_and_replicas_agree(cluster, seed):
    random = Random(seed)
    each = call_for("").limits
    versions = [(), (MAIL,), each, each, (*each, LimitUse(LimitSpec("rate", rate=Rate(3, 20))))]
    executor = cluster.register(slots=4)
    deploy(cluster, "a", limits=each)
    for step in range(150):
        cluster.now_ms += 1
        command = submission(cluster, f"j{step}")
        call = replace(command.spec.call, keys=((random.choice("aaabcdef"),),))
        spec = replace(command.spec, call=call, delay_ms=random.choice([0, 0, 9]))
        if step < 60:
            cluster.apply(replace(command, spec=spec))
        id = f"j{random.randint(0, min(step, 59))}"
        match random.randrange(25):
            case 0 | 1:
                number = random.randrange(len(versions))
                deploy(cluster, str(number), limits=versions[number], calls_per_worker=1 + number % 2)
            case 2:
                cluster.machine.restore(b"".join(cluster.machine.snapshot()))
            case 3:
                executor = cluster.crash(executor)
            case 4:
                cluster.replies(PauseJob(id), ResumeJob(id))
            case 5:
                cluster.replies(CancelJob(id), RetryTasks(id, f"r{step}"))
            case 6 | 7 | 8 | 9:
                release(cluster)
                rebind(cluster)
        cluster.schedule()
        for placement in list(cluster.state.placements.values()):
            if random.random() < 0.2:
                cluster.event(placement, "succeeded")
    for _ in range(100):
        cluster.now_ms += 1_000
        release(cluster)
        rebind(cluster)
        cluster.schedule()
        for placement in list(cluster.state.placements.values()):
            cluster.event(placement, "succeeded")

    assert cluster.state.job_counts().keys() <= {"succeeded", "canceled"}
    replica = Cluster().machine
    for entry in cluster.log:
        replica.apply(entry)
    assert replica.digest() == cluster.machine.digest()


def test_sorted_rows_behave_like_a_sorted_list(monkeypatch):
    monkeypatch.setattr(sorted_rows, "CHUNK_ROWS_MAX", 4)
    random, rows, expected = Random(1), sorted_rows.SortedRows(2), set[tuple[int, int]]()
    for _ in range(500):
        row = random.randrange(8), random.randrange(250, 260)
        (rows.remove if row in expected else rows.add)(*row)
        expected ^= {row}
        middle = sorted(one for one in expected if (2,) <= one < (5, 255))

        assert list(rows) == sorted(expected)
        assert list(rows.between((2,), (5, 255))) == middle
        assert rows.count((2,), (5, 255)) == len(middle)
