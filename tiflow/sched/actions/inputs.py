"""Inputs: the futures and jobs among the arguments of a call. A call waits until all its inputs have ended."""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.errors import InvalidArgument, NotFound, ResourceExhausted
from tiflow.sched.actions import authors
from tiflow.sched.actions.data import results
from tiflow.sched.actions.lookup import rows_of_items
from tiflow.sched.state.calls import CANCELLATIONS, Call, Code, Kind, Outcome
from tiflow.sched.state.parts import WHOLE, Chore, Input, Work
from tiflow.sched.state.state import State
from tiflow.security.principal import lesser_author

#: Of the outcomes that a new call copies at once, which must fit into a log entry. The results of jobs are counted
#: separately, because the call's worker can read further results from the jobs themselves.
COPIED_BYTES_MAX = 4 << 20


class InputSource(Struct, frozen=True):
    """A job, an item or a step whose outcome a new call waits for."""

    uid: int
    position: int = WHOLE  #: an item of a map, or a step of the workflow that owns the call
    outcome: Outcome | None = None  #: the leader sets this if it has found the source in the archive
    is_only_awaited: bool = False  #: see `Input`
    has_items: bool = False  #: see `Input`
    job_id: str = ""  #: see `Input`
    author: str = ""  #: of `outcome`


def author_of(state: State, sources: Sequence[InputSource]) -> str:
    """Return the least author of the values that a call receives from these sources."""
    author = ""
    for source in sources:
        call = state.calls.get(source.uid)
        if not source.is_only_awaited:
            author = lesser_author(author, source.author if call is None else authors.author_of_values(state, call))
    return author


def check_steps(state: State, call: Call, sources: Sequence[InputSource]) -> None:
    """Raise InvalidArgument if a new call waits for a step, unless the call runs a step of the same workflow.

    The numbers of steps repeat in each round and after a retry. Any other call could outlive the step, and then
    receive the value of another step with the same number.
    """
    for source in sources:
        is_step = source.position != WHOLE and source.uid in state.workflows
        if is_step and (call.request.id or call.owner != source.uid):
            raise InvalidArgument(f"step {source.position} can be an input only of a step of the same workflow")


def link(state: State, uid: int, project: str, sources: Sequence[InputSource], step: int = 0) -> int:
    """Store the inputs of a new call, or of a step of a workflow. Return how many of them have not ended.

    Raises:
        NotFound: A source does not exist, or belongs to another project.
        InvalidArgument: There are too many sources, or a source cannot be an input.
        ResourceExhausted: Too many calls wait for one of the sources, or the outcomes of the sources are too large.
    """
    bounds = state.bounds
    if len(sources) > bounds.inputs_max:
        raise InvalidArgument(
            f"a call can have at most {bounds.inputs_max} futures among its arguments, and this call has "
            f"{len(sources)}; combine their results in several stages"
        )
    missing = copied_bytes = readable_bytes = 0
    for number, source in enumerate(sources):
        outcome = source.outcome or _outcome_of(state, project, source)
        if outcome is None and state.index.dependent_counts[source.uid] >= bounds.dependents_max:
            raise ResourceExhausted(
                f"at most {bounds.dependents_max} calls can wait for one job; wait for the job, and pass its result"
            )
        has_items = source.has_items or (source.position == WHOLE and source.uid in state.maps)
        row = Input(uid, step, number, source.uid, source.position, None, source.is_only_awaited, project, has_items)
        row = with_outcome(replace(row, job_id=source.job_id), outcome)
        copied = row.outcome
        if copied is None:
            missing += 1
        elif row.job_id and copied.code is Code.SUCCEEDED and not copied.blobs:
            readable_bytes += sum(map(len, copied.values))
            if readable_bytes > COPIED_BYTES_MAX:
                row = replace(row, outcome=Outcome(), has_items=True)
        else:
            copied_bytes += sum(map(len, copied.values)) + len(copied.message)
        state.inputs.put(row)
        if copied_bytes > COPIED_BYTES_MAX:
            raise ResourceExhausted(
                f"the futures among the arguments have results of more than {COPIED_BYTES_MAX} bytes; pass their "
                "values instead, or combine them in several stages"
            )
    return missing


def unlink(state: State, uid: int) -> None:
    """Delete the inputs of a call."""
    for row in inputs_of(state, uid):
        state.inputs.delete((uid, 0, row.number))


def with_outcome(row: Input, outcome: Outcome | None) -> Input:
    """Return an input with as much of its source's outcome as its call needs."""
    if outcome is not None and row.is_only_awaited:
        outcome = Outcome(outcome.code)
    return replace(row, outcome=outcome)


def update_failures(state: State, uid: int, sources: Sequence[InputSource]) -> None:
    """Refresh the unsuccessful inputs of a call with the newest outcomes of the archived jobs among `sources`."""
    outcomes = {source.uid: source.outcome for source in sources if source.uid not in state.calls}
    for row in failed_inputs(state, uid):
        outcome = outcomes.get(row.source)
        if outcome is not None:
            state.inputs.put(with_outcome(row, outcome))


def failed_inputs(state: State, uid: int) -> list[Input]:
    """Return the inputs of a call that have failed or were canceled."""
    rows = inputs_of(state, uid)
    return [row for row in rows if row.outcome is not None and row.outcome.code is not Code.SUCCEEDED]


def relink_failures(state: State, call: Call) -> int:
    """Let a call that is retried wait again for its unsuccessful inputs, which may have been retried as well. Return
    how many inputs have not ended. An input whose source has left the state keeps its outcome."""
    missing = 0
    for row in inputs_of(state, call.uid):
        has_succeeded = row.outcome is not None and row.outcome.code is Code.SUCCEEDED
        outcome = row.outcome
        if not (has_succeeded or row.is_only_awaited) and row.source in state.calls:
            outcome = _outcome_of(state, row.project, InputSource(row.source, row.position))
        elif outcome is None and row.source not in state.calls:
            outcome = Outcome(Code.CANCELED)
        if outcome is not row.outcome:
            state.inputs.put(replace(row, outcome=outcome))
        missing += outcome is None
    return missing


def inputs_of(state: State, uid: int) -> list[Input]:
    """Return the inputs of a call in the order of its arguments."""
    rows = []
    for _, table, key in state.index.parts.with_prefix((uid, "inputs")):
        if not key[1]:
            rows.append(state.tables[table][key])
    return rows


def failure_of(state: State, uid: int) -> Outcome | None:
    """Return the outcome of a call whose inputs have all ended, if one of them keeps the call from running.

    The first such input counts, and not the earliest, so that a replay of a workflow sees the same exception.
    """
    for row in inputs_of(state, uid):
        outcome = row.outcome
        if outcome is None or outcome.code is Code.SUCCEEDED or row.is_only_awaited:
            continue
        if outcome.code in CANCELLATIONS or outcome.code is Code.INPUT_FAILED:
            return outcome
        return replace(outcome, code=Code.INPUT_FAILED, caused_by=outcome.code)
    return None


def announce(state: State, uid: int, position: int, outcome: Outcome) -> None:
    """Pass the outcome of a call, an item or a step to the inputs that wait for it, if there are any."""
    if uid not in state.index.dependent_counts or (uid, Work.RELEASE, position, "") in state.chores:
        return
    if state.index.dependents.with_prefix((uid, position), 1):
        state.chores.put(Chore(uid, Work.RELEASE, position, outcome=outcome))


def awaited_positions(state: State, uid: int, start: int, stop: int, most: int = 1 << 62) -> list[int]:
    """Return the first `most` items or steps in [start, stop) of a call for which inputs wait."""
    positions: list[int] = []
    while uid in state.index.dependent_counts and len(positions) < most:
        found = state.index.dependents.with_prefix((uid,), 1, (start,))
        if not found or found[0][1] >= stop:
            break
        positions.append(found[0][1])
        start = positions[-1] + 1
    return positions


def _outcome_of(state: State, project: str, source: InputSource) -> Outcome | None:
    call = state.calls.get(source.uid)
    if call is None or call.request.project != project:
        raise NotFound("a future or a job among the arguments no longer exists; pass its value instead")
    if source.position == WHOLE and (call.request.id or call.kind in (Kind.CALL, Kind.WORKFLOW)):
        return call.outcome
    if call.kind is Kind.MAP and 0 <= source.position < state.maps[call.uid].count:
        return _outcome_of_item(state, call, source.position)
    if call.kind is not Kind.WORKFLOW or source.position == WHOLE:
        raise InvalidArgument("an input must be a future or a job")
    step = state.steps.get((call.uid, source.position))
    if step is None:
        raise InvalidArgument(f"step {source.position} has not begun, so it cannot be an input")
    return step.outcome


def _outcome_of_item(state: State, owner: Call, position: int) -> Outcome | None:
    (marks,) = results.marks(state, owner.uid, position, position + 1)
    is_unqueued = any(start <= position < stop for start, stop in state.maps[owner.uid].unqueued)
    if marks.succeeded or (marks.failed and not is_unqueued):
        return results.outcome_of_item(results.newest_result(state, owner.uid, position), position)
    if is_unqueued:
        return None
    for call in rows_of_items(state, owner.uid, position, position + 1, 0):
        if call.lease is None or bitsets.has_bit(call.lease.left, position - call.position):
            return None
    return Outcome(Code.CANCELED)
