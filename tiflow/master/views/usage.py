"""The live usage of tasks, jobs and projects, from the samples in the sessions of their executors."""

from collections.abc import AsyncIterator, Iterator, Mapping

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.master.executors.session import Session
from tiflow.master.translation.locations import Location, location_of, running_call
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.state import State
from tiflow.views.records import TaskInfo
from tiflow.views.usage import Usage


async def of_job(state: State, sessions: Mapping[str, Session], job: Call) -> Usage | None:
    """Return the total usage of a job's measured tasks, or None if no task was measured."""
    uids = [job.uid] if job.kind is Kind.CALL else list(state.index.fences.values())
    total = Usage()
    async for location, usage in _usages(state, sessions, uids):
        if location.job.uid == job.uid:
            total += usage
    return total if total.tasks else None


async def by_project(state: State, sessions: Mapping[str, Session]) -> dict[str, Usage]:
    totals: dict[str, Usage] = {}
    async for location, usage in _usages(state, sessions, list(state.index.fences.values())):
        project = location.job.request.project
        totals[project] = totals.get(project, Usage()) + usage
    return totals


def added_to(state: State, sessions: Mapping[str, Session], job: Call, task: TaskInfo) -> TaskInfo:
    """Return a task with its usage, if it is running."""
    call = running_call(state, job.uid, task.index) if task.state == "running" else None
    if call is None or call.lease is None or call.attempt != task.attempt:
        return task
    session, indexes = sessions.get(call.lease.seat.executor), range(task.index, task.index + 1)
    return replace(task, usage=next(measured(session, call, location_of(state, call).index, indexes), None))


def measured(session: Session | None, call: Call, start: int, indexes: range) -> Iterator[Usage]:
    """Yield the usage of some tasks of a lease whose first task is `start`. `session` must belong to the lease's
    executor, because only that executor can report on the lease."""
    lease = call.lease
    if session is not None and lease is not None:
        yield from session.usage.of_tasks(lease.fence, start, lease.left, dict(lease.seat.resources), indexes)


async def _usages(
    state: State, sessions: Mapping[str, Session], uids: list[int]
) -> AsyncIterator[tuple[Location, Usage]]:
    """Yield the usage of those calls that are still running, and let the leader work in between."""
    async for uid in in_slices(uids):
        call = state.calls.get(uid)
        if call is None or call.lease is None:
            continue
        location = location_of(state, call)
        indexes = range(location.index, location.index + call.count)
        for usage in measured(sessions.get(call.lease.seat.executor), call, location.index, indexes):
            yield location, usage
