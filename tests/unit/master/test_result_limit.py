"""The leader fails jobs whose results would fill the memory of the masters."""

import pytest
from msgspec import msgpack

from tests.unit.master.test_full_queue import Stage
from tiflow.master.leader import result_limit
from tiflow.sched.state.commands import Place, PlaceTasks, SetProject, SubmitJob, TaskEvent, TaskEvents
from tiflow.spec.model import Command, GroupSpec, JobSpec


async def test_the_largest_active_job_of_the_project_with_the_most_results_fails(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(result_limit, "INTERVAL_S", 0.001)
    stage = Stage(results_bytes_max=88_000)
    await stage.begin(1)
    state, propose, incarnation = stage.machine.state, stage.proposer.propose, stage.placement.incarnation
    stage.session.draining = True  # the test places the tasks

    async def run(id: str, project: str, succeeded: int, count: int) -> None:
        await propose(SetProject(project))
        spec = JobSpec(id, (GroupSpec("g", Command(("true",)), count),), project=project)
        job = await propose(SubmitJob(spec, id, stage.proposer.now_ms()))
        (row,) = await propose(PlaceTasks((Place(job.uid, "g", 0, succeeded, 1, "u1", incarnation),)))
        result = msgpack.encode([msgpack.encode(bytes(250))])
        events = tuple(TaskEvent(row.id, index, index + 1, "succeeded", results=result) for index in range(succeeded))
        await propose(TaskEvents("u1", incarnation, events))

    await run("ended", "blue", 400, 400)
    await run("largest", "blue", 128, 999)
    await run("small", "red", 64, 999)
    await run("large", "red", 120, 999)
    await stage.until(lambda: any(job.failure for job in state.jobs.values()))

    assert await result_limit._over_limit(state, 88_000) is None
    assert [job.id for job in state.jobs.values() if job.failure] == ["large"]
    assert "raise [metadata] active-results-bytes-max" in state.jobs["large"].failure
    await stage.end()
