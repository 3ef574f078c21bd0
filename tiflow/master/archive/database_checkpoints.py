"""Checkpoint requests on a leader with a database. Concurrent writes of many callers share one transaction."""

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar

import sqlalchemy as sa
import structlog
from msgspec import Struct

from tiflow.base.clock import Clock
from tiflow.daemon.threads import Threads
from tiflow.errors import InvalidArgument, NotFound, OutcomeUnknown, ResourceExhausted, TiflowError, Unavailable
from tiflow.framework.port import MASTER
from tiflow.meta.checkpoints import (
    KEYS_MAX,
    VALUE_BYTES_MAX,
    Checkpoints,
    DatabaseReverted,
    ForeignDatabase,
    Holder,
    Verdict,
    Write,
)
from tiflow.meta.projector import Projector
from tiflow.meta.records import Fence, packet_bytes
from tiflow.meta.tables import is_outage, reason
from tiflow.meta.writer import packet_max
from tiflow.sched.apply.checkpoints import GROUP_SEPARATOR
from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.members import members
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, Job
from tiflow.spec.model import MASTER_GROUP
from tiflow.spec.views import Checkpoint

ATTEMPT_MAX = 2**31 - 1  #: the largest that a database can store
BATCH_MAX = 500
BATCH_BYTES = 8 << 20
QUEUE_BYTES_MAX = 64 << 20  #: maximum size of all queued values
FENCES_MAX = 100_000  #: maximum number of entries in the caches of fences and of key counts
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.05, 1.0
#: threads for reads and fences, in addition to the writer's; a database that hangs can block only these
READ_THREADS_MAX = 2
WAIT_MAX_S = 60.0  #: maximum time that a caller waits, in seconds
PACKET_SMALL = 256 << 10  #: packets below this size are accepted by every server
TERM_ENDED = "this master is no longer the leader; try again"
NAME = re.compile(r"[!-~]{0,255}")
KEY = re.compile(r"[!-~]{1,255}")

T = TypeVar("T")
log = structlog.get_logger()


class _TermEnded(Unavailable):
    """The term of this leader has ended."""


class _WaitStatus(Struct):
    """The progress of a request."""

    reason: str = ""  #: the newest database error
    sent: bool = False  #: whether a write was sent, so that it may have taken effect


class _PendingWrite(Struct):
    write: Write
    done: "asyncio.Future[None]"
    status: _WaitStatus


class CheckpointService:
    """Serves checkpoint requests during one term.

    While the database is unavailable, methods wait for up to `wait_s` and then raise Unavailable (nothing was
    written) or OutcomeUnknown. Requests are served only after `raise_fences`, which the projector calls when it first
    contacts the database, and again if the database was reverted to an older state.
    """

    def __init__(self, engine: sa.Engine, cluster_id: str, machine: Machine, clock: Clock, term: int) -> None:
        self._engine = engine
        self._store = Checkpoints(engine, cluster_id, term)
        self._machine = machine
        self._clock = clock
        #: the highest revision at which the database was seen; None: not contacted yet
        self._floor: int | None = None
        self._fence_generation = 0
        self.projector: Projector | None = None  #: the projector of the same term
        #: the attempt to which this term has raised each fence, by (job uid, holder)
        self._raised: dict[tuple[int, str], int] = {}
        self._threads = Threads(READ_THREADS_MAX)
        self._keys: dict[int, int] = {}  #: upper bound of the number of keys, by job uid
        self._queue: deque[_PendingWrite] = deque()
        self._queued_bytes = 0
        self._work = asyncio.Event()
        self._term_ended = False

    async def raise_fences(self, revision: int) -> bool:
        """Raise the fences in the database, which is at `revision`. Return False if it has moved on. The attempts
        come from the replicated state for members of framework jobs, and from the requests that this leader has
        received for all others."""
        self._floor = None
        fences = living_fences(self._machine.state)
        for (uid, name), attempt in self._raised.items():
            if self._machine.state.job_of(uid) is not None:
                fences[uid, name] = max(attempt, fences.get((uid, name), 0))
        rows = [Fence(uid, name, attempt) for (uid, name), attempt in fences.items()]
        if not await asyncio.to_thread(self._store.raise_fences, revision, rows):
            return False
        self._raised.clear()
        self._keys.clear()
        self._fence_generation += 1
        self._floor = revision
        return True

    def note_revision(self, revision: int) -> None:
        """Record that the database is at `revision`."""
        if self._floor is not None:
            self._floor = max(self._floor, revision)

    async def put(self, holder: Holder, key: str, value: bytes | None, wait_s: float) -> None:
        """Write a checkpoint durably; `value` None deletes it. Raises FailedPrecondition if a later attempt has
        replaced this one."""
        size = check_write(holder, key, value, self._queued_bytes)
        holder = qualified(self._machine.state, holder)
        self._queued_bytes += size
        try:
            await self._with_timeout(lambda status: self._put(holder, key, value, status), wait_s)
        finally:
            self._queued_bytes -= size

    async def get(self, holder: Holder, key: str, wait_s: float) -> Checkpoint | None:
        """Return a checkpoint, or None. Raises FailedPrecondition if a later attempt has replaced this one."""
        check_key(key)
        holder = qualified(self._machine.state, holder)

        async def work(status: _WaitStatus) -> Checkpoint | None:
            await self._raise_fence(holder, status)
            return await self._retry_while_unavailable(lambda floor: self._store.get(holder.uid, key, floor), status)

        return await self._with_timeout(work, wait_s)

    async def list(
        self, holder: Holder, prefix: str, after: str, limit: int, wait_s: float
    ) -> tuple[Checkpoint, ...]:
        """Return checkpoints without their values, ordered by key."""
        holder = qualified(self._machine.state, holder)

        async def work(status: _WaitStatus) -> tuple[Checkpoint, ...]:
            await self._raise_fence(holder, status)

            def page(floor: int) -> Sequence[Checkpoint]:
                return self._store.list(holder.uid, prefix=prefix, after=after, limit=limit or 100, floor=floor)

            return tuple(await self._retry_while_unavailable(page, status))

        return await self._with_timeout(work, wait_s)

    async def inherit(self, job: Job, wait_s: float) -> None:
        """Copy the checkpoints of the job that this one continues. The first request of each attempt does so, too,
        so no attempt can start without them."""
        await self._with_timeout(lambda status: self._inherit(job, status), wait_s)

    async def _inherit(self, job: Job, status: "_WaitStatus") -> None:
        if job.from_uid and not job.has_inherited:
            await self._retry_while_unavailable(lambda floor: self._store.copy(job.from_uid, job.uid, floor), status)

    async def run(self) -> None:
        """Write queued checkpoints in batches until canceled. Requests that are still waiting then fail."""
        batch: Sequence[_PendingWrite] = ()
        limit, pause_s = BATCH_MAX, 0.0
        try:
            while True:
                await self._work.wait()
                batch = self._next_batch(limit)
                if not batch:
                    self._work.clear()
                    continue
                verdicts: list[Verdict]
                try:
                    work = partial(self._store.write, [pending.write for pending in batch], self._checked_floor())
                    for pending in batch:
                        pending.status.sent = True
                    verdicts = await asyncio.to_thread(work)
                except ForeignDatabase as error:
                    verdicts = [error] * len(batch)
                except (sa.exc.SQLAlchemyError, Unavailable) as error:
                    self._record_error(error, *(pending.status for pending in batch))
                    if len(batch) == 1 and (refused := await self._rejection(batch[0].write, error)) is not None:
                        _settle(batch[0].done, refused)
                        continue
                    # the server may reject a single write: smaller batches isolate it
                    limit, pause_s = max(1, len(batch) // 2), min(max(pause_s * 2, BACKOFF_S_MIN), BACKOFF_S_MAX)
                    if len(batch) == 1:  # let the other writes go first
                        self._queue.extend(batch)
                    else:
                        self._queue.extendleft(reversed(batch))
                    await asyncio.sleep(pause_s)
                    continue
                limit, pause_s = min(BATCH_MAX, limit * 2), 0.0
                for pending, verdict in zip(batch, verdicts, strict=True):
                    _settle(pending.done, verdict)
                batch = ()
        finally:
            self._term_ended = True
            for pending in (*batch, *self._queue):
                _settle(pending.done, OutcomeUnknown(TERM_ENDED) if pending.status.sent else Unavailable(TERM_ENDED))
            self._queue.clear()

    async def _put(self, holder: Holder, key: str, value: bytes | None, status: "_WaitStatus") -> None:
        await self._raise_fence(holder, status)
        if value is not None:
            await self._reserve_key(holder.uid, status)
        if self._term_ended:
            raise _TermEnded(TERM_ENDED)
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(_PendingWrite(Write(holder, key, value, self._clock.now_ms()), done, status))
        self._work.set()
        await done

    async def _reserve_key(self, uid: int, status: "_WaitStatus") -> None:
        """Reserve one more key for a job. The keys are counted only when their upper bound reaches the limit."""
        if self._keys.get(uid, KEYS_MAX) >= KEYS_MAX:
            counted = await self._retry_while_unavailable(lambda floor: self._store.count(uid, floor), status)
            if counted >= KEYS_MAX:
                raise ResourceExhausted(f"a job can have at most {KEYS_MAX} checkpoints; delete some")
            if len(self._keys) >= FENCES_MAX:
                del self._keys[next(iter(self._keys))]
            self._keys[uid] = counted
        self._keys[uid] += 1

    async def _rejection(self, write: Write, error: Exception) -> InvalidArgument | None:
        """Return an error if the server will always reject the write because of its size."""
        packet = packet_bytes(write.value or b"")
        if packet < PACKET_SMALL or is_outage(error):
            return None
        try:
            if packet <= (limit := await asyncio.to_thread(packet_max, self._engine)):
                return None
        except sa.exc.SQLAlchemyError:
            return None
        return InvalidArgument(
            f"value: needs a packet of {packet} bytes, and the metadata database's max_allowed_packet is {limit}; "
            "raise it to 16 MiB or more"
        )

    def _next_batch(self, limit: int) -> "Sequence[_PendingWrite]":
        batch: deque[_PendingWrite] = deque()
        size = 0
        while self._queue and len(batch) < limit and size < BATCH_BYTES:
            pending = self._queue.popleft()
            if not pending.done.done():  # skip it if its caller has given up
                batch.append(pending)
                size += len(pending.write.value or b"")
        return batch

    async def _raise_fence(self, holder: Holder, status: "_WaitStatus") -> None:
        """Raise the fence of the holder, unless this term has already done so."""
        if holder.attempt == 0 or self._raised.get(_fence_key(holder)) == holder.attempt:
            return
        if (job := self._machine.state.job_of(holder.uid)) is None:
            raise NotFound(f"job with uid {holder.uid} not found: it was deleted")
        generation = -1
        while generation != self._fence_generation:  # repeat if the database was reverted in the meantime
            generation = self._fence_generation
            await self._inherit(job, status)
            await self._retry_while_unavailable(lambda floor: self._store.raise_fence(holder, floor), status)
        if len(self._raised) >= FENCES_MAX:
            del self._raised[next(iter(self._raised))]
        self._raised[_fence_key(holder)] = holder.attempt

    async def _retry_while_unavailable(self, work: Callable[[int], T], status: "_WaitStatus") -> T:
        """Run `work` with the current floor in a thread, and retry while the database is unavailable."""
        pause_s = BACKOFF_S_MIN
        while True:
            try:
                return await self._threads.run(partial(work, self._checked_floor()))
            except (ForeignDatabase, _TermEnded):
                raise
            except (sa.exc.SQLAlchemyError, Unavailable) as error:
                self._record_error(error, status)
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, BACKOFF_S_MAX)

    def _checked_floor(self) -> int:
        if self._term_ended:
            raise _TermEnded(TERM_ENDED)
        if self._floor is None:
            why = self.projector.last_error if self.projector is not None else None
            raise Unavailable(why or "the database has not been contacted yet")
        return self._floor

    def _record_error(self, error: Exception, *waiting: "_WaitStatus") -> None:
        log.debug("checkpoints_delayed", reason=reason(error))
        for status in waiting:
            status.reason = reason(error)
        if isinstance(error, DatabaseReverted) and self.projector is not None:
            self.projector.check_now()

    @staticmethod
    async def _with_timeout(work: "Callable[[_WaitStatus], Awaitable[T]]", wait_s: float) -> T:
        status = _WaitStatus()
        try:
            async with asyncio.timeout(min(wait_s, WAIT_MAX_S)):
                return await work(status)
        except TimeoutError:
            text = f"the metadata database did not answer within {min(wait_s, WAIT_MAX_S):.1f} s"
            text += f": {status.reason}" if status.reason else ""
            error: TiflowError = OutcomeUnknown(text) if status.sent else Unavailable(text)
            raise error from None


def check_write(holder: Holder, key: str, value: bytes | None, queued_bytes: int) -> int:
    """Return the size of the value. Raises InvalidArgument, ResourceExhausted."""
    check_key(key)
    if holder.attempt < 1:
        raise InvalidArgument("attempt = 0: must be at least 1 to write checkpoints")
    size = len(value or b"")
    if size > VALUE_BYTES_MAX:
        raise InvalidArgument(f"value: must have at most {VALUE_BYTES_MAX} bytes, got {size}")
    if queued_bytes + size > QUEUE_BYTES_MAX:
        raise ResourceExhausted(f"{QUEUE_BYTES_MAX >> 20} MiB of checkpoints are waiting to be written; try again")
    return size


def qualified(state: State, holder: Holder) -> Holder:
    """Add the position of the worker's group to the holder's name. The name of a worker can be reused once it was
    forgotten. Attempts then start over, so each group needs its own fences."""
    if not NAME.fullmatch(holder.name):
        raise InvalidArgument("holder: must have at most 255 printable ASCII characters without spaces")
    if holder.attempt > ATTEMPT_MAX:
        raise InvalidArgument(f"attempt = {holder.attempt}: must be at most {ATTEMPT_MAX}")
    name, of_group, _ = holder.name.rpartition("/")
    if not holder.attempt or not of_group or holder.uid not in state.framework:
        return holder
    group = state.groups.get((holder.uid, name))
    if group is None:
        raise Unavailable(f"worker {holder.name} of the job with uid {holder.uid} not found")
    return Holder(holder.uid, f"{holder.name}{GROUP_SEPARATOR}{group.position}", holder.attempt)


def living_fences(state: State) -> dict[tuple[int, str], int]:
    """Return the current attempt of each running member of a framework job, by job uid and name. O(all their
    members)."""
    return {
        (uid, _name(state.groups[uid, member.group], member.index)): member.attempt
        for uid in state.framework
        for member in members(state, state.jobs[state.job_ids[uid]])
        if member.attempt
    }


def _name(group: Group, index: int) -> str:
    """Return the qualified name of a member; see `qualified`."""
    return MASTER if group.name == MASTER_GROUP else f"{group.name}/{index}{GROUP_SEPARATOR}{group.position}"


def _fence_key(holder: Holder) -> tuple[int, str]:
    return holder.uid, holder.name


def _settle(done: "asyncio.Future[None]", verdict: Verdict) -> None:
    if done.done():
        return
    if verdict is None:
        done.set_result(None)
    else:
        done.set_exception(verdict)


def check_key(key: str) -> None:
    if not KEY.fullmatch(key):
        raise InvalidArgument(f"key {key[:40]!r}: must have 1 to 255 printable ASCII characters without spaces")
