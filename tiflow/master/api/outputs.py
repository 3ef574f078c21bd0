"""Tells an executor where to find the output files of an earlier group, which its tasks use as inputs."""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition, NotFound, Unavailable
from tiflow.rpc import api
from tiflow.sched.state import bitsets
from tiflow.sched.state.bitsets import runs
from tiflow.sched.state.commands import RerunLost
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import ResultRow, group_spec

SUCCESSES_MAX = 10  #: how often a task may succeed and lose its files; the limit ensures that the job ends
RERUNS_MAX = 2_000  #: result rows per request; the remaining rows are rerun afterwards


async def find_outputs(state: State, request: api.FindOutputs, sign: Callable[[str], bytes]) -> api.FoundOutputs:
    """`sign` returns a ticket for the executor with a uid. Raises TiflowError."""
    key = request.uid, request.group
    group = state.groups.get(key)
    if group is None:
        raise NotFound(f"group {request.group} of the job with uid {request.uid} not found")
    if not group.ended:
        return api.FoundOutputs(0, runs_again=True)
    if group.succeeded < group.count and _needs_all(state, request):
        raise NotFound("tasks whose files were lost failed when they ran again")
    if group.mod_revision == request.known_revision:
        return api.FoundOutputs(group.mod_revision)
    tasks = []
    try:
        async for _, row in in_slices(state.results.of_group(*key)):
            if row.outcome == "succeeded":
                valid = bitsets.full(row.stop - row.start) & ~row.rerun_bits
                tasks += [(start, stop, row.attempt, row.executor) for start, stop in runs(valid, row.start)]
    except KeyError:
        raise Unavailable("it was retried or deleted in the meantime") from None
    if state.groups.get(key) != group:
        raise Unavailable("it was retried or deleted in the meantime")
    count = sum(stop - start for start, stop, _, _ in tasks)
    if count != group.succeeded:
        raise FailedPrecondition(f"the masters know the executors of {count} of its {group.succeeded} tasks")
    executors = {}
    for uid in {uid for _, _, _, uid in tasks}:
        executor = state.executors.get(uid)
        address = executor.address if executor is not None and executor.alive else ""
        executors[uid] = executor.name if executor else uid, address, sign(uid)
    return api.FoundOutputs(group.mod_revision, tuple(tasks), executors)


async def reruns(state: State, request: api.FindOutputs) -> list[RerunLost]:
    """Return the commands that recompute lost files, or an empty list if that has been tried too often."""
    job, group = state.job_of(request.uid), state.groups.get((request.uid, request.group))
    if request.lost is None or job is None or group is None:
        return []
    (executor, start, stop), commands = request.lost, []
    successes = Counter[int]()  # by the first task of a row
    with suppress(KeyError):  # the job was retried or deleted meanwhile
        async for number, row in in_slices(state.results.of_group(job.uid, group.name)):
            is_lost = (
                row.outcome == "succeeded" and row.executor == executor and row.start < stop and start < row.stop
            )
            successes[row.start] += row.outcome == "succeeded"
            if is_lost and successes[row.start] < SUCCESSES_MAX and _has_valid(row, start, stop):
                commands.append(RerunLost(job.uid, number, max(start, row.start), files_stop=min(stop, row.stop)))
    is_current = group.mod_revision == request.known_revision and state.groups.get((job.uid, group.name)) is group
    return commands[:RERUNS_MAX] if is_current else []


def _has_valid(row: ResultRow, start: int, stop: int) -> bool:
    valid = bitsets.full(row.stop - row.start) & ~row.rerun_bits
    return any(first < stop and start < last for first, last in runs(valid, row.start))


def _needs_all(state: State, request: api.FindOutputs) -> bool:
    row = state.placements.get(request.placement)
    if row is None:
        return False
    after = group_spec(state.jobs[row.job_id], state.groups[row.uid, row.group]).after
    return any(one.group == request.group and one.on == "success" for one in after)
