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
from tests.sim.raft.oracle import Violation
from tests.sim.raft.planted import planted
from tiflow.master.translation.steps import rows_of
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions import archive, cancel_and_pause
from tiflow.sched.state.calls import Call, Phase
from tiflow.spec.steps import CALL as CALL_KIND
from tiflow.spec.steps import SLEEP, FinishedStep, StepOutcome, StepReply, StepRequest, StepSpec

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
    while world.step() or (world.state.index.fences and world.idle()):
        pass


def has_succeeded(job: Call) -> bool:
    return job.phase is Phase.SUCCEEDED


def wait_more_often_after_a_restore(world: World) -> None:
    operator = Disasters(world, Random(0))
    world.submit("order", [["attempt", [["signal", "a", 30]], [["sleep", 5]], [], False], CALL])
    run_until_idle(world)
    operator.back_up()
    world.signal(world.job("order"), "a")
    world.settle()
    operator.restore()
    world.clock.now += 31
    run_until_idle(world)
    world.settle()


def test_a_step_keeps_its_key_although_it_gets_another_number(world):
    wait_more_often_after_a_restore(world)

    assert world.model.counts["effects after a loss"] == 1


def test_keys_from_the_numbers_of_steps_are_found(world):
    with planted("key-from-step-number", PLANTS), pytest.raises(Violation, match="an effect has two keys"):
        wait_more_often_after_a_restore(world)


def test_after_a_rebuild_a_parent_adopts_its_children_and_gives_them_their_new_arguments(world):
    world.submit("order", [CALL, child(CALL, child(CALL, WAIT))])
    run_until_idle(world)
    before = [(job.request.id, job.uid, True) for job in world.jobs]

    Disasters(world, Random(0)).rebuild()
    world.settle()

    assert [(job.request.id, job.uid, has_succeeded(job)) for job in world.jobs] == before
    assert len(before) == 3
    assert world.model.counts["effects after a loss"] == 3


@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize(("program", "is_adopted"), [([], True), ([CALL], False)])
def test_a_child_that_has_finished_alone_is_adopted_only_with_its_arguments(world, is_archived, program, is_adopted):
    """Each effect returns another value, which goes into the arguments of the child."""
    world.submit("order", [*program, child(WAIT, CALL)])
    run_until_idle(world)
    Disasters(world, Random(0)).rebuild()
    order, alone = world.jobs
    world.apply(cancel_and_pause.set_paused, "order", is_paused=True)
    world.apply(cancel_and_pause.set_paused, alone.request.id, is_paused=False)
    world.signal(alone, "a")
    run_until_idle(world)
    if is_archived:
        Faults(world).archive()
    effects = world.model.counts["effects"]

    world.apply(cancel_and_pause.set_paused, "order", is_paused=False)
    world.settle()

    order = world.job("order")
    assert has_succeeded(order) == is_adopted
    assert (f"job {alone.request.id} already exists" in order.outcome.message) != is_adopted
    assert world.model.counts["effects"] == effects + len(program)


@pytest.mark.parametrize("is_archived", [False, True])
def test_a_retry_begins_a_deleted_child_again_and_continues_the_grandchild(world, is_archived):
    world.submit("order", [child(child(CALL, WAIT, CALL), CALL)])
    run_until_idle(world)
    order, middle, last = world.jobs
    world.apply(cancel_and_pause.cancel, "order")
    run_until_idle(world)
    world.apply(archive.delete_job, middle.request.id)
    faults = Faults(world)
    while is_archived and world.jobs:
        faults.archive()

    faults.retry(order.uid)
    world.settle()

    assert [job.request.id for job in world.jobs] == [job.request.id for job in (order, last, middle)]
    assert all(map(has_succeeded, world.jobs))
    assert world.model.counts["effects after a loss"] == 1, "only the child has run its step again"


def with_finally(*body: object) -> list[object]:
    return ["attempt", list(body), [], [CALL], True]


RESULT, FAIL = ["result", 0, None], ["fail"]
INNER = child(CALL, with_finally(CALL, FAIL))


@pytest.mark.parametrize(
    ("program", "path", "repeated"),
    [
        ([CALL, INNER, RESULT], (2,), 2),
        ([child(CALL, INNER, RESULT), RESULT], (1, 2), 2),
    ],
    ids=["child", "grandchild"],
)
def test_a_retry_from_a_step_of_a_child_repeats_only_what_followed_it(world, program, path, repeated):
    world.submit("order", program)
    world.settle()
    uids = [job.uid for job in world.jobs]
    effects = world.model.counts["effects"] + world.model.counts["repeated effects"]

    assert Faults(world).retry_at(world.job("order"), (*path, 2))
    world.settle()

    assert [job.uid for job in world.jobs] == uids
    assert world.model.counts["effects"] + world.model.counts["repeated effects"] == effects + repeated


@pytest.mark.parametrize(
    ("program", "path"),
    [
        ([child(with_finally(INNER, RESULT)), RESULT], (1, 1)),
        ([with_finally(INNER, child(CALL), RESULT, ["result", 1, None])], (1,)),
    ],
    ids=["middle", "sibling"],
)
def test_a_child_does_not_continue_after_an_ancestor_has_reacted(world, program, path):
    world.submit("order", program)
    world.settle()

    assert not Faults(world).retry_at(world.job("order"), (*path, 2))


def ask_after_a_restore(world: World, request: StepRequest) -> Call:
    """Send the request of a process that has outlasted a restore, which must exit. Return its workflow."""
    world.submit("order", [["sleep", 5]])
    (process,) = world.processes
    Disasters(world, Random(0)).move()
    session = Session(process.allocation.executor)

    world.requests.take(session, [pb.StepCall(fence=process.fence, request=msgpack.encode(request))])
    while not session.replies:
        world.commit() if world.proposed else world.loop.run_once()

    assert msgpack.decode(session.replies[0].reply, type=StepReply).must_exit
    return world.job("order")


@pytest.mark.parametrize(("known", "recorded"), [(0, [1]), (4, [])])
def test_a_function_that_outlasts_a_restore_exits_and_records_nothing_after_lost_steps(world, known, recorded):
    finished = FinishedStep(StepSpec(known + 1, CALL_KIND), StepOutcome(error="failed"))

    job = ask_after_a_restore(world, StepRequest(known, (finished,)))

    assert [row.number for row in rows_of(world.state, job.uid)] == recorded


def test_a_function_that_outlasts_a_restore_does_not_suspend_its_job(world):
    """The step that it awaits may need a lost step, which only a replay can begin."""
    job = ask_after_a_restore(world, StepRequest(begin=StepSpec(2, SLEEP, wait_ms=5), awaits=2))

    assert job.phase is not Phase.SUSPENDED
