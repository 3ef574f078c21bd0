"""Which blobs the leader finds in the state, and why it keeps them."""

import asyncio
from unittest.mock import Mock

import pytest

from tests.unit.sched.runs import Run
from tests.unit.sched.support import Cluster, own
from tiflow.master.backups.backup_check import needs_of
from tiflow.master.blobs import references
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
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.model import Blob
from tiflow.spec.steps import CALL, StepSpec


def blobs(number: int) -> tuple[Blob]:
    """The size of a blob tells which one it is."""
    return (Blob("0" * 64, number),)


async def uses_in(rows: BlobRows) -> dict[Key, Use]:
    await rows.refresh()
    return {key: rows.need(key)[0] for key in rows.blobs()}


class World(Cluster):
    def __init__(self) -> None:
        super().__init__(checks=False)
        self.machine = ReplicaMachine()
        self.leader = SchedulerLeader(self.state, self.conditions)
        self.rows = BlobRows(self.machine)
        self.machine.listeners.append(self.rows.follow)
        self.found: dict[Key, Use] = {}
        self.function()

    async def uses(self) -> dict[int, Use]:
        """A new leader must find the same, and the check of a backup must find the same active blobs."""
        found = await uses_in(self.rows)
        assert await uses_in(BlobRows(self.machine)) == found
        active = {key for key, use in found.items() if use is Use.ACTIVE}
        assert {key for needs in needs_of(self.state) for key in needs.blobs} == active

        changed = {key for key in found.keys() | self.found.keys() if found.get(key) != self.found.get(key)}
        assert changed <= self.rows.take_changed()
        self.found = found
        return {key.blob.size_bytes: use for key, use in found.items()}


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
    assert all(map(world.rows.is_scheduled, world.found))

    world.run(app_versions.delete_app, "app", app.deploy)
    assert await world.uses() == dict.fromkeys((3, 4), Use.ACTIVE)


@pytest.mark.parametrize("turns", range(1, 5))
async def test_a_row_that_is_added_during_a_refresh_is_not_missed(turns: int):
    world = World()
    world.run(templates.put_template, Template("g", blobs=blobs(1)))
    world.start("g")
    await world.rows.refresh()
    world.start(blobs=blobs(2))
    refresh = asyncio.create_task(uses_in(world.rows))
    for _ in range(turns):
        await asyncio.sleep(0)
    assert not refresh.done()

    world.start(blobs=blobs(3))
    world.run(app_versions.deploy, Release("app", "v1", blobs=blobs(4)), [Template("app/f")], 0)

    assert {key.blob.size_bytes for key, use in (await refresh).items() if use >= Use.RETRY} == {1, 2, 3, 4}


async def test_the_parts_of_a_job_follow_the_end_of_their_job():
    world = World()
    world.join()
    world.function("w", is_workflow=True)
    run = Run.start(world)
    world.run(workflows.record_step, holder=run.holder, spec=StepSpec(1, CALL), outcome=Outcome(blobs=blobs(1)))
    assert await world.uses() == {1: Use.ACTIVE}
    assert [list(uids) for uids in world.rows.jobs.values()] == [[run.uid]]
    job_id = run.job.request.id

    world.report(run.uid, Code.RAISED)
    assert await world.uses() == {1: Use.RETRY}
    world.run(archive.delete_job, job_id)
    assert await world.uses() == {}
    assert (world.rows.jobs, world.rows._counted, world.rows._dependents) == ({}, {}, {})


async def test_a_refresh_visits_neither_plain_calls_nor_unchanged_ones(monkeypatch: pytest.MonkeyPatch):
    world = World()
    world.commit(*(world.starting(blobs=blobs(number)) for number in range(20)))
    await world.rows.refresh()
    read_row = Mock(wraps=references._read_row)
    monkeypatch.setattr(references, "_read_row", read_row)

    world.commit(*(world.starting() for _ in range(20)), world.starting(blobs=blobs(99)))
    await world.rows.refresh()

    assert read_row.call_count == 1
