"""Limits in the state machine and in the planner."""

from random import Random
from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.support.entries import encode_entry
from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.apply.limits import define_limits
from tiflow.sched.plan import limit_queues
from tiflow.sched.plan.budget import ScanBudget
from tiflow.sched.plan.deadlocks import deadlock_victim
from tiflow.sched.plan.duties import due_sweep
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.limit_queues import WARM_WAIT_MS
from tiflow.sched.plan.planner import plan
from tiflow.sched.plan.scaling import Demands
from tiflow.sched.state.commands import (
    CancelJob,
    CancelTasks,
    Entry,
    PauseJob,
    Place,
    PlaceTasks,
    RecordSteps,
    ResumeJob,
    SetLimit,
    SubmitJob,
    SuspendJob,
    SweepLimits,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.model import Job, Placement
from tiflow.spec.limits import LimitSpec, LimitUse, Rate, short_key
from tiflow.spec.model import MASTER_GROUP, ExecutorGroup, GroupSpec, JobSpec, Python, Selector
from tiflow.spec.steps import CALL, StepSpec

ITEM = (msgpack.encode([b"arguments"]),)


class Leader(Cluster):
    """A cluster that keeps the cache of its planner, as the leader does."""

    def __init__(self) -> None:
        super().__init__()
        self.scans = ScanBudget()

    def plan(self) -> list[Place]:
        targets = dict.fromkeys(self.state.names.values(), 1_000)
        return plan(self.state, self.now_ms, targets, depth=lambda uid, group: 4, scans=self.scans)

    def run(self) -> list[Placement]:
        """Plan until nothing more can be placed."""
        placed: list[Placement] = []
        while (places := self.plan()) or self.scans.cut:
            accepted = self.apply(PlaceTasks(tuple(places)))
            assert len(accepted) == len(places)
            placed += accepted
        return placed

    def elect(self, step_ms: int) -> None:
        """Continue from a snapshot with a leader whose clock is ahead."""
        self.machine.restore(b"".join(self.machine.snapshot()))
        self.scans = ScanBudget()
        self.now_ms += step_ms
        self.machine.apply(encode_entry(Entry(self.now_ms, self.now_ms, (), term_at_ms=self.now_ms)))

    def reason(self, job: Job) -> str:
        return next(explain(self.state, job.uid, self.now_ms, {"uid-e": 99})).reason


@pytest.fixture
def leader() -> Leader:
    leader = Leader()
    leader.register(slots=8)
    return leader


def use(name: str = "mail", keys: Any = (), **values: Any) -> LimitUse:
    return LimitUse(LimitSpec(name, key="customer" if keys else "", **values), tuple(keys))


def tasks_of(placements: list[Placement]) -> list[tuple[str, int]]:
    return [(row.job_id, index) for row in placements for index in range(row.start, row.stop)]


def test_jobs_share_a_limit_by_priority_and_age_and_hold_it_until_their_attempts_have_ended(leader: Leader):
    jobs = {id: leader.submit(id, limits=(use(concurrency=1),), priority=60 if id == "c" else 50) for id in "abc"}
    (first,) = leader.run()
    assert first.job_id == "c"
    assert leader.reason(jobs["a"]) == "limit mail: 1 running, and its concurrency is 1"

    leader.apply(CancelJob("c"))
    assert not leader.run()
    leader.event(first, "canceled")
    assert tasks_of(leader.run()) == [("a", 0)]

    leader.crash(leader.state.executors["uid-e"])
    assert [(row.job_id, row.attempt) for row in leader.run()] == [("a", 2)]


def test_the_handler_refuses_a_plan_that_exceeds_a_limit_or_uses_a_backlog(leader: Leader):
    job = leader.submit(count=20, limits=(use(concurrency=10), use("each", "aab" + "c" * 17, concurrency=9)))
    incarnation = leader.state.executors["uid-e"].incarnation

    def accepted(*ranges: tuple[int, int]) -> int:
        places = tuple(Place(job.uid, "g", start, stop, 1, "uid-e", incarnation) for start, stop in ranges)
        return len(tasks_of(leader.apply(PlaceTasks(places))))

    assert accepted((1, 3)) == 0  # two keys
    assert accepted((3, 12)) == 0  # more than the slots
    leader.apply(SetLimit("default", "mail", concurrency=3))
    assert accepted((5, 7), (3, 5), (2, 3), (2, 3)) == 3


def test_a_rate_counts_from_the_real_start_and_ignores_the_clock_of_a_new_leader(leader: Leader):
    job = leader.submit(count=9, limits=(use(rate=Rate(2, 1_000)),))
    (both,) = leader.run()
    leader.now_ms += 5_000
    assert not leader.run()  # they may start at any moment

    leader.event(both, "started")
    leader.elect(step_ms=60_000)
    assert not leader.run()
    assert leader.scans.limits.next_ms() == leader.now_ms + 1_001
    assert leader.reason(job).startswith("limit mail: its rate of 2 per 1")
    leader.now_ms += 1_000
    assert not leader.run()
    leader.now_ms += 1
    assert tasks_of(leader.run()) == [("j", 2), ("j", 3)]


def test_a_hot_key_blocks_no_other_key_and_costs_nothing_while_it_waits(leader: Leader, monkeypatch):
    job = leader.submit(count=20_002, limits=(use(keys=["hot"] * 20_000 + ["x", "y"], concurrency=1),))
    assert tasks_of(leader.run()) == [("j", 0), ("j", 20_000), ("j", 20_001)]
    assert leader.reason(job) == "limit mail (per customer): 1 running, and its concurrency is 1"

    monkeypatch.setattr(limit_queues, "waiting_runs", None)
    leader.submit("other")
    assert tasks_of(leader.run()) == [("other", 0)]


def test_a_task_without_an_executor_does_not_block_its_limit(leader: Leader):
    leader.submit("gpu", limits=(use(concurrency=1),), selectors=(Selector("gpu", "exists"),))
    leader.submit("cpu", limits=(use(concurrency=1),))

    assert tasks_of(leader.run()) == [("cpu", 0)]


def test_calls_that_run_one_at_a_time_return_to_their_executor(leader: Leader):
    leader.submit(count=2, limits=(use(concurrency=1),))
    (first,) = leader.run()
    leader.register("larger", slots=100)
    leader.event(first, "succeeded")

    assert [row.executor for row in leader.run()] == [first.executor]


@pytest.mark.parametrize("becomes_free", [True, False])
def test_such_a_call_waits_briefly_if_its_executor_is_busy(leader: Leader, becomes_free: bool):
    group = GroupSpec("g", Python("m:f"), limits=(use(concurrency=1),))
    leader.apply(SubmitJob(JobSpec("first", (group,)), "first", leader.now_ms))
    (first,) = leader.run()
    leader.event(first, "succeeded")
    leader.submit("other", count=8)
    (other,) = leader.run()
    leader.register("idle")
    leader.apply(SubmitJob(JobSpec("second", (group,)), "second", leader.now_ms))
    assert not leader.run()

    if becomes_free:
        leader.event(other, "succeeded")
    else:
        leader.now_ms += WARM_WAIT_MS
    (second,) = leader.run()
    assert (second.executor == first.executor) == becomes_free


def test_the_executor_for_which_such_a_call_waits_gets_no_further_backlog(leader: Leader):
    group = GroupSpec("g", Python("m:f"), limits=(use(concurrency=1),))
    leader.apply(SubmitJob(JobSpec("first", (group,)), "first", leader.now_ms))
    (first,) = leader.run()
    leader.event(first, "succeeded")
    leader.submit("map", count=1_000)
    (backlog,) = leader.run()
    leader.event(backlog, "succeeded", 0, 8)
    leader.register("idle")
    leader.apply(SubmitJob(JobSpec("second", (group,)), "second", leader.now_ms))

    assert {row.executor for row in leader.run()} == {"uid-idle"}
    leader.event(backlog, "succeeded", 8, backlog.stop)
    assert ("second", first.executor) in [(row.job_id, row.executor) for row in leader.run()]


def test_only_tasks_that_may_start_ask_for_executors(leader: Leader):
    for id in "ab":
        leader.submit(id, count=500, limits=(use(concurrency=3),))
    demands = Demands(leader.state, [ExecutorGroup("pool", 2, {"group": "pool"}, {})], leader.now_ms)
    for uid in demands.jobs():
        demands.add(uid)

    assert demands.loads()["pool"].waiting_slots == 3
    assert leader.state.usage_of("default").waiting == 1_000


def deploy(leader: Leader, app: str, *specs: LimitSpec) -> None:
    draft = Draft(leader.state)
    define_limits(draft, "default", app, specs)
    leader.state.commit(draft)


def test_set_wins_over_apps_which_win_over_the_newest_script(leader: Leader):
    def concurrency() -> int:
        return leader.state.limits["default:mail"].concurrency

    leader.submit("a", limits=(use(concurrency=1),))
    leader.submit("b", limits=(use(concurrency=2),))
    assert concurrency() == 2
    deploy(leader, "shop", LimitSpec("mail", 3))
    leader.submit("c", limits=(use(concurrency=4),))
    assert concurrency() == 3
    with pytest.raises(FailedPrecondition, match="app shop declares it with concurrency 3"):
        deploy(leader, "blog", LimitSpec("mail", 9))

    leader.apply(SetLimit("default", "mail", concurrency=5, paused=True))
    deploy(leader, "shop", LimitSpec("mail", 6))
    assert concurrency() == 5
    leader.apply(SetLimit("default", "mail", reset=True))
    assert concurrency() == 6
    assert not leader.run()
    leader.apply(SetLimit("default", "mail", paused=False))
    assert len(leader.run()) == 3


def test_unknown_limits_other_keys_and_too_many_limits_are_refused(leader: Leader):
    leader.limit(limits_max=1)
    leader.submit("a", limits=(use(concurrency=1),))

    with pytest.raises(NotFound, match="limit mial not found"):
        leader.submit(limits=(use("mial"),))
    with pytest.raises(FailedPrecondition, match="limit mail has no keys"):
        leader.submit(limits=(use(keys="a", concurrency=1),))
    with pytest.raises(ResourceExhausted, match="at most 1 limits"):
        leader.submit(limits=(use("more", concurrency=1),))
    assert len({short_key(text) for text in ("a" * 99, "a" * 100, "\n", "\\n")}) == 4


def test_idle_keys_and_unused_limits_go_away(leader: Leader):
    leader.submit(count=3, limits=(use(keys="abc", rate=Rate(1, 1_000)),))
    for placement in leader.run():
        leader.event(placement, "succeeded")
    assert due_sweep(leader.state, leader.now_ms + 1_000) is None

    leader.now_ms += 1_001
    leader.apply(SweepLimits())
    assert (leader.state.starts, leader.state.limit_index.usage) == ({}, {})
    leader.now_ms += leader.state.bounds.limits_kept_ms
    assert due_sweep(leader.state, leader.now_ms) is not None
    leader.apply(SweepLimits())
    assert not leader.state.limits


def start_workflow(leader: Leader, id: str, limit: str) -> None:
    master = GroupSpec(MASTER_GROUP, Python("m:f", durable=True), items=ITEM, limits=(use(limit, concurrency=1),))
    leader.apply(SubmitJob(JobSpec(id, (master,), open=True), id, leader.now_ms))


def await_step(leader: Leader, master: Placement, limit: str) -> None:
    group = GroupSpec("s1", Python("m:g", durable=True), items=ITEM, limits=(use(limit),))
    leader.apply(RecordSteps(master.id, begin=(StepSpec(1, CALL),), group=group))
    leader.apply(SuspendJob(master.id, 1, 0))
    leader.event(master, "released")


def test_workflows_hold_their_limits_while_they_wait_and_one_of_a_deadlock_fails(leader: Leader):
    for id, limit in (("a", "one"), ("b", "two"), ("behind", "one")):
        start_workflow(leader, id, limit)
    first, second = leader.run()
    with pytest.raises(FailedPrecondition, match="needs limit one, which its caller holds"):
        await_step(leader, first, "one")
    await_step(leader, first, "two")
    assert deadlock_victim(leader.state) is None
    await_step(leader, second, "one")
    assert not leader.run()

    failure = deadlock_victim(leader.state)
    assert failure is not None
    assert failure.uid == second.uid
    assert failure.failure.startswith("deadlock: it waits for limit one, which job a holds")
    leader.apply(failure)
    (step,) = leader.run()
    assert (step.job_id, step.group) == ("a", "s1")
    assert deadlock_victim(leader.state) is None


def test_workflows_that_only_queue_behind_each_other_need_no_search_for_deadlocks(leader: Leader, monkeypatch):
    for id in "ab":
        start_workflow(leader, id, "one")
    leader.run()
    monkeypatch.setattr("tiflow.sched.plan.deadlocks._awaited_tasks", None)

    assert deadlock_victim(leader.state) is None


class Exceeded(AssertionError):
    """The record of a simulation shows that a limit was exceeded."""


class Simulation(Leader):
    """Random jobs, faults and elections. Its record of attempts uses a clock of its own, and no index of limits."""

    LIMITS = (
        LimitSpec("all", 3, Rate(5, 400)),
        LimitSpec("customer", 1, key="customer"),
        LimitSpec("host", 2, Rate(2, 300), key="host"),
    )

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.random = Random(seed)
        self.real_ms = 0
        self.grants: dict[tuple[LimitSpec, str], list[int]] = {}
        self.starts: dict[tuple[LimitSpec, str], list[int]] = {}
        for name in "ef":
            self.register(name, slots=3)

    def needs(self, uid: int, index: int) -> list[tuple[LimitSpec, str]]:
        return [(one.limit, one.key_of(index)) for one in self.state.spec_of(self.state.groups[uid, "g"]).limits]

    def record(self, times: dict[tuple[LimitSpec, str], list[int]], uid: int, index: int) -> None:
        for limit, key in self.needs(uid, index):
            known = times.setdefault((limit, key), [])
            known.append(self.real_ms)
            if limit.rate and sum(self.real_ms - at <= limit.rate.window_ms for at in known) > limit.rate.count:
                raise Exceeded(f"rate of {limit.name} {key}")

    def placed(self) -> list[tuple[Placement, int]]:
        rows = self.state.placements.values()
        return [(row, index) for row in rows for index in range(row.start, row.stop) if row.has(index)]

    def place_all(self) -> None:
        for row in self.run():
            for index in range(row.start, row.stop):
                self.record(self.grants, row.uid, index)
        held = [need for row, index in self.placed() for need in self.needs(row.uid, index)]
        if any(0 < limit.concurrency < held.count((limit, key)) for limit, key in held):
            raise Exceeded("concurrency")
        # the cache hides no task that a new leader would place
        assert not plan(self.state, self.now_ms, dict.fromkeys(self.state.names.values(), 1_000), depth=lambda *_: 0)

    def report(self, kind: str) -> None:
        if not self.state.placements:
            return
        row, index = self.random.choice(self.placed())
        if kind != "released" and not row.started >> (index - row.start) & 1:
            self.record(self.starts, row.uid, index)
        self.event(row, kind, index, index + 1)

    def add_job(self) -> None:
        count = self.random.choice((1, 1, 4, 12))
        uses = [LimitUse(limit) for limit in self.random.sample(self.LIMITS, self.random.randint(1, 3))]
        uses = [
            replace(one, keys=tuple(self.random.choices("aaabc", k=count))) if one.limit.key else one for one in uses
        ]
        self.submit(f"j{self.state.revision}", count=count, limits=tuple(uses), priority=self.random.choice((1, 50)))

    def disturb(self) -> None:
        job = self.random.choice(list(self.state.jobs.values()))
        match self.random.randrange(8):
            case 0:
                self.elect(self.random.choice((0, 500, 60_000)))
            case 1:
                self.crash(self.state.executors[self.random.choice(("uid-e", "uid-f"))])
            case 2:
                self.apply(CancelJob(job.id))
            case 3:
                self.apply(CancelTasks(job.uid, "g", 2, 4, force=True))
            case 4:
                self.apply(PauseJob(job.id))
                self.place_all()
                self.apply(ResumeJob(job.id))
            case 5:
                self.apply(SweepLimits())
            case _:
                self.plan()  # a plan that is never applied

    def wait(self, duration_ms: int) -> None:
        self.now_ms += duration_ms
        self.real_ms += duration_ms

    def simulate(self, steps: int) -> None:
        self.add_job()
        for _ in range(steps):
            self.wait(self.random.choice((0, 1, 20, 100)))
            if self.random.random() < 0.1:
                self.add_job()
            if self.random.random() < 0.2:
                self.disturb()
            self.report(self.random.choice(("started", "succeeded", "succeeded", "failed", "released")))
            self.place_all()
        for _ in range(2_000):
            self.wait(200)
            self.report("succeeded")
            self.place_all()
            if all(job.ended_at_ms for job in self.state.jobs.values()):
                return
        raise AssertionError("some jobs never end")


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.tier(2)) for seed in range(1, 25))])
def test_no_limit_is_exceeded_and_every_job_ends_whatever_happens(seed: int):
    Simulation(seed).simulate(150)


@pytest.mark.tier(2)
@pytest.mark.parametrize(
    ("method", "bug"),
    [("_unstarted", lambda self, bucket: self.taken.get(bucket, 0)), ("held", lambda self, bucket: 0)],
    ids=["a rate forgets granted starts", "nothing is held"],
)
def test_the_simulation_finds_a_planted_bug(method: str, bug: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Grants, method, bug)

    with pytest.raises(Exceeded):
        Simulation(0).simulate(150)
