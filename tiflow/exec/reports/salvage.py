"""Recovers outcomes of tasks that a dead agent had not read.

The outcomes of Python tasks are in the shared memory of worker processes. The supervisor keeps outcomes of commands.
"""

import os
from contextlib import closing

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from tiflow.exec.agent.actions import Run, is_only_here
from tiflow.exec.agent.report_queue import PendingReport, report_of
from tiflow.exec.data import layout, persist
from tiflow.exec.ends import STOPS, End, task_ends
from tiflow.exec.supervisor.protocol import EndedCommand
from tiflow.exec.worker.protocol.memory import DamagedMemory, SharedMemory
from tiflow.spec.causes import Cause
from tiflow.spec.model import ERROR_CHARS_MAX


def commands(fd: int) -> list[PendingReport]:
    """Return the reports of ended commands, from the file of `supervisor.server.salvage_file`."""
    found = []
    for command in msgspec.json.decode(os.pread(fd, os.fstat(fd).st_size, 0), type=list[EndedCommand]):
        exited = command.exited
        error = exited.describe()[:ERROR_CHARS_MAX] if exited.exit_code else ""
        end = exited.to_task_end(command.run_us, error)
        found.append(report_of(command.fence, command.index, command.index + 1, end))
    return found


class _Tasks(Struct, array_like=True):
    fence: int
    start: int
    stop: int
    job_uid: int
    attempt: int


class _SalvagedBatch(Struct, array_like=True):
    parts: list[_Tasks]  #: of the batch itself and of its prefetched calls
    has_outputs: bool
    has_durable_result: bool


def record(run: Run) -> bytes:
    """Encode the agent's copy of what a worker process runs. A task can write anything into the shared memory."""
    spec = run.assignment.spec
    batch = _SalvagedBatch([], bool(spec.outputs), spec.has_durable_result)
    for part in (run, *run.prefetched):
        task = part.assignment
        batch.parts.append(_Tasks(task.fence, part.start, part.stop, task.job_uid, task.attempt))
    return msgspec.json.encode(batch) + b"\n"


def reports(memory_fd: int, sandbox: str) -> list[PendingReport]:
    """Return the reports of a worker process's last batch, one per task, because some may have been sent already."""
    try:
        with open(layout.batch_path(sandbox), "rb") as file:
            batch = msgspec.json.decode(file.readline(), type=_SalvagedBatch)
        ends = _read_ends(memory_fd, batch)
    except (OSError, ValueError, RecursionError, DamagedMemory):
        return []
    if not ends:
        return []
    found = []
    for part in batch.parts:
        count = part.stop - part.start
        found += _reports_of(sandbox, batch, part, ends[:count])
        ends = ends[count:]
    return found


def _read_ends(memory_fd: int, batch: _SalvagedBatch) -> list[End]:
    with closing(SharedMemory(memory_fd)) as memory:
        # The record describes an earlier batch if the agent has died before writing it, or the disk was full.
        if not (batch.parts and memory.is_assigned(batch.parts[0].fence, batch.parts[0].start)):
            return []
        memory.look_for_ends()
        most = sum(part.stop - part.start for part in batch.parts)
        return memory.take_ends(most, is_durable=batch.has_durable_result)


def _reports_of(sandbox: str, batch: _SalvagedBatch, part: _Tasks, ends: list[End]) -> list[PendingReport]:
    first = persist.AttemptKey(part.job_uid, part.start, part.attempt)
    found = []
    # the next agent scans the directories that its index does not know
    stored = persist.store_ends(sandbox, first, ends, lambda _: None, has_outputs=batch.has_outputs)
    for at, message in enumerate(stored, start=part.start):
        if batch.has_durable_result and is_only_here(message.result or message.exception):
            continue  # the task does not count as ended until its outcome is on two machines
        (end,) = task_ends([message])
        if end.is_unloaded:
            end = end.overruled(Cause.NOT_LOADED)
        if end.cause not in STOPS:  # only the agent knew the reason for a stop
            found.append(report_of(part.fence, at, at + 1, replace(end, step=0)))
    return found
