"""A holder's store, as seen from the event loop: which blobs are complete, and which are still arriving.

A store may have a million blobs, so only the disk knows them all. The memory holds the blobs that were used recently.
"""

import asyncio
import errno
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import islice
from typing import TypeVar

import structlog

from tiflow.base import terminal
from tiflow.base.files import sync_directory
from tiflow.daemon.eventloop import Wakeup
from tiflow.errors import InvalidArgument, NoSpace, NotFound, Unavailable
from tiflow.spec.data.blobs import PART_BYTES, BlobPart, Key
from tiflow.spec.model import Blob
from tiflow.store.files import BlobFiles, Damaged, Incoming, histories_in

T = TypeVar("T")

ABANDONED_S = 60.0  #: an incomplete blob is removed after this time without a write
IDLE_S = 3.0  #: replaces ABANDONED_S when the disk space is needed
EXPECTED_MAX = 10_000  #: per project; the oldest entries are dropped first
#: Incomplete blobs per project. The newest are dropped and begin again, because writers that take turns would
#: otherwise drop each other's blobs forever. Abandoned blobs count too, so the limit is far above ordinary use.
ARRIVALS_MAX = 2_000
DISTRUST_S = 10.0  #: minimum time between two checks that readers can request for one project
#: How many verified files are remembered at least. Files of LARGE_BYTES or more are always remembered, because
#: verifying them again takes long, and because a disk has room for only a few of them.
CHECKED_MIN, LARGE_BYTES = 5_000, 16 << 20
ANNOUNCED_MAX = 100  #: recently used blobs that are reported ahead of a listing

log = structlog.get_logger()


class DamagedBlob(InvalidArgument):
    """The received parts of a blob do not match its SHA-256."""


class _Arrival:
    def __init__(self, file: Incoming) -> None:
        self.file = file
        #: The bytes of the writes that have ended. `file.offset` reaches the blob's size before the blob is complete,
        #: so another writer of the same blob would find nothing left to write.
        self.offset = 0
        self.active_s = time.monotonic()

    def is_idle_for(self, seconds: float) -> bool:
        return time.monotonic() - self.active_s > seconds


class Listing:
    """One pass over all blobs of a store, for a leader that does not know them yet."""

    def __init__(self, keys: Iterator[Key]) -> None:
        self.keys = keys
        self.written: set[Key] = set()  #: the blobs that have arrived during the pass, which may or may not list them
        self.size_bytes = 0  #: the size of the store, as far as it is known


class Store:
    """The blobs of one holder, which error messages call `name`.

    Before the store refuses blobs, it asks `make_room` to remove other files until the blobs fit.

    Methods raise NoSpace if the disk is full, and Unavailable if the disk fails.
    """

    def __init__(
        self, name: str, files: BlobFiles, make_room: Callable[[int], Awaitable[None]] | None = None
    ) -> None:
        self.name = name
        self.history = ""  #: the history that the blobs belong to; "": the store is not open
        self.lineage: Sequence[str] = ()  #: see `join`
        self.is_empty = True  #: if true, the store has no blobs
        self.size_bytes = 0  #: the approximate size of the complete blobs; too low until the first listing has ended
        self.changed: dict[Key, bool] = {}  #: the blobs that must be reported to the leader, and whether each is here
        self.has_news = False  #: whether `changed` must be reported now, and not just with the next regular report
        self.listing: Listing | None = None
        self.on_change = Wakeup()
        self._files = files
        self._make_room = make_room
        self._expected: dict[str, dict[Key, None]] = {}  #: by project, oldest first. These blobs take no space yet
        self._arrivals: dict[Key, _Arrival] = {}  #: blobs that are partly received
        self._distrusted_s: dict[str, float] = {}  #: by project
        self._checked: dict[Key, int] = {}  #: the stamps of files whose content has been verified
        self._checked_max = 2 * CHECKED_MIN
        #: A check and a removal of one file exclude each other, so that a blob that a check has found is really here.
        #: These are the keys of the checks and the removals in progress.
        self._checking: list[set[Key]] = []
        self._removing: set[Key] = set()
        self._writes = 0  #: the number of blobs that have arrived
        self._hashing = [threading.Lock() for _ in range(16)]
        self._threads = ThreadPoolExecutor(4, thread_name_prefix="tiflow-blobs")
        #: One lock per project. It serializes changes to files, and is held until the thread that makes a change is
        #: done.
        self._locks: dict[str, asyncio.Lock] = {}

    def join(self, lineage: Sequence[str]) -> None:
        """Set the histories of the holder's cluster, oldest first. This takes effect with the next `open`."""
        if lineage != self.lineage:
            self.lineage = lineage
            self.on_change.set()

    @property
    def is_open(self) -> bool:
        """Whether the store serves the blobs of the most recently joined history."""
        return bool(self.lineage) and self.history == self.lineage[-1]

    async def open(self) -> None:
        """Switch to the blobs of the most recently joined history."""
        lineage = self.lineage
        if not lineage:
            raise Unavailable(f"{self.name} has not joined its cluster yet")
        async with AsyncExitStack() as stack:
            for lock in list(self._locks.values()):
                await stack.enter_async_context(lock)
            self.history, self.is_empty, self._expected, self._checked = "", True, {}, {}
            self.changed, self.has_news, self.listing, self.size_bytes = {}, False, None, 0
            await self._discard(list(self._arrivals))
            await self._run(lambda: self._files.open(lineage))
            histories = await self._run(lambda: histories_in(self._files.root)) - {lineage[-1]}
            self.is_empty = await self._run(self._files.is_empty)
            self.history = lineage[-1]
        if histories:
            log.warning("blobs_set_aside", histories=",".join(sorted(histories)), remedy="see the runbooks")

    async def histories_set_aside(self) -> set[str]:
        """Return the ids of the other histories that have blobs here.

        The result is empty while the store is not open, because it may not have inherited their blobs yet.
        """
        if not self.is_open:
            return set()
        return await asyncio.to_thread(histories_in, self._files.root) - {self.history}

    def directory(self, project: str) -> str:
        """See `BlobFiles.directory`."""
        return self._files.directory(project)

    def has(self, key: Key) -> bool:
        """Whether a blob is known to be here, because it has just arrived or `missing` has just found it."""
        return key in self._checked

    def offset(self, key: Key) -> int:
        """Return how many bytes of a blob are known to be here; see `has`."""
        arrival = self._arrivals.get(key)
        if key in self._checked:
            return key.blob.size_bytes
        return arrival.offset if arrival else 0

    def begin_listing(self) -> None:
        """Begin to list all blobs. Recently used blobs are the most likely to be needed, so they go first."""
        self.listing = Listing(self._files.scan())
        self.changed |= dict.fromkeys(list(self._checked)[-ANNOUNCED_MAX:], True)

    async def announce(self, keys: Sequence[Key]) -> None:
        """Let the next report say which of the blobs are here, and which are not."""
        with self._protecting(keys) as protected:
            found = await self._run(lambda: list(filter(self._files.has, protected)))
        # a blob may have arrived during the search
        self._note({key: self.has(key) or self.changed.get(key, False) for key in protected})
        self._note(dict.fromkeys(found, True))

    @contextmanager
    def _protecting(self, keys: Iterable[Key]) -> Iterator[set[Key]]:
        """Keep blobs from being removed within the block. Yield those that are neither arriving nor being removed."""
        protected = set(keys).difference(self._removing, self._arrivals)
        self._checking.append(protected)
        try:
            yield protected
        finally:
            self._checking.remove(protected)

    async def list_next(self, count: int) -> list[Key]:
        """Return the next `count` blobs of the listing. If there are fewer, the listing has ended."""
        listing = self.listing
        if listing is None:
            return []
        keys = await self._run(lambda: list(islice(listing.keys, count)))
        listing.size_bytes += sum(key.blob.size_bytes for key in keys if key not in listing.written)
        if len(keys) < count:
            self.listing, self.size_bytes = None, max(0, listing.size_bytes)
            await self._check_if_empty()
        return keys

    def take_changes(self, count: int) -> dict[Key, bool]:
        """Remove up to `count` items from `changed`, and return them."""
        taken = {key: self.changed.pop(key) for key in list(islice(self.changed, count))}
        self.has_news = bool(self.changed)
        return taken

    async def lacks_bytes(self, keys: Iterable[Key] = ()) -> int:
        """Return how much disk space must be freed for the blobs that are arriving and for `keys`."""
        room_bytes = await self._run(self._files.room_bytes)
        return max(0, self._bytes_to_come(keys) - room_bytes)

    def _bytes_to_come(self, keys: Iterable[Key]) -> int:
        return sum(key.blob.size_bytes - self.offset(key) for key in {*keys, *self._arrivals})

    async def missing(self, keys: Iterable[Key]) -> list[Key]:
        """Return the keys of the blobs that are missing from this store.

        A file is verified in full when it is first used after a start, and whenever it has changed.
        """
        keys = list(dict.fromkeys(keys))
        if self.is_empty or not keys:
            return keys
        known = set(filter(self.has, keys))
        with self._protecting(keys) as checking:
            failed = await self._run(lambda: self._check_all(checking))
        missing = [key for key in keys if key not in checking or (key in failed and not self.has(key))]
        self._forget_old_checks()

        damaged = [key for key in missing if failed.get(key) or (key in failed and key in known)]
        # The leader may believe that an absent blob is here. Usually the blob is just new, so there is no hurry.
        self.changed |= {key: False for key in missing if key in failed}
        for key in damaged:
            log.warning("blob_damaged", throttle="blob_damaged", path=self._files.path(key))
        await self.remove(damaged, self.has)  # a good copy may replace a file meanwhile
        return missing

    def is_unchanged(self, key: Key) -> bool:
        """Whether a blob is here, and its file has not changed since its last check. Blocks for one `stat`."""
        return key in self._checked and self._files.stamp(key) == self._checked.get(key)

    def _check_all(self, keys: Iterable[Key]) -> dict[Key, bool]:
        """Return the blobs that are not intact, and whether each has a file of the right size."""
        return {key: self._files.has(key) for key in keys if not self._check(key)}

    def _check(self, key: Key) -> bool:
        if self.is_unchanged(key):
            return True
        if key not in self._checked and not self._files.has(key):
            return False
        with self._hashing[int(key.blob.sha256[0], 16)]:  # many tasks may need the same file
            if (stamp := self._files.stamp(key)) != self._checked.get(key):
                self._checked.pop(key, None)
                if not self._files.is_intact(key):
                    return False
                self._checked[key] = stamp
        return True

    def _forget_old_checks(self) -> None:
        if len(self._checked) <= self._checked_max:
            return
        for key in list(self._checked)[:-CHECKED_MIN]:
            if key.blob.size_bytes < LARGE_BYTES:
                self._checked.pop(key, None)
        self._checked_max = len(self._checked) + CHECKED_MIN

    def distrust(self, key: Key) -> None:
        """Check a file again at its next use."""
        if time.monotonic() - self._distrusted_s.get(key.project, -DISTRUST_S) >= DISTRUST_S and self.has(key):
            self._distrusted_s[key.project] = time.monotonic()
            self._checked.pop(key, None)

    async def expect(self, project: str, blobs: Sequence[Blob]) -> list[Key]:
        """Accept writes for the blobs that are missing, and return their keys.

        The blobs that are already here are reported again, which also protects them from a removal order in flight.
        """
        keys = [Key(project, blob) for blob in blobs]
        missing = await self.missing(keys)
        self._note(dict.fromkeys(filter(self.has, keys), True))
        if not missing:
            return []
        await self._run(lambda: self._files.make_directory(project))
        lacks_bytes = await self.lacks_bytes(missing)
        if lacks_bytes:
            await self.discard_idle(IDLE_S, missing)
            if self._make_room is not None:
                await self._make_room(self._bytes_to_come(missing))
            lacks_bytes = await self.lacks_bytes(missing)
        if lacks_bytes:
            size = terminal.size(sum(key.blob.size_bytes for key in missing))
            message = f"{self.name} has no room for {size}: its disk lacks {terminal.size(lacks_bytes)}"
            if await self.histories_set_aside():
                message += ", and has data that is set aside (see the runbooks)"
            raise NoSpace(message)
        self._note_expected(project, missing)
        return missing

    def _note_expected(self, project: str, keys: Iterable[Key]) -> None:
        expected = self._expected.setdefault(project, {})
        expected |= {key: None for key in keys if not self.has(key)}
        for key in list(islice(expected, max(0, len(expected) - EXPECTED_MAX))):
            del expected[key]

    async def write(self, project: str, parts: Sequence[BlobPart]) -> None:
        """Append parts to expected blobs.

        Bytes that were already received, or that would leave a gap, are ignored (see `offset`). Raises NotFound for a
        blob that is not expected, and DamagedBlob.
        """
        await asyncio.shield(self._write(project, parts))

    async def put(self, project: str, parts: Sequence[BlobPart]) -> bool:
        """Store whole blobs with one visit to the disk, and leave them to the next regular report.

        Return False if that is not enough, and the caller must use `expect` and `write`. Raises DamagedBlob.
        """
        keys = [Key(project, part.blob) for part in parts]
        if self.is_empty or not self.directory(project) or any(map(self.has, keys)):
            return False
        self._note_expected(project, keys)
        with suppress(NoSpace, NotFound, Unavailable):
            await asyncio.shield(self._write(project, parts, is_put=True))
        return all(map(self.has, keys))

    async def _write(self, project: str, parts: Sequence[BlobPart], *, is_put: bool = False) -> None:
        if not self.directory(project):
            raise NotFound(f"{self.name} does not expect this data")
        async with self._lock(project):
            given = {Key(project, part.blob): part for part in parts}
            todo = {key: part for key, part in given.items() if not self.has(key)}
            expected = self._expected.get(project, {})
            if not all(key in expected or key in self._arrivals for key in todo):
                raise NotFound(f"{self.name} does not expect this data")
            begun = [key for key in self._arrivals if key.project == project and key not in todo]
            if len(begun) > ARRIVALS_MAX:
                await self._discard(begun[ARRIVALS_MAX:])
            arrivals = {
                key: self._arrivals.setdefault(key, _Arrival(Incoming(key.blob, self._files.path(key))))
                for key in todo
            }
            needed_bytes = self._bytes_to_come(()) if is_put else 0  # otherwise `expect` has checked the room
            try:
                stamps = await self._run(lambda: self._append(todo, arrivals, needed_bytes))
            except BaseException:
                await self._discard(list(todo))
                raise
            can_wait = is_put and not self.is_empty  # an empty store makes no regular reports
            for key, arrival in arrivals.items():
                arrival.active_s = time.monotonic()
                arrival.offset = arrival.file.offset
                if key in stamps:
                    del self._arrivals[key]
                    expected.pop(key, None)
                    self._add(key, stamps[key])
            if can_wait:  # this also protects the blobs from an order to remove them that is still on its way
                self.changed |= dict.fromkeys(filter(self.has, given), True)
                return
            self._note(dict.fromkeys(stamps, True))
            if any(part.offset == 0 for part in todo.values()):
                self.on_change.set()  # the holder must begin to look for abandoned blobs

    def _add(self, key: Key, stamp: int) -> None:
        self._checked[key] = stamp
        self._forget_old_checks()
        self._writes += 1
        self.is_empty = False
        self._grow(key.blob.size_bytes)
        if self.listing is not None:
            self.listing.written.add(key)

    def _grow(self, size_bytes: int) -> None:
        self.size_bytes = max(0, self.size_bytes + size_bytes)
        if self.listing is not None:
            self.listing.size_bytes += size_bytes

    async def _check_if_empty(self) -> None:
        writes = self._writes
        if await self._run(self._files.is_empty) and writes == self._writes:
            self.is_empty = True

    def _append(self, parts: dict[Key, BlobPart], arrivals: dict[Key, _Arrival], needed_bytes: int) -> dict[Key, int]:
        """Write the parts, and return the stamps of the blobs that are now complete."""
        if self._files.room_bytes() < needed_bytes:  # other programs may fill the disk, too
            raise OSError(errno.ENOSPC, "")
        stamps = {}
        for key, part in parts.items():
            file = arrivals[key].file
            if part.offset <= file.offset <= part.offset + len(part.data):
                try:
                    file.append(memoryview(part.data)[file.offset - part.offset :])
                except Damaged:
                    raise DamagedBlob(f"the data does not match the SHA-256 {key.blob.sha256}") from None
                if file.is_complete:
                    stamps[key] = self._files.stamp(key)
        if stamps:
            sync_directory(self.directory(next(iter(stamps)).project))
        return stamps

    async def read(self, project: str, blobs: Sequence[Blob], offset: int) -> list[BlobPart]:
        """See `ReadBlobs`. Raises NotFound if the first blob is missing. A later missing blob ends the reply."""
        wanted: list[tuple[Key, int, int]] = []
        left = PART_BYTES
        for blob in blobs:
            size = min(left, max(0, blob.size_bytes - offset))
            wanted.append((Key(project, blob), offset, size))
            left -= size
            if not left:
                break
            offset = 0
        missing = set(await self.missing(key for key, _, _ in wanted))
        del wanted[next((at for at, (key, _, _) in enumerate(wanted) if key in missing), len(wanted)) :]
        with suppress(Damaged):  # the next check of the file removes it
            if wanted:
                return await self._run(
                    lambda: [
                        BlobPart(key.blob, start, self._files.read(key, start, size)) for key, start, size in wanted
                    ]
                )
        raise NotFound(f"{self.name} does not have this data")

    async def remove(self, keys: Iterable[Key], is_needed: Callable[[Key], bool]) -> None:
        """Remove blobs, unless they are needed by the time of removal. All of them are reported to the leader."""
        by_project: dict[str, list[Key]] = {}
        for key in keys:
            by_project.setdefault(key.project, []).append(key)
        for project, named in by_project.items():
            await asyncio.shield(self._remove(project, named, is_needed))

    async def _remove(self, project: str, keys: list[Key], is_needed: Callable[[Key], bool]) -> None:
        async with self._lock(project):
            unused = {key for key in keys if not is_needed(key)}.difference(*self._checking)
            for key in unused:
                self._checked.pop(key, None)
            self._removing |= unused
            try:
                self._grow(-await self._run(lambda: sum(map(self._files.remove, unused))))
            finally:
                self._removing -= unused
            kept = await self._run(lambda: set(filter(self._files.has, set(keys) - unused)))
            self._note({key: key in kept for key in keys})
            await self._check_if_empty()

    @property
    def is_receiving(self) -> bool:
        return bool(self._arrivals)

    async def discard_idle(self, seconds: float = ABANDONED_S, but: Collection[Key] = ()) -> None:
        """Remove the incomplete blobs that were not written to for some time."""
        for key, arrival in list(self._arrivals.items()):
            if arrival.is_idle_for(seconds) and key not in but:
                async with self._lock(key.project):
                    if arrival.is_idle_for(seconds):  # data may have arrived during the wait for the lock
                        await self._discard([key])

    async def _discard(self, keys: list[Key]) -> None:
        """Remove incomplete blobs, including any that were completed by a write that then failed."""
        files = [self._arrivals.pop(key).file for key in keys if key in self._arrivals]
        await self._run(lambda: [file.discard() for file in files])  # type: ignore[func-returns-value]

    def _note(self, changes: dict[Key, bool]) -> None:
        if changes:
            self.changed |= changes
            self.has_news = True
            self.on_change.set()

    def _lock(self, project: str) -> asyncio.Lock:
        return self._locks.setdefault(project, asyncio.Lock())

    async def _run(self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise NoSpace(f"{self.name} has no room for more data: its disk is full") from None
            raise Unavailable(f"{self.name} cannot use {self._files.root}: {error.strerror}") from None
