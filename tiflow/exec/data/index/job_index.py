"""The agent's interface to the index of the logs, results and files that an executor keeps for jobs."""

import asyncio
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from sqlite3 import Connection, OperationalError
from typing import NamedTuple, TypeVar
from zlib import crc32

import structlog
from msgspec.structs import replace

from tiflow.daemon.eventloop import next_round
from tiflow.errors import Unavailable
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.data import layout, logs
from tiflow.exec.data.database import Database
from tiflow.exec.data.index import scan, tables
from tiflow.exec.data.index.changes import ChangeQueue, LogKey, Stored
from tiflow.exec.data.set_aside import Lineage, owner_of
from tiflow.views.attempts import Attempt

T = TypeVar("T")

WRITE_S = 0.5
#: The interval for changes that are not urgent. Even the smallest transaction writes about 30 KB to the disk.
LAZY_WRITE_S = 10.0
SCANNED_AT_ONCE = 200  #: jobs
SCAN_CPU_SHARE = 0.01  #: of a core. A scan is only urgent when the disk is short of space, and then it does not rest
RETRY_S = 10.0
REMOVED_AT_ONCE = 1_000  #: logs
REMOVED_SHORT_BYTES_MAX = 256 << 10  #: limits the disk space that a removal needs before it frees any
BALLAST_BYTES = 4 << 20  #: a file that reserves this space, once there are four times as many bytes of logs

log = structlog.get_logger()


class KeptJobs(NamedTuple):
    """The uids of the jobs that may have data on this executor."""

    with_logs: set[int]
    with_directories: set[int]


class JobIndex:
    """The index of the logs, results and files that this executor keeps for jobs. Call `open` first. Coroutines raise
    Unavailable if the file cannot be used, unless they say otherwise."""

    def __init__(self, data_dir: str) -> None:
        directory = layout.index_dir(data_dir)
        self.changes = ChangeQueue(directory)
        self.usage = tables.Usage(0, {})  #: as of the last transaction
        self.is_complete = False  #: whether the index knows the content of all directories
        self.has_joined = asyncio.Event()  #: until then, the index does not know to which history a job belongs
        self._data_dir = data_dir
        self._database = Database(
            "index", f"{directory}/jobs.db", tables.SCHEMA, tables.FILE_FORMAT, self._begin_scan
        )
        self._histories: list[tuple[int, int]] = [(0, 0)]  #: a lineage with hashed ids
        self._listing: Iterator[list[int]] | None = scan.listing(data_dir)  #: None: all directories have rows
        self._ballast = f"{directory}/ballast"
        self._has_ballast = False
        self._opened_ms = time.time_ns() // 1_000_000
        self._whole_since_ms = self._opened_ms  #: no log that was written after this time has been lost or removed

    def history_of(self, job_uid: int) -> int:
        """Return a hash of the cluster's `History` in which a job was submitted. A restore may reuse its uid."""
        return owner_of(self._histories, job_uid)

    def tally(self, task: Assignment) -> Callable[[int], None]:
        """Return a thread-safe function that adds a number of stored bytes to the disk usage of a task's job."""
        return lambda size_bytes: self.changes.add(Stored(task.job_uid, task.project, size_bytes))

    # ---- start and end

    async def open(self) -> None:
        """Apply the changes that the previous agent has left. Does not raise Unavailable."""

        def skip_listing(db: Connection) -> None:
            if tables.listed_version(db) == scan.version_of(self._data_dir):
                self._listing = None

        await asyncio.to_thread(self.changes.recover)
        with suppress(Unavailable):
            await self._run(skip_listing)
        with suppress(OSError):
            os.unlink(f"{self._data_dir}/projects.msgpack")  # a directory without an index may have this list

    async def join(self, lineage: Lineage, replaced: range) -> None:
        """Use the data of this cluster from now on. Does not raise Unavailable.

        `replaced` has the uids whose directories have been set aside or brought back."""

        def forget(db: Connection) -> None:
            self._begin_scan()
            tables.forget_directories(db, replaced)

        self._histories = [(crc32(id.encode()), after) for id, after in lineage]
        with suppress(Unavailable):
            if replaced:
                await self._run(forget)
        self.has_joined.set()

    async def keep_writing(self) -> None:
        """Apply the queued changes periodically, until canceled."""
        for rounds in count(1):
            await next_round(WRITE_S)
            is_lazy_round = rounds % round(LAZY_WRITE_S / WRITE_S) == 0
            if self.changes.is_urgent or (is_lazy_round and self.changes):
                with suppress(Unavailable):
                    await self._run(lambda db: None)

    async def keep_scanning(self) -> None:
        """Complete the index in the background whenever that is necessary, until canceled."""
        await self.has_joined.wait()
        while True:
            if self.is_complete:
                await next_round(RETRY_S)
                continue
            try:
                cpu_s = await self.scan_slice()
            except Unavailable:
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(min(cpu_s / SCAN_CPU_SHARE, RETRY_S))

    async def close(self) -> None:
        """Write the queued changes, and close the index. If the index knows all job directories, record that, so that
        the next agent need not list them."""

        def finish(db: Connection) -> None:
            self.changes.close()
            if self._listing is None and not self.changes:
                tables.set_listed_version(db, scan.version_of(self._data_dir))

        with suppress(Unavailable):
            await self._run(finish)
        await self._database.close()

    # ---- logs

    async def read_log(self, job_uid: int, index: int, attempt: int) -> dict[str, logs.Content]:
        """Return the current content of those streams of an attempt that have any, by name."""

        def read(db: Connection) -> dict[str, logs.Content]:
            self._scan_first(db, job_uid)
            contents = {}
            for stream, has_files, short_log in self._streams(db, job_uid, index, attempt):
                content = logs.Content()
                if has_files:
                    content = logs.Content.of_files(logs.log_path(self._data_dir, job_uid, index, attempt, stream))
                if not content.segments:
                    content = logs.Content.of_short_log(short_log)
                if content.segments:
                    contents[stream] = content
            return contents

        return await self._run(read)

    def _streams(self, db: Connection, job_uid: int, index: int, attempt: int) -> list[tuple[str, bool, bytes]]:
        """Return an attempt's logs as `tables.streams` does, including the files that the index does not know."""
        streams = tables.streams(db, job_uid, self.history_of(job_uid), index, attempt)
        if streams:
            return streams
        paths = {stream: logs.log_path(self._data_dir, job_uid, index, attempt, stream) for stream in logs.STREAMS}
        return [(stream, True, b"") for stream, path in paths.items() if os.path.exists(path)]

    async def with_silent_tasks(
        self, job_uid: int, attempts: Sequence[Attempt], wanted: set[int], *, has_store: bool
    ) -> list[Attempt]:
        """Fill in which of the `wanted` tasks have no log, so that readers need not ask for each of them."""

        def marked(db: Connection, one: Attempt) -> Attempt:
            if has_store and (one.placed_at_ms or 0) <= self._whole_since_ms:
                return one  # the shared store may have a log that is missing here
            indexes = sorted(wanted.intersection(range(one.index, one.index + one.tasks)))
            silent = (index for index in indexes if not self._streams(db, job_uid, index, one.attempt))
            return replace(one, silent_tasks=tuple(silent))

        def mark_all(db: Connection) -> list[Attempt]:
            self._scan_first(db, job_uid)
            return [marked(db, one) for one in attempts]

        return await self._run(mark_all)

    async def newest_attempt(self, job_uid: int, index: int) -> int:
        """Return the newest attempt of a task that has a log here; 0: none."""

        def find(db: Connection) -> int:
            self._scan_first(db, job_uid)
            newest = tables.newest_attempt(db, job_uid, self.history_of(job_uid), index)
            while self._streams(db, job_uid, index, newest + 1):
                newest += 1
            return newest

        return await self._run(find)

    async def remove_oldest_logs(
        self, size_bytes: float, running: Mapping[int, Sequence[range]], before_ms: int, *, only_files: bool
    ) -> int:
        """Remove the oldest logs, but at most REMOVED_AT_ONCE. Return their number.

        Args:
            size_bytes: How much disk space to free.
            running: The indexes of the unfinished tasks by job, whose logs stay.
            before_ms: Logs that were written since this time (ms since 1970) stay.
            only_files: Whether short logs stay, because they take no inodes.
        """

        def remove(db: Connection) -> int:
            # the logs that the scan has not reached yet are older than all logs of this agent
            until_ms = before_ms if self.is_complete else min(before_ms, self._opened_ms)
            removed, freed_bytes, short_bytes = [], 0, 0
            for old in tables.oldest_logs(db, until_ms, only_files=only_files):
                job, history, task, attempt, stream = old.key
                if any(task in indexes for indexes in running.get(job, ())):
                    continue
                if old.has_files and history == self.history_of(job):  # otherwise its files are set aside
                    logs.remove_files(logs.log_path(self._data_dir, job, task, attempt, stream))
                removed.append(old.key)
                self._whole_since_ms = max(self._whole_since_ms, old.written_ms + 1)  # times are rounded
                freed_bytes += old.size_bytes
                short_bytes += old.short_bytes
                if freed_bytes >= size_bytes or len(removed) == REMOVED_AT_ONCE:
                    break
                if short_bytes >= REMOVED_SHORT_BYTES_MAX:
                    break
            if removed:
                self._remove_rows(db, removed)
            return len(removed)

        return await self._run(remove)

    def _remove_rows(self, db: Connection, keys: Sequence[LogKey]) -> None:
        try:
            tables.remove_logs(db, keys)
            tables.release_space(db)
        except OperationalError as error:
            if not _is_lack_of_space(error):
                raise
            db.rollback()
            self._has_ballast = False
            Path(self._ballast).unlink(missing_ok=True)
            tables.remove_logs(db, keys)
            tables.release_space(db)

    def _add_ballast(self) -> None:
        with suppress(OSError):
            if shutil.disk_usage(self._data_dir).free > 2 * BALLAST_BYTES:
                with open(self._ballast, "ab") as file:
                    os.posix_fallocate(file.fileno(), 0, BALLAST_BYTES)
                self._has_ballast = True

    # ---- jobs

    async def jobs_after(self, job_uid: int, limit: int) -> list[int]:
        """Return the next uids of the jobs that have logs, results or files here."""

        def find(db: Connection) -> list[int]:
            if self._listing is not None:
                self._list_slice(db)  # usually this is all
            return tables.jobs_after(db, job_uid, limit)

        return await self._run(find)

    async def kept_among(self, job_uids: Sequence[int]) -> KeptJobs:
        """Return which of these jobs may have data here. Does not raise Unavailable."""

        def find(db: Connection) -> KeptJobs:
            with_logs = tables.jobs_with_logs(db, self._with_histories(job_uids))
            with_directories = tables.jobs_with_directories(db, job_uids)
            if self.is_complete:
                return KeptJobs(with_logs, with_directories)
            with_logs.update(uid for uid in job_uids if os.path.isdir(f"{self._data_dir}/logs/{uid}"))
            return KeptJobs(with_logs, set(job_uids))

        try:
            return await self._run(find)
        except Unavailable:
            return KeptJobs(set(job_uids), set(job_uids))

    async def forget(self, job_uids: Sequence[int]) -> None:
        """Remove the rows of jobs whose directories have been removed, including their short logs."""
        remove = partial(tables.remove_jobs, jobs=self._with_histories(job_uids), logs_max=REMOVED_AT_ONCE)
        while not await self._run(remove):
            pass

    def _with_histories(self, job_uids: Sequence[int]) -> list[tuple[int, int]]:
        return [(uid, self.history_of(uid)) for uid in job_uids]

    # ---- scans

    async def scan_slice(self) -> float:
        """Index the data directory for a few more milliseconds. Return the CPU time taken, in seconds."""

        def scan_next(db: Connection) -> float:
            began_s = time.thread_time()
            if self._listing is not None:
                self._list_slice(db)
            if self._listing is None:
                uids = tables.unscanned(db, SCANNED_AT_ONCE)
                for uid in uids:
                    scan.scan_job(db, self._data_dir, uid, self.history_of(uid))
                db.commit()
                self.is_complete = len(uids) < SCANNED_AT_ONCE
            return time.thread_time() - began_s

        return await self._run(scan_next)

    def _begin_scan(self) -> None:
        self._whole_since_ms = time.time_ns() // 1_000_000
        self.is_complete = False
        self._listing = scan.listing(self._data_dir)

    def _list_slice(self, db: Connection) -> None:
        assert self._listing is not None
        try:
            uids = next(self._listing, None)
            tables.add_unscanned(db, uids or ())
            db.commit()
        except BaseException:  # the listing cannot continue where it has failed
            self._begin_scan()
            raise
        if uids is None or 0 < len(uids) < scan.LISTED_AT_ONCE:
            self._listing = None

    def _scan_first(self, db: Connection, job_uid: int) -> None:
        """Index a job's directories now, because its log is needed before the background scan reaches it."""
        if not self.has_joined.is_set():
            raise Unavailable("this executor has not joined its cluster yet")
        if self.is_complete or tables.is_scanned(db, job_uid):
            return
        if os.path.isdir(f"{self._data_dir}/logs/{job_uid}"):
            scan.scan_job(db, self._data_dir, job_uid, self.history_of(job_uid))

    # ---- transactions

    async def _run(self, work: Callable[[Connection], T]) -> T:
        """Run `work` in the index's thread, after the queued changes. If a full disk keeps these changes waiting,
        `work` still runs, because it may make room for them."""

        def after_changes(db: Connection) -> T:
            self._apply_changes(db)
            result = work(db)
            db.commit()
            self.usage = tables.usage(db)
            if not self._has_ballast and self.usage.log_bytes > 4 * BALLAST_BYTES:
                self._add_ballast()
            return result

        return await self._database.run(after_changes)

    def _apply_changes(self, db: Connection) -> None:
        if self.changes.has_dropped:
            self.changes.has_dropped = False
            self._begin_scan()
        try:
            for batch in self.changes.take():
                with db:
                    tables.apply(db, batch, knows_all_directories=self._listing is None)
        except OperationalError as error:
            if not _is_lack_of_space(error):
                raise
            log.warning("index_not_written", throttle="index_not_written", error=str(error))


def _is_lack_of_space(error: OperationalError) -> bool:
    return error.sqlite_errorname.startswith(("SQLITE_FULL", "SQLITE_IOERR"))  # a quota causes the second
