"""Scripted recoveries of workflows, which random schedules rarely reach. `Model` checks keys and fences."""

from collections.abc import Iterator
from random import Random

import pytest
from msgspec import msgpack

from tests.sim.durable.disasters import Disasters
from tests.sim.durable.faults import Faults
from tests.sim.durable.planted import PLANTS
from tests.sim.durable.schedule import simulation
from tests.sim.durable.world import Session, World
from tests.sim.raft.ledger import Violation
from tests.sim.raft.planted import planted
from tiflow.master.leader import steps
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.commands import CancelJob, DeleteJob, PauseJob, ResumeJob, RetryTasks
from tiflow.sched.state.model import Job
from tiflow.spec.steps import SLEEP, StepReply, StepRequest, StepSpec

CALL = ["call", {}, [], 0]
WAIT = ["signal", "a", None]


def child(*program: object) -> list[object]:
    return ["child", list(program), []]


@pytest.fixture
def world() -> Iterator[World]:
    with simulation(Random(0)) as world:
        yield world


def run_until_idle(world: World) -> None:
    """Send no signals, and let no timers end."""
    while world.step() or (world.state.placements and world.idle()):
        pass


def by_age(world: World) -> list[Job]:
    return sorted(world.state.jobs.values(), key=lambda job: job.uid)


def wait_less_often_after_a_restore(world: World) -> None:
    operator = Disasters(world, Random(0))
    world.submit("order", [["attempt", [["signal", "a", 30]], [["sleep", 5]], [], False], CALL])
    run_until_idle(world)
    operator.back_up()
    world.clock.now += 31
    run_until_idle(world)
    world.settle()
    operator.restore()
    world.signal(world.state.jobs["order"], "a")
    world.settle()


def test_a_step_keeps_its_key_although_it_gets_another_number(world):
    wait_less_often_after_a_restore(world)

    assert world.model.counts["effects after a loss"] == 1


def test_keys_from_the_numbers_of_steps_are_found(world):
    with planted("key-from-step-number", PLANTS), pytest.raises(Violation, match="an effect has two keys"):
        wait_less_often_after_a_restore(world)


def test_after_a_rebuild_a_parent_adopts_its_children_and_gives_them_their_new_arguments(world):
    world.submit("order", [CALL, child(CALL, child(CALL, WAIT))])
    run_until_idle(world)
    ids = [job.id for job in by_age(world)]

    Disasters(world, Random(0)).rebuild()
    uids = [job.uid for job in by_age(world)]
    world.settle()

    assert [(job.id, job.uid, job.done) for job in by_age(world)] == list(zip(ids, uids, [True] * 3, strict=True))
    assert world.model.counts["effects after a loss"] == 3


@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize(("program", "is_adopted"), [([], True), ([CALL], False)])
def test_a_child_that_has_finished_alone_is_adopted_only_with_its_arguments(world, is_archived, program, is_adopted):
    """Each effect returns another value, which goes into the arguments of the child."""
    world.submit("order", [*program, child(WAIT, CALL)])
    run_until_idle(world)
    Disasters(world, Random(0)).rebuild()
    order, alone = by_age(world)
    world.apply(PauseJob(order.id))
    world.apply(ResumeJob(alone.id))
    world.signal(alone, "a")
    run_until_idle(world)
    if is_archived:
        Faults(world).archive()
    effects = world.model.counts["effects"]

    world.apply(ResumeJob(order.id))
    world.settle()

    order = world.state.jobs["order"]
    assert (order.done, f"job {alone.id} already exists" in order.failure) == (is_adopted, not is_adopted)
    assert world.model.counts["effects"] == effects + len(program)


@pytest.mark.parametrize("is_archived", [False, True])
def test_a_retry_begins_a_deleted_child_again_and_continues_the_grandchild(world, is_archived):
    world.submit("order", [child(child(CALL, WAIT, CALL), CALL)])
    run_until_idle(world)
    order, middle, last = by_age(world)
    world.apply(CancelJob(order.id))
    run_until_idle(world)
    world.apply(DeleteJob(middle.id))
    faults = Faults(world)
    while is_archived and world.state.jobs:
        faults.archive()

    faults.retry(order.uid)
    world.settle()

    assert [(job.id, job.done) for job in by_age(world)] == [(order.id, True), (last.id, True), (middle.id, True)]
    assert world.model.counts["effects after a loss"] == 1, "only the child has run its step again"
    assert middle.id in world.state.events[order.uid].events[-2].message


def with_finally(*body: object) -> list[object]:
    return ["attempt", list(body), [], [CALL], True]


RESULT, FAIL = ["result", 0, None], ["fail"]
INNER = child(CALL, with_finally(CALL, FAIL))


@pytest.mark.parametrize(
    ("program", "path", "repeated"),
    [
        ([CALL, INNER, RESULT], (2,), 2),
        ([child(CALL, INNER, RESULT), RESULT], (1, 2), 2),
        ([with_finally(child(with_finally(INNER, RESULT)), RESULT)], (1, 1), 4),
        ([with_finally(INNER, child(CALL), RESULT, ["result", 1, None])], (1,), 3),
    ],
    ids=["child", "grandchild", "parents have reacted", "sibling"],
)
def test_a_retry_from_a_step_of_a_child_repeats_only_what_followed_it(world, program, path, repeated):
    world.submit("order", program)
    world.settle()
    jobs, effects = by_age(world), world.model.counts["effects"] + world.model.counts["repeated effects"]

    assert not world.apply(RetryTasks("order", "again", from_step=2, child_steps=path)).error
    world.settle()

    assert [job.uid for job in by_age(world)] == [job.uid for job in jobs]
    assert world.model.counts["effects"] + world.model.counts["repeated effects"] == effects + repeated


@pytest.mark.parametrize(("known", "recorded"), [(0, [1]), (4, [])])
def test_a_workflow_function_that_outlasts_a_restore_exits_and_records_nothing_after_lost_steps(
    world, known, recorded
):
    world.submit("order", [["sleep", 5]])
    while not world.state.placements:
        world.step()
    (placement,) = world.state.placements.values()
    Disasters(world, Random(0)).move()
    session, request = Session(placement.executor), StepRequest(known, (StepSpec(known + 1, SLEEP, wait_ms=5),))

    world.requests.take(session, [pb.StepCall(placement=placement.id, request=msgpack.encode(request))])
    while not session.replies:
        world.commit() if world.proposed else world.loop.turn()

    assert msgpack.decode(session.replies[0].reply, type=StepReply).must_exit
    assert list(world.state.steps.of(placement.uid).steps) == recorded


def test_a_workflow_function_that_outlasts_a_restore_does_not_suspend_its_job(world, monkeypatch):
    """The step that it awaits may need a lost step, which only a replay can begin."""
    monkeypatch.setattr(steps, "_has_free_slot", lambda state: False)
    world.submit("order", [["sleep", 5]])
    while not world.state.placements:
        world.step()
    (placement,) = world.state.placements.values()
    Disasters(world, Random(0)).move()
    session, request = Session(placement.executor), StepRequest(0, (StepSpec(2, SLEEP, wait_ms=5),), awaits=2)

    world.requests.take(session, [pb.StepCall(placement=placement.id, request=msgpack.encode(request))])
    while not session.replies:
        world.commit() if world.proposed else world.loop.turn()

    assert not world.state.groups[placement.uid, placement.group].held
