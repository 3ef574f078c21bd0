"""Keeps the metadata database up to date with the masters, while this master is the leader.

The projector is level-triggered: the database stores its position, and the source returns what has changed since
then. There is no outbox that could be lost. An outage, a change of the leader, a new and empty database, and a
database that was reverted to a backup are all the same case: the projector reads the position and continues from
there.
"""

import asyncio
import logging
from collections.abc import Collection, Sequence
from typing import Final, Protocol

import sqlalchemy as sa
import structlog
from msgspec.structs import replace

from tiflow.daemon.eventloop import Wakeup
from tiflow.errors import Unavailable
from tiflow.meta.records import Batch, JobVersion, Position
from tiflow.meta.schema import UnknownSchema
from tiflow.meta.tables import is_outage, reason, shown
from tiflow.meta.writer import ForeignWriter, Store
from tiflow.sched.state.model import History

PAUSE_S: Final = 0.2  #: pause between two transactions, so that changes share a transaction
CHECK_INTERVAL_S: Final = 3.0  #: interval at which the position is read, so that an idle leader notices a revert
BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 10.0
REFUSED_RETRY_S: Final = 30.0  #: pause between attempts to write refused jobs again
REFUSED_AT_ONCE: Final = 100

log = structlog.get_logger()


class Source(Protocol):
    """The jobs of the masters, as the projector reads them. Methods raise Unavailable."""

    def position(self) -> Position:
        """Return the position of a database that is fully up to date."""

    def histories(self) -> Sequence[History]:
        """Return `State.histories`."""

    def origin(self) -> str:
        """Return `State.origin`."""

    async def batch(self, after: Position) -> Batch:
        """Return the next changes after a position."""

    async def version(self, uid: int) -> JobVersion | None:
        """Return the complete job, or None if the masters do not have it."""

    async def unknown(self, uids: Collection[int]) -> list[int]:
        """Return the uids of the jobs that the masters do not have."""


class Projector:
    """Writes changes to the database during one term. Call its methods only in the event loop's thread.

    Attributes:
        position: The position of the database when it was last read or written.
        contacted: Whether the database was contacted at least once, successfully or not.
        error: Why the database cannot be updated; "": the last attempt succeeded.
        refused: Why the database rejects a job, by uid, in the order of the next attempts.
        revert_note: The description of a revert that this leader has seen; "": none.
    """

    def __init__(self, engine: sa.Engine, cluster_id: str, term: int, source: Source) -> None:
        self.position = Position()
        self.contacted = False
        self.error = ""
        self.refused: dict[int, str] = {}
        self.revert_note = ""
        self._url = shown(engine.url)
        self._store = Store(engine, cluster_id, term)
        self._source = source
        self._wakeup = Wakeup()
        self._logged_event = ""  #: the log event that has reported `error`
        self._is_compared = False  #: whether `_compare` has run since the first contact or the last revert
        self._ahead: Position | None = None  #: a database position that was ahead of the masters when it was read
        self._check_at_s = 0.0
        self._retry_at_s = 0.0
        self._current_at_s = asyncio.get_running_loop().time()

    @property
    def lag_s(self) -> float:
        """The time since the database was last up to date, or since the start of the term."""
        return asyncio.get_running_loop().time() - self._current_at_s

    def wake(self) -> None:
        """Signal that the source has changed. This is cheap: call it after every entry."""
        self._wakeup.set()

    async def run(self) -> None:
        """Update the database until canceled."""
        backoff_s = BACKOFF_S_MIN
        # after a restore, the history has no id until the first command
        while not all(history.id for history in self._source.histories()):
            await self._wakeup.wait(PAUSE_S)
        while True:
            try:
                batch = await self._step()
            except Exception as error:  # noqa: BLE001  drivers raise any type; `_failed` logs it and raises the alert
                self._failed(error)
                await asyncio.sleep(backoff_s)
                backoff_s = min(backoff_s * 2, BACKOFF_S_MAX)
                continue
            self._succeeded()
            backoff_s = BACKOFF_S_MIN
            if not batch.is_cut:
                await asyncio.sleep(PAUSE_S)
                await self._wakeup.wait(CHECK_INTERVAL_S)

    async def _step(self) -> Batch:
        """Write the next batch, and return it."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._check_at_s:
            histories, origin = self._source.histories(), self._source.origin()
            self._set_position(await asyncio.to_thread(self._store.claim, histories, origin))
            self._check_at_s = now_s + CHECK_INTERVAL_S
        batch = await self._source.batch(self.position)
        if batch != Batch(self.position, next_fence=batch.next_fence):
            await self._write_batch(batch)
        if batch.is_cut:
            return batch
        if not self._is_compared:
            await self._compare()
        if self.refused and now_s >= self._retry_at_s:
            await self._retry_refused()
        self._current_at_s = now_s
        return batch

    def _set_position(self, found: Position) -> None:
        masters = self._source.position()
        if found == self._ahead or found.revision > masters.revision or found.archived > masters.archived:
            # Keep refusing after the masters have passed this position: the database has another history, and
            # overwriting it would destroy the only copy.
            self._ahead = found
            raise ForeignWriter(
                f"the database is at revision {found.revision}, which the masters (now at {masters.revision}) had "
                "not reached: they were restored from an older state; use a new database, or restore the masters "
                "from this one (--restore-from-metadata)"
            )
        if found.revision < self.position.revision or found.archived < self.position.archived:
            self.revert_note = (
                f"the database was reverted from revision {self.position.revision} to {found.revision}, probably to "
                "a backup; it lacks the jobs that have expired on the masters in between"
            )
            log.warning("metadata_reverted", url=self._url, reason=self.revert_note)
            self._is_compared = False
        self.position = found

    async def _write(self, batch: Batch) -> None:
        if not await asyncio.to_thread(self._store.write, self.position, batch):
            raise Unavailable("the database has been changed by another writer, or was reverted")
        self.position = batch.to

    async def _try_to_write(self, batch: Batch) -> str:
        """Write a batch. Return "" on success, or the reason if the database rejected the batch's contents."""
        try:
            await self._write(batch)
        except sa.exc.DBAPIError as error:
            if is_outage(error):
                raise
            return reason(error)
        return ""

    async def _write_batch(self, batch: Batch) -> None:
        """Write a batch, without letting a job that the database rejects (usually for its size) block other jobs."""
        if not await self._try_to_write(batch):
            return
        for version in batch.written:
            await self._write_alone(version)
        await self._write(replace(batch, written=()))

    async def _write_alone(self, version: JobVersion) -> bool:
        """Write a version without moving the position.

        If the database rejects the version, write a placeholder so that later leaders find the job, and return False.
        """
        rejection = await self._try_to_write(Batch(self.position, (version,)))
        if not rejection:
            return True
        if version.job is not None:
            placeholder = replace(version.job, spec=b"", mod_revision=0, archived_bytes=0, info=None)
            await self._write(Batch(self.position, (JobVersion(version.uid, placeholder, version.events),)))
        if version.uid not in self.refused:
            log.error("metadata_record_refused", throttle="refused", uid=version.uid, reason=rejection)
        self.refused[version.uid] = rejection
        return False

    async def _retry_refused(self) -> None:
        for uid in list(self.refused)[:REFUSED_AT_ONCE]:
            version = await self._source.version(uid)
            if version is None or await self._write_alone(version):
                del self.refused[uid]
            else:
                self.refused[uid] = self.refused.pop(uid)  # moves it to the end
        self._retry_at_s = asyncio.get_running_loop().time() + REFUSED_RETRY_S

    async def _compare(self) -> None:
        """Find the jobs that earlier leaders could not write, and delete unfinished jobs that the masters do not
        have.

        The database contains such unfinished jobs if it missed their end. A restore would run them again.
        """
        for uid in await asyncio.to_thread(self._store.placeholders):
            self.refused.setdefault(uid, "an earlier leader could not write it")
        unknown = await self._source.unknown(await asyncio.to_thread(self._store.unfinished))
        if unknown:
            await self._write(Batch(self.position, deleted=tuple(unknown)))
            log.warning("metadata_unknown_jobs_deleted", url=self._url, count=len(unknown), uids=unknown[:100])
        self._is_compared = True

    def _failed(self, error: Exception) -> None:
        """Record an error. It is logged once per outage, not once per attempt."""
        self.error = reason(error)
        self.contacted = True
        self._check_at_s = 0.0
        match error:
            case sa.exc.SQLAlchemyError() | OSError() | Unavailable():
                event, level, bug = "metadata_unavailable", logging.WARNING, None
            case ForeignWriter() | UnknownSchema():
                event, level, bug = "metadata_refused", logging.ERROR, None
            case _:
                event, level, bug = "metadata_failed", logging.ERROR, error
        if event != self._logged_event:
            self._logged_event = event
            log.log(level, event, url=self._url, reason=self.error, exc_info=bug)

    def _succeeded(self) -> None:
        self.contacted = True
        if self.error:
            self.error = self._logged_event = ""
            log.info("metadata_available", url=self._url, revision=self.position.revision)
