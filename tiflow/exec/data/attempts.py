"""Records this executor's ended attempts in a SQLite file of limited size. The oldest rows are dropped.

Short tasks whose ends are read together share a row, and a thread writes the rows once a second. Tasks never wait for
this file or fail because of it.
"""

import asyncio
import sqlite3
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from zlib import crc32

from tiflow.base.parts import in_lists
from tiflow.base.text import elided
from tiflow.daemon.tasks import Scope
from tiflow.errors import Unavailable
from tiflow.exec.agent.actions import EndedAttempt
from tiflow.exec.agent.batch_size import BATCH_TASKS_MAX
from tiflow.exec.data.database import Database, for_rows
from tiflow.exec.ends import KINDS
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.views.attempts import ATTEMPTS_MAX, Attempt

BYTES_MAX = 64 << 20
WRITE_S = 1.0
PENDING_MAX = 50_000  #: rows that wait for a slow disk; more are dropped
REASON_CHARS_MAX = 300

# A journal that persists is overwritten in the page cache, whereas a truncated one needs new blocks every second.
_SCHEMA = f"""
    PRAGMA synchronous = OFF;
    PRAGMA journal_mode = PERSIST;
    PRAGMA journal_size_limit = {256 << 10};
    CREATE TABLE IF NOT EXISTS attempts (
        job, cluster, start, tasks, attempt, outcome, placed_ms, started_ms, ended_ms, run_us, cpu_us,
        memory_bytes, exit_code, reason, gpus
    );
    CREATE INDEX IF NOT EXISTS by_task ON attempts (job, start);
"""
_USED_BYTES = """SELECT (page_count - freelist_count) * page_size
    FROM pragma_page_count, pragma_freelist_count, pragma_page_size"""
_DROP_OLDEST = "DELETE FROM attempts WHERE rowid < (SELECT min(rowid) + 256 FROM attempts)"
#: the fields of `Attempt` after the executor
_EACH = """start, tasks, attempt, outcome, placed_ms, started_ms, ended_ms, run_us / tasks / 1e3,
    nullif(cpu_us, 0) / tasks / 1e6, nullif(memory_bytes, 0), exit_code, reason, gpus"""
_MERGED = "0, sum(tasks), 0, outcome, min(placed_ms), min(started_ms), max(ended_ms)"
_OF_JOB = "FROM attempts WHERE job = ? AND cluster = ?"  # another cluster may have used the same uid


class AttemptStore:
    def __init__(self, path: str, bytes_max: int = BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._pending: list[tuple[Any, ...]] = []
        self._tasks = Scope("attempt store")
        self._writing: asyncio.Task[None] | None = None
        self._database = Database("attempts", path, _SCHEMA)

    def add(self, cluster_id: str, ended: Sequence[EndedAttempt], now: float) -> None:
        """Record attempts that have just ended. `now`: the clock of the agent."""
        cluster, now_ms = crc32(cluster_id.encode()), time.time_ns() // 1_000_000
        for one in ended[: PENDING_MAX - len(self._pending)]:
            task = (one.assignment.job_uid, cluster, one.start, one.tasks)
            placed_ms = now_ms - int((now - one.assigned_at) * 1_000)
            end = one.end
            times = (placed_ms, max(placed_ms, now_ms - end.run_us // 1_000), now_ms)
            reason = end.error and elided(end.error, REASON_CHARS_MAX)
            run_us = max(1, end.run_us) if end.has_begun else end.run_us  # as in the report
            details = (run_us, end.cpu_us, end.memory_bytes, end.exit_code, reason, ",".join(one.devices))
            self._pending.append((*task, one.assignment.attempt, KINDS[end.cause], *times, *details))
        if self._writing is None or self._writing.done():
            self._writing = self._tasks.spawn(self._write_soon())

    async def read(self, request: pb.AttemptsRequest) -> list[Attempt]:
        """Return the recorded attempts that a request selects. Raises Unavailable."""
        job = request.job_uid, crc32(request.cluster_id.encode())
        select = _of_tasks if request.tasks else _of_period
        await self.flush()
        return await self._database.run(
            lambda db: [Attempt(request.executor, *row) for row in select(db, job, request)]
        )

    async def forget(self, cluster_id: str, job_uids: Sequence[int]) -> None:
        await self._delete("job IN (VALUES {rows})", cluster_id, job_uids)

    async def forget_from(self, cluster_id: str, first_uid: int) -> None:
        """Forget the jobs from a uid on, because a restored cluster uses their uids again."""
        await self._delete("job >= {rows}", cluster_id, [first_uid])

    async def _delete(self, condition: str, cluster_id: str, uids: Sequence[int]) -> None:
        statement = f"DELETE FROM attempts WHERE {condition} AND cluster = {crc32(cluster_id.encode())}"
        await self.flush()
        with suppress(Unavailable):
            await self._database.run(lambda db: for_rows(db, statement, [(uid,) for uid in uids]))

    async def flush(self) -> None:
        rows, self._pending = self._pending, []
        if rows:
            with suppress(Unavailable):
                writing = self._database.run(lambda db: self._write(db, rows))
                await asyncio.shield(writing)  # a reader may be canceled

    async def close(self) -> None:
        await self._tasks.close()
        await self.flush()
        await self._database.close()

    async def _write_soon(self) -> None:
        while self._pending:
            await asyncio.sleep(WRITE_S)
            await self.flush()

    def _write(self, db: sqlite3.Connection, rows: list[tuple[Any, ...]]) -> None:
        for part in in_lists(rows, 64):
            while db.execute(_USED_BYTES).fetchone()[0] > self._bytes_max * 0.9:
                if not db.execute(_DROP_OLDEST).rowcount:
                    raise sqlite3.DatabaseError("the list of free pages is damaged")
            for_rows(db, "INSERT INTO attempts VALUES {rows}", part)


def _of_tasks(db: sqlite3.Connection, job: tuple[int, int], request: pb.AttemptsRequest) -> list[Any]:
    rows: list[Any] = []
    for one in request.tasks:
        rows += db.execute(
            f"SELECT {_EACH} {_OF_JOB} AND start > ? AND start < ? AND start + tasks > ?"
            " ORDER BY attempt DESC LIMIT ?",
            (*job, one.start - BATCH_TASKS_MAX, one.stop, one.start, ATTEMPTS_MAX - len(rows)),
        )
    return rows


def _of_period(db: sqlite3.Connection, job: tuple[int, int], request: pb.AttemptsRequest) -> list[Any]:
    where, values = f"{_OF_JOB} AND ended_ms >= ? AND started_ms <= ?", (*job, request.from_ms, request.to_ms)
    count, outcomes, first_ms, last_ms = db.execute(
        f"SELECT count(*), count(DISTINCT outcome), min(started_ms), max(started_ms) {where}", values
    ).fetchone()
    limit = min(request.limit, ATTEMPTS_MAX)
    if count <= limit:
        return db.execute(f"SELECT {_EACH} {where}", values).fetchall()
    width_ms = (last_ms - first_ms) // max(1, limit // outcomes) + 1
    merged = f"SELECT {_MERGED} {where} GROUP BY (started_ms - ?) / ?, outcome"
    return db.execute(merged, (*values, first_ms, width_ms)).fetchall()
