"""Checkpoint requests on the leader of masters that store the checkpoints themselves."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack

from msgspec.structs import replace

from tiflow.base.parts import in_parts
from tiflow.errors import FailedPrecondition, NotFound, Unavailable
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.database_checkpoints import check_key, check_write, qualified
from tiflow.master.archive.values import Values
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.checkpoints import PAGE_MAX, Holder
from tiflow.sched.apply.checkpoints import COPIED, replaced
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import WriteCheckpoints
from tiflow.sched.state.model import MASTERS, Job, Saved
from tiflow.spec.views import Checkpoint

#: A value is in the log, and so in memory, within these limits: its own size, that of such values of
#: its job, and of all jobs. Otherwise it is a file.
INLINE_BYTES_MAX, JOB_INLINE_BYTES_MAX, ALL_INLINE_BYTES_MAX = 64 << 10, 16 << 20, 64 << 20
#: A job that writes faster than this for more than BURST_S is slowed down.
PUTS_PER_S, INLINE_BYTES_PER_S, FILE_BYTES_PER_S, BURST_S = 5_000, 8 << 20, 200 << 20, 1.0
COMMAND_BYTES, COMMAND_PUTS = 1 << 20, 500
#: Concurrent small writes wait for a multiple of this time, so that they share an entry and its fsync. gRPC accepts
#: calls one by one, which would give each its own.
GROUP_S = 0.004


class ReplicatedCheckpoints:
    """Serves checkpoint requests during one term, like `CheckpointService`. `barrier` is that of Raft. Methods need
    no time limit of their own: they end with the leadership."""

    def __init__(
        self,
        machine: Machine,
        proposer: Proposer,
        barrier: Callable[[], Awaitable[object]],
        copy: ArchiveCopy,
        values: Values,
        term: int,
    ) -> None:
        self._machine = machine
        self._proposer = proposer
        self._barrier = barrier
        self._copy = copy
        self._values = values
        self._term = term
        self._queued_bytes = 0
        self._inline_bytes = 0  #: in commands that are not applied yet
        self._busy_until_s: dict[int, float] = {}  #: by job uid: when its writes so far would end at the highest rate

    async def put(self, holder: Holder, key: str, value: bytes | None, wait_s: float) -> None:
        """Write a checkpoint durably; `value` None deletes it. Raises FailedPrecondition if a later attempt has
        replaced this one."""
        size = check_write(holder, key, value, self._queued_bytes)
        holder = qualified(self._machine.state, holder)
        self._queued_bytes += size
        try:
            await self.inherit(self._job(holder), wait_s)
            await self._limit_rate(holder.uid, size)
            if size <= INLINE_BYTES_MAX and self._queued_bytes > size:
                await asyncio.sleep(-asyncio.get_running_loop().time() % GROUP_S)
            puts = () if value is None else (Saved(key, size, holder.attempt, self._proposer.wall_ms(), value),)
            await self.write(WriteCheckpoints(holder.uid, holder.name, holder.attempt, puts, () if puts else (key,)))
        finally:
            self._queued_bytes -= size

    async def get(self, holder: Holder, key: str, wait_s: float) -> Checkpoint | None:
        """Return a checkpoint, or None. Raises FailedPrecondition if a later attempt has replaced this one."""
        check_key(key)
        await self._begin_read(holder, wait_s)
        if (saved := (await self._saved(holder.uid, key)).get(key)) is None:
            return None
        value = await self._values.read(saved.file) if saved.file else saved.value
        return Checkpoint(key, value, saved.size, saved.attempt, saved.at_ms)

    async def list(self, holder: Holder, prefix: str, after: str, limit: int, wait_s: float) -> Sequence[Checkpoint]:
        """Return checkpoints without their values, ordered by key."""
        await self._begin_read(holder, wait_s)
        saved = await self._saved(holder.uid)
        keys = sorted(key for key in saved if key > after and key.startswith(prefix))[: min(limit or 100, PAGE_MAX)]
        return [Checkpoint(key, b"", saved[key].size, saved[key].attempt, saved[key].at_ms) for key in keys]

    async def inherit(self, job: Job, wait_s: float) -> None:
        """Copy the checkpoints of the job that this one continues, unless that was done before."""
        if not job.from_uid or job.has_inherited or COPIED in self._machine.state.checkpoints.of(job.uid).fences:
            return
        saved = tuple((await self._saved(job.from_uid)).values())
        if not await self._exists(job.from_uid):
            if COPIED in self._machine.state.checkpoints.of(job.uid).fences:  # by another request
                return
            raise FailedPrecondition("the job to continue from was deleted before its checkpoints were copied")
        for part in in_parts(saved, lambda one: len(one.value), COMMAND_BYTES, COMMAND_PUTS):
            await self.write(WriteCheckpoints(job.uid, COPIED, 0, tuple(part)))
        await self.write(WriteCheckpoints(job.uid, COPIED, 1))

    async def _exists(self, uid: int) -> bool:
        state = self._machine.state
        if uid in state.job_ids or not state.archived:
            return uid in state.job_ids
        return uid in await self._copy.read(lambda file: file.history.archived_revisions([uid]))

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
        cost_s = max(1 / PUTS_PER_S, size / (INLINE_BYTES_PER_S if size <= INLINE_BYTES_MAX else FILE_BYTES_PER_S))
        busy[uid] = max(now_s, busy.pop(uid, now_s)) + cost_s
        if busy[oldest := next(iter(busy))] < now_s:
            del busy[oldest]

    async def _begin_read(self, holder: Holder, wait_s: float) -> None:
        """Fence earlier attempts, and wait until the state is current. For attempt 0 the caller has waited."""
        holder = qualified(self._machine.state, holder)
        if not holder.attempt:
            return
        await self.inherit(self._job(holder), wait_s)
        if self._machine.state.checkpoints.of(holder.uid).fences.get(holder.name) == holder.attempt:
            await self._barrier()
        else:
            await self.write(WriteCheckpoints(holder.uid, holder.name, holder.attempt))
        self._job(holder)

    def _job(self, holder: Holder) -> Job:
        """Return the job of a holder. Raises NotFound, and FailedPrecondition if its attempt was replaced."""
        state = self._machine.state
        if (job := state.job_of(holder.uid)) is None:
            raise NotFound(f"job with uid {holder.uid} not found: it was deleted or archived")
        if (current := state.checkpoints.of(holder.uid).fences.get(holder.name, 0)) > holder.attempt:
            raise replaced(holder.name, holder.attempt, current)
        return job

    async def _saved(self, uid: int, key: str | None = None) -> Mapping[str, Saved]:
        """Return the checkpoints of a job, at least the one with `key`."""
        state = self._machine.state
        saved = state.checkpoints.of(uid).values
        if uid not in state.job_ids and state.archived:
            archived = await self._copy.read(lambda file: file.history.checkpoints(uid, key))
            saved = {one.key: one for one in archived} | saved
        if self._machine.state.storage.place != MASTERS:
            raise Unavailable("the checkpoints have been moved; try again")
        return saved
