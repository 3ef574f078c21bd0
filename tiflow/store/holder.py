"""The holder of a store. It serves the store's blobs, copies blobs from other holders, and reports to the leader."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import IO, BinaryIO, TypeAlias

import structlog
from msgspec.structs import replace

from tiflow.daemon.tasks import Scope
from tiflow.errors import InvalidArgument, NoSpace, NotFound, TiflowError, Unavailable
from tiflow.rpc.api.blobs import CopyBlobs, ExpectBlobs, PutBlobs, ReadBlobs, ReportBlobs, WriteBlobs
from tiflow.rpc.routes import through_masters
from tiflow.rpc.to_peers import Channels
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST, PART_BYTES, BlobPart, Key, Orders, ResultFile, Route
from tiflow.spec.model import Blob
from tiflow.store.local import DamagedBlob, Store

READ_S_MAX = 60.0  #: time limit for reading one part; the source may first have to verify a large file
REPORTED_S_MAX = 0.5  #: how long a reply waits for its changes to be reported to the leader
RETRY_S = 0.2
IDLE_S = 3_600.0
ELECTION_S_MAX = 10.0  #: how long a hand-over in progress waits for a new leader

Report: TypeAlias = Callable[[ReportBlobs], Awaitable[Orders]]

log = structlog.get_logger()


def machine() -> str:
    """Return a name for the running kernel. Containers on one machine share it, and fail together."""
    with suppress(OSError):
        return sha256(Path("/proc/sys/kernel/random/boot_id").read_bytes()).hexdigest()[:16]
    return "unknown"


def _no_result(result: ResultFile, sha256: str) -> BinaryIO:
    raise FileNotFoundError


class Holder:
    """Serves one store. `run` must be running, and the methods that handle requests raise TiflowError.

    Args:
        id: See `Route.holder`.
        report: Sends a report to the leader.
        relays: Returns the addresses of the masters, which relay reads from holders that cannot be reached directly.
        in_use: Returns the blobs that tasks need here.
        open_result: Opens the result of a task, or its exception with this digest. Raises OSError.
    """

    def __init__(
        self,
        id: str,
        store: Store,
        channels: Channels,
        report: Report,
        relays: Callable[[], Sequence[str]] = tuple,
        in_use: Callable[[], Collection[Key]] = tuple,
        open_result: Callable[[ResultFile, str], BinaryIO] = _no_result,
    ) -> None:
        self.id, self.store = id, store
        self._channels, self._send, self._relays = channels, report, relays
        self._in_use, self._open_result = in_use, open_result
        self._machine = machine()
        self._series = ""  #: id of the current series of reports; "": the leader knows nothing about this store
        self._reports = Scope("blob reports")
        # one report at a time, so that its orders arrive before the next report is sent
        self._reporting = asyncio.Lock()
        self._is_leaving = False
        self._pauses_listing = False  #: see `Orders.pauses_listing`
        #: See `Orders.awaited_copies`. While this is not 0, the holder keeps reporting, even if its store is empty.
        self.awaited_copies = 0
        self.fetched_bytes = 0  #: bytes fetched from other holders since the start

    async def open(self) -> None:
        """Make sure that the store serves the blobs of the current history.

        No report is in flight during the switch, so the orders for one history never affect the files of another.
        """
        if self.store.is_open:
            return
        async with self._reporting:
            if not self.store.is_open:
                self._series = ""
                await self.store.open()

    async def expect_blobs(self, request: ExpectBlobs) -> None:
        await self.expect(request.project, request.blobs)
        await self._reported()

    async def write_blobs(self, request: WriteBlobs) -> int:
        if not request.parts:
            return 0
        await self.store.write(request.project, request.parts)
        await self._reported()
        return self.store.offset(Key(request.project, request.parts[-1].blob))

    async def put_blobs(self, request: PutBlobs) -> None:
        await self.open()
        project, parts = request.project, request.parts
        if any(part.offset or len(part.data) != part.blob.size_bytes for part in parts):
            raise InvalidArgument("parts: must be whole blobs; use WriteBlobs for a part of a blob")
        if await self.store.put(project, parts):
            return
        if await self.expect(project, [part.blob for part in parts]):
            await self.store.write(project, parts)
        await self._reported()

    async def read_blobs(self, request: ReadBlobs) -> Sequence[BlobPart]:
        if not request.blobs:
            return ()
        await self.open()
        if request.recheck:
            self.store.distrust(Key(request.project, request.blobs[0]))
        return await self.store.read(request.project, request.blobs, request.offset)

    async def copy_blobs(self, request: CopyBlobs) -> None:
        missing = await self.expect(request.project, request.blobs)
        if missing and request.source is not None:
            await self.fetch(missing, request.source)
        elif missing and request.result is not None:
            await self._adopt(missing[0], request.result)
        await self._reported()

    async def expect(self, project: str, blobs: Sequence[Blob]) -> list[Key]:
        """Like `Store.expect`, but if the disk is full, first ask the leader which blobs can be removed."""
        await self.open()
        try:
            return await self.store.expect(project, blobs)
        except NoSpace:
            if self.store.is_empty:
                raise
        with suppress(TiflowError):
            await self._report([Key(project, blob) for blob in blobs])
        return await self.store.expect(project, blobs)

    async def fetch(self, keys: Sequence[Key], source: Route) -> None:
        """Fetch expected blobs of one project. After an error, another source can continue."""
        routes = [source, *through_masters(address for address in self._relays() if address != source.address)]
        project = keys[0].project
        while keys := [key for key in keys if not self.store.has(key)]:
            blobs = tuple(key.blob for key in keys)
            offset = self.store.offset(Key(project, blobs[0]))
            parts = await self._read(routes, ReadBlobs(source.holder, project, blobs, offset))
            if not parts or (parts[0].blob, parts[0].offset) != (blobs[0], offset):
                raise Unavailable(f"{source.address} sent unexpected data")
            if not parts[0].data and blobs[0].size_bytes:
                raise Unavailable(f"{source.address} sent no data")
            self.fetched_bytes += sum(len(part.data) for part in parts)
            try:
                await self.store.write(project, parts)
            except DamagedBlob:
                for blob, _, _ in parts:  # the source removes a damaged file, and gets a new copy
                    with suppress(TiflowError):
                        await self._read(routes, ReadBlobs(source.holder, project, (blob,), recheck=True))
                raise Unavailable(f"the data from {source.address} is damaged") from None

    async def _read(self, routes: list[Route], request: ReadBlobs) -> Sequence[BlobPart]:
        """Read through the first route that works. The routes that failed are removed from the list."""
        while True:
            try:
                return await self._channels.ask_holder(routes[0], request, READ_S_MAX)
            except Unavailable:
                if len(routes) == 1:
                    raise
                del routes[0]

    def read_result(self, result: ResultFile, blob: Blob) -> bytes:
        """Return a small result, or b"" if it cannot be read. This blocks."""
        with suppress(OSError), self._open_result(result, blob.sha256) as file:
            return file.read(blob.size_bytes)
        return b""

    async def _adopt(self, key: Key, result: ResultFile) -> None:
        """Copy a result into the store. A hard link would be unsafe, because the task may still have the file
        open."""
        try:
            with self._open_result(result, key.blob.sha256) as file:
                await self._write_from(file, key)
        except OSError:
            raise NotFound(f"{self.store.name} does not have this result") from None

    async def add_file(self, file: IO[bytes], key: Key) -> None:
        """Copy a file into the store, and report the blob."""
        if await self.expect(key.project, [key.blob]):
            await self._write_from(file, key)
        await self._reported()

    async def _write_from(self, file: IO[bytes], key: Key) -> None:
        while not self.store.has(key):
            offset = self.store.offset(key)
            data = await asyncio.to_thread(os.pread, file.fileno(), PART_BYTES, offset)
            if not data and not self.store.has(key):
                raise FileNotFoundError
            try:
                await self.store.write(key.project, [BlobPart(key.blob, offset, data)])
            except NotFound:  # the store has forgotten the blob, as it does when the cluster moves
                await self.expect(key.project, [key.blob])

    # ---- reports

    async def run(self) -> None:
        """Report changes immediately, and report periodically while the store has blobs. Runs until canceled."""
        store, orders = self.store, Orders()
        while True:
            try:
                await self.open()
                await store.discard_idle()
                if not store.is_empty or store.has_news or store.listing or self.awaited_copies:
                    orders = await self._report()
            except TiflowError as error:
                if store.lineage and not store.is_open:
                    log.warning("blobs_not_opened", throttle="blobs_not_opened", reason=str(error))
                log.debug("blobs_not_reported", reason=str(error))
                await asyncio.sleep(RETRY_S)
                continue
            if orders.remove:
                await asyncio.sleep(RETRY_S)  # the leader will order the removal of blobs that are still in use again
                orders = replace(orders, remove=())
            if not (store.has_news or (store.listing and not self._pauses_listing)):
                is_busy = not store.is_empty or store.listing or store.is_receiving or self.awaited_copies
                wait_s = orders.interval_ms / 1e3 if is_busy else IDLE_S
                await store.on_change.wait(wait_s)

    async def hand_over(self, has_leader: Callable[[], bool], *, has_results: bool = False) -> None:
        """Return when the blobs and results here are safe without this holder, or when there is no leader."""
        self._is_leaving, self.awaited_copies = True, int(not self.store.is_empty or (has_results and has_leader()))
        until_s = 0.0
        try:
            while self.awaited_copies and (has_leader() or time.monotonic() < until_s):
                with suppress(TiflowError):
                    await self._report()
                    if not self.awaited_copies:
                        return
                    until_s = time.monotonic() + ELECTION_S_MAX
                    log.info("data_handover_waiting", throttle="handover", blobs=self.awaited_copies)
                await asyncio.sleep(RETRY_S)
        finally:
            if self.awaited_copies:
                reason = "no leader has confirmed that other machines have them; keep the data directory"
                log.warning("data_not_handed_over", blobs=self.awaited_copies, reason=reason)

    async def _reported(self) -> None:
        """Report changes before replying, so that the leader already knows them when the caller asks the leader."""
        if self.store.has_news or self._reporting.locked():
            reporting = self._reports.spawn(self._report_changes())
            await asyncio.wait([reporting], timeout=REPORTED_S_MAX)

    async def _report_changes(self) -> None:
        with suppress(TiflowError):
            await self._report(only_changes=True)

    async def _report(self, wanted: Sequence[Key] = (), *, only_changes: bool = False) -> Orders:
        """Report until the leader knows all changes, and follow its orders. `wanted`: blobs that need room.

        Changes go before the listing of the whole store, which only fills the rest of each report.
        """
        async with self._reporting:
            if only_changes and not self.store.has_news:
                return Orders()
            try:
                while True:
                    orders = await self._report_once(await self.store.lacks_bytes(wanted))
                    if orders.is_known and (orders.remove or not self.store.has_news):
                        return orders
            except BaseException:
                self._series = ""
                raise

    async def _report_once(self, lacks_bytes: int) -> Orders:
        store, is_first = self.store, not self._series
        if is_first:
            self._series, self._pauses_listing = os.urandom(8).hex(), False
            store.begin_listing()
        changes = store.take_changes(BLOBS_PER_REQUEST)
        listed = []
        if not self._pauses_listing:
            listed = await store.list_next(BLOBS_PER_REQUEST - len(changes))
        report = ReportBlobs(
            holder=self.id,
            history=store.history,
            series=self._series,
            is_first=is_first,
            machine=self._machine,
            added=(*listed, *(key for key, is_here in changes.items() if is_here)),
            removed=tuple(key for key, is_here in changes.items() if not is_here),
            lacks_bytes=lacks_bytes,
            is_leaving=self._is_leaving,
            awaits_copies=bool(self.awaited_copies),
            has_paused_listing=self._pauses_listing and store.listing is not None,
        )
        orders = await self._send(report)
        if orders.is_known and report.awaits_copies and not (store.has_news or store.listing):
            self.awaited_copies = orders.awaited_copies
        self._pauses_listing = orders.pauses_listing
        if not orders.is_known:
            self._series = ""
        if orders.remove:
            await store.remove(orders.remove, self._is_needed())
        if orders.wanted:
            await store.announce(orders.wanted)
        return orders

    def _is_needed(self) -> Callable[[Key], bool]:
        """Return a test for blobs that must not be removed.

        These are the blobs in use, and the blobs that have changed since the report was sent, which may have been
        promised to a client.
        """
        in_use = cache(self._in_use)  # evaluated at the first call, which is when the blobs are removed
        return lambda key: key in self.store.changed or key in in_use()
