"""Takes the checkpoints and the values that attempts send, and reads them. The leader and eager mode share it."""

from collections import defaultdict

from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.master.translation.locations import location_of
from tiflow.sched.actions.data import published
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.parts import Published
from tiflow.sched.state.state import State
from tiflow.spec.published import CHECKPOINTS, Author, ValueBatch, outdated
from tiflow.spec.steps import check_name


def take(state: State, batch: ValueBatch) -> None:
    """An action that stores published values and a checkpoint. Raises FailedPrecondition if the attempt has ended."""
    call, own = _own_checkpoint(state, batch.author)
    own = replace(own, serial=batch.serial)
    by_name = defaultdict(list)
    if state.calls[own.uid].request.id:  # a submitted call has no id by which to read its values
        for name, data in batch.values:
            by_name[name].append(data)
    for name, values in by_name.items():
        check_name(name)
        published.publish(state, replace(own, name=name, number=0, values=tuple(values)))
    if batch.checkpoint is not None:
        published.save(state, call, replace(own, values=(batch.checkpoint,)))


def checkpoint_of(state: State, author: Author) -> bytes:
    """Return the newest checkpoint of a running call; b"" if there is none. Raises FailedPrecondition."""
    _, own = _own_checkpoint(state, author)
    row = state.published.get((own.uid, CHECKPOINTS, own.number))
    # After a cancellation or a deploy, another step may have this number, or the step may have other arguments.
    if row is None or (row.key, row.digest) != (own.key, own.digest):
        return b""
    return row.values[0]


def _own_checkpoint(state: State, author: Author) -> tuple[Call, Published]:
    """Check that the attempt `author` still runs. Return its call, and an empty row that identifies its
    checkpoint."""
    call = call_with_fence(state, author.fence)
    if call is None or call.lease is None:
        raise outdated(author)
    location = location_of(state, call)
    offset = author.task_index - location.index
    if location.job.request.id != author.job_id or not (0 <= offset < call.count and call.lease.left >> offset & 1):
        raise outdated(author)
    holder, first = published.holder_of(state, call)
    task, key, digest = first + offset, author.key, author.digest
    if call.kind is Kind.WORKFLOW:  # the step runs in the process of its workflow, and is recorded when it has ended
        task = author.step
        if not task:
            raise InvalidArgument(
                "only a step can save or publish here; if this is a subprocess of a step, pass it tiflow.current() "
                "for its checkpoints, or call the step with `submit`"
            )
        if (call.uid, task) in state.steps:
            raise outdated(author)
    elif holder.kind is Kind.WORKFLOW and (holder.uid, task) in state.steps:  # its subprocesses know neither
        key, digest = call.request.key, state.steps[holder.uid, task].spec.digest
    row = Published(holder.uid, CHECKPOINTS, task, (), state.clock.wall_ms, project=call.request.project)
    return call, replace(row, task=task, attempt=author.attempt, key=key, digest=digest, fence=author.fence)
