"""Keeps the metadata database up to date with the replicated state, while this master is the leader.

The projector is level-triggered: the database stores its revision, and the state returns what has changed since then.
There is no outbox that could be lost: after an outage or a change of leader, the same two queries lead to the same
rows.

A database may be reverted without notice: restored from an older backup, or emptied. Its revision is therefore
checked at intervals even if nothing changes, and a `Guard` is told about a revert before anything else is written.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from itertools import chain
from typing import Final, Protocol

import structlog
from sqlalchemy.exc import SQLAlchemyError

from tiflow.meta.records import Batch, JobVersion, Refused
from tiflow.meta.schema import NewerSchema
from tiflow.meta.tables import is_outage, open_engine, reason, shown
from tiflow.meta.writer import ForeignCluster, Position, Store

log = structlog.get_logger()


class Source(Protocol):
    """The replicated state, as the projector reads it in the event loop's thread."""

    def batch(self, after: int, limit: int) -> Batch:
        """Return what was written and deleted after revision `after`, ordered by revision, with at most `limit` jobs.
        Its `to` is the revision of the state if the batch is complete; `to` equals `after` if there is nothing to
        write."""

    def job_revisions(self) -> Iterable[tuple[int, int]]:
        """Return uid and `mod_revision` of all jobs. The result is read in another thread."""

    def versions(self, uids: Collection[int]) -> list[tuple[int, Iterable[JobVersion]]]:
        """Return (uid, current version) for those of the jobs that exist. The versions are read in another thread."""


class Guard(Protocol):
    """Protects data in the database that depends on the database never being reverted."""

    async def raise_fences(self, revision: int) -> bool:
        """Raise the fences in the database, which is at `revision`. Called when this leader first contacts the
        database, and after a revert. Return False if the database has moved on."""

    def note_revision(self, revision: int) -> None:
        """Record that the database is at `revision` and was not reverted."""


ROWS_MAX: Final = 100  #: maximum number of jobs in one transaction; the event loop collects them without a pause
PAUSE_S: Final = 0.2  #: pause between two transactions, so that changes share a transaction, in seconds
RECHECK_S: Final = 1.0  #: maximum wait without a wake(), so that a missing one only causes a delay, in seconds
CHECK_INTERVAL_S: Final = 3.0  #: interval at which the revision of the database is read, in seconds
BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 10.0
#: factor by which the batch size is reduced if a batch is rejected, to isolate the record that causes it
LIMIT_DIVISOR: Final = 32
FAILURES_MAX: Final = 2  #: failed attempts to write a single job before it is written without its bodies
REFUSED_RETRY_S: Final = 30.0  #: pause between attempts to write refused jobs again, in seconds
REFUSED_MAX: Final = 10_000  #: maximum number of refused jobs in memory; the next leader finds the others again
REFUSED_BATCH_MAX: Final = 100


class Projector:
    """Writes changes to the database. Methods belong to the event loop's thread; only SQL runs in other threads."""

    def __init__(
        self,
        url: str,
        cluster_id: str,
        source: Source,
        *,
        guard: Guard | None = None,
        pause_s: float = PAUSE_S,
        backoff_s_max: float = BACKOFF_S_MAX,
        check_interval_s: float = CHECK_INTERVAL_S,
    ) -> None:
        """Prepare the projector without connecting. Raises InvalidArgument if `url` is invalid."""
        engine = open_engine(url)
        self.url = shown(engine.url)
        self._store = Store(engine, cluster_id)
        self._source = source
        self._guard = guard
        self._pause_s = pause_s
        self._backoff_s_max = backoff_s_max
        self._check_interval_s = check_interval_s
        self._checked_at_s = 0.0
        self._changed = asyncio.Event()
        self._writing = asyncio.Lock()
        self._revision = 0
        self._source_revision = 0
        self._last_error: str | None = None
        self._logged_event: str | None = None  #: the log event that reported the error
        self._position: Position | None = None  #: position that was read but not checked yet
        self._fenced = False
        self._catching_up = False  #: whether the database is being brought up to date after a revert
        #: whether unfinished jobs were compared with the state since the first contact or the last revert
        self._compared = False
        self._ahead_at = 1 << 63  #: revision at which the database was ahead of the masters
        self._limit = ROWS_MAX
        self._failures = 0  #: consecutive failures to write a single job
        self._refused: dict[int, Refused] = {}  #: refused jobs by uid, in the order of their next attempt
        self._refused_reason = ""
        self._retry_at_s = 0.0
        self.contacted = False  #: whether the database was contacted at least once, successfully or not
        self.revert_note = ""  #: description of a revert that was detected; "": none

    @property
    def revision(self) -> int:
        """The revision of the database when it was last read or written; 0 before that."""
        return self._revision

    @property
    def lag(self) -> int:
        """The number of revisions by which the state is known to be ahead of the database."""
        return max(0, self._source_revision - self._revision)

    @property
    def available(self) -> bool:
        """Whether the last attempt succeeded."""
        return self._last_error is None

    @property
    def last_error(self) -> str | None:
        """Why the database cannot be updated; None: the last attempt succeeded."""
        return self._last_error

    @property
    def refused(self) -> Collection[int]:
        """The uids of jobs that the database rejects, and which were therefore written without their bodies."""
        return self._refused.keys()

    @property
    def note(self) -> str:
        """What the database lacks although it is up to date, for display; "": nothing."""
        if not self._refused:
            return self.revert_note
        named = ", ".join(one.id for one in list(self._refused.values())[:3])
        more = f" and {len(self._refused) - 3} more" if len(self._refused) > 3 else ""
        return f"incomplete in the database: jobs {named}{more} ({self._refused_reason}). {self.revert_note}".strip()

    def wake(self, revision: int = 0) -> None:
        """Signal that the state has changed and is now at `revision`. This is cheap: call it after every entry."""
        self._source_revision = max(self._source_revision, revision)
        self._changed.set()

    def rewrite_later(self, jobs: Collection[tuple[int, str]]) -> None:
        """Schedule jobs (uid, id) to be written again because the database lacks them."""
        self._refused_reason = self._refused_reason or "will be written again"
        for uid, id in jobs:
            if len(self._refused) < REFUSED_MAX:
                self._refused.setdefault(uid, Refused(uid, id, 0))

    async def rewrite(self, uids: Collection[int]) -> None:
        """Try to write jobs again now."""
        async with self._writing:
            written = chain.from_iterable([versions for _, versions in self._source.versions(uids)])
            with suppress(SQLAlchemyError):
                await asyncio.to_thread(self._store.rewrite, self._revision, written)

    def check_now(self) -> None:
        """Read the revision of the database as soon as possible."""
        self._checked_at_s = 0.0
        self._changed.set()

    def close(self) -> None:
        """Close the connections. The last transaction of a canceled run() may still complete in its thread."""
        self._store.close()

    async def run(self) -> None:
        """Update the database until canceled. May be called again."""
        loop = asyncio.get_running_loop()
        backoff_s = BACKOFF_S_MIN
        expected: int | None = None  # the revision of the database; None: read it
        while True:
            self._changed.clear()
            try:
                if expected is None or loop.time() - self._checked_at_s >= self._check_interval_s:
                    expected = await self._read_position()
                    self._checked_at_s = loop.time()
                async with self._writing:
                    step = await self._advance(expected)
                self.contacted = True
            except Exception as error:  # noqa: BLE001  an error of the archive must never stop scheduling
                self._failed(error)
                expected = None
                await asyncio.sleep(min(backoff_s, self._backoff_s_max))
                backoff_s = min(backoff_s * 2, self._backoff_s_max)
                continue
            self._succeeded()
            backoff_s = BACKOFF_S_MIN
            if step is _Step.NOTHING_LEFT:
                await self._wait()
            else:
                expected = None if step is _Step.MISSED else self._revision
                await asyncio.sleep(0 if step is _Step.MORE_LEFT else self._pause_s)

    async def _read_position(self) -> int:
        failures, self._failures = self._failures, 0  # a failure to connect is not caused by a record
        self._position = await asyncio.to_thread(self._store.position)
        self._failures = failures
        return self._position.revision

    async def _advance(self, expected: int) -> "_Step":
        """Write one transaction, if there are changes."""
        batch = self._source.batch(expected, self._limit)
        to = batch.to
        if to < expected or expected >= self._ahead_at:
            # keep refusing when the masters have passed this revision: the database has another history
            self._ahead_at = min(self._ahead_at, expected)
            raise _DatabaseAhead(
                f"the database is at revision {expected}, which the masters (now at {to}) had not reached: they were "
                "restored from an older state; give them a new database, or restore them from this one "
                "(--restore-from-metadata)"
            )
        self._source_revision = max(self._source_revision, to)
        if not await self._check_reverted(batch):
            return _Step.MISSED
        if to == expected:
            self._source_revision = to
            return await self._compare(expected)
        if not await self._write(expected, batch):
            return _Step.MISSED
        self._set_revision(to)
        return _Step.MORE_LEFT if batch.is_cut else _Step.WRITTEN

    async def _check_reverted(self, now: Batch) -> bool:
        """Check whether the database was reverted to an older revision, which means that a backup was restored. Jobs
        in the state are then written again. Jobs that were deleted or pruned since the backup are unknown to both
        sides. Return False if the database has moved since its revision was read."""
        position, self._position = self._position, None
        if position is None:
            return True
        highest = max(self._revision, 0 if self._catching_up else now.persisted)
        if position.revision < highest:
            lost = max(0, now.pruned - position.pruned)
            previous = self.revert_note
            self.revert_note = (
                f"the database was reverted from revision {highest} to {position.revision}, probably to a backup; up "
                f"to {lost} jobs were pruned from the masters in between and are lost if the backup lacks them; "
                "checkpoints are those of the backup"
            )
            if self.revert_note != previous:
                log.warning("metadata_reverted", url=self.url, reason=self.revert_note)
            self._compared = self._fenced = False
        if not self._fenced and self._guard is not None and not await self._guard.raise_fences(position.revision):
            return False
        self._fenced = True
        self._catching_up = self._catching_up or position.revision < highest
        self._set_revision(position.revision)
        return True

    def _set_revision(self, revision: int) -> None:
        self._revision = revision
        if self._guard is not None:
            self._guard.note_revision(revision)

    async def _write(self, expected: int, batch: Batch) -> bool:
        """Write a batch. Return False if the database is not at `expected`. A record that the database rejects must
        not block all others: smaller batches isolate it, and then it is written without its bodies."""
        bare = 2 ** (self._failures - FAILURES_MAX) if self._failures >= FAILURES_MAX else 0
        try:
            refused = await asyncio.to_thread(partial(self._store.advance, expected, batch, without_bodies=bare))
        except Exception as error:
            if is_outage(error):
                self._failures = 0
            elif self._limit > 1:
                self._limit = max(1, self._limit // LIMIT_DIVISOR)
            else:
                self._failures += 1
            self._refused_reason = reason(error)
            raise
        if refused is None:
            return False
        self._limit, self._failures = min(ROWS_MAX, self._limit * 4), 0
        for one in refused:
            await self._note_refused(one)
        return True

    async def _note_refused(self, one: Refused) -> None:
        if len(self._refused) < REFUSED_MAX:
            self._refused[one.uid] = one
        packet = await asyncio.to_thread(self._store.packet_max)
        if one.packet > packet:
            self._refused_reason = (
                f"a job needs {one.packet} bytes, but the server's max_allowed_packet is {packet}; raise it"
            )
        log.error("metadata_record_refused", job_id=one.id, uid=one.uid, reason=self._refused_reason)

    async def _compare(self, expected: int) -> "_Step":
        """Compare unfinished jobs with the state once the database has caught up. After a revert, unfinished jobs
        that the masters do not know are deleted, since a disaster recovery would run them again. Jobs with another
        revision were refused, or a leader was interrupted while writing them."""
        now_s = asyncio.get_running_loop().time()
        if not self._compared:
            drop = self._catching_up
            unknown, differ = await asyncio.to_thread(
                partial(self._store.differing, expected, self._source.job_revisions(), drop=drop)
            )
            self._compared, self._catching_up = True, False
            if unknown:
                event = "metadata_unknown_jobs_deleted" if drop else "metadata_unknown_jobs_found"
                log.warning(event, url=self.url, count=len(unknown), ids=unknown[:100])
            for uid in differ[:REFUSED_MAX]:
                self._refused.setdefault(uid, Refused(uid, f"uid {uid}", 0))
            self._retry_at_s = now_s
        if self._refused and now_s >= self._retry_at_s:
            self._retry_at_s = now_s + REFUSED_RETRY_S
            await self._write_again(expected)
        return _Step.NOTHING_LEFT

    async def _write_again(self, expected: int) -> None:
        """Write refused jobs again, one by one: the server may accept them now."""
        uids = list(self._refused)[:REFUSED_BATCH_MAX]
        versions = dict(self._source.versions(uids))
        for uid in uids:
            one = self._refused.pop(uid)
            if uid not in versions:
                continue
            try:
                if not await asyncio.to_thread(self._store.rewrite, expected, versions[uid]):
                    self._refused[uid] = one
                    return
            except SQLAlchemyError as error:
                self._refused[uid] = one
                if is_outage(error):
                    raise
                log.debug("metadata_record_refused", job_id=one.id, uid=uid, reason=reason(error))

    async def _wait(self) -> None:
        try:
            async with asyncio.timeout(min(RECHECK_S, self._check_interval_s)):
                await self._changed.wait()
        except TimeoutError:
            pass

    def _failed(self, error: Exception) -> None:
        """Record an error. It is logged once per outage, not once per attempt."""
        self._last_error, self.contacted = reason(error), True
        match error:
            case SQLAlchemyError() | OSError():
                event, level, bug = "metadata_unavailable", logging.WARNING, None
            case ForeignCluster() | _DatabaseAhead() | NewerSchema():
                event, level, bug = "metadata_refused", logging.ERROR, None
            case _:
                event, level, bug = "metadata_failed", logging.ERROR, error
        if event != self._logged_event:
            self._logged_event = event
            log.log(level, event, url=self.url, reason=self._last_error, exc_info=bug)

    def _succeeded(self) -> None:
        if self._last_error is not None:
            self._last_error = self._logged_event = None
            log.info("metadata_available", url=self.url, revision=self._revision)


class _Step(Enum):
    NOTHING_LEFT = auto()
    WRITTEN = auto()
    MORE_LEFT = auto()
    MISSED = auto()  #: another writer has updated the database: this master may no longer be the leader


class _DatabaseAhead(Exception):
    """The masters have lost data that is still in the database. Overwriting it would destroy the only copy."""
