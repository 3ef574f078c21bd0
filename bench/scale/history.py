"""Writes the data directories of masters that have run many jobs, which is much faster than running them.

Two jobs pass through the scheduler, one of which fails. All others are copies of these with other ids and uids. Each
job has a chosen id and a client of its own, so that the table of receipts is as large as it can be.
"""

import shutil
import time
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.master.archive.copy import page_of
from tiflow.master.work import admission
from tiflow.meta.archive_file import FILE_NAME, ArchiveFile
from tiflow.meta.job_records import PAGE_JOBS
from tiflow.raft import backup
from tiflow.sched.actions import archive
from tiflow.sched.actions.jobs import Token
from tiflow.sched.machine import ArchiveUpdate, Machine, rows_of_job
from tiflow.sched.state.calls import Call, Code
from tiflow.sched.state.cluster import ArchiveChange, Receipt
from tiflow.sched.state.state import Clock
from tiflow.spec.model import Command, JobSpec, TaskSpec

FIRST_UID = 1 << 20
FAILED_EVERY = 1_000


def job_id(number: int) -> str:
    return f"job-{number:08}"


class _Originals(Cluster):
    """A scheduler at the present time, in which one job has failed and one has succeeded."""

    def __init__(self) -> None:
        self.wall_ms = int(time.time() * 1_000)
        super().__init__(checks=False)
        self.join()
        self.failed, self.succeeded = self._run_job("failed", Code.RAISED), self._run_job("succeeded", Code.SUCCEEDED)
        self.code = {"templates": rows_of_job(self.state, self.failed.uid)["templates"]}

    @property
    def clock(self) -> Clock:
        return Clock(self.wall_ms, self.wall_ms, 1)

    def _run_job(self, name: str, code: Code) -> Call:
        admitted = admission.admit(JobSpec(name, TaskSpec(Command(("true",)))), "")
        uid = self.run(admission.start, admitted, Token(name, 1, self.wall_ms)).uid
        self.report(uid, code, is_final=True)
        return self[uid]

    def copy(self, number: int) -> Call:
        job = self.succeeded if number % FAILED_EVERY else self.failed
        return replace(job, uid=FIRST_UID + number, request=replace(job.request, id=job_id(number)))


def write(directories: dict[str, Path], jobs: int) -> None:
    """Create the Raft directories of masters, by their addresses, with this number of ended jobs."""
    originals, machine = _Originals(), Machine()
    state = machine.state
    state.set_clock(originals.clock)
    state.revision = 1
    archived = max(0, jobs - state.bounds.ended_jobs_max)
    state.cluster.put(replace(state.cluster_row, archive_changes=archived, archived_total=archived))
    failed = len(range(0, archived, FAILED_EVERY))
    archive.count_archived(state, "failed", failed)
    archive.count_archived(state, "succeeded", archived - failed)
    for template in originals.code["templates"]:
        state.templates.put(template)
    for number in range(archived, jobs):
        state.calls.put(originals.copy(number))
    check_at_ms = originals.wall_ms + state.bounds.repeat_window_ms
    for number in range(max(0, jobs - state.bounds.receipts_max), jobs):
        state.receipts.put(Receipt(f"{number:032}", 1, FIRST_UID + number, job_id(number), True, check_at_ms))

    members, data = tuple(sorted(directories)), b"".join(machine.snapshot())
    saved = backup.Backup(
        cluster_id="scale", member="", members=members, may_vote=True, term=1, last_term=1, last_index=9, state=data
    )
    for name, directory in directories.items():
        backup.restore(saved, [saved], directory, name=name, members=members)
    first, *others = directories.values()
    if archived:
        _write_archive(first, originals, archived)
        for directory in others:
            shutil.copy(first / FILE_NAME, directory)


def _write_archive(directory: Path, originals: _Originals, jobs: int) -> None:
    with closing(ArchiveFile(directory)) as file:
        position = 0
        while position < jobs:
            updates = []
            for number in range(position, min(jobs, position + PAGE_JOBS)):
                change = ArchiveChange(number + 1, FIRST_UID + number, "store")
                updates.append(ArchiveUpdate(change, {"calls": [originals.copy(number)]} | originals.code))
            position = file.write(page_of(position, updates)).position
