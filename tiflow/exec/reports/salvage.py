"""Recovers outcomes of tasks that a dead agent had not read.

The outcomes of Python tasks are in the shared memory of worker processes. The guardian keeps outcomes of commands.
"""

import mmap
import os

import msgspec
from msgspec import Struct

from tiflow.exec.agent.actions import Run, is_only_here
from tiflow.exec.agent.outbox import Report
from tiflow.exec.data import layout, persist
from tiflow.exec.guardian.protocol import EndedCommand
from tiflow.exec.worker import main
from tiflow.spec.model import ERROR_CHARS_MAX


def commands(fd: int) -> list[Report]:
    """Return the reports of ended commands, from the file of `guardian.server.salvage_file`."""
    found = []
    for command in msgspec.json.decode(os.pread(fd, os.fstat(fd).st_size, 0), type=list[EndedCommand]):
        exited = command.exited
        kind, error = "succeeded", ""
        if exited.exit_code:
            kind, error = "failed", exited.describe()[:ERROR_CHARS_MAX]
        report = Report(
            command.placement, command.index, command.index + 1, kind, error=error, exit_code=exited.exit_code
        )
        report.run_us, report.cpu_us, report.memory_bytes = command.run_us, exited.cpu_us, exited.memory_bytes
        found.append(report)
    return found


class _Batch(Struct, array_like=True):
    placement: int
    start: int
    stop: int
    job_uid: int
    group: str
    attempt: int
    has_outputs: bool
    has_durable_result: bool


def record(run: Run) -> bytes:
    """Encode the agent's copy of what a worker process runs. A task can write anything into the shared memory."""
    task = run.assignment
    flags = bool(task.spec.outputs), task.spec.has_durable_result
    batch = _Batch(task.placement, run.start, run.stop, task.job_uid, task.group, task.attempt, *flags)
    return msgspec.json.encode(batch) + b"\n"


def reports(memory_fd: int, box: str) -> list[Report]:
    """Return the reports of a worker process's last batch, one per task, because some may have been sent already."""
    with mmap.mmap(memory_fd, main.SHARED_BYTES, prot=mmap.PROT_READ) as memory:
        words = memoryview(memory)[: main.ENDS_AT].cast("Q")
        placement, start, filled = words[main.PLACEMENT], words[main.START], words[main.FILLED]
        words.release()
        try:
            with open(layout.batch_path(box), "rb") as file:
                batch = msgspec.json.decode(file.readline(), type=_Batch)
            ends = main.ends(memory, 0, filled, batch.stop - batch.start, is_durable=batch.has_durable_result)
        except (OSError, ValueError, main.Damaged):
            return []
    if (placement, start) != (batch.placement, batch.start):  # this also happens if the copy could not be written
        return []
    first = persist.Task(batch.job_uid, batch.group, start, batch.attempt)
    found = []
    for at, end in enumerate(persist.store_ends(box, first, ends, has_outputs=batch.has_outputs), start=start):
        if batch.has_durable_result and is_only_here(end.result or end.exception):
            continue  # the task does not count as ended until its outcome is on two machines
        if end.result is not None:
            report = Report(placement, at, at + 1, "succeeded", [end.result])
        elif end.stopped:
            continue  # only the agent knew the reason
        else:
            report = Report(
                placement, at, at + 1, "failed", error=end.error, exit_code=end.exit_code, final=end.final
            )
            report.exception = end.exception
        report.run_us, report.cpu_us, report.memory_bytes = end.run_us, end.cpu_us, end.memory_bytes
        found.append(report)
    return found
