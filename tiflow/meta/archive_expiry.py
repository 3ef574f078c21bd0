"""Chooses the archived jobs that expire, because they are old or because the archive is too large."""

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import chain, islice
from typing import Any, NamedTuple

from msgspec import Struct

from tiflow.meta import archive_ranks
from tiflow.meta.archive_schema import ArchiveConnection
from tiflow.meta.queries import ARCHIVED_JOB
from tiflow.meta.records import ArchivedJob
from tiflow.meta.sql import TERMINAL, scalar
from tiflow.spec.model import Millis


class Keep(Struct, frozen=True):
    """How long jobs stay in the archive after they end, unless they set their own `keep`."""

    succeeded_ms: Millis
    failed_ms: Millis  #: also for canceled jobs, which can be retried, too


class _Candidate(NamedTuple):
    """A job that could expire."""

    job: ArchivedJob
    project: str
    code: str
    archived_bytes: int
    rank: int
    ended_at_ms: Millis


class Expiry:
    """Chooses the jobs that expire next. Each query reads one range of an index."""

    def __init__(self, connection: ArchiveConnection, cursors: ExitStack, kept: Container[int], limit: int) -> None:
        self.chosen: dict[int, ArchivedJob] = {}  #: by uid
        self.freed_ids: dict[int, Millis] = {}  #: by uid, the end of each job with a chosen id that expires early
        self._connection = connection
        self._cursors = cursors
        self._kept = kept
        self._limit = limit
        self._sizes = Counter[str](dict(connection.execute("SELECT project, size_bytes FROM project_sizes")))
        self._users: dict[str, int] = {}  #: by the digest of some code, how many of its jobs are not chosen

    def add_overdue(self, now_ms: Millis, keep: Keep) -> None:
        order = "kept_until_ms, state, ended_at_ms"
        queues = [self._candidates("jobs WHERE kept_until_ms BETWEEN 1 AND ?", [now_ms], order)]
        for state in TERMINAL:
            keep_ms = keep.succeeded_ms if state == "succeeded" else keep.failed_ms
            is_old = "jobs WHERE kept_until_ms = 0 AND state = ? AND ended_at_ms < ?"
            queues.append(self._candidates(is_old, [state, now_ms - keep_ms], order))
        for candidate in islice(chain(*queues), self._limit):
            self._add(candidate)

    def add_largest(self, size_bytes_max: int) -> None:
        room_bytes = size_bytes_max
        for project, (size_bytes, _) in archive_ranks.promised(self._connection).items():
            self._sizes[project] -= size_bytes
            room_bytes -= size_bytes
        size_bytes_max = max(room_bytes, size_bytes_max // 4)  # promised jobs may have exceeded their shares
        queues: dict[str, Iterator[_Candidate]] = {}
        while self._sizes and len(self.chosen) < self._limit and self._sizes.total() > size_bytes_max:
            ((project, _),) = self._sizes.most_common(1)
            if project not in queues:
                queues[project] = self._queue_of(project)
            candidate = next(queues[project], None)
            if candidate is None:
                return
            self._add(candidate)
            if candidate.rank >= archive_ranks.CHOSEN_ID:
                self.freed_ids[candidate.job.uid] = candidate.ended_at_ms

    def _queue_of(self, project: str) -> Iterator[_Candidate]:
        source = "job_ranks CROSS JOIN jobs USING (project, uid) WHERE job_ranks.project = ? AND rank < ?"
        return self._candidates(source, [project, archive_ranks.PROMISED], "rank, at_ms", "rank")

    def _candidates(
        self, source: str, parameters: Sequence[Any], order: str, rank: str = "0"
    ) -> Iterator[_Candidate]:
        columns = f"project, code, archived_bytes, {rank}, ended_at_ms, {ARCHIVED_JOB}"
        rows = self._connection.execute(f"SELECT {columns} FROM {source} ORDER BY {order}", parameters)
        self._cursors.enter_context(closing(rows))
        for row in rows:
            job = ArchivedJob(*row[5:])
            if job.uid not in self._kept and job.uid not in self.chosen:
                yield _Candidate(job, *row[:5])

    def _add(self, candidate: _Candidate) -> None:
        job, project, code, archived_bytes, _, _ = candidate
        self.chosen[job.uid] = job
        self._sizes[project] -= archived_bytes
        if code not in self._users:
            query = "SELECT count(*) FROM (SELECT uid FROM jobs WHERE code = ? LIMIT ?)"
            self._users[code] = scalar(self._connection, query, code, self._limit + 1)
        self._users[code] -= 1
        if not self._users[code]:
            query = "SELECT length(body) FROM job_code WHERE digest = ?"
            self._sizes[project] -= scalar(self._connection, query, code) or 0
