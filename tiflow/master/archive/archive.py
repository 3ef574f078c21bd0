"""Archived and expired jobs, as the leader of one term uses them."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from itertools import starmap
from typing import Any, TypeVar

import structlog
from msgspec import Struct, msgpack

from tiflow.daemon.tasks import Scope, first
from tiflow.errors import FailedPrecondition, Internal, NotFound, Rejected, TiflowError, Unavailable
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.mirror import Mirror
from tiflow.master.archive.rows import event_rows
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.archive_file import ArchiveFile, Keep
from tiflow.meta.queries import History
from tiflow.sched.apply.archiving.prune import PRUNE_MAX, prunable
from tiflow.sched.apply.archiving.unarchive import unarchive_commands
from tiflow.sched.apply.machine import HANDLERS, Machine
from tiflow.sched.query.blobs import Use
from tiflow.sched.state.commands import AnyCommand, DeleteArchived, ExpireArchived, PruneJobs, UnarchiveJob
from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import ArchivedJob, Job, job_state
from tiflow.spec.data.blobs import Key
from tiflow.spec.model import Millis
from tiflow.spec.names import shown
from tiflow.views.records import EventPage, JobEvent

PRUNE_INTERVAL_S = 1.0
PRUNE_PAUSE_S = 0.005  #: between two commands, while more jobs are due
EXPIRE_INTERVAL_S = 5.0
EXPIRE_PAUSE_S = 0.05
EXPIRE_MAX = 200  #: jobs per command
#: How many changes may wait for the leader's disk. Every read of the archive also waits for these changes.
BEHIND_MAX = 200
BEHIND_PAUSE_S = 0.02  #: between two checks whether the disk has caught up
PINNED_S = 2.0  #: an unarchived job stays in the state at least this long, for the request that needs it
SHARED_PARTS_MAX, SHARED_BYTES_MAX = 8, 128 << 10  #: a smaller job shares its commits when it is unarchived
#: Recently read jobs are cached, because a reader sends several requests. Only a few large jobs are cached. A job is
#: large if it reaches LARGE_ROWS result rows or LARGE_BYTES in memory.
CACHED_SMALL_MAX, CACHED_LARGE_MAX, CACHED_S = 32, 4, 30.0
LARGE_ROWS, LARGE_BYTES = 1_000, 100_000

T = TypeVar("T")
log = structlog.get_logger()


class Retention(Struct, frozen=True):
    """How long the masters keep ended jobs."""

    in_state_ms: Millis
    in_archive: Keep
    archive_bytes_max: int
    trusts_clock: Callable[[], bool]  #: no job expires while the other masters disagree with this master's clock


class _Cached(Struct, frozen=True):
    """A job that was read from the archive."""

    state: State
    position: int  #: the archive's position before the read
    until_s: float
    is_large: bool


class _Unarchiving(Struct, eq=False):
    """A call of `Archive.unarchive`, and its outcome."""

    job_id: str
    uid: int
    then: AnyCommand | None
    found_uid: int = 0  #: 0: there is no such job
    error: TiflowError | None = None


class Archive:
    """Methods belong to the event loop's thread; SQL runs in other threads. On a follower `term` is 0, and only
    reads are possible."""

    def __init__(
        self,
        machine: Machine,
        proposer: Proposer,
        copy: ArchiveCopy,
        mirror: Mirror | None,
        retention: Retention,
        term: int,
    ) -> None:
        self.mirror = mirror
        self._machine = machine
        self._proposer = proposer
        self._copy = copy
        self._retention = retention
        self._term = term
        #: `apply` cannot read the archive, so it trusts the leader's commands about archived jobs. This lock is held
        #: from the read of the archive until the resulting command is applied, so that the read is still true then.
        self._lock = asyncio.Lock()
        self._changes = Scope("archive changes")
        self._unarchiving: list[_Unarchiving] = []  #: the requests that are waiting for the lock
        self._pinned: dict[int, float] = {}  #: by job uid: until when it is not pruned
        self._cached: dict[str, _Cached] = {}  #: by job id, the oldest first
        self._backups = 0  #: the number of backups that are being read
        self._blobs: list[tuple[Key, Use, Millis]] = []  #: the last answer of `blobs`
        self._blobs_of = 0, 0  #: the position of the archive and the time for which that answer was read

    async def run(self) -> None:
        """Archive, expire and mirror jobs until canceled."""
        loops = [self._prune(), self._expire()]
        if self.mirror is not None:
            loops.append(self.mirror.run())
        await first(*loops)

    # ---- reading

    @property
    def has_jobs(self) -> bool:
        """Whether the archive of the masters was ever used."""
        return bool(self._machine.state.archived)

    @property
    def has_lost_jobs(self) -> bool:
        """Whether the archive lacks jobs that have not expired yet. A backup may have them, so their data stays."""
        lost_at_ms = self._copy.lost_at_ms
        keep = self._retention.in_archive
        return bool(lost_at_ms) and self._proposer.wall_ms() < lost_at_ms + max(keep.succeeded_ms, keep.failed_ms)

    @property
    def mirror_of_expired(self) -> Mirror | None:
        """The mirror, if it may have jobs that the masters lack."""
        state = self._machine.state
        return self.mirror if state.expired_total or state.restored_from else None

    async def read(self, work: Callable[[History], T]) -> T:
        """Run a query on the archive of the masters. Raises Unavailable."""
        return await self._copy.read(lambda file: work(file.history))

    async def with_id(self, job_id: str) -> dict[ArchivedJob, str]:
        """Return the archived jobs with this id, and their tokens. The id of an expired job is free again, so expired
        jobs are left out. Raises Unavailable."""
        if not self.has_jobs:
            return {}
        found = await self.read(lambda history: history.ended(job_id))
        return {job: token for job, token in found.items() if self._is_archived(job.uid)}

    async def job(self, job_id: str, uid: int = 0) -> State | None:
        """Return a state that contains only this job, which is archived or has expired; None if there is no such
        job. With `uid` 0 it is the newest job with this id; otherwise the id may be "". Raises Unavailable."""
        state = self._machine.state
        revision = state.revision
        was_in_state = uid in state.job_ids if uid else job_id in state.jobs
        found = await self._from_archive(job_id, uid)
        mirror = self.mirror_of_expired
        is_missing = found is None or max(found.job_ids) in self._machine.state.deleted
        if is_missing and mirror is not None and not was_in_state:
            # The database learns of deletions later. Until then, a deleted job must not hide older ones with its id.
            deleted = [gone.uid for gone in self._machine.state.deleted.values() if gone.job_id == job_id]
            found = await mirror.read(lambda history: history.archived(job_id, uid, skip=deleted))
            if found is not None and max(found.job_ids) > revision:  # it is new, so it has not expired
                return None
        if found is None or not self._is_archived(*found.job_ids):
            return None
        return found

    async def _from_archive(self, job_id: str, uid: int) -> State | None:
        if not self.has_jobs:
            return None
        known, position = None, self._machine.state.archived
        if cached := self._cached.get(job_id):
            known = cached.state
            if cached.position == position and uid in known.job_ids:
                self._cache(job_id, known, position)
                return known
        found = await self.read(lambda history: history.archived(job_id, uid, known))
        if found is not None:
            self._cache(job_id, found, position)
        return found

    def _cache(self, job_id: str, state: State, position: int) -> None:
        is_large = len(state.results) >= LARGE_ROWS or state.memory_bytes >= LARGE_BYTES
        self._cached.pop(job_id, None)  # moves it to the end
        self._cached[job_id] = _Cached(state, position, asyncio.get_running_loop().time() + CACHED_S, is_large)
        alike = [id for id, cached in self._cached.items() if cached.is_large == is_large]
        most = CACHED_LARGE_MAX if is_large else CACHED_SMALL_MAX
        if len(alike) > most:
            del self._cached[alike[0]]

    def _is_archived(self, uid: int) -> bool:
        """Whether rows read for this job are still valid: the job was not deleted, and is not in the state."""
        return uid not in self._machine.state.deleted and uid not in self._machine.state.job_ids

    async def deleted(self, uids: list[int]) -> list[int]:
        """Return the subset of `uids` that belonged to this cluster and were deleted or have expired. Executors then
        remove the data of these jobs. Raises Unavailable."""
        state = self._machine.state
        left_out = max((history.after for history in state.histories if history.lacks_jobs), default=0)
        had = [uid for uid in uids if left_out < uid <= state.revision or uid in state.deleted]
        gone = [uid for uid in had if uid not in state.job_ids]
        left = [uid for uid in gone if uid not in state.deleted]
        if left and self.has_jobs:
            archived = await self.read(partial(History.ended_revisions, uids=left))
            left = [uid for uid in left if uid not in archived]
            if self.has_lost_jobs:  # the read may have waited for the archive
                left = []
        # After a rebuild, the executors have the only copy of the output files of the lost cluster's jobs.
        rebuilt_at = state.histories[1].after if state.restored_from else 0
        of_lost_cluster = [uid for uid in left if uid <= rebuilt_at]
        if of_lost_cluster and self.mirror is not None:
            known = await self.mirror.read(partial(History.ended_revisions, uids=of_lost_cluster))
            left = [uid for uid in left if uid not in known]
        unreadable = set(left)
        return [uid for uid in gone if uid in unreadable or uid in state.deleted]

    async def blobs(self, ended_after_ms: Millis) -> list[tuple[Key, Use, Millis]]:
        """See `ArchiveFile.blobs`; the answer may also list jobs that ended earlier. Raises Unavailable."""
        position = self._machine.state.archived
        known_position, known_after_ms = self._blobs_of
        if position and (position != known_position or ended_after_ms < known_after_ms):
            self._blobs = await self._copy.read(lambda file: file.blobs(ended_after_ms))
            self._blobs_of = position, ended_after_ms
        return self._blobs

    async def events(self, job: Job, after: tuple[int, int], limit: int) -> EventPage:
        """Return the job's events after (revision, seq) in order, wherever they are stored."""
        state = self._machine.state
        # read the state first, because events may move to the archive during the query
        rows = list(event_rows(state.events.get(job.uid)))
        query = partial(History.events, uid=job.uid, after=after, limit=limit)
        warning = ""
        try:
            if self.has_jobs:
                rows += await self.read(query)
            mirror = self.mirror_of_expired
            # only the mirror has the events from before a restore
            if mirror is not None and (job.expired or state.restored_from):
                rows += await mirror.read(query)
        except Unavailable as error:
            warning = str(error)
        events = {
            (row.revision, row.seq): JobEvent(row.revision, row.at_ms, row.kind, row.message, row.by_whom, row.seq)
            for row in rows
            if (row.revision, row.seq) > after
        }
        return EventPage(tuple(events[key] for key in sorted(events)[:limit]), warning)

    # ---- changes for requests

    async def delete(self, job_id: str, uid: int = 0) -> int:
        """Delete an archived or expired job (see `job`). Return its uid, or 0 if there is no such job. Raises
        TiflowError."""
        deleted = await self._change(lambda: self._delete_archived(job_id, uid))
        if deleted:
            return deleted
        if self.mirror_of_expired is None:
            return 0
        # An expired job never returns, so this needs no lock. A slow database must not hold up the archive.
        found = await self.job(job_id, uid)
        if found is None:
            return 0
        (job,) = found.jobs.values()
        if not job.expired:  # it was archived in the meantime
            return await self.delete(job_id, job.uid)
        expired = ArchivedJob(job.id, job.uid, str(job_state(job, found.groups_of(job))), expired=True)
        await self._proposer.propose(DeleteArchived(expired), self._term)
        return job.uid

    async def _delete_archived(self, job_id: str, uid: int) -> int:
        reserved = self._machine.state.archived_jobs.uids.get(job_id)
        found = list(await self.with_id(job_id))
        if not found and reserved is not None and self._is_archived(reserved):
            found = [ArchivedJob(job_id, reserved, "")]  # the archive has lost the job; this frees its id
        found = [job for job in found if uid in (0, job.uid)]
        if not found:
            return 0
        newest = max(found, key=lambda job: job.uid)
        await self._proposer.propose(DeleteArchived(newest), self._term)
        return newest.uid

    async def unarchive(self, job_id: str, uid: int = 0, then: AnyCommand | None = None) -> None:
        """Return a job to the state if it is archived (see `job`), and keep it there for PINNED_S. Raises
        TiflowError, for example if the job has expired, or if the command `then` would be rejected."""
        request = _Unarchiving(job_id, uid, then)
        self._unarchiving.append(request)
        try:
            await self._change(partial(self._unarchive_waiting, request))
        finally:
            if request in self._unarchiving:  # it was canceled before its turn
                self._unarchiving.remove(request)
        if request.error is not None:
            raise request.error
        if request.found_uid or self.mirror_of_expired is None:
            return
        found = await self.job(job_id, uid)
        if found is not None and found.jobs[job_id].expired:
            raise has_expired(job_id, f"it cannot be changed; `tiflow job run --from {shown(job_id)}` runs it again")

    async def _unarchive_waiting(self, own: _Unarchiving) -> None:
        """Serve all waiting requests with shared commits, unless another call has served `own` already. Otherwise a
        retry of thousands of jobs would take several commits for each job, one after the other."""
        if own not in self._unarchiving:
            return
        requests, self._unarchiving = self._unarchiving, []
        small: list[tuple[_Unarchiving, AnyCommand]] = []
        found = await asyncio.gather(*map(self._unarchive_commands, requests), return_exceptions=True)
        for request, commands in zip(requests, found, strict=True):
            try:
                if isinstance(commands, BaseException):
                    raise commands
                if len(commands) <= SHARED_PARTS_MAX and len(msgpack.encode(commands)) <= SHARED_BYTES_MAX:
                    small += [(request, command) for command in commands]
                    continue
                for command in commands:
                    await self._proposer.propose(command, self._term)
            except TiflowError as error:
                request.error = error

        async def propose(request: _Unarchiving, command: AnyCommand) -> None:
            try:
                await self._proposer.propose(command, self._term)
            except TiflowError as error:
                request.error = request.error or error

        await asyncio.gather(*starmap(propose, small))  # they are queued in this order, which `apply` checks
        until_s = asyncio.get_running_loop().time() + PINNED_S
        self._pinned.update((one.found_uid, until_s) for one in requests if one.found_uid and not one.error)

    async def _unarchive_commands(self, request: _Unarchiving) -> list[UnarchiveJob]:
        """Set `found_uid`, and return the commands that bring the job back if it is archived."""
        job = self._machine.state.jobs.get(request.job_id)
        if job is not None and request.uid in (0, job.uid):
            request.found_uid = job.uid
            return []
        archived = await self._from_archive(request.job_id, request.uid)
        if archived is None or not self._is_archived(*archived.job_ids):
            return []
        request.found_uid = archived.jobs[request.job_id].uid

        def commands() -> list[UnarchiveJob]:
            if request.then is not None:
                _check_accepted(archived, request.then)
            return unarchive_commands(archived)

        return await asyncio.to_thread(commands)

    async def _change(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run changes one at a time, and always to completion. Otherwise the command of a canceled change could be
        applied after the next change has read the archive."""
        await self._lock.acquire()
        change = self._changes.spawn(work(), expected=(TiflowError,))
        change.add_done_callback(lambda _: self._lock.release())
        return await asyncio.shield(change)

    @asynccontextmanager
    async def without_expiry(self) -> AsyncIterator[None]:
        """Keep jobs from expiring within the block, so that a backup contains all the jobs that its state counts."""
        async with self._lock:
            self._backups += 1
        try:
            yield
        finally:
            self._backups -= 1

    # ---- retention

    async def _prune(self) -> None:
        """Move ended jobs from the state to the archive."""
        pause_s = PRUNE_INTERVAL_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = PRUNE_INTERVAL_S
            self.forget_old()
            try:
                pruned = await self.prune_once()
            except TiflowError as error:
                log.info("pruning_delayed", throttle="pruning", reason=str(error))
                continue
            if pruned:
                pause_s = PRUNE_PAUSE_S if pruned == PRUNE_MAX else PRUNE_INTERVAL_S / 10
            elif self._copy.behind > BEHIND_MAX and not self._copy.error:
                pause_s = BEHIND_PAUSE_S

    async def prune_once(self) -> int:
        """Archive the next jobs that are due, and return their number. Raises TiflowError."""
        async with self._lock:
            command = self._due()
            if command is None:
                return 0
            pruned: int = await self._proposer.propose(command, self._term)
            return pruned

    def forget_old(self) -> None:
        now_s = asyncio.get_running_loop().time()
        self._pinned = {uid: until_s for uid, until_s in self._pinned.items() if until_s > now_s}
        self._cached = {id: entry for id, entry in self._cached.items() if entry.until_s > now_s}

    def _due(self) -> PruneJobs | None:
        state = self._machine.state
        if self._copy.error or self._copy.behind > BEHIND_MAX:
            return None
        persisted = state.revision
        if self.mirror is not None:
            persisted = self.mirror.projector.position.revision
        return prunable(state, persisted, self._proposer.wall_ms(), self._retention.in_state_ms, self._pinned)

    async def _expire(self) -> None:
        """Remove jobs from the archive when they are old, or when the archive is too large."""
        expired = 0
        while True:
            await asyncio.sleep(EXPIRE_PAUSE_S if expired else EXPIRE_INTERVAL_S)
            try:
                expired = await self.expire_once()
            except TiflowError as error:
                expired = 0
                log.info("expiry_delayed", throttle="expiry", reason=str(error))

    async def expire_once(self) -> int:
        """Expire the next jobs that are due, and return their number. Raises TiflowError."""
        retention = self._retention
        if not self.has_jobs or not retention.trusts_clock():
            return 0
        query = partial(
            ArchiveFile.expirable,
            now_ms=self._proposer.wall_ms(),
            keep=retention.in_archive,
            size_bytes_max=retention.archive_bytes_max,
            kept=self._needed(),
            limit=EXPIRE_MAX,
        )
        due = await self._copy.read(query)
        if due and self.mirror is not None:
            due = await self.mirror.confirm(due)
        if not due:
            return 0
        async with self._lock:
            # a job may have run again since the first read, and then the mirror may lack its newest version
            current = await self.read(partial(History.archived_revisions, uids=[job.uid for job in due]))
            needed = self._needed()
            jobs = tuple(job for job in due if current.get(job.uid) == due[job] and job.uid not in needed)
            if not jobs or self._backups:
                return 0
            command = ExpireArchived(self._machine.state.expired_total, jobs)
            expired: int = await self._proposer.propose(command, self._term)
            return expired

    def _needed(self) -> set[int]:
        """Return the uids of the jobs that must not expire now: jobs in the state, and jobs that the mirror
        rejects."""
        needed = set(self._machine.state.job_ids)
        if self.mirror is not None:
            needed.update(self.mirror.projector.refused)
        return needed


def _check_accepted(archived: State, command: AnyCommand) -> None:
    """Raise the error that `apply` would reject the command with, to avoid unarchiving the job needlessly."""
    try:
        HANDLERS[type(command)](Draft(archived), command)
    except NotFound:
        pass  # the archive does not have the project of the job
    except Rejected:
        raise
    except Exception as bug:  # as in `apply`: a request that could crash one master would crash each leader in turn
        raise Internal(f"{type(command).__name__}: {type(bug).__name__}: {bug}") from bug


def has_expired(job_id: str, consequence: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"job {job_id} has expired on the masters (see the option `keep`), and the metadata database has no "
        f"results or steps, so {consequence}"
    )
