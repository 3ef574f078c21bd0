"""Keeps this master's copy of the archive complete: from its own log, or else from another master."""

import asyncio
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from time import perf_counter, sleep
from typing import TypeVar

import structlog

from tiflow.daemon.pacing import SLICE_S, starvation
from tiflow.daemon.tasks import at_most
from tiflow.daemon.threads import BoundedThreads
from tiflow.errors import Unavailable
from tiflow.master.archive.peers import ArchiveReply, Peers
from tiflow.master.archive.rows import RecordPacker
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.meta.archive_file import ArchiveFile, ArchivePage, Extent, is_damage
from tiflow.meta.job_records import PAGE_BYTES, PAGE_JOBS
from tiflow.meta.sql import reason
from tiflow.raft.api import ExternalState
from tiflow.sched.entries import UnreadableEntry, cluster_of
from tiflow.sched.machine import Applied, ArchiveUpdate

RETRY_S = 0.5
WAIT_S = 4.0  #: time for which a read waits for the changes that were applied before it
#: How many changes are buffered while the disk is failing. Further changes are fetched again later. A leader stops
#: adding changes long before this limit, so some master always has them.
QUEUE_MAX = 100_000
#: A transaction costs as much as writing dozens of jobs, so changes are batched for this long. The batch is written
#: sooner if it reaches this size, contains a deletion, or a reader needs it. Until then, the changes are in the log.
COLLECT_S, COLLECT_MAX = 1.0, 500
#: Packing a batch in one piece keeps the interpreter's lock from the event loop, and delays each start in that time.
#: So the thread rests between slices, unless a request waits for the batch, or the batch has taken PACED_S_MAX.
PACK_REST_S, PACED_S_MAX = 0.008, 0.5
#: How many changes may wait for the leader's disk. Every read of the archive also waits for these changes.
BEHIND_MAX = 1_000
#: While old jobs are added to the search index, the copy rests this many times as long as a slice has taken.
INDEX_REST = 3
INDEX_RETRY_S = 60.0

T = TypeVar("T")
log = structlog.get_logger()


class ArchiveCopy(ExternalState):
    """This master's copy of the archive, which `run` keeps up to date. Use it only in the event loop's thread."""

    def __init__(self, file: ArchiveFile, machine: ReplicaMachine, peers: Peers) -> None:
        self.error = ""  #: why the copy is not advancing
        self.note = ""  #: what was lost
        self.noted_at_ms = 0
        self._file = file
        self._extent = Extent()
        self._machine = machine
        self.peers = peers
        self._queue: deque[ArchiveUpdate] = deque()
        self._required = 0
        self._awaited = 0  #: the highest position for which a request has waited
        self._index_at_s = 0.0
        self._is_open = self._is_damaged = False
        self._generation = 0  #: number of files that were set aside
        self._work, self._advanced = asyncio.Event(), asyncio.Event()
        self._hurry = asyncio.Event()  #: ends the wait of COLLECT_S
        self._reading = BoundedThreads(2)
        machine.cluster_listeners.append(self._follow)

    @property
    def position(self) -> int:
        """The number of the last change on disk."""
        return self._extent.position

    @property
    def _applied(self) -> int:
        """The number of the last change to the archive that this master has applied from the log."""
        return self._machine.state.cluster_row.archive_changes

    @property
    def size_bytes(self) -> int:
        """The approximate size of the archived jobs."""
        return self._extent.size_bytes

    @property
    def lost_at_ms(self) -> int:
        """The time up to which ended jobs may be missing because no master had them; 0 if none were lost."""
        return self._extent.lost_at_ms

    @property
    def behind(self) -> int:
        """The number of known changes to the archive that this copy has not written to disk yet."""
        return max(0, self._applied - self.position, self._required - self.position)

    @property
    def missing(self) -> int:
        """The number of changes that this copy lacks; 0 if only a few from its own log wait to be written."""
        if not self.error and self.behind <= len(self._queue) < COLLECT_MAX:
            return 0
        return self.behind

    def has_room(self) -> bool:
        """Whether the leader may move more jobs to the archive."""
        if starvation and self.behind:  # it takes one batch at a time, or reads would wait for minutes
            self._hurry.set()
            return False
        return not self.error and self.behind <= BEHIND_MAX

    def needed(self, snapshot: bytes | None) -> int:
        if snapshot is None:
            return self._applied
        try:
            return cluster_of(snapshot).archive_changes
        except UnreadableEntry:
            return 0  # `ReplicaMachine.restore` reports it

    def require(self, number: int) -> bool:
        if number > self._required:
            self._required = number
            self._work.set()
            self._hurry.set()
        return self.position >= number

    def _discard(self, generation: int) -> None:
        """Replace the file with another master's archive, unless a replacement has already begun."""
        if generation != self._generation:
            return
        self._is_damaged, self._is_open, self._extent = True, False, Extent()
        self._generation += 1
        self._work.set()
        self._hurry.set()

    async def read(
        self, work: Callable[[ArchiveFile], T], position: int | None = None, *, is_urgent: bool = True
    ) -> T:
        """Run a query in a thread, once the copy has reached `position` or the current state. Raises Unavailable.

        A query that is not urgent may wait PACED_S_MAX longer."""
        position = self._applied if position is None else position
        if is_urgent:
            self._awaited = max(self._awaited, position)
        try:
            async with asyncio.timeout(WAIT_S):
                while self.position < position or not self._is_open:
                    self._hurry.set()
                    await self._advanced.wait()
        except TimeoutError:
            raise Unavailable(f"the archive of this master is not complete yet: {self.error or 'wait'}") from None
        generation = self._generation
        try:
            found = await self._reading.run(lambda: work(self._file))
        except (sqlite3.Error, Unavailable) as error:
            # a single master keeps what it can still read
            if (is_damage(error) or is_damage(error.__cause__)) and self.peers.addresses:
                self._discard(generation)
            raise Unavailable(f"{self._file.path}: {reason(error)}") from None
        if generation != self._generation:
            raise Unavailable("the archive of this master is being replaced")
        return found

    async def answer(self, after: int) -> ArchiveReply:
        """Return the next page of archive changes for a master that is catching up. Raises Unavailable."""
        if not self._is_open:
            raise Unavailable(f"the archive is not open: {self.error or 'this master is starting'}")
        until = self.position
        if until <= after:
            return ArchiveReply(ArchivePage(until, until), self._gap_end() > until)
        return ArchiveReply(await self.read(lambda file: file.read(after, until).for_sending(), until), lacks=False)

    async def run(self) -> None:
        """Write and fetch changes until canceled."""
        while True:
            self._work.clear()
            self._hurry.clear()
            generation = self._generation
            try:
                extent = await self._step()
            except Exception as error:  # noqa: BLE001  the log keeps the changes, and scheduling continues
                text = reason(error)
                if text != self.error:
                    log.warning("archive_delayed", throttle="archive", file=str(self._file.path), reason=text)
                self.error, self._is_open = text, self._is_open and isinstance(error, Unavailable)
                if is_damage(error):
                    self._discard(generation)
                await asyncio.sleep(RETRY_S)
                continue
            self.error = ""
            if extent is None:
                await self._index_until_work()
                await self._work.wait()
                async with at_most(COLLECT_S):
                    await self._hurry.wait()
            elif generation == self._generation:
                self._extent, self._is_open = extent, True
                advanced, self._advanced = self._advanced, asyncio.Event()
                advanced.set()

    async def _index_until_work(self) -> None:
        """Complete the search index and the ranks while there are no changes to write. Until then, searches are
        slower, and no job expires early."""
        loop, file = asyncio.get_running_loop(), self._file
        while self.position and not (file.history.is_indexed and file.is_ranked) and not self._work.is_set():
            if loop.time() >= self._index_at_s:
                self._index_at_s = await self._index_slice() + loop.time()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._index_at_s):
                    await self._work.wait()

    async def _index_slice(self) -> float:
        """Add some old jobs to the search index. Return how many seconds to pause before the next slice."""
        began_s = asyncio.get_running_loop().time()
        try:
            await asyncio.to_thread(self._file.index_old_jobs)
        except (sqlite3.Error, OSError) as error:  # for example a full disk, which must not stop the reads
            log.warning("archive_index_delayed", throttle="index", file=str(self._file.path), reason=reason(error))
            return INDEX_RETRY_S
        return INDEX_REST * (asyncio.get_running_loop().time() - began_s)

    def _follow(self, applied: Applied) -> None:
        if not applied.archive:
            return
        if len(self._queue) >= QUEUE_MAX and self.error:
            self._queue.clear()
        self._queue += applied.archive
        self._work.set()
        if len(self._queue) >= COLLECT_MAX or any(update.change.action == "delete" for update in applied.archive):
            self._hurry.set()

    def _gap_end(self) -> int:
        """Return the number of the last archive change to fetch from another master, or at most `position` if no
        change is missing. This also drops the queued changes that are no longer needed."""
        # Up to its horizon, the source of a copy lists no removals. A job from the own log would never be removed.
        last_unwanted = max(self.position, self._extent.horizon)
        while self._is_open and self._queue and self._queue[0].change.number <= last_unwanted:
            self._queue.popleft()
        return self._queue[0].change.number - 1 if self._queue else self.position + self.behind

    async def _step(self) -> Extent | None:
        """Open the archive file or write its next changes. Return its new extent, or None if nothing was done."""
        if self._is_damaged:
            log.error("archive_set_aside", file=f"{self._file.path}.damaged", action="fetching it from other masters")
            await asyncio.to_thread(self._file.set_aside)
            self._is_damaged = False
        if not self._is_open:
            return await asyncio.to_thread(self._file.extent)
        end = self._gap_end()
        if end > self.position:
            generation, extent = self._generation, self._extent
            page = await self._fetch(end)
            if not extent.can_take(page):
                self._discard(generation)
                return None
            return await asyncio.to_thread(self._file.write, page)
        updates = list(islice(self._queue, PAGE_JOBS))
        if not updates:
            return None
        after, began_s = self.position, perf_counter()
        extent = await asyncio.to_thread(lambda: self._file.write(page_of(after, self._paced(updates))))
        if starvation:
            await asyncio.sleep(starvation.rest_s(perf_counter() - began_s))
        return extent

    def _paced(self, updates: Iterable[ArchiveUpdate]) -> Iterator[ArchiveUpdate]:
        """Yield updates to the thread that packs them. Stop early if this process is short of CPU time."""
        began_s = rested_s = perf_counter()
        for update in updates:
            yield update
            now_s = perf_counter()
            if starvation and now_s > began_s + starvation.LATE_S:
                return
            if rested_s + SLICE_S < now_s < began_s + PACED_S_MAX and self._may_rest():
                sleep(PACK_REST_S)
                rested_s = perf_counter()

    def _may_rest(self) -> bool:
        is_awaited = max(self._awaited, self._required) > self.position
        return not is_awaited and len(self._queue) < COLLECT_MAX and not starvation

    async def _fetch(self, end: int) -> ArchivePage:
        position, problems = self.position, []
        for address in self.peers.addresses:
            try:
                reply = await self.peers.read_archive(address, position)
            except Unavailable as error:
                problems.append(str(error))
                continue
            if reply.page.to > position:
                return reply.page
            if not reply.lacks or reply.page.to < position:
                problems.append(f"{address}: does not have it yet")
        if problems or end > self._applied:
            raise Unavailable(f"change {position + 1} must come from another master: {'; '.join(problems)}")
        # without this, the log could never be compacted again
        self.note = f"up to {end - position} archived jobs are lost: no master has them; a backup may have them"
        self.noted_at_ms = self._machine.state.clock.wall_ms
        log.error("archive_lost", file=str(self._file.path), reason=self.note)
        return ArchivePage(position, end, horizon=self._extent.horizon, lost_at_ms=self._machine.state.clock.wall_ms)


def page_of(after: int, updates: Iterable[ArchiveUpdate]) -> ArchivePage:
    """Pack consecutive changes to the archive into a page, until it is full or their numbers have a gap."""
    packer, changes, size_bytes = RecordPacker(), [], 0
    for number, update in enumerate(updates, after + 1):
        if update.change.number != number or size_bytes >= PAGE_BYTES:
            break
        record = packer.for_archive(update)
        changes.append((number, record))
        size_bytes += len(record.body)
    return ArchivePage(after, after + len(changes), tuple(changes))
