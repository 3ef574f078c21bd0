"""Connects the jobs among the arguments of a call with the scheduler's inputs, and their results with the worker."""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.master.translation.cache import Cache
from tiflow.master.translation.locations import location_of
from tiflow.master.translation.outcomes import decode_result
from tiflow.master.translation.payloads import INPUT_JOB_BYTES, task_spec_of
from tiflow.sched.actions.inputs import COPIED_BYTES_MAX, InputSource, inputs_of
from tiflow.sched.state.calls import Call, Code, Kind
from tiflow.sched.state.parts import Input
from tiflow.sched.state.state import State
from tiflow.spec.data.items import JOB_RESULTS_BYTES_MAX
from tiflow.spec.model import ATTACHMENTS_MAX, TASKS_PER_JOB_MAX, Attachment, Blob, Command, InputJob, TaskSpec
from tiflow.spec.names import bare
from tiflow.spec.placeholders import has_item, templates_of

SENT_BYTES_MAX = 1 << 20  #: of the results in one assignment; the worker reads any further results itself
_NONE = msgpack.encode(None)

#: The first item and the number of each job of a map, sorted. The jobs are grouped by their reach: the next power of
#: two above the length of their range of items.
_Starts: TypeAlias = dict[int, list[tuple[int, int]]]
_starts = Cache[int, tuple[_Starts, Sequence[InputJob]]](64 << 20)  #: by the id of the jobs, which it keeps alive


async def find_sources(
    state: State, archived: Callable[[str, int], Awaitable[State | None]], project: str, uids: Sequence[int]
) -> tuple[InputSource, ...]:
    """Look up the jobs whose results a new call takes. An ended job brings its outcome, because it may be archived
    before the call is created. The scheduler refuses a job that was not found. Raises Unavailable."""
    jobs: dict[int, Call] = {}
    if len(uids) <= state.bounds.inputs_max:
        for uid in dict.fromkeys(uids):
            holder = state if uid in state.calls else await archived("", uid)
            if holder is None or holder.is_expired or holder.calls[uid].request.project != project:
                break
            jobs[uid] = holder.calls[uid]
    return tuple(_source_of(uid, state.calls.get(uid, jobs[uid]) if uid in jobs else None) for uid in uids)


def _source_of(uid: int, job: Call | None) -> InputSource:
    if job is None or not job.request.id:
        return InputSource(uid)
    has_items = job.kind in (Kind.MAP, Kind.SUBMISSIONS)
    job_id = bare(job.request.id)
    return InputSource(uid, outcome=job.outcome, has_items=has_items, job_id=job_id, author=job.recorded_author)


def check_command_has_results(state: State, job: Call) -> None:
    """Raise InvalidArgument if a new command lacks the copy of a result. Unlike a worker, it cannot read the job."""
    task = task_spec_of(state, job)
    if not isinstance(task.work, Command):
        return
    if not any(map(has_item, templates_of(task))):
        return  # the command only waits for the jobs
    for row in inputs_of(state, job.uid):
        if row.has_items:
            raise InvalidArgument(
                f"items: a command cannot receive the result of job {row.job_id}, because the results of its jobs "
                f"exceed {COPIED_BYTES_MAX >> 20} MiB; pass tiflow.gather(jobs) instead, or start several maps"
            )


def responsible_input(state: State, call: Call) -> Input | None:
    """Return the first input for which a call still waits, or else the input that has kept it from running."""
    for row in inputs_of(state, call.uid):
        if row.outcome is None:
            return row
        if not (call.missing_inputs or row.is_only_awaited or row.outcome.code is Code.SUCCEEDED):
            return row
    return None


def with_results(state: State, call: Call, task: TaskSpec, jobs: Sequence[InputJob]) -> TaskSpec:
    """Add the results of the jobs among the arguments to the task spec of a call, or of some items of a map."""
    uid, first = call.uid, 0
    if call.kind is Kind.ITEMS:
        uid, first = call.owner, call.position
    stop = first + call.count
    index = location_of(state, call).index
    sent, attachments, size_bytes = [], list(task.attachments), 0
    numbers = _candidates(jobs, first, stop) if call.kind is Kind.ITEMS else range(len(jobs))
    for number in numbers:
        job = jobs[number]
        if not job.is_for(first, stop):
            continue
        row = state.inputs.get((uid, 0, number))
        if row is None or row.source != job.uid:
            continue
        result = _result_of(row)
        if result is None or size_bytes >= SENT_BYTES_MAX or len(attachments) >= ATTACHMENTS_MAX:
            continue
        if isinstance(result, Blob):
            if isinstance(task.work, Command) and result.size_bytes > JOB_RESULTS_BYTES_MAX:
                continue  # the command cannot use it, and may only have waited for the job
            attachments.append(Attachment(result, "value", index, index + call.count))
        else:
            size_bytes += len(result)
        sent.append(InputJob(job.uid, result=result))
    return replace(task, work=replace(task.work, input_jobs=tuple(sent)), attachments=tuple(attachments))


def _candidates(jobs: Sequence[InputJob], first: int, stop: int) -> list[int]:
    """Return the numbers of the jobs that the items [first, stop) may need. Most jobs belong to other items."""
    known = _starts.get(id(jobs))
    if known is None:
        known = _starts.add(id(jobs), (_starts_by_reach(jobs), jobs), 2 * INPUT_JOB_BYTES * len(jobs))
    numbers: list[int] = []
    for reach, starts in known[0].items():
        near = starts[bisect_left(starts, (first - reach,)) : bisect_left(starts, (stop,))]
        numbers += (number for _, number in near)
    return sorted(numbers)


def _starts_by_reach(jobs: Sequence[InputJob]) -> _Starts:
    groups: _Starts = {}
    for number, job in enumerate(jobs):
        start, length = job.start, job.stop - job.start
        if not job.stop:
            start, length = 0, TASKS_PER_JOB_MAX
        groups.setdefault(1 << length.bit_length(), []).append((start, number))
    return {reach: sorted(starts) for reach, starts in groups.items()}


def _result_of(row: Input) -> bytes | Blob | None:
    """Return the encoded result of a job that has succeeded; None if the input has no copy of it."""
    if row.outcome is None or row.has_items:
        return None
    if not row.outcome.values:
        return _NONE
    result = decode_result(row.outcome.values[0])
    if isinstance(result, bytes):
        return result or _NONE
    if result.is_blob:
        return result.blob
    return None
