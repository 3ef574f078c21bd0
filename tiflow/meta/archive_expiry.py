"""Chooses the archived jobs that expire, because they are old or because the archive is too large."""

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, closing
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec import Struct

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
    ended_at_ms: Millis
    archived_bytes: int


class Expiry:
    """Chooses the jobs that expire next. Each query reads one range of an index."""

    def __init__(self, connection: ArchiveConnection, cursors: ExitStack, kept: Container[int], limit: int) -> None:
        self.chosen: dict[int, ArchivedJob] = {}  #: by uid
        self._connection = connection
        self._cursors = cursors
        self._kept = kept
        self._limit = limit
        self._sizes = Counter[str](dict(connection.execute("SELECT project, size_bytes FROM project_sizes")))
        self._users: dict[str, int] = {}  #: by the digest of some code, how many of its jobs are not chosen

    def add_overdue(self, now_ms: Millis, keep: Keep) -> None:
        order = "kept_until_ms, state, ended_at_ms"
        queues = [self._candidates("kept_until_ms BETWEEN 1 AND ?", [now_ms], order)]
        for state in TERMINAL:
            keep_ms = keep.succeeded_ms if state == "succeeded" else keep.failed_ms
            is_old = "kept_until_ms = 0 AND state = ? AND ended_at_ms < ?"
            queues.append(self._candidates(is_old, [state, now_ms - keep_ms], order))
        for candidate in islice(chain(*queues), self._limit):
            self._add(candidate)

    def add_largest(self, size_bytes_max: int) -> None:
        queues: dict[str, Iterator[_Candidate]] = {}
        while self._sizes and len(self.chosen) < self._limit and self._sizes.total() > size_bytes_max:
            ((project, _),) = self._sizes.most_common(1)
            if project not in queues:
                queues[project] = self._queue_of(project)
            candidate = next(queues[project], None)
            if candidate is None:
                return
            self._add(candidate)

    def _queue_of(self, project: str) -> Iterator[_Candidate]:
        canceled, failed, succeeded = (
            self._candidates("project = ? AND state = ?", [project, state], "ended_at_ms") for state in TERMINAL
        )
        return chain(succeeded, merge(canceled, failed, key=attrgetter("ended_at_ms")))

    def _candidates(self, condition: str, parameters: Sequence[Any], order: str) -> Iterator[_Candidate]:
        columns = f"project, code, ended_at_ms, archived_bytes, {ARCHIVED_JOB}"
        rows = self._connection.execute(f"SELECT {columns} FROM jobs WHERE {condition} ORDER BY {order}", parameters)
        self._cursors.enter_context(closing(rows))
        for project, code, ended_at_ms, archived_bytes, *values in rows:
            job = ArchivedJob(*values)
            if job.uid not in self._kept and job.uid not in self.chosen:
                yield _Candidate(job, project, code, ended_at_ms, archived_bytes)

    def _add(self, candidate: _Candidate) -> None:
        job, project, code, _, archived_bytes = candidate
        self.chosen[job.uid] = job
        self._sizes[project] -= archived_bytes
        if code not in self._users:
            query = "SELECT count(*) FROM (SELECT uid FROM jobs WHERE code = ? LIMIT ?)"
            self._users[code] = scalar(self._connection, query, code, self._limit + 1)
        self._users[code] -= 1
        if not self._users[code]:
            query = "SELECT length(body) FROM job_code WHERE digest = ?"
            self._sizes[project] -= scalar(self._connection, query, code) or 0
