"""The live usage of tasks, jobs and projects, from the samples in the sessions of their executors."""

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.master.sessions.session import Session
from tiflow.sched.state.model import Job, Placement
from tiflow.sched.state.tables import Tables
from tiflow.views.records import TaskInfo
from tiflow.views.usage import Usage


async def of_job(state: Tables, sessions: Mapping[str, Session], job: Job) -> Usage | None:
    """Return the total usage of a job's measured tasks, or None if no task was measured."""
    total = Usage()
    async for placement in _current(state, state.of_job.get(job.uid, ())):
        total = sum(_measured(state, sessions, placement), total)
    return total if total.tasks else None


async def by_project(state: Tables, sessions: Mapping[str, Session]) -> dict[str, Usage]:
    totals: dict[str, Usage] = {}
    async for placement in _current(state, state.placements):
        project = state.jobs[placement.job_id].spec.project
        totals[project] = sum(_measured(state, sessions, placement), totals.get(project, Usage()))
    return totals


async def added_to(state: Tables, sessions: Mapping[str, Session], job: Job, page: list[TaskInfo]) -> list[TaskInfo]:
    """Return a page of tasks, with the usage added to the running tasks."""
    running = {(task.group, task.index, task.attempt) for task in page if task.state == "running"}
    if not running:
        return page
    first, last = min(task.index for task in page), max(task.index for task in page)
    found = {}
    async for placement in _current(state, state.of_job.get(job.uid, ())):
        for index in range(max(placement.start, first), min(placement.stop, last + 1)):
            task = placement.group, index, placement.attempt
            if task in running:
                found[task] = next(_measured(state, sessions, placement, range(index, index + 1)), None)
    return [replace(task, usage=found.get((task.group, task.index, task.attempt))) for task in page]


async def _current(state: Tables, ids: Iterable[int]) -> AsyncIterator[Placement]:
    """Yield the placements that still exist, and let the leader work in between."""
    async for id in in_slices(list(ids)):
        if id in state.placements:
            yield state.placements[id]


def _measured(
    state: Tables, sessions: Mapping[str, Session], placement: Placement, indexes: range | None = None
) -> Iterator[Usage]:
    """Only the session of the placement's own executor can report on it."""
    session = sessions.get(placement.executor)
    if session is not None:
        resources = state.placed_spec(placement).resources
        yield from session.usage.of_tasks(placement, resources, indexes or range(placement.start, placement.stop))
