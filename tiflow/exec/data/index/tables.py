"""The tables of the index. Each function runs in a transaction, and reads or writes a bounded number of rows.

`logs` has a row for each stream of each attempt that has printed something. `directories` has a row for each job that
has a directory in `results/`, `files/` or `logs/`. Triggers keep the sums of their sizes.
"""

from collections.abc import Iterable, Iterator, Sequence
from sqlite3 import Connection
from typing import NamedTuple

from tiflow.exec.data.database import for_rows
from tiflow.exec.data.index.changes import Dropped, IndexUpdate, LogKey, Stored, Written

ROW_BYTES = 50  #: what a row of `logs` takes besides the short log; its index entries take as much again
BLOCK_BYTES = 4 << 10  #: of the disk, and of the file


def _size_of(row: str) -> str:
    """Return the SQL for the disk space of a log.

    A block holds only whole rows. Files take whole blocks, and the directory of a job takes another block, which is
    charged to its first task."""
    row_bytes = f"({ROW_BYTES} + length({row}.chunks))"
    share_bytes = f"max({row_bytes}, {BLOCK_BYTES} / max(1, {BLOCK_BYTES} / {row_bytes}))"
    blocks = f"({row}.file_bytes + {BLOCK_BYTES - 1}) / {BLOCK_BYTES} + ({row}.task = 0)"
    return f"({ROW_BYTES} + {share_bytes} + coalesce({BLOCK_BYTES} * ({blocks}), 0))"


# `auto_vacuum` returns the space of deleted rows to the file system.
FILE_FORMAT = f"PRAGMA page_size = {BLOCK_BYTES}; PRAGMA auto_vacuum = FULL;"
# With a write-ahead log, a power failure loses only the last transactions. The exclusive lock makes that log work
# without shared memory. None of these statements writes to a complete file, so it can be opened on a full disk.
SCHEMA = f"""
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA journal_size_limit = {4 << 20};
    PRAGMA wal_autocheckpoint = 256;
    PRAGMA synchronous = NORMAL;
    PRAGMA temp_store = MEMORY;
    BEGIN;
    CREATE TABLE IF NOT EXISTS logs (
        job INTEGER, history INTEGER, task INTEGER, attempt INTEGER, stream TEXT,
        written_ms INTEGER, file_bytes INTEGER, chunks BLOB,
        UNIQUE (job, history, task, attempt, stream)
    );
    CREATE INDEX IF NOT EXISTS by_age ON logs (written_ms);
    CREATE INDEX IF NOT EXISTS files_by_age ON logs (written_ms) WHERE file_bytes IS NOT NULL;
    CREATE TABLE IF NOT EXISTS directories (
        job INTEGER PRIMARY KEY, project TEXT, size_bytes INTEGER, is_scanned INTEGER
    );
    CREATE INDEX IF NOT EXISTS unscanned ON directories (job) WHERE NOT is_scanned;
    CREATE TABLE IF NOT EXISTS projects (name TEXT PRIMARY KEY, size_bytes INTEGER);
    CREATE TABLE IF NOT EXISTS summary (log_bytes INTEGER, last_batch INTEGER, listed_version TEXT);
    INSERT INTO summary SELECT 0, -1, '' WHERE NOT EXISTS (SELECT * FROM summary);

    CREATE TRIGGER IF NOT EXISTS log_added AFTER INSERT ON logs BEGIN
        UPDATE summary SET log_bytes = log_bytes + {_size_of("new")};
    END;
    CREATE TRIGGER IF NOT EXISTS log_changed AFTER UPDATE ON logs BEGIN
        UPDATE summary SET log_bytes = log_bytes + {_size_of("new")} - {_size_of("old")};
    END;
    CREATE TRIGGER IF NOT EXISTS log_removed AFTER DELETE ON logs BEGIN
        UPDATE summary SET log_bytes = log_bytes - {_size_of("old")};
    END;
    CREATE TRIGGER IF NOT EXISTS directory_added AFTER INSERT ON directories WHEN new.size_bytes BEGIN
        UPDATE projects SET size_bytes = size_bytes + new.size_bytes WHERE name = new.project;
    END;
    CREATE TRIGGER IF NOT EXISTS directory_changed AFTER UPDATE ON directories BEGIN
        UPDATE projects SET size_bytes = size_bytes - old.size_bytes WHERE name = old.project;
        UPDATE projects SET size_bytes = size_bytes + new.size_bytes WHERE name = new.project;
    END;
    CREATE TRIGGER IF NOT EXISTS directory_removed AFTER DELETE ON directories BEGIN
        UPDATE projects SET size_bytes = size_bytes - old.size_bytes WHERE name = old.project;
    END;
    COMMIT;
"""

_WRITE = """INSERT INTO logs VALUES {rows} ON CONFLICT (job, history, task, attempt, stream) DO UPDATE SET
    written_ms = excluded.written_ms,
    file_bytes = coalesce(excluded.file_bytes, file_bytes),
    chunks = CAST(chunks || excluded.chunks AS BLOB)"""
_ADD_FILE = """INSERT INTO logs VALUES (?, ?, ?, ?, ?, ?, ?, x'')
    ON CONFLICT (job, history, task, attempt, stream) DO UPDATE SET
    written_ms = max(written_ms, excluded.written_ms),
    file_bytes = coalesce(file_bytes, 0) + excluded.file_bytes"""
_STORE = """INSERT INTO directories VALUES {rows} ON CONFLICT (job) DO UPDATE SET
    project = coalesce(excluded.project, project),
    size_bytes = max(0, size_bytes + excluded.size_bytes)"""
# CROSS JOIN makes SQLite look up each of the given rows, instead of reading the whole table
_OF_JOBS = "FROM (VALUES {rows}) CROSS JOIN logs ON job = column1 AND history = column2"
_OF_LOGS = f"{_OF_JOBS} AND task = column3 AND attempt = column4 AND stream = column5"


class Usage(NamedTuple):
    log_bytes: int
    project_bytes: dict[str, int]  #: the size of the results and output files of each project


class OldLog(NamedTuple):
    key: LogKey
    size_bytes: int
    short_bytes: int
    has_files: bool
    written_ms: int


def usage(db: Connection) -> Usage:
    (log_bytes,) = db.execute("SELECT log_bytes FROM summary").fetchone()
    return Usage(log_bytes, dict(db.execute("SELECT name, size_bytes FROM projects WHERE size_bytes > 0")))


def apply(db: Connection, batch: IndexUpdate, *, knows_all_directories: bool) -> None:
    """Write a batch of changes to the index, unless an agent has done so just before it was killed."""
    if not db.execute("UPDATE summary SET last_batch = ?1 WHERE last_batch != ?1", [batch.number]).rowcount:
        return
    written, dropped, stored = [], [], []
    for change in batch.changes:
        match change:
            case Written():
                written.append((*change.log, change.at_ms, change.file_bytes, change.chunks))
            case Dropped():
                dropped.append(change.log)
            case Stored():
                stored.append((change.job, change.project or None, change.size_bytes, knows_all_directories))
    for_rows(db, _WRITE, written)
    remove_logs(db, dropped)
    projects = {project for _, project, _, _ in stored if project}
    for_rows(db, "INSERT OR IGNORE INTO projects VALUES {rows}", [(project, 0) for project in projects])
    for_rows(db, _STORE, stored)


# ---- logs


def streams(db: Connection, job: int, history: int, task: int, attempt: int) -> list[tuple[str, bool, bytes]]:
    """Return the name of each stream of an attempt, whether it has files, and its short log."""
    select = """SELECT stream, file_bytes IS NOT NULL, chunks FROM logs
        WHERE job = ? AND history = ? AND task = ? AND attempt = ?"""
    return db.execute(select, (job, history, task, attempt)).fetchall()


def newest_attempt(db: Connection, job: int, history: int, task: int) -> int:
    select = "SELECT max(attempt) FROM logs WHERE job = ? AND history = ? AND task = ?"
    (attempt,) = db.execute(select, (job, history, task)).fetchone()
    return attempt or 0


def oldest_logs(db: Connection, before_ms: int, *, only_files: bool) -> Iterator[OldLog]:
    """Yield the logs that were last written before a time, the oldest first."""
    condition = "AND file_bytes IS NOT NULL" if only_files else ""
    select = f"""SELECT job, history, task, attempt, stream, {_size_of("logs")}, length(chunks),
        file_bytes IS NOT NULL, written_ms FROM logs WHERE written_ms < ? {condition} ORDER BY written_ms"""
    for *key, size_bytes, short_bytes, has_files, written_ms in db.execute(select, [before_ms]):
        yield OldLog(LogKey(*key), size_bytes, short_bytes, has_files, written_ms)


def remove_logs(db: Connection, keys: Sequence[LogKey]) -> None:
    for_rows(db, f"DELETE FROM logs WHERE rowid IN (SELECT logs.rowid {_OF_LOGS})", keys)


def release_space(db: Connection) -> None:
    """End the transaction, and let the file shrink, which SQLite would otherwise do only later."""
    db.commit()
    db.execute("PRAGMA wal_checkpoint")


# ---- jobs


def jobs_after(db: Connection, after: int, limit: int) -> list[int]:
    """Return the next uids of the jobs that have logs or directories."""
    # this jumps from job to job, whereas DISTINCT would read every log of a large map
    with_logs = """WITH RECURSIVE next (job) AS (
            SELECT min(job) FROM logs WHERE job > ?1
            UNION ALL SELECT (SELECT min(job) FROM logs WHERE job > next.job) FROM next WHERE job IS NOT NULL LIMIT ?2
        ) SELECT group_concat(job) FROM next"""
    with_directories = (
        "SELECT group_concat(job) FROM (SELECT job FROM directories WHERE job > ? ORDER BY job LIMIT ?)"
    )
    uids: set[int] = set()
    for select in (with_logs, with_directories):
        (found,) = db.execute(select, (after, limit)).fetchone()  # one row, because each row needs the GIL
        if found:
            uids.update(map(int, found.split(",")))
    return sorted(uids)[:limit]


def jobs_with_logs(db: Connection, jobs: Sequence[tuple[int, int]]) -> set[int]:
    """Return the uids of those jobs that have logs. `jobs` are pairs of uid and history."""
    select = """SELECT column1 FROM (VALUES {rows})
        WHERE EXISTS (SELECT * FROM logs WHERE job = column1 AND history = column2)"""
    return {uid for (uid,) in for_rows(db, select, jobs)}


def jobs_with_directories(db: Connection, uids: Sequence[int]) -> set[int]:
    select = "SELECT job FROM (VALUES {rows}) CROSS JOIN directories ON job = column1"
    return {uid for (uid,) in for_rows(db, select, [(uid,) for uid in uids])}


def remove_jobs(db: Connection, jobs: Sequence[tuple[int, int]], logs_max: int) -> bool:
    """Remove the rows of jobs, which are pairs of uid and history. Return False if more logs may remain."""
    for_rows(db, "DELETE FROM directories WHERE job IN (VALUES {rows})", [(uid,) for uid, _ in jobs])
    delete = f"DELETE FROM logs WHERE rowid IN (SELECT logs.rowid {_OF_JOBS} LIMIT {logs_max})"
    before = db.total_changes
    for_rows(db, delete, jobs)
    return db.total_changes - before < logs_max


# ---- directories that the index does not know


def listed_version(db: Connection) -> str:
    """Return the `scan.version_of` value that was saved when the index last knew all job directories.

    If the data directory still has this value, its job directories need not be listed again."""
    return str(db.execute("SELECT listed_version FROM summary").fetchone()[0])


def set_listed_version(db: Connection, version: str) -> None:
    db.execute("UPDATE summary SET listed_version = ?", [version])


def add_unscanned(db: Connection, uids: Sequence[int]) -> None:
    """Add directories that the index may not know yet. They count toward no project."""
    for_rows(db, "INSERT OR IGNORE INTO directories SELECT column1, NULL, 0, 0 FROM (VALUES {rows})", [*zip(uids)])


def unscanned(db: Connection, limit: int) -> list[int]:
    """Return the oldest jobs whose directories have not been scanned."""
    select = "SELECT job FROM directories WHERE NOT is_scanned ORDER BY job LIMIT ?"
    return [uid for (uid,) in db.execute(select, [limit])]


def is_scanned(db: Connection, uid: int) -> bool:
    return db.execute("SELECT * FROM directories WHERE job = ? AND is_scanned", [uid]).fetchone() is not None


def set_scanned(
    db: Connection, job: int, history: int, size_bytes: int, log_files: Iterable[tuple[int, int, str, int, int]]
) -> None:
    """Record what the directories of a job contain.

    Args:
        size_bytes: The size of its results and output files.
        log_files: The task, the attempt, the stream, the time of the last write and the size of each file of a log.
    """
    upsert = """INSERT INTO directories VALUES (?, NULL, ?, 1)
        ON CONFLICT (job) DO UPDATE SET size_bytes = excluded.size_bytes, is_scanned = 1"""
    db.execute(upsert, (job, size_bytes))
    db.execute("UPDATE logs SET file_bytes = 0 WHERE job = ? AND history = ? AND file_bytes", (job, history))
    db.executemany(_ADD_FILE, ((job, history, *file) for file in log_files))


def forget_directories(db: Connection, uids: range) -> None:
    db.execute("DELETE FROM directories WHERE job >= ? AND job < ?", (uids.start, uids.stop))
