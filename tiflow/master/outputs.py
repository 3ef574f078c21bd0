"""Tells an executor where the output files of an earlier group are, which its tasks have as inputs."""

from collections.abc import Callable

from tiflow.errors import FailedPrecondition, NotFound, Unavailable
from tiflow.master.slices import in_slices
from tiflow.rpc import api
from tiflow.sched.state import State
from tiflow.sched.tasks import runs


async def find_outputs(state: State, request: api.FindOutputs, sign: Callable[[str], bytes]) -> api.FoundOutputs:
    """`sign` returns a ticket for the executor with a uid. Raises TiflowError."""
    key = request.uid, request.group
    if (group := state.groups.get(key)) is None:
        raise NotFound(f"group {request.group} of the job with uid {request.uid} not found")
    if not group.ended:
        raise Unavailable("some of its tasks run again")
    if group.mod_revision == request.known_revision:
        return api.FoundOutputs(group.mod_revision)
    tasks = []
    try:
        async for _, row in in_slices(state.results.of_group(*key)):
            if row.outcome == "succeeded":
                valid = ((1 << (row.stop - row.start)) - 1) & ~int.from_bytes(row.rerun, "little")
                tasks += [(start, stop, row.attempt, row.executor) for start, stop in runs(valid, row.start)]
    except KeyError:
        raise Unavailable("it was retried or deleted meanwhile") from None
    if state.groups.get(key) != group:
        raise Unavailable("it was retried or deleted meanwhile")
    if (count := sum(stop - start for start, stop, _, _ in tasks)) != group.succeeded:
        raise FailedPrecondition(f"the masters know the executors of {count} of its {group.succeeded} tasks")
    executors = {}
    for uid in {uid for _, _, _, uid in tasks}:
        executor = state.executors.get(uid)
        address = executor.address if executor is not None and executor.alive else ""
        executors[uid] = executor.name if executor else uid, address, sign(uid)
    return api.FoundOutputs(group.mod_revision, tuple(tasks), executors)
