"""Writes the data directories of masters that have run many jobs, which is much faster than running them.

Two jobs pass through the scheduler, one of which fails. All others are copies of these with other ids and uids. Each
job has a chosen id and a client of its own, so that the table of receipts is as large as it can be.
"""

import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from msgspec import msgpack
from msgspec.structs import astuple, replace

from tests.unit.sched.support import Cluster
from tiflow.master.archive.copy import page_of
from tiflow.master.work import admission
from tiflow.meta.archive_file import FILE_NAME, ArchiveFile
from tiflow.meta.job_records import JOB_COLUMNS
from tiflow.meta.sql import marks
from tiflow.raft import backup
from tiflow.sched.actions import archive
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.machine import ArchiveUpdate, Machine, rows_of_job
from tiflow.sched.state.calls import Call, Code
from tiflow.sched.state.cluster import ArchiveChange, Receipt
from tiflow.sched.state.state import Clock
from tiflow.spec.model import DAY_MS, Command, JobSpec, TaskSpec

FIRST_UID = 1 << 20
SPAN_MS = 6 * DAY_MS  #: no job is old enough to expire
BATCH_JOBS = 10_000
ERROR = "exit code 1: ConnectionError: the payment service did not answer"


def job_id(number: int) -> str:
    return f"job-{number:08}"


class _Originals(Cluster):
    """A scheduler at the present time, in which one job has failed and one has succeeded."""

    def __init__(self, failed_every: int) -> None:
        self.failed_every = failed_every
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
        self.report(uid, code, is_final=True, message=ERROR if code is Code.RAISED else "")
        return self[uid]

    def copy(self, number: int, job: Call | None = None) -> Call:
        if job is None:
            job = self.succeeded if number % self.failed_every else self.failed
        return replace(job, uid=FIRST_UID + number, request=replace(job.request, id=job_id(number)))


def write(directories: dict[str, Path], jobs: int, failed_every: int = 1_000) -> None:
    """Create the Raft directories of masters, by their addresses, with this number of ended jobs."""
    originals, machine = _Originals(failed_every), Machine()
    state = machine.state
    state.set_clock(originals.clock)
    state.revision = 1
    archived = max(0, jobs - state.bounds.ended_jobs_max)
    state.cluster.put(replace(state.cluster_row, archive_changes=archived, archived_total=archived))
    failed = len(range(0, archived, failed_every))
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
    """The archive stores the two originals, and plain SQL adds their copies, which are spread over SPAN_MS."""
    updates = [
        ArchiveUpdate(ArchiveChange(1, FIRST_UID, "store"), {"calls": [originals.copy(0, job)]} | originals.code)
        for job in (originals.failed, originals.succeeded)
    ]
    page = page_of(0, updates[:1])
    (_, failed), (_, succeeded) = *page.changes, *page_of(0, updates[1:]).changes
    with closing(ArchiveFile(directory)) as file:
        file.write(page)
    old_id, old_uid, old_time = job_id(0).encode(), msgpack.encode(FIRST_UID), msgpack.encode(originals.wall_ms)

    def copy(number: int) -> tuple[tuple[object, ...], bytes]:
        record = succeeded if number % originals.failed_every else failed
        uid, id, at_ms = FIRST_UID + number, job_id(number), originals.wall_ms - SPAN_MS * (jobs - number) // jobs
        # The new values are encoded in as many bytes as the old ones.
        info, body = (
            data.replace(old_time, msgpack.encode(at_ms))
            .replace(old_uid, msgpack.encode(uid))
            .replace(old_id, id.encode())
            for data in (record.job.info, record.body)
        )
        times = {"submitted_at_ms": at_ms, "started_at_ms": at_ms, "ended_at_ms": at_ms}
        return astuple(replace(record.job, uid=uid, id=id, change=number + 1, info=info, **times)), body

    with closing(sqlite3.connect(directory / FILE_NAME)) as connection:
        connection.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -500000")
        connection.executescript(
            "DELETE FROM jobs; DELETE FROM job_archives; DELETE FROM changes; DELETE FROM periods"
        )
        for first in range(0, jobs, BATCH_JOBS):
            rows = [copy(number) for number in range(first, min(jobs, first + BATCH_JOBS))]
            connection.executemany(f"INSERT INTO jobs VALUES {marks(JOB_COLUMNS)}", [row for row, _ in rows])
            connection.executemany(
                "INSERT INTO job_archives VALUES (?, 0, ?)", [(row[0], body) for row, body in rows]
            )
        connection.execute("INSERT INTO changes SELECT change, uid, 0 FROM jobs")
        (size_bytes,) = connection.execute("SELECT sum(archived_bytes) FROM jobs").fetchone()
        connection.execute("UPDATE extent SET position = ?, size_bytes = ?", [jobs, size_bytes])
        connection.execute("UPDATE project_sizes SET size_bytes = ?", [size_bytes])
        connection.commit()
