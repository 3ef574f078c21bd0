"""Checkpoint requests on the leader. The log orders all writes; see `sched.apply.checkpoints`."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.parts import in_parts
from tiflow.errors import FailedPrecondition, InvalidArgument, NoSpace, NotFound, Throttled, Unavailable
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.mirror import Mirror
from tiflow.master.archive.values import Values
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.queries import History
from tiflow.sched.apply.checkpoints import COPIED, GROUP_SEPARATOR, has_inherited, replaced
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import WriteCheckpoints
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job, Saved
from tiflow.sched.state.quota import QuotaExceeded
from tiflow.views.records import Checkpoint

VALUE_BYTES_MAX = 4 << 20
QUEUE_BYTES_MAX = 64 << 20  #: maximum size of all values that wait to be written
PAGE_MAX = 1_000
ATTEMPT_MAX = 2**31 - 1  #: the largest that a database can store
NAME = re.compile(r"[!-~]{0,255}")
KEY = re.compile(r"[!-~]{1,255}")
#: A value is stored in the log, and so in memory, if it stays within three limits: on its own size, on the total for
#: its job, and on the total for all jobs. Otherwise it is stored in a file.
INLINE_BYTES_MAX, JOB_INLINE_BYTES_MAX, ALL_INLINE_BYTES_MAX = 64 << 10, 16 << 20, 64 << 20
#: A job that writes faster than this for more than BURST_S is slowed down.
PUTS_PER_S, INLINE_BYTES_PER_S, FILE_BYTES_PER_S, BURST_S = 5_000, 8 << 20, 200 << 20, 1.0
COMMAND_BYTES, COMMAND_PUTS = 1 << 20, 500
#: Concurrent small writes wait until the next multiple of this time, so that they share a log entry and its fsync.
#: gRPC accepts calls one by one, so each write would otherwise need a separate entry.
GROUP_S = 0.004


class ResolvedOwner(Struct, frozen=True):
    """The job master or worker that reads and writes checkpoints, after its job was found by uid."""

    uid: int  #: uid of the job
    name: str  #: name of the worker; "": the job master
    attempt: int  #: from 1; 0: read-only, does not fence other attempts


class ReplicatedCheckpoints:
    """Serves checkpoint requests during one term. `barrier` is Raft's read barrier. Methods need no time limit of
    their own: they end with the leadership."""

    def __init__(
        self,
        machine: Machine,
        proposer: Proposer,
        barrier: Callable[[], Awaitable[object]],
        copy: ArchiveCopy,
        values: Values,
        mirror: Mirror | None,
        term: int,
    ) -> None:
        self._machine = machine
        self._proposer = proposer
        self._barrier = barrier
        self._copy = copy
        self._values = values
        self._mirror = mirror
        self._term = term
        self._queued_bytes = 0
        self._inline_bytes = 0  #: in commands that are not applied yet
        #: by job uid: when the job's writes so far would finish at the maximum rate
        self._busy_until_s: dict[int, float] = {}

    async def put(self, holder: ResolvedOwner, key: str, value: bytes | None) -> None:
        """Write a checkpoint durably; `value` None deletes it. Raises FailedPrecondition if a later attempt has
        replaced this one."""
        size = check_write(holder, key, value, self._queued_bytes)
        holder = qualified(self._machine.state, holder)
        self._queued_bytes += size
        try:
            await self.inherit(self._job(holder))
            await self._limit_rate(holder.uid, size)
            if size <= INLINE_BYTES_MAX and self._queued_bytes > size:
                await asyncio.sleep(-asyncio.get_running_loop().time() % GROUP_S)
            puts = () if value is None else (Saved(key, size, holder.attempt, self._proposer.wall_ms(), value),)
            await self.write(WriteCheckpoints(holder.uid, holder.name, holder.attempt, puts, () if puts else (key,)))
        finally:
            self._queued_bytes -= size

    async def get(self, holder: ResolvedOwner, key: str) -> Checkpoint | None:
        """Return a checkpoint, or None. Raises FailedPrecondition if a later attempt has replaced this one."""
        check_key(key)
        await self._begin_read(holder)
        saved = (await self._saved(holder.uid, key)).get(key)
        if mirror := await self._mirror_if_expired(holder.uid):
            saved = next(iter(await mirror.read(partial(History.checkpoints, uid=holder.uid, key=key))), None)
        if saved is None:
            return None
        value = await self._values.read(saved.file) if saved.file else saved.value
        return Checkpoint(key, value, saved.size, saved.attempt, saved.at_ms)

    async def list(self, holder: ResolvedOwner, prefix: str, after: str, limit: int) -> Sequence[Checkpoint]:
        """Return checkpoints without their values, ordered by key."""
        await self._begin_read(holder)
        saved = await self._saved(holder.uid)
        limit = min(limit or 100, PAGE_MAX)
        if mirror := await self._mirror_if_expired(holder.uid):
            infos = await mirror.read(partial(History.checkpoint_infos, uid=holder.uid))
            return [info for info in infos if info.key > after and info.key.startswith(prefix)][:limit]
        keys = sorted(key for key in saved if key > after and key.startswith(prefix))[:limit]
        return [Checkpoint(key, b"", saved[key].size, saved[key].attempt, saved[key].at_ms) for key in keys]

    async def inherit(self, job: Job) -> None:
        """Copy the checkpoints of the job that this one continues, unless that was done before."""
        if has_inherited(self._machine.state, job):
            return
        saved = tuple((await self._saved(job.from_uid)).values())
        if await self._is_on_masters(job.from_uid):
            for part in in_parts(saved, lambda one: len(one.value), COMMAND_BYTES, COMMAND_PUTS):
                await self.write(WriteCheckpoints(job.uid, COPIED, 0, tuple(part)))
        elif not await self._inherit_from_mirror(job):
            if has_inherited(self._machine.state, job):  # by another request
                return
            raise FailedPrecondition("the job to continue from was deleted before its checkpoints were copied")
        await self.write(WriteCheckpoints(job.uid, COPIED, 1))

    async def _inherit_from_mirror(self, job: Job) -> bool:
        """Copy the checkpoints of an expired job. Return False if the mirror does not have that job."""
        mirror = await self._mirror_if_expired(job.from_uid)
        if mirror is None:
            return False
        after_key = ""
        while page := await mirror.read(partial(History.checkpoint_page, uid=job.from_uid, after_key=after_key)):
            await self.write(WriteCheckpoints(job.uid, COPIED, 0, tuple(page)))
            after_key = page[-1].key
        # this check comes last, because a deletion would end the pages early
        return bool(await mirror.read(partial(History.ended_revisions, uids=[job.from_uid])))

    async def _is_on_masters(self, uid: int) -> bool:
        state = self._machine.state
        if uid in state.job_ids or not state.archived:
            return uid in state.job_ids
        return uid in await self._copy.read(lambda file: file.history.archived_revisions([uid]))

    async def _mirror_if_expired(self, uid: int) -> Mirror | None:
        """Return the mirror if the job can only be there. Call this after a read, since the job may expire."""
        if self._mirror is None or await self._is_on_masters(uid) or uid in self._machine.state.deleted:
            return None
        return self._mirror

    async def write(self, command: WriteCheckpoints) -> None:
        """Propose a command, with files in place of the values that do not fit into the log."""
        puts, files, inline = [], [], 0
        try:
            async with AsyncExitStack() as stack:
                for saved in command.puts:
                    if self._fits(command.uid, saved):
                        inline += len(saved.value)
                        self._inline_bytes += len(saved.value)
                        puts.append(saved)
                    else:
                        files.append(
                            await stack.enter_async_context(self._values.replicated(self._term, saved.value))
                        )
                        puts.append(replace(saved, value=b"", file=files[-1]))
                files_from = self._values.files_from(self._term, files)
                await self._proposer.propose(replace(command, puts=tuple(puts), files_from=files_from), self._term)
        except QuotaExceeded as error:
            raise NoSpace(str(error)) from None  # callers wait, as they do for a full disk
        finally:
            self._inline_bytes -= inline

    def _fits(self, uid: int, saved: Saved) -> bool:
        table = self._machine.state.checkpoints
        job = table.of(uid)
        more = len(saved.value) - (len(job.values[saved.key].value) if saved.key in job.values else 0)
        room = min(JOB_INLINE_BYTES_MAX - job.inline_bytes, ALL_INLINE_BYTES_MAX - table.inline_bytes)
        return len(saved.value) <= INLINE_BYTES_MAX and more <= max(0, room - self._inline_bytes)

    async def _limit_rate(self, uid: int, size: int) -> None:
        now_s, busy = asyncio.get_running_loop().time(), self._busy_until_s
        while (wait_s := busy.get(uid, now_s) - now_s - BURST_S) > 0:
            await asyncio.sleep(wait_s + BURST_S / 100)
            now_s = asyncio.get_running_loop().time()
        bytes_per_s = INLINE_BYTES_PER_S if size <= INLINE_BYTES_MAX else FILE_BYTES_PER_S
        cost_s = max(1 / PUTS_PER_S, size / bytes_per_s)
        busy[uid] = max(now_s, busy.pop(uid, now_s)) + cost_s
        oldest = next(iter(busy))
        if busy[oldest] < now_s:
            del busy[oldest]

    async def _begin_read(self, holder: ResolvedOwner) -> None:
        """Fence earlier attempts, and wait until the state is current. For attempt 0 the caller has waited."""
        holder = qualified(self._machine.state, holder)
        if not holder.attempt:
            return
        await self.inherit(self._job(holder))
        if self._machine.state.checkpoints.of(holder.uid).fences.get(holder.name) == holder.attempt:
            await self._barrier()
        else:
            await self.write(WriteCheckpoints(holder.uid, holder.name, holder.attempt))
        self._job(holder)

    def _job(self, holder: ResolvedOwner) -> Job:
        """Return the job of a holder. Raises NotFound, and FailedPrecondition if its attempt was replaced."""
        state = self._machine.state
        job = state.job_of(holder.uid)
        if job is None:
            raise NotFound(f"job with uid {holder.uid} not found: it was deleted or archived")
        current = state.checkpoints.of(holder.uid).fences.get(holder.name, 0)
        if current > holder.attempt:
            raise replaced(holder.name, holder.attempt, current)
        return job

    async def _saved(self, uid: int, key: str | None = None) -> Mapping[str, Saved]:
        """Return the checkpoints of a job, at least the one with `key`."""
        state = self._machine.state
        saved = state.checkpoints.of(uid).values
        if uid not in state.job_ids and state.archived:
            archived = await self._copy.read(lambda file: file.history.checkpoints(uid, key))
            saved = {one.key: one for one in archived} | saved
        return saved


def check_write(holder: ResolvedOwner, key: str, value: bytes | None, queued_bytes: int) -> int:
    """Return the size of the value. Raises InvalidArgument, Throttled."""
    check_key(key)
    if holder.attempt < 1:
        raise InvalidArgument("attempt = 0: must be at least 1 to write checkpoints")
    size = len(value or b"")
    if size > VALUE_BYTES_MAX:
        raise InvalidArgument(f"value: must have at most {VALUE_BYTES_MAX} bytes, got {size}")
    if queued_bytes + size > QUEUE_BYTES_MAX:
        raise Throttled(f"{QUEUE_BYTES_MAX >> 20} MiB of checkpoints are waiting to be written; try again")
    return size


def check_key(key: str) -> None:
    if not KEY.fullmatch(key):
        raise InvalidArgument(f"key {key[:40]!r}: must have 1 to 255 printable ASCII characters without spaces")


def qualified(state: State, holder: ResolvedOwner) -> ResolvedOwner:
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
    return ResolvedOwner(holder.uid, f"{holder.name}{GROUP_SEPARATOR}{group.position}", holder.attempt)
