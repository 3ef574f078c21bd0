"""Returns an archived job to the state, so that it can be retried or changed like any other.

The archive keeps its copy of the job. That copy is hidden while the job is in the state, and is replaced when the job
is archived again.
"""

from collections.abc import Iterator

from msgspec import msgpack
from msgspec.structs import astuple, replace

from tiflow.base import bitsets
from tiflow.base.parts import in_parts
from tiflow.errors import FailedPrecondition, NotFound
from tiflow.sched.state import result_table, step_table
from tiflow.sched.state.commands import UnarchiveJob
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Ended
from tiflow.sched.state.quota import GROUP_BYTES, Level, check_quota, job_bytes
from tiflow.sched.state.result_table import numbered
from tiflow.sched.state.tables import Tables
from tiflow.spec.keys import id_is_taken
from tiflow.spec.steps import Need

PART_BYTES, PART_RECORDS = 512 << 10, 500


def unarchive_commands(archive: Tables) -> list[UnarchiveJob]:
    """Return the commands for the job of an archive, which is a state that contains only this job."""
    (job,) = archive.jobs.values()
    last = UnarchiveJob(job.uid, attempt_log=archive.attempt_logs.get(job.uid), job=job)
    return [replace(one, part=part) for part, one in enumerate([*_parts(job.uid, archive), last])]


def _parts(uid: int, archive: Tables) -> Iterator[UnarchiveJob]:
    limits = (lambda record: len(msgpack.encode(record))), PART_BYTES, PART_RECORDS
    ended = (
        (name, chunk, tuple(map(bitsets.to_bytes, astuple(sets)))) for (_, name, chunk), sets in archive.ended.items()
    )
    rows = (row for (_, block), rows in archive.results.plain.items() for row in numbered(block, rows))
    yield from (UnarchiveJob(uid, groups=tuple(part)) for part in in_parts(archive.groups.values(), *limits))
    yield from (UnarchiveJob(uid, ended=tuple(part)) for part in in_parts(ended, *limits))
    yield from (UnarchiveJob(uid, packed=tuple(part)) for part in in_parts(archive.results.packed.values(), *limits))
    steps = archive.steps.of(uid)
    yield from (UnarchiveJob(uid, steps=tuple(part)) for part in in_parts(steps.steps.values(), *limits))
    yield from (UnarchiveJob(uid, signals=tuple(part)) for part in in_parts(steps.signals.values(), *limits))
    for part in map(dict, in_parts(rows, *limits)):
        yield UnarchiveJob(uid, row_numbers=tuple(part), rows=tuple(part.values()))


def _size(part: UnarchiveJob) -> int:
    """Return about how much memory the records of a part take."""
    size = GROUP_BYTES * len(part.groups)
    size += result_table.size_of(part.rows) + sum(packed.size_bytes for packed in part.packed)
    return size + sum(map(step_table.size_of, part.steps)) + sum(len(signal.data) for signal in part.signals)


def unarchive_job(draft: Draft, command: UnarchiveJob) -> None:
    state, uid, job = draft.state, command.uid, command.job
    if uid in state.job_ids:
        return
    if uid in state.deleted:
        raise NotFound(f"job {state.deleted[uid].job_id} not found: it was deleted")
    earlier = state.unarchiving if command.part else ()
    if len(earlier) != command.part or (earlier and earlier[0].uid != uid):
        raise FailedPrecondition("reading the job from the archive was interrupted; try again")
    draft.unarchiving = (*earlier, command) if job is None else ()
    if job is None:
        return
    if job.id in state.jobs:
        raise id_is_taken(job.id)
    draft.jobs[job.id], draft.unarchived = replace(job, unarchived=True), (*earlier, command)
    check_quota(state, job.spec.project, Need(job_bytes(job) + sum(map(_size, draft.unarchived))), Level.ADDED)
    for part in draft.unarchived:
        draft.groups.update(((uid, group.name), group) for group in part.groups)
        draft.results.update(((uid, number), row) for number, row in zip(part.row_numbers, part.rows, strict=True))
        draft.job_steps.update(((uid, step.spec.number), step) for step in part.steps)
        draft.signals.update(((uid, signal.token), signal) for signal in part.signals)
        for name, chunk, sets in part.ended:
            draft.ended[uid, name, chunk] = Ended(*map(bitsets.from_bytes, sets))
