"""Writes the data directories of masters that have run many jobs, which is much faster than running them.

The newest jobs pass through the state machine. Older ones are copies of an archived job with other ids and uids. Each
job has a chosen id and a client of its own, so that the tables of these are as large as they can be.
"""

import shutil
import sqlite3
import time
import zlib
from contextlib import closing
from pathlib import Path
from typing import Any

from msgspec import msgpack
from msgspec.structs import asdict, astuple

from tests.support.entries import encode_entry
from tiflow.master.archive.rows import record_of
from tiflow.meta.archive_file import FILE_NAME, ArchiveFile, Page
from tiflow.meta.job_records import JobRecord
from tiflow.raft import backup
from tiflow.sched.apply.admission import admit
from tiflow.sched.apply.archiving.prune import ENDED_KEPT_MAX
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state import commands
from tiflow.sched.state.draft import ArchiveChange
from tiflow.sched.state.model import Submission
from tiflow.spec.model import Command, GroupSpec, JobSpec

FIRST_UID = 1 << 20  #: all uids from here on have the same length in msgpack
FAILED_EVERY = 1_000


def job_id(number: int) -> str:
    return f"job-{number:08}"


class _Recorder:
    """A state machine with one executor."""

    def __init__(self) -> None:
        self.machine, self.now_ms = Machine(), int(time.time() * 1_000)
        self.state = self.machine.state
        self.apply(commands.SetFormat(commands.FORMAT))
        self.executor = "old", self.apply(commands.RegisterExecutor("old", "boot", "old", "old:1", 1)).incarnation
        self.state.revision = FIRST_UID

    def apply(self, command: commands.AnyCommand) -> Any:
        entry = commands.Entry(self.now_ms, self.now_ms, (admit(self.state, command),))
        (reply,) = self.machine.apply(encode_entry(entry))
        assert reply.error is None, reply.error
        return reply.value

    def run(self, number: int) -> ArchiveChange:
        spec = JobSpec(job_id(number), (GroupSpec("main", Command(("true",))),))
        uid = self.apply(commands.SubmitJob(spec, f"{number:032}#1", self.now_ms)).uid
        (placement,) = self.apply(commands.PlaceTasks((commands.Place(uid, "main", 0, 1, 1, *self.executor),)))
        end = commands.TaskEvent(placement.id, 0, 1, "succeeded" if number % FAILED_EVERY else "failed", final=True)
        self.apply(commands.TaskEvents(*self.executor, (end,)))
        return ArchiveChange(uid, self.state.copy_of(self.state.jobs[spec.id]), self.state.events[uid])


def write(directories: dict[str, Path], jobs: int) -> None:
    """Create the Raft directories of masters, by their addresses, with this number of ended jobs."""
    archived, recorder = max(0, jobs - ENDED_KEPT_MAX), _Recorder()
    state, originals = recorder.state, [record_of(_Recorder().run(number)) for number in (0, 1)]
    state.revision += archived
    state.archived = state.pruned_total = archived
    for number in range(max(0, archived - state.bounds.archived_ids_max), archived):
        state.archived_jobs.uids[job_id(number)] = FIRST_UID + number
        client = f"{number:032}"
        state.submissions[client] = Submission(client, 1, job_id(number), FIRST_UID + number, 1)
    failed = len(range(0, archived, FAILED_EVERY))
    state.archived_jobs.counts = {"failed": failed, "succeeded": archived - failed} if archived else {}
    state.archived_jobs.lacks_ids = archived > state.bounds.archived_ids_max
    for number in range(archived, jobs):
        recorder.run(number)
    recorder.apply(commands.ExpireExecutor(*recorder.executor, goodbye=True))
    members, data = tuple(sorted(directories)), b"".join(recorder.machine.snapshot())
    saved = backup.Backup(
        cluster_id="scale", member="", members=members, may_vote=True, term=1, last_term=1, last_index=9, state=data
    )
    for name, directory in directories.items():
        backup.restore(saved, [saved], directory, name=name, members=members)
    first, *others = directories.values()
    with closing(ArchiveFile(first)) as file:
        file.write(Page(0, archived))
    with closing(sqlite3.connect(first / FILE_NAME)) as database:
        database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        for number in range(archived):
            _insert_copy(database, originals[bool(number % FAILED_EVERY)], number)
        database.execute("UPDATE extent SET size_bytes = (SELECT coalesce(sum(archived_bytes), 0) FROM jobs)")
        database.execute("INSERT INTO project_sizes SELECT '', size_bytes FROM extent")
        database.executescript("PRAGMA journal_mode = WAL")
    for directory in others:
        shutil.copy(first / FILE_NAME, directory)


def _insert_copy(database: sqlite3.Connection, original: JobRecord, number: int) -> None:
    uid, id, job = FIRST_UID + number, job_id(number), original.job

    def renamed(data: bytes) -> bytes:
        return data.replace(job.id.encode(), id.encode()).replace(msgpack.encode(job.uid), msgpack.encode(uid))

    row = asdict(job) | {"uid": uid, "id": id, "info": renamed(job.info)}
    database.execute(f"INSERT INTO jobs ({','.join(row)}) VALUES ({','.join('?' * len(row))})", tuple(row.values()))
    body = zlib.compress(renamed(zlib.decompress(original.body)), 1, 9)
    database.execute("INSERT INTO job_archives VALUES (?, 0, ?)", (uid, body))
    database.execute("INSERT INTO changes (number, uid) VALUES (?, ?)", (number + 1, uid))
    events = [(uid, *astuple(event)[1:]) for event in original.events]
    database.executemany("INSERT INTO job_events VALUES (?, ?, ?, ?, ?, ?, ?)", events)
