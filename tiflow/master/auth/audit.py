"""The audit log of a master. Calls never wait for it: lines are queued, and written by a thread."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import grpc
import structlog
from msgspec.structs import replace

from tiflow.errors import NotFound, Unavailable
from tiflow.master.auth.audit_files import AuditFiles, QueuedLine
from tiflow.rpc import api
from tiflow.rpc.status import from_rpc_error
from tiflow.rpc.to_peers import Channels
from tiflow.security.audit import LOST, STARTED, STOPPED, UNKNOWN
from tiflow.security.principal import MASTER, STRANGER, Caller, Principal

GATHER_S = 0.05  #: lines that arrive within this time share a write
SYNC_S = 5.0  #: minimum interval between disk flushes, because they delay the flushes of the Raft log
WINDOW_S = 60.0  #: identical lines within this time are counted instead of repeated
KINDS_MAX = 10_000  #: different lines that are counted in a window
#: Distinct failures per window, for all strangers together and for one caller. Further failures lose their details.
FAILURES_MAX, FAILURES_PER_CALLER_MAX = 2_000, 200
QUEUE_MAX = 20_000
RETRY_S = 1.0
PART_BYTES = 256 << 10
READ_S_MAX = 600.0

log = structlog.get_logger()


class AuditLog:
    """`position` returns the wall clock in milliseconds and the revision of the state."""

    def __init__(self, name: str, files: AuditFiles, position: Callable[[], tuple[int, int]]) -> None:
        self._own = Principal(MASTER, name)
        self._files = files
        self._position = position
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="audit")
        self._queue: list[QueuedLine] = []
        self._lost = 0
        self._repeats: dict[QueuedLine, int] = {}
        self._failures: Counter[tuple[str, str]] = Counter()
        self._queued = asyncio.Event()
        self._writing = asyncio.Lock()

    def record(
        self,
        principal: Principal,
        peer: str,
        method: str,
        outcome: str,
        subject: str = "",
        project: str = "",
        *,
        repeats: bool = False,
    ) -> None:
        """Add a line. `outcome` is the name of a gRPC status. A failure, or a call with `repeats`, is written only
        once per window; a later line gives the number of repetitions."""
        entry = QueuedLine(principal, peer, method[:256], outcome, subject[:256], project[:256])
        has_failed = outcome not in ("OK", UNKNOWN)
        if has_failed and entry not in self._repeats:
            entry = self._bounded(entry)
        if entry in self._repeats:
            self._repeats[entry] += 1
            return
        if has_failed or (repeats and len(self._repeats) < KINDS_MAX):
            self._repeats[entry] = 0
        self._add(entry)

    async def run(self) -> None:
        """Write until canceled."""
        self._add(QueuedLine(self._own, "", STARTED, "OK"))
        window_s = synced_s = time.monotonic()
        is_synced = True
        try:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(SYNC_S):
                        await self._queued.wait()
                await asyncio.sleep(GATHER_S)
                now_s = time.monotonic()
                if now_s - window_s >= WINDOW_S:
                    window_s = now_s
                    self._end_window()
                if self._queue or not is_synced:
                    is_synced = now_s - synced_s >= SYNC_S
                    synced_s = now_s if is_synced else synced_s
                    await self._write(syncs=is_synced)
        finally:
            self._end_window()
            self._add(QueuedLine(self._own, "", STOPPED, "OK"))
            with suppress(TimeoutError):
                async with asyncio.timeout(SYNC_S):
                    await self._write(syncs=True)

    async def read(self, since_ms: int) -> AsyncIterator[api.AuditPart]:
        """Yield all lines up to now, starting at or before `since_ms`. Raises Unavailable."""
        self._end_window()
        await self._write(syncs=False)
        run = partial(asyncio.get_running_loop().run_in_executor, self._thread)
        try:
            head, files = await run(lambda: (self._files.head, self._files.open_all(since_ms)))
            with ExitStack() as stack:
                for file, _ in files:
                    stack.enter_context(file)
                yield api.AuditPart(b"", head)
                for file, left in files:
                    while data := await run(file.read, min(left, PART_BYTES)):
                        left -= len(data)
                        yield api.AuditPart(data)
        except OSError as error:
            raise Unavailable(f"cannot read the audit log of {self._own.name}: {error}") from None

    def _bounded(self, entry: QueuedLine) -> QueuedLine:
        """Return the failure, or a summary if there are too many, so that a flood cannot rotate the log away."""
        who, is_stranger = entry.principal, entry.principal is STRANGER
        source = who.name, entry.peer if is_stranger else ""
        if is_stranger and self._failures["", "*"] >= FAILURES_MAX:
            return QueuedLine(STRANGER, "*", "*", entry.outcome)
        if self._failures[source] >= FAILURES_PER_CALLER_MAX:
            return QueuedLine(who, entry.peer, "*" if is_stranger else entry.method, entry.outcome, "*")
        self._failures[source] += 1
        if is_stranger:
            self._failures["", "*"] += 1
        return entry

    def _add(self, entry: QueuedLine) -> None:
        if len(self._queue) >= QUEUE_MAX:
            self._lost += entry.count
            return
        at_ms, revision = self._position()
        self._queue.append(replace(entry, at_ms=at_ms, revision=revision))
        self._queued.set()

    def _end_window(self) -> None:
        repeats, self._repeats, self._failures = self._repeats, {}, Counter()
        for entry, count in repeats.items():
            if count:
                self._add(replace(entry, count=count))

    async def _write(self, *, syncs: bool) -> None:
        await asyncio.shield(self._write_queue(syncs))  # a canceled caller must not leave written lines in the queue

    async def _write_queue(self, syncs: bool) -> None:
        async with self._writing:
            self._queued.clear()
            entries = self._queue.copy()
            try:
                append = partial(self._files.append, entries, syncs=syncs)
                await asyncio.get_running_loop().run_in_executor(self._thread, append)
            except OSError as error:
                log.error("audit_log_not_written", throttle="audit", reason=str(error), waiting=len(entries))
                await asyncio.sleep(RETRY_S)
                return
            del self._queue[: len(entries)]
            if lost := self._lost:
                self._lost = 0
                self._add(QueuedLine(self._own, "", LOST, "OK", count=lost))


class AuditService:
    """`address` is this master's address, and `masters` lists the addresses of all masters."""

    def __init__(self, audit: AuditLog, address: str, masters: Collection[str], channels: Channels) -> None:
        self._audit = audit
        self._address = address
        self._masters = masters
        self._channels = channels

    async def read_audit(self, request: api.ReadAudit, caller: Caller) -> AsyncIterator[api.AuditPart]:
        address = request.master or self._address
        if address == self._address:
            parts = self._audit.read(request.since_ms)
        elif address in self._masters:
            parts = self._channels.stream(address, replace(request, master=""), timeout_s=READ_S_MAX)
        else:
            raise NotFound(f"master {address[:128]} not found; use an address from `tiflow raft status`")
        try:
            async for part in parts:
                yield part
        except grpc.RpcError as failure:
            raise Unavailable(f"master {address}: {from_rpc_error(failure, write=False)}") from None
