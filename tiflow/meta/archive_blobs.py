"""Tells the leader which blobs the archived jobs use: first all of them, in pages, and then only the changes."""

import threading
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from sys import intern
from typing import Any, NamedTuple

from tiflow.meta.archive_ranks import IS_PROMISED
from tiflow.meta.archive_schema import ArchiveConnection
from tiflow.meta.job_records import Written, decode_blobs
from tiflow.meta.records import JobRecord
from tiflow.meta.sql import select_in
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob, Millis

PAGE_ROWS = 1_000
#: The use of a promised job's result in a feed. No archived job has this use for another reason.
PROMISED_RESULT = Use.ACTIVE

_JOB_KEY = "job_blobs.project, sha256, size_bytes, use, job_blobs.uid"
_TIMES = f"job_blobs.ended_at_ms, CASE WHEN {IS_PROMISED} THEN kept_until_ms END"
_OF_JOBS = f"SELECT {_JOB_KEY}, {_TIMES} FROM job_blobs LEFT JOIN jobs USING (uid)"
_OF_CODE = "SELECT digest, use, ended_at_ms, project, blobs FROM code_uses NATURAL JOIN job_code"
_USES = tuple(Use)


class BlobChange(NamedTuple):
    """A job, or the code that some jobs share, has begun or ceased to use a blob."""

    key: Key
    use: Use
    ended_at_ms: Millis
    sign: int  #: 1: it has begun; -1: it has ceased; 0: only the time has changed


class _Code(NamedTuple):
    project: str
    blobs: bytes  #: encoded
    uses: set[int]


class BlobFeed:
    """The changes to the blobs of one archive, beginning with an empty archive.

    The threads that read and write the archive append to `changes`, and one consumer takes the changes from the left.
    The signs of all changes add up to the uses in the archive once `is_complete` is true.
    """

    def __init__(self) -> None:
        self.changes: deque[BlobChange] = deque()
        self.is_complete = False  #: whether all pages were read
        self.is_closed = False  #: if true, changes may be missing, and the consumer needs a new feed
        #: The primary key of the last row of `job_blobs` that was read. A write must not report the rows behind that
        #: row, because a later page finds them. Code needs no such care, because `_code` recognizes a repeated row.
        self._last_row: tuple[Any, ...] = ("", "", 0, 0, 0)
        self._has_all_rows = False
        self._last_code: tuple[str, int] = "", 0
        self._code: dict[str, _Code] = {}  #: by digest

    def read_page(self, connection: ArchiveConnection) -> None:
        if not self._has_all_rows:
            query = f"{_OF_JOBS} WHERE ({_JOB_KEY}) > (?, ?, ?, ?, ?) ORDER BY {_JOB_KEY} LIMIT ?"
            rows = connection.execute(query, [*self._last_row, PAGE_ROWS]).fetchall()
            self.changes += _of_jobs(rows, 1)
            if len(rows) == PAGE_ROWS:
                self._last_row = rows[-1][:-2]
                return
            self._has_all_rows = True
        query = f"{_OF_CODE} WHERE (digest, use) > (?, ?) ORDER BY digest, use LIMIT ?"
        rows = connection.execute(query, [*self._last_code, PAGE_ROWS]).fetchall()
        self.changes += self._add_code(rows)
        if len(rows) == PAGE_ROWS:
            self._last_code = rows[-1][:2]
        else:
            self.is_complete = True

    def note_write(self, old_rows: list[Any], new_rows: list[Any], dropped: list[str], code_rows: list[Any]) -> None:
        changes = _of_jobs(filter(self._was_read, old_rows), -1) + _of_jobs(filter(self._was_read, new_rows), 1)
        for digest in dropped:
            code = self._code.pop(digest, None)
            if code is not None:
                for use in code.uses:
                    changes += _of_code(code, use, 0, -1)
        changes += self._add_code(code_rows)
        # additions come first, so that a blob that stays in use never seems to be unused
        self.changes += sorted(changes, key=attrgetter("sign"), reverse=True)

    def _was_read(self, row: tuple[Any, ...]) -> bool:
        return self._has_all_rows or row[:-2] <= self._last_row

    def _add_code(self, rows: Iterable[Any]) -> list[BlobChange]:
        changes = []
        for digest, use, ended_at_ms, project, blobs in rows:
            code = self._code.setdefault(digest, _Code(intern(project), blobs, set()))
            changes += _of_code(code, use, ended_at_ms, int(use not in code.uses))
            code.uses.add(use)
        return changes


def _of_jobs(rows: Iterable[Any], sign: int) -> list[BlobChange]:
    changes = []
    for project, sha256, size_bytes, number, _, at_ms, promised_until_ms in rows:
        use = _USES[number]
        if promised_until_ms and use is Use.RESULT:
            use = PROMISED_RESULT
        elif promised_until_ms and use is Use.SPARE:  # it outlasts `data.keep`, but can still be evicted
            at_ms = promised_until_ms
        changes.append(BlobChange(Key(intern(project), Blob(sha256, size_bytes)), use, at_ms, sign))
    return changes


def _of_code(code: _Code, use: int, ended_at_ms: Millis, sign: int) -> list[BlobChange]:
    return [BlobChange(Key(code.project, blob), _USES[use], ended_at_ms, sign) for blob in decode_blobs(code.blobs)]


class BlobFeeds:
    """The open feeds of an archive."""

    def __init__(self) -> None:
        self._feeds: set[BlobFeed] = set()
        self._lock = threading.RLock()

    @contextmanager
    def transaction(self, joining: BlobFeed | None = None) -> Iterator[None]:
        """Enclose a write, or the read of a page for the feed `joining`, so that the two never overlap."""
        with self._lock:
            self._feeds = {feed for feed in self._feeds if not feed.is_closed}
            if joining is not None:
                self._feeds.add(joining)
            try:
                yield
            except BaseException:
                self.close()  # it is unknown whether the transaction was committed
                raise

    def rows_of(self, connection: ArchiveConnection, uids: Collection[int]) -> list[Any]:
        """Return the blobs of some jobs, if any feed needs them."""
        return select_in(connection, f"{_OF_JOBS} WHERE job_blobs.uid IN {{keys}}", uids) if self._feeds else []

    def note_write(
        self, connection: ArchiveConnection, records: Sequence[JobRecord], written: Written, old_rows: list[Any]
    ) -> None:
        """Report a write within `transaction`. `old_rows` is what `rows_of` has returned for its jobs before it."""
        if not self._feeds:
            return
        new_rows = self.rows_of(connection, {record.uid for record in records if record.blobs})
        digests = {record.job.code for record in records if record.job is not None}
        code_rows = select_in(connection, f"{_OF_CODE} WHERE digest IN {{keys}}", digests)
        for feed in self._feeds:
            feed.note_write(old_rows, new_rows, written.dropped_code, code_rows)

    def close(self) -> None:
        with self._lock:
            for feed in self._feeds:
                feed.is_closed = True
