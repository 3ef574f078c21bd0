"""Archived jobs and checkpoints as the leader of one term uses them: in a database, or on the masters."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import structlog

from tiflow.clock import Clock
from tiflow.errors import TiflowError, Unavailable
from tiflow.master.checkpoints import CheckpointService
from tiflow.master.metadata import StateSource
from tiflow.master.proposer import Proposer
from tiflow.master.storage.archive_copy import ArchiveCopy
from tiflow.master.storage.checkpoints import ReplicatedCheckpoints
from tiflow.master.threads import Threads
from tiflow.meta.history import History
from tiflow.meta.projector import Projector
from tiflow.meta.records import EventRow
from tiflow.meta.tables import open_engine
from tiflow.sched.commands import DeleteArchived, PruneJobs
from tiflow.sched.machine import Machine
from tiflow.sched.model import MASTERS
from tiflow.sched.prune import prunable
from tiflow.sched.state import State
from tiflow.spec.model import Millis
from tiflow.spec.views import EventPage, JobEvent

PRUNE_INTERVAL_S = 1.0
PRUNE_PAUSE_S = 0.02  #: between two commands, while more jobs are due
BEHIND_MAX = 1_000  #: changes that may wait for the disk of the leader
MOVING = "the metadata is being moved (`tiflow metadata move`); try again"
READ_THREADS_MAX = 2  #: threads for reads; a database that hangs can block only these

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

    def __init__(self, machine: Machine, proposer: Proposer, clock: Clock, retention_ms: Millis) -> None:
        self._machine = machine
        self._proposer = proposer
        self._clock = clock
        self._retention_ms = retention_ms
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
    async def _delete(self, job_id: str, uid_max: int) -> int: ...

    @abstractmethod
    async def _prunable(self) -> PruneJobs | None: ...

    @property
    def has_jobs(self) -> bool:
        """Whether there may be jobs that are not in the state."""
        return bool(self._machine.state.pruned_total or self._machine.state.restored_from)

    async def delete(self, job_id: str, uid_max: int) -> int:
        """Delete the archived jobs with this id, up to a uid. Return their number. Raises Unavailable."""
        if not self.has_jobs:
            return 0
        with self.changes.passed():
            return await self._delete(job_id, uid_max)

    async def job(self, job_id: str, uid: int = 0) -> State | None:
        """Return a state that contains only this archived job; None if the archive does not have it. With `uid` 0 it
        is the newest job with this id. Raises Unavailable."""
        if not self.has_jobs:
            return None
        found = await self.read(lambda history: history.archived(job_id, uid))
        if found is None:
            return None
        job = found.jobs[job_id]
        state = self._machine.state
        gone = job.uid in state.deleted or job.uid in state.job_ids  # the job was deleted, or the masters have it
        return None if gone else found

    async def deleted(self, uids: list[int]) -> list[int]:
        """Return those of the jobs that are neither in the state nor archived. Raises Unavailable."""
        state = self._machine.state
        gone = [uid for uid in uids if uid not in state.job_ids]
        left = [uid for uid in gone if uid not in state.deleted]
        if not left or not self.has_jobs:
            return gone
        archived = await self.read(lambda history: history.archived_revisions(left))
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
            await asyncio.sleep(PRUNE_PAUSE_S if pruned else PRUNE_INTERVAL_S)
            pruned = 0
            try:
                with self.changes.passed():
                    if (command := await self._prunable()) is not None:
                        pruned = await self._proposer.propose_internal(command)
            except TiflowError as error:
                log.info("pruning_delayed", throttle="pruning", reason=str(error))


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
        retention_ms: Millis,
    ) -> None:
        super().__init__(machine, proposer, clock, retention_ms)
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

    async def _delete(self, job_id: str, uid_max: int) -> int:
        if uids := await self.read(lambda history: history.ended_uids(job_id, uid_max)):
            await self._proposer.propose(DeleteArchived(tuple(uids)))
        return len(uids)

    async def _prunable(self) -> PruneJobs | None:
        state = self._machine.state
        if self._copy.error or self._copy.behind > BEHIND_MAX:
            return None
        return prunable(state, state.revision, self._clock.now_ms(), self._retention_ms)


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
        super().__init__(machine, proposer, clock, retention_ms)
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

    async def _delete(self, job_id: str, uid_max: int) -> int:
        return await self.read(lambda history: history.delete(job_id, uid_max))

    async def _prunable(self) -> PruneJobs | None:
        """Events and notes of deletions leave the state as soon as the database has them."""
        projector, now_ms = self.projector, self._clock.now_ms()
        if not projector.available:
            return None
        command = prunable(self._machine.state, projector.revision, now_ms, self._retention_ms, projector.refused)
        return None if command is None else await self._verified(command)

    async def _verified(self, command: PruneJobs) -> PruneJobs:
        """Limit the command to jobs that are in the database now: it may have been reverted to an older state."""
        if not command.jobs:
            return command
        uids = [uid for uid, _ in command.jobs]
        archived = await self.read(lambda history: history.archived_revisions(uids))
        ids = self._machine.state.job_ids
        self.projector.rewrite_later(
            [(uid, ids[uid]) for uid, at in command.jobs if archived.get(uid) != at and uid in ids]
        )
        return PruneJobs(command.persisted, tuple(job for job in command.jobs if archived.get(job[0]) == job[1]))
