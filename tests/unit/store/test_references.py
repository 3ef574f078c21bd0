"""Which blobs the leader finds in the state, and why it keeps them."""

import asyncio

from tests.unit.sched.runs import Run
from tests.unit.sched.support import Cluster, own
from tiflow.master.archive.backup_check import needs_of
from tiflow.master.blobs.references import BlobRows
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.sched.actions import app_versions, archive, templates, workflows
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.schedules.definitions import put_schedule
from tiflow.sched.leader import SchedulerLeader
from tiflow.sched.state.calls import CallRequest, Code, Outcome
from tiflow.sched.state.cluster import Release, Template
from tiflow.sched.state.options import CallOptions, FollowUp, Overrides
from tiflow.sched.state.schedules import Schedule
from tiflow.spec.data.blobs import Use
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.model import Blob
from tiflow.spec.steps import CALL, StepSpec


def blobs(number: int) -> tuple[Blob]:
    """The size of a blob tells which one it is."""
    return (Blob("0" * 64, number),)


class World(Cluster):
    def __init__(self) -> None:
        super().__init__(checks=False)
        self.machine = ReplicaMachine()
        self.leader = SchedulerLeader(self.state, self.conditions)
        self.rows = BlobRows(self.machine)
        self.machine.listeners.append(self.rows.follow)
        self.function()

    async def uses(self) -> dict[int, Use]:
        """A new leader must find the same, and the check of a backup must find the same active blobs."""
        found = await self.rows.find()
        assert (await BlobRows(self.machine).find()).uses == found.uses
        assert {key for needs in needs_of(self.state) for key in needs.blobs} == found.active
        return {key.blob.size_bytes: use for key, (use, _) in found.uses.items()}


async def test_the_blobs_of_a_job_and_of_its_code_follow_its_life_cycle():
    world = World()
    world.join()
    world.run(templates.put_template, Template("alert", blobs=blobs(1)))
    world.run(
        templates.put_template, Template("g", options=CallOptions(on_success=FollowUp("alert")), blobs=blobs(2))
    )
    assert await world.uses() == {}

    uid = world.start("g", id="j", blobs=blobs(3), overrides=Overrides(blobs=blobs(4)))
    assert await world.uses() == dict.fromkeys((1, 2, 3, 4), Use.ACTIVE)
    world.report(uid, Code.RAISED, blobs=blobs(5))
    assert await world.uses() == dict.fromkeys((1, 2, 3, 4), Use.RETRY) | {5: Use.RESULT}
    world.run(archive.delete_job, "j")
    assert await world.uses() == {}


async def test_a_failed_job_without_blobs_keeps_the_code_of_its_script_beside_an_app():
    world = World()
    world.join()
    world.run(app_versions.deploy, Release("app", "v1"), [Template("app/f", blobs=blobs(1))], 0)
    world.run(templates.put_template, Template("g", blobs=blobs(2)))

    world.report(world.start("g", id="j"), Code.RAISED)

    assert await world.uses() == {1: Use.ACTIVE, 2: Use.RETRY}


async def test_the_follow_up_that_a_caller_has_chosen_keeps_its_code():
    world = World()
    world.run(templates.put_template, Template("alert", blobs=blobs(1)))
    world.start(overrides=own(on_failure=FollowUp("alert")))

    assert await world.uses() == {1: Use.ACTIVE}


async def test_pages_inputs_and_steps_have_blobs():
    world = World()
    world.join()
    world.function("w", is_workflow=True)
    source = world.start(id="source")
    world.report(source, blobs=blobs(1))
    world.start("f", InputSource(source), delay_ms=60_000)
    world.run(archive.delete_job, "source")
    world.start(items=1)
    world.drain_work(blobs=blobs(2))
    run = Run.start(world)
    world.run(workflows.record_step, holder=run.holder, spec=StepSpec(1, CALL), outcome=Outcome(blobs=blobs(3)))

    assert await world.uses() == {1: Use.ACTIVE, 2: Use.RESULT, 3: Use.ACTIVE}


async def test_apps_and_schedules_keep_their_blobs_on_masters():
    world = World()
    app = world.run(app_versions.deploy, Release("app", "v1", blobs=blobs(1)), [Template("app/f", blobs=blobs(2))], 0)
    world.run(templates.put_template, Template("g", blobs=blobs(3)))
    world.run(put_schedule, Schedule("s", Timing("0 0 29 2 *"), CallRequest("g", blobs=blobs(4))))
    assert await world.uses() == dict.fromkeys((1, 2, 3, 4), Use.ACTIVE)
    assert len((await world.rows.find()).scheduled) == 4

    world.run(app_versions.delete_app, "app", app.deploy)
    assert await world.uses() == dict.fromkeys((3, 4), Use.ACTIVE)


async def test_a_row_that_is_added_during_a_search_is_not_missed():
    world = World()
    world.start(blobs=blobs(1))
    await world.rows.find()
    world.start()
    search = asyncio.create_task(world.rows.find())
    await asyncio.sleep(0)

    world.start(blobs=blobs(2))

    found = await search
    assert {key.blob.size_bytes for key in found.uses.keys() | found.changed} == {1, 2}


async def test_a_search_does_not_visit_plain_calls():
    world = World()
    world.commit(*(world.starting() for _ in range(50)))
    await world.rows.find()

    assert not any(world.rows._keys.values())
