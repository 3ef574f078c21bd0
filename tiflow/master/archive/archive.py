"""Archived jobs and checkpoints as the leader of one term uses them: in a database, or on the masters."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeVar

import structlog

from tiflow.base.clock import Clock
from tiflow.config.master import MetadataConfig
from tiflow.daemon.threads import Threads
from tiflow.errors import FailedPrecondition, NotFound, TiflowError, Unavailable
from tiflow.master.archive.checkpoints import ReplicatedCheckpoints
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.database_checkpoints import CheckpointService
from tiflow.master.archive.rows import StateSource
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.checkpoints import Holder
from tiflow.meta.projector import Projector
from tiflow.meta.queries import History
from tiflow.meta.records import EventRow
from tiflow.meta.tables import open_engine
from tiflow.sched.apply.machine import HANDLERS, Machine
from tiflow.sched.apply.prune import PRUNE_MAX, is_whole, prunable
from tiflow.sched.apply.unarchive import unarchive_commands
from tiflow.sched.state.commands import AnyCommand, DeleteArchived, PruneJobs
from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import MASTERS, WHOLE_ARCHIVE_FORMAT, ArchivedJob, Saved
from tiflow.spec.model import Millis
from tiflow.spec.views import EventPage, JobEvent

PRUNE_INTERVAL_S = 1.0
PRUNE_PAUSE_S = 0.005  #: between two commands, while more jobs are due
BEHIND_MAX = 1_000  #: changes that may wait for the disk of the leader
MOVING = "the metadata is being moved (`tiflow metadata move`); try again"
READ_THREADS_MAX = 2  #: threads for reads; a database that hangs can block only these
DEFAULT_RETENTION_MS, OLD_RETENTION_MS = MetadataConfig().retention.ms, 7 * 86_400_000
PINNED_S = 2.0  #: an unarchived job stays in the state at least this long, for the request that needs it
#: Recently read jobs with this many result rows or bytes of specs are cached, because a reader sends many requests.
CACHED_ROWS_MIN, CACHED_BYTES_MIN, CACHED_JOBS_MAX, CACHED_S = 1_000, 100_000, 4, 30.0

T = TypeVar("T")
log = structlog.get_logger()


class Gate:
    """Lets a move of the metadata stop some requests."""

    def __init__(self) -> None:
        self.is_open = True
        self._inside = 0
        self._empty = asyncio.Event()

    @contextmanager
    def passed(self) -> Iterator[None]:
        """Raises Unavailable if the gate is closed."""
        if not self.is_open:
            raise Unavailable(MOVING)
        self._inside += 1
        self._empty.clear()
        try:
            yield
        finally:
            self._inside -= 1
            if not self._inside:
                self._empty.set()

    async def close(self) -> None:
        """Refuse new requests, and wait for the end of the others."""
        self.is_open = False
        if self._inside:
            await self._empty.wait()


class Archive(ABC):
    """Methods belong to the event loop's thread; SQL runs in other threads."""

    checkpoints: CheckpointService | ReplicatedCheckpoints

    def __init__(self, machine: Machine, proposer: Proposer, clock: Clock, term: int, retention_ms: Millis) -> None:
        self._machine = machine
        self._proposer = proposer
        self._clock = clock
        self._retention_ms = retention_ms
        self._term = term
        self._lock = asyncio.Lock()  #: held from reading the archive until the command that follows is applied
        self._pinned: dict[int, float] = {}  #: by job uid: until when it is not pruned
        self._cached: dict[str, tuple[State, float]] = {}  #: by job id, with the time until which it is kept
        self.changes = Gate()  #: for adding and deleting jobs
        self.requests = Gate()  #: for `checkpoints`

    @abstractmethod
    async def run(self) -> None:
        """Run all background tasks until canceled."""

    @abstractmethod
    def status(self) -> dict[str, Any]:
        """Return the fields of `MetadataInfo`."""

    @abstractmethod
    async def read(self, work: Callable[[History], T]) -> T:
        """Run a query in a thread. Raises Unavailable."""

    @abstractmethod
    async def _delete_before_format_4(self, job_id: str, uids: list[int]) -> None: ...

    async def _checkpoints_to_unarchive(self, uid: int) -> list[Saved]:
        return []

    @abstractmethod
    async def _prunable(self) -> PruneJobs | None: ...

    @property
    def has_jobs(self) -> bool:
        """Whether there may be jobs that are not in the state."""
        return bool(self._machine.state.pruned_total or self._machine.state.restored_from)

    async def delete(self, job_id: str, uid_max: int) -> list[int]:
        """Delete the archived jobs with this id, up to a uid. Return their uids. Raises Unavailable."""
        return await self._change(lambda: self._delete(job_id, uid_max)) if self.has_jobs else []

    async def _delete(self, job_id: str, uid_max: int) -> list[int]:
        found, state = list(await self.with_id(job_id)), self._machine.state
        if not found and job_id in state.archived_jobs.uids:  # the archive has lost it; free its id
            found = [ArchivedJob(job_id, state.archived_jobs.uids[job_id], "")]
        jobs = tuple(job for job in found if job.uid <= uid_max)
        if jobs and state.format < WHOLE_ARCHIVE_FORMAT:
            await self._delete_before_format_4(job_id, [job.uid for job in jobs])
        elif jobs:
            await self._proposer.propose(DeleteArchived((), jobs), self._term)
        return [job.uid for job in jobs]

    async def unarchive(self, job_id: str, uid: int = 0, then: AnyCommand | None = None) -> None:
        """Return a job to the state if it is archived (see `job`), and keep it there for PINNED_S. Raises
        TiflowError, also if the command that is to follow would be rejected."""
        await self._change(lambda: self._unarchive(job_id, uid, then))

    async def _unarchive(self, job_id: str, uid: int, then: AnyCommand | None) -> None:
        job = self._machine.state.jobs.get(job_id)
        if job is None or uid not in (0, job.uid):
            if (archived := await self.job(job_id, uid)) is None:
                return
            job = archived.jobs[job_id]
            await self._log_job(archived, job_id, then)
        self._pinned[job.uid] = asyncio.get_running_loop().time() + PINNED_S

    async def _log_job(self, archived: State, job_id: str, then: AnyCommand | None) -> None:
        if self._machine.state.format < WHOLE_ARCHIVE_FORMAT:
            raise FailedPrecondition(f"job {job_id} is archived; run `tiflow cluster finalize-upgrade` first")
        if not is_whole(archived):
            raise FailedPrecondition(
                f"job {job_id}: an older release has archived only a part of it; submit it again"
            )
        if then is not None:
            with suppress(NotFound):  # the archive does not have the project of the job
                await asyncio.to_thread(HANDLERS[type(then)], Draft(archived), then)
        job = archived.jobs[job_id]
        has_any = bool(job.from_uid and await self.checkpoints.list(Holder(job.uid, "", 0), "", "", 1, PINNED_S))
        saved = await self._checkpoints_to_unarchive(job.uid)
        for command in await asyncio.to_thread(unarchive_commands, archived, saved, has_checkpoints=has_any):
            await self._proposer.propose(command, self._term)

    async def _change(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run changes in turn, each to its end: the command of a canceled one could follow the next one's read."""
        await self._lock.acquire()

        async def run() -> T:
            try:
                with self.changes.passed():
                    return await work()
            finally:
                self._lock.release()

        self._changing = asyncio.create_task(run())
        self._changing.add_done_callback(lambda task: task.cancelled() or task.exception())  # the caller may be gone
        return await asyncio.shield(self._changing)

    async def with_id(self, job_id: str) -> dict[ArchivedJob, str]:
        """Return the archived jobs with this id, and their tokens. Raises Unavailable."""
        found = await self.read(lambda history: history.ended(job_id))
        return {job: token for job, token in found.items() if self._is_archived(job.uid)}

    async def job(self, job_id: str, uid: int = 0) -> State | None:
        """Return a state that contains only this archived job; None if the archive does not have it. With `uid` 0 it
        is the newest job with this id; otherwise the id may be "". Raises Unavailable."""
        if not self.has_jobs:
            return None
        found = await self.read(lambda history: history.archived(job_id, uid, self._cached.get(job_id, (None,))[0]))
        if found is None:
            return None
        if len(found.results) >= CACHED_ROWS_MIN or found.spec_bytes >= CACHED_BYTES_MIN:
            self._cached.pop(job_id, None)  # moves it to the end
            self._cached[job_id] = found, asyncio.get_running_loop().time() + CACHED_S
            if len(self._cached) > CACHED_JOBS_MAX:
                del self._cached[next(iter(self._cached))]
        return found if self._is_archived(*found.job_ids) else None

    def _is_archived(self, uid: int) -> bool:
        """Whether rows that were read for this job count: it was not deleted, and is not in the state."""
        return uid not in self._machine.state.deleted and uid not in self._machine.state.job_ids

    async def deleted(self, uids: list[int]) -> list[int]:
        """Return those of the jobs that are neither in the state nor archived, although this cluster had them.
        Raises Unavailable."""
        state = self._machine.state
        left_out = max((history.after for history in state.histories if history.lacks_jobs), default=0)
        had = [uid for uid in uids if left_out < uid <= state.revision or uid in state.deleted]
        gone = [uid for uid in had if uid not in state.job_ids]
        left = [uid for uid in gone if uid not in state.deleted]
        if not left or not self.has_jobs:
            return gone
        archived = await self.read(lambda history: history.archived_revisions(left))
        gone = [uid for uid in gone if uid not in state.job_ids]  # one may have been unarchived in the meantime
        return [uid for uid in gone if uid not in archived or uid in state.deleted]

    async def events(self, uid: int, after: tuple[int, int], limit: int) -> EventPage:
        """Return the job's events after (revision, seq) in order: from the archive, and those that it does not have
        yet."""
        known: dict[tuple[int, int], JobEvent] = {}
        warning = ""
        pending = self._machine.state.events.get(uid)  # first: they may move to the archive during the query
        try:
            rows = await self._events(uid, after, limit)
            known = {
                (row.revision, row.seq): JobEvent(
                    row.revision, row.at_ms, row.kind, row.message, row.by_whom, row.seq
                )
                for row in rows
            }
        except Unavailable as error:
            rows, warning = [], str(error)
        if pending is not None and len(rows) < limit:
            seq, revision = 0, 0
            for event in pending.events:
                seq = seq + 1 if event.revision == revision else 1
                revision = event.revision
                if (revision, seq) > after:
                    shown = JobEvent(revision, event.at_ms, event.kind, event.message, event.by, seq)
                    known.setdefault((revision, seq), shown)
        return EventPage(tuple(known[key] for key in sorted(known)[:limit]), warning)

    async def _events(self, uid: int, after: tuple[int, int], limit: int) -> list[EventRow]:
        return await self.read(lambda history: history.events(uid, after=after, limit=limit))

    async def _prune(self) -> None:
        """Move finished jobs out of the state after their retention time."""
        pruned = 0
        while True:
            await asyncio.sleep(PRUNE_PAUSE_S if pruned == PRUNE_MAX else PRUNE_INTERVAL_S / (10 if pruned else 1))
            pruned = 0
            self.forget_old()
            try:
                async with self._lock:
                    with self.changes.passed():
                        if (command := await self._prunable()) is not None:
                            pruned = await self._proposer.propose_internal(command)
            except TiflowError as error:
                log.info("pruning_delayed", throttle="pruning", reason=str(error))

    def forget_old(self) -> None:
        now_s = asyncio.get_running_loop().time()
        self._pinned = {uid: until_s for uid, until_s in self._pinned.items() if until_s > now_s}
        self._cached = {id: entry for id, entry in self._cached.items() if entry[1] > now_s}

    def _due(self, persisted: int, without: Collection[int] = ()) -> PruneJobs | None:
        state, retention_ms = self._machine.state, self._retention_ms
        if state.format < WHOLE_ARCHIVE_FORMAT and retention_ms == DEFAULT_RETENTION_MS:
            retention_ms = OLD_RETENTION_MS  # until the upgrade is finalized, archived jobs cannot be retried
        return prunable(state, persisted, self._clock.now_ms(), retention_ms, {*without, *self._pinned})


class MastersArchive(Archive):
    """The archive of which each master has a copy."""

    def __init__(
        self,
        copy: ArchiveCopy,
        checkpoints: ReplicatedCheckpoints,
        machine: Machine,
        proposer: Proposer,
        clock: Clock,
        *,
        term: int,
        retention_ms: Millis,
    ) -> None:
        super().__init__(machine, proposer, clock, term, retention_ms)
        self._copy = copy
        self.checkpoints = checkpoints

    @property
    def has_jobs(self) -> bool:
        return bool(self._machine.state.archived)

    async def run(self) -> None:
        await self._prune()

    def status(self) -> dict[str, Any]:
        copy = self._copy
        state, revision = "unavailable" if copy.error else "available", self._machine.state.revision
        return {"state": state, "revision": revision, "behind": copy.behind, "error": copy.error, "note": copy.note}

    async def read(self, work: Callable[[History], T]) -> T:
        found = await self._copy.read(lambda file: work(file.history))
        if self._machine.state.storage.place != MASTERS:  # the copy may be empty by now
            raise Unavailable(MOVING)
        return found

    async def _events(self, uid: int, after: tuple[int, int], limit: int) -> list[EventRow]:
        return await super()._events(uid, after, limit) if self.has_jobs else []

    async def _delete_before_format_4(self, job_id: str, uids: list[int]) -> None:
        await self._proposer.propose(DeleteArchived(tuple(uids)))

    async def _checkpoints_to_unarchive(self, uid: int) -> list[Saved]:
        return await self.read(lambda history: history.checkpoints(uid))

    async def _prunable(self) -> PruneJobs | None:
        state = self._machine.state
        if self._copy.error or self._copy.behind > BEHIND_MAX:
            return None
        return self._due(state.revision)


class DatabaseArchive(Archive):
    """The archive in a metadata database, which also has the jobs that have not ended."""

    checkpoints: CheckpointService

    def __init__(
        self,
        url: str,
        cluster_id: str,
        machine: Machine,
        proposer: Proposer,
        clock: Clock,
        *,
        term: int,
        retention_ms: Millis,
    ) -> None:
        """Prepare the access without connecting. Raises InvalidArgument if `url` is invalid."""
        super().__init__(machine, proposer, clock, term, retention_ms)
        self._engine = open_engine(url)
        self.checkpoints = CheckpointService(self._engine, cluster_id, machine, clock, term)
        self.projector = Projector(url, cluster_id, StateSource(machine, cluster_id), guard=self.checkpoints)
        self.checkpoints.projector = self.projector
        self._history = History(self._engine, cluster_id)
        self._reading = Threads(READ_THREADS_MAX)

    async def run(self) -> None:
        """Run all background tasks until canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.projector.run())
            group.create_task(self._prune())
            group.create_task(self.checkpoints.run())

    def close(self) -> None:
        self.projector.close()
        self._engine.dispose()

    def status(self) -> dict[str, Any]:
        """Return state, url, revision, behind (revisions), error and note, for display."""
        projector = self.projector
        return {
            "state": ("available" if projector.available else "unavailable") if projector.contacted else "starting",
            "url": projector.url,
            "revision": projector.revision,
            "behind": max(0, self._machine.state.revision - projector.revision),
            "error": projector.last_error or "",
            "note": projector.note,
        }

    async def read(self, work: Callable[[History], T]) -> T:
        """Run a query in a thread. Raises Unavailable."""
        if not self.projector.available:
            raise Unavailable(f"the metadata database does not answer: {self.projector.last_error}")
        return await self._reading.run(lambda: work(self._history))

    async def _delete_before_format_4(self, job_id: str, uids: list[int]) -> None:
        await self.read(lambda history: history.delete(job_id, max(uids)))

    async def _prunable(self) -> PruneJobs | None:
        """Events and notes of deletions leave the state as soon as the database has them."""
        projector = self.projector
        if not projector.available:
            return None
        command = self._due(projector.revision, projector.refused)
        return None if command is None else await self._verified(command)

    async def _verified(self, command: PruneJobs) -> PruneJobs:
        """Limit the command to jobs that are in the database now: it may have been reverted to an older state."""
        if not command.jobs:
            return command
        uids = [uid for uid, _ in command.jobs]
        whole = self._machine.state.format >= WHOLE_ARCHIVE_FORMAT
        revisions = partial(History.archived_revisions, uids=uids, whole=whole)
        archived = await self.read(revisions)
        if missing := [uid for uid in uids if whole and uid not in archived]:  # written before the upgrade
            await self.projector.rewrite(missing)
            archived = await self.read(revisions)
        ids = self._machine.state.job_ids
        self.projector.rewrite_later(
            [(uid, ids[uid]) for uid, at in command.jobs if archived.get(uid) != at and uid in ids]
        )
        return PruneJobs(command.persisted, tuple(job for job in command.jobs if archived.get(job[0]) == job[1]))
