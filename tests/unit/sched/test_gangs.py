"""Gangs in the state machine: they are placed as a whole, and all members of a round have the same outcome."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule, run_state_machine_as_test
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.sched import test_machine
from tests.unit.sched.machine_base import NAMES, job_groups, limits, pick, projects
from tests.unit.sched.support import KEPT, POLICY, Cluster
from tiflow.errors import FailedPrecondition
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import results
from tiflow.sched.state.commands import (
    FORMAT,
    CancelTasks,
    ExpireExecutor,
    JoinGang,
    Place,
    PlaceTasks,
    RerunLost,
    RetryTasks,
    SetFormat,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.model import Executor, Job, JobState, Placement, TaskState
from tiflow.spec.model import EXECUTOR_FAULT, NOT_STARTED, STOPPED_WITH_GANG, GroupSpec


def place(job: Job, executor: Executor, start: int, stop: int, attempt: int = 1) -> Place:
    return Place(job.uid, "g", start, stop, attempt, executor.uid, executor.incarnation)


class Gang(Cluster):
    """A gang of three members. Ranks 0 and 1 run on executor a, and rank 2 runs on executor b."""

    def __init__(self, attempts: int = 3) -> None:
        super().__init__()
        self.a, self.b = self.register("a"), self.register("b")
        self.job = self.submit(count=3, gang=True, retry=replace(POLICY, attempts=attempts))

    def start(self, attempt: int = 1) -> tuple[Placement, ...]:
        places = place(self.job, self.a, 0, 2, attempt), place(self.job, self.b, 2, 3, attempt)
        return self.apply(PlaceTasks(places))

    def members(self) -> set[tuple[TaskState, int]]:
        return {self.task(self.job, index) for index in range(3)}


def test_a_gang_is_placed_whole_or_not_at_all():
    gang = Gang()
    job, a, b = gang.job, gang.a, gang.b
    assert gang.apply(PlaceTasks((place(job, a, 0, 2),))) == ()
    assert gang.apply(PlaceTasks((place(job, a, 0, 3),))) == (), "rank 2 would wait in a backlog"
    gang.b = gang.crash(b)
    other = gang.submit("other", count=2)
    stale = place(job, a, 0, 2), place(job, b, 2, 3), place(other, a, 0, 2)
    assert [one.uid for one in gang.apply(PlaceTasks(stale))] == [other.uid]
    assert gang.members() == {(TaskState.WAITING, 1)}
    assert not gang.state.jobs[job.id].started_at_ms


def test_the_address_of_rank_0_is_fixed_when_its_executor_joins():
    gang = Gang()
    first, second = gang.start()
    gang.replies(JoinGang(first.id, 20_001), JoinGang(first.id, 20_002))
    (round,) = gang.state.rounds.values()
    assert round.unready == (second.id,)
    gang.apply(JoinGang(second.id, 20_003))
    (round,) = gang.state.rounds.values()
    assert (round.unready, round.host, round.port) == ((), "a", 20_001)


def test_all_members_restart_once_the_last_of_them_has_ended():
    gang = Gang()
    first, second = gang.start()
    gang.event(first, "succeeded", 0, 1, results=msgpack.encode([b"old"]))
    gang.event(second, "failed", exit_code=1)
    gang.now_ms += 60_000
    assert gang.start(attempt=2) == (), "rank 1 is still alive"
    gang.event(first, "canceled", 1, 2, exit_code=STOPPED_WITH_GANG)
    assert gang.members() == {(TaskState.WAITING, 2)}
    assert not list(results(gang.state, gang.job.uid, 0, 9)), "a result of a broken round is never visible"
    gang.now_ms += 60_000
    again = gang.start(attempt=2)
    assert [one.failures for one in again] == [1, 1]
    for placement in again:
        gang.event(placement, "succeeded")
    assert gang.status(gang.job) is JobState.SUCCEEDED


@pytest.mark.parametrize("how", ["lost", "drained"])
def test_peers_that_crash_first_do_not_turn_a_loss_into_a_failure(how: str):
    gang = Gang(attempts=1)
    first, second = gang.start()
    gang.event(first, "failed", error="connection reset", final=True)
    if how == "lost":
        gang.b = gang.crash(gang.b)
    else:
        gang.event(second, "canceled")
    assert [one.failures for one in gang.start(attempt=2)] == [0, 0]


def test_the_fault_of_an_executor_is_not_charged_even_if_peers_fail_first():
    gang = Gang(attempts=1)
    first, second = gang.start()
    gang.event(first, "failed", exit_code=1)
    gang.event(second, "failed", exit_code=EXECUTOR_FAULT)
    assert gang.members() == {(TaskState.WAITING, 2)}


def test_a_member_that_is_stopped_without_a_cause_restarts_the_gang():
    gang = Gang()
    first, second = gang.start()
    gang.event(first, "succeeded")
    gang.event(second, "canceled", exit_code=STOPPED_WITH_GANG)
    assert gang.members() == {(TaskState.WAITING, 2)}


def test_failures_and_losses_add_up_over_rounds():
    gang = Gang()
    for attempt in (1, 2, 3, 4):
        first, second = gang.start(attempt)
        gang.event(first, "succeeded")
        if attempt % 2:
            gang.b = gang.crash(gang.b)
        else:
            gang.event(second, "failed")
        gang.now_ms += 60_000
    assert {(one.failures, one.lost_on) for one in gang.start(5)} == {(2, ("uid-b", "uid-b"))}


def test_all_members_fail_with_the_first_error_and_are_retried_together():
    gang = Gang(attempts=1)
    first, second = gang.start()
    gang.event(first, "succeeded", 0, 1)
    gang.event(second, "failed", error="bang")
    gang.event(first, "failed", 1, 2, error="connection reset")
    assert {row.start: row.error for _, row in results(gang.state, gang.job.uid, 0, 9)} == {
        0: "rank 2 of its gang failed: bang",
        1: "rank 2 of its gang failed: bang; then this rank failed: connection reset",
        2: "bang",
    }
    gang.apply(RetryTasks(gang.job.id, "token", group="g", tasks=((2, 3),)))
    assert gang.members() == {(TaskState.WAITING, 2)}


def test_a_lost_result_is_computed_again_by_the_whole_gang():
    gang = Gang()
    first, second = gang.start()
    gang.event(second, "succeeded", results=KEPT)
    gang.event(first, "succeeded")
    gang.apply(RerunLost(gang.job.uid, 0, 2, missing=True, is_retry=True))
    assert gang.members() == {(TaskState.WAITING, 2)}


@pytest.mark.parametrize("kind", ["lost", "succeeded", "failed"])
def test_a_round_outlives_the_record_of_an_executor(kind: str):
    gang = Gang()
    gang.limit(executors_dead_max=1)
    first, second = gang.start()
    if kind != "lost":
        gang.event(second, kind, exit_code=NOT_STARTED * (kind == "failed"))
    for executor in (gang.b, gang.register("c")):
        gang.apply(ExpireExecutor(executor.uid, executor.incarnation))
    assert gang.b.uid not in gang.state.executors
    gang.event(first, "succeeded")
    assert not gang.state.rounds


def test_single_members_cannot_be_canceled():
    gang = Gang()
    with pytest.raises(FailedPrecondition, match="cancel the job"):
        gang.apply(CancelTasks(gang.job.uid, "g", 0, 1))


class GangMachine(test_machine.MachineTest):
    """All random commands of `test_machine`, with gangs. The rules place the gangs themselves, also in wrong ways,
    and do not judge the planner."""

    @initialize(data=st.data(), specs=job_groups(), count=st.integers(2, 4))
    def start(self, data: st.DataObject, specs: tuple[GroupSpec, ...], count: int) -> None:
        self.apply(SetFormat(FORMAT))
        for name in NAMES:
            self.register(name, 4, {"gpu": 8}, {})
        self.submit_gangs(data, specs, count, {}, "default")

    @rule(extra=st.integers(0, 6), budget=st.just(100))
    def place(self, extra: int, budget: int) -> None:
        state = self.machine.state
        self.apply(PlaceTasks(tuple(plan(state, max(self.now_ms, state.now_ms), self.targets(extra), budget))))

    def place_with_few_looks(self, extra: int) -> None:
        """Not a rule here."""

    def parked_jobs_do_not_change_a_plan(self) -> None:
        """Not an invariant here."""

    @rule(data=st.data(), specs=job_groups(), count=st.integers(1, 4), limits=st.just({}) | limits, project=projects)
    def submit_gangs(
        self, data: st.DataObject, specs: tuple[GroupSpec, ...], count: int, limits: dict[str, int], project: str
    ) -> None:
        gangs = tuple(replace(spec, count=count, limits=(), gang=True) for spec in specs)
        self.submit(f"gang-{self.tokens}", gangs, 50, limits, project)
        self.place_gangs(data)

    @rule(data=st.data())
    def place_gangs(self, data: st.DataObject) -> None:
        """Place each member of each waiting gang on any executor, whatever its room."""
        state, places = self.machine.state, []
        for key, group in state.groups.items():
            if not (state.is_gang(key) and group.waiting):
                continue
            for index in range(group.count):
                executor = pick(data, [one for one in self.alive for _ in range(one.slots)])
                places.append(Place(*key, index, index + 1, group.attempts + 1, executor.uid, executor.incarnation))
        self.apply(PlaceTasks(tuple(places)))

    @property
    def members(self) -> list[Placement]:
        return [one for one in self.placements if (one.uid, one.group) in self.machine.state.rounds]

    @rule(data=st.data(), port=st.integers(1, 2))
    @precondition(lambda self: self.placements)
    def join(self, data: st.DataObject, port: int) -> None:
        placement = pick(data, self.members or self.placements)
        self.apply(JoinGang(placement.id, port))
        before = dict(self.machine.state.rounds)
        assert all(placement.id not in round.unready for round in before.values())
        self.apply(JoinGang(placement.id, port + 1))
        assert self.machine.state.rounds == before

    @rule(data=st.data(), spared=st.integers(0, 1))
    @precondition(lambda self: self.members)
    def end_members(self, data: st.DataObject, spared: int) -> None:
        """End the members in any order and in any way, perhaps except for one."""
        for row in data.draw(st.permutations(self.members))[spared:]:
            how = data.draw(st.sampled_from(["succeeded", "succeeded", "failed", "released", "stopped", "fault"]))
            event = TaskEvent(row.id, row.start, row.stop, "canceled", exit_code=STOPPED_WITH_GANG)
            if how == "fault":
                event = replace(event, kind="failed", exit_code=EXECUTOR_FAULT)
            elif how != "stopped":
                event = self.event_of(data, row.id, row.start, row.stop, how)
            self.apply(TaskEvents(row.executor, row.incarnation, (event,)))
            self.state_is_consistent()

    @rule(data=st.data())
    @precondition(lambda self: self.members)
    def run_several_rounds(self, data: st.DataObject) -> None:
        """Without this rule, few gangs would have a history of failures and losses."""
        for _ in range(3):
            self.end_members(data, spared=0)
            self.now_ms += 5_000
            self.place_gangs(data)


@pytest.mark.tier(2)
def test_random_commands_with_gangs():
    examples = test_machine.EXAMPLES or 40
    run_state_machine_as_test(
        GangMachine, settings=settings(test_machine.TestMachine.settings, max_examples=examples)
    )
