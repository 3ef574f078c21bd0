"""Checkpoints that the masters store. The log orders all writes, so `apply` checks their fences.

A large value is written to a file on a majority of the masters before its command is proposed. File names increase
over time, and `State.files_from` is the lowest name that a command may still introduce. A master can therefore delete
any file with a lower name that no checkpoint refers to, without using a clock or asking another master.
"""

from collections.abc import Iterable
from typing import Final

from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.state.checkpoint_table import CheckpointChange
from tiflow.sched.state.commands import ReleaseFiles, WriteCheckpoints
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Job, Saved
from tiflow.sched.state.quota import ROW_BYTES, Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec.steps import Need

GROUP_SEPARATOR: Final = "#"  #: separates the name of a worker from the position of its group in the job
#: The holder name under which the leader copies checkpoints from the job that a new job continues. Real holder names
#: contain no spaces. The leader writes as attempt 0, and as attempt 1 in its last command, which fences out any late
#: repeats.
COPIED: Final = "checkpoints copied"


def write_checkpoints(draft: Draft, command: WriteCheckpoints) -> None:
    state, uid = draft.state, command.uid
    values: dict[str, Saved | None] = dict.fromkeys(command.deletions) | {one.key: one for one in command.puts}
    fences: dict[str, int | None]
    if uid not in state.job_ids:
        raise NotFound(f"job with uid {uid} not found: it was deleted")
    if command.holder == COPIED:
        if COPIED in state.checkpoints.of(uid).fences:
            return
        fences = {COPIED: 0} if command.attempt else {}
    else:
        fences = _raise_fence(state, command)
    if any(one.file and is_garbage(state, one.file) for one in command.puts):
        raise FailedPrecondition("the value of a checkpoint was deleted before it was copied")
    _check_limits(state, uid, values, fences)
    draft.checkpoints.append(CheckpointChange(uid, values, fences))
    draft.files_from = max(state.files_from, command.files_from)


def release_files(draft: Draft, command: ReleaseFiles) -> None:
    draft.files_from = max(draft.state.files_from, command.files_from)


def has_inherited(state: Tables, job: Job) -> bool:
    """Whether the job has received the checkpoints of the job that it continues. True if it continues no job."""
    return not job.from_uid or COPIED in state.checkpoints.of(job.uid).fences


def is_garbage(state: Tables, file: str) -> bool:
    """Whether no checkpoint refers to this file, and none ever will."""
    return file < state.files_from and file not in state.checkpoints.files


def replaced(holder: str, attempt: int, current: int) -> FailedPrecondition:
    """Return the error for an attempt that is below its fence."""
    member = f"worker {holder.partition(GROUP_SEPARATOR)[0]}" if holder else "job master"
    return FailedPrecondition(f"attempt {attempt} of the {member} has been replaced by attempt {current}")


def _raise_fence(state: Tables, command: WriteCheckpoints) -> dict[str, int | None]:
    known, holder = state.checkpoints.of(command.uid).fences, command.holder
    if command.attempt < known.get(holder, 0):
        raise replaced(holder, command.attempt, known[holder])
    if _is_removed(state, command.uid, holder):
        raise FailedPrecondition(f"worker {holder.partition(GROUP_SEPARATOR)[0]} has been removed from its job")
    fences: dict[str, int | None] = {}
    most = state.bounds.job_fences_max
    if holder not in known and len(known) >= most:
        fences = {other: None for other in known if _is_removed(state, command.uid, other)}
        if not fences:
            raise ResourceExhausted(f"the checkpoints of a job can have at most {most} holders; reuse their names")
    return fences | {holder: command.attempt}


def _is_removed(state: Tables, uid: int, holder: str) -> bool:
    """Whether the holder is a worker whose group is gone. It cannot write, so it needs no fence."""
    name, separator, position = holder.rpartition(GROUP_SEPARATOR)
    if not separator or "/" not in name or not state.jobs[state.job_ids[uid]].spec.framework:
        return False
    group = state.groups.get((uid, name.rpartition("/")[0]))
    return group is None or str(group.position) != position


def _check_limits(state: Tables, uid: int, values: dict[str, Saved | None], fences: Iterable[str]) -> None:
    job, bounds = state.checkpoints.of(uid), state.bounds
    old = [job.values[key] for key in values if key in job.values]
    new = [saved for saved in values.values() if saved is not None]
    keys, size = len(new) - len(old), sum(one.size for one in new) - sum(one.size for one in old)
    if keys > 0 and len(job.values) + keys > bounds.job_checkpoints_max:
        raise ResourceExhausted(f"a job can have at most {bounds.job_checkpoints_max} checkpoints; delete some")
    if size > 0 and job.bytes + size > bounds.job_checkpoint_bytes_max:
        raise ResourceExhausted(
            f"the checkpoints of a job can have at most {bounds.job_checkpoint_bytes_max} bytes; delete some"
        )
    if state.restored_from and not state.persisted:
        return  # the lost cluster may have had higher quotas, and quotas cannot be raised until the takeover ends
    inline_bytes = sum(len(one.value) for one in new) - sum(len(one.value) for one in old)
    rows = keys + sum(holder not in job.fences for holder in fences)
    need = Need(ROW_BYTES * rows + inline_bytes, data_bytes=size - inline_bytes)
    check_quota(state, state.jobs[state.job_ids[uid]].spec.project, need, Level.RUNNING)
