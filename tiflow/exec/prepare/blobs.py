"""The executor's store of blobs, and the step of the preparation that fetches the attachments of tasks."""

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from tempfile import TemporaryFile
from typing import Any, BinaryIO, NoReturn

import grpc
from msgspec import Raw
from msgspec.structs import replace

from tiflow.base import terminal
from tiflow.daemon.tasks import first
from tiflow.errors import InvalidArgument, NoSpace, TiflowError, Unavailable
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout, output_files
from tiflow.exec.data.result_packs import write_pack
from tiflow.exec.linux.procs import now
from tiflow.exec.prepare.step import doing
from tiflow.exec.worker.loading.pages import MemoryPages
from tiflow.rpc.api import codec
from tiflow.rpc.api.blobs import (
    CopyBlobs,
    ExpectBlobs,
    FindBlobs,
    IsHolderDown,
    PackResults,
    PutBlobs,
    ReadBlobs,
    WriteBlobs,
)
from tiflow.rpc.api.request import Request
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST, STALLED_S, Key, ResultFile, Route
from tiflow.spec.data.items import check_values
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import Blob, Command
from tiflow.store.files import BlobFiles
from tiflow.store.holder import Holder
from tiflow.store.local import Store

#: time without progress after which tasks fail: the holders of their data may be restarting
WAIT_S_MAX = 60.0
PAUSE_S_MIN, PAUSE_S_MAX = 0.05, 1.0
INLINE_CHECKS_MAX = 8  #: files that are checked in the event loop, because a thread costs more than a short call
ITEMS_BYTES_MAX = 64 << 20  #: total size of the items of one assignment's commands


class ExecutorBlobs:
    """The executor's part of the cluster's blob store. `holder.run` must be active."""

    def __init__(self, context: ExecutorContext) -> None:
        config, masters = context.config, context.masters
        self._data_dir = context.data_dir
        self._agent = context.agent
        self._masters = masters
        files = BlobFiles(f"{layout.public_dir(context.data_dir)}/blobs", config.retention.disk_reserve.bytes)
        self.store = Store(f"executor {config.name}", files, context.disk_space.make_room)
        self.holder = Holder(
            context.uid,
            self.store,
            context.channels,
            masters.call,
            lambda: masters.addresses,
            self._in_use,
            self._open_result,
        )
        self._fetching: dict[Key, asyncio.Event] = {}  #: set when the fetch has ended, successfully or not
        #: when each fetch was given up; later tasks do not wait for these blobs
        self._given_up: dict[Key, float] = {}

    def handler(self) -> Any:
        """Return the gRPC service of the store."""
        methods: dict[type[Request[Any]], Any] = {
            ExpectBlobs: self.holder.expect_blobs,
            WriteBlobs: self.holder.write_blobs,
            ReadBlobs: self.holder.read_blobs,
            PutBlobs: self.holder.put_blobs,
            CopyBlobs: self.holder.copy_blobs,
            PackResults: self._pack_results,
        }

        async def serve(request: Request[Any], context: Any) -> Any:
            return codec.encode(await methods[type(request)](request))

        handlers = {
            kind.__name__: grpc.unary_unary_rpc_method_handler(serve, partial(codec.decode_request, kind))
            for kind in methods
        }
        return grpc.method_handlers_generic_handler(codec.STORE_SERVICE, handlers)

    def _in_use(self) -> set[Key]:
        return {
            Key(task.project, one.blob) for task in self._agent.leases.assignments() for one in task.spec.attachments
        }

    async def _pack_results(self, request: PackResults) -> Blob:
        with await asyncio.to_thread(lambda: TemporaryFile(dir=self._data_dir)) as file:
            pack = await asyncio.to_thread(write_pack, file, self._data_dir, request.job_uid, request.results)
            await self.holder.add_file(file, Key(request.project, pack))
        return pack

    def _open_result(self, result: ResultFile, sha256: str) -> BinaryIO:
        task = self._data_dir, result.job_uid, result.index, result.attempt
        try:
            return output_files.open_kept(*os.path.split(layout.result_path(*task)))
        except FileNotFoundError:
            return output_files.open_kept(*os.path.split(layout.result_path(*task, exception=sha256)))

    async def prepare(self, assignment: Assignment) -> Assignment:
        """Fetch the attachments of an assignment, and return the assignment with the directory of these blobs."""
        attachments = assignment.spec.attachments
        if not attachments:
            return assignment
        keys = [Key(assignment.project, one.blob) for one in attachments]
        try:
            with doing(f"fetches {terminal.size(sum(key.blob.size_bytes for key in keys))}"):
                await self.fetch(keys)
        except NoSpace as error:
            raise NoSpace(f"the data of this task cannot be fetched: {error}; free disk space there") from None
        assignment = replace(assignment, blob_dir=self.store.directory(assignment.project))
        if assignment.spec.has_pages and type(assignment.spec.work) is Command:
            return replace(assignment, items=await asyncio.to_thread(_items_of_commands, assignment))
        return assignment

    def is_intact(self, prepared: Assignment) -> bool:
        """Whether a prepared assignment's blobs are here and unchanged; False if there are too many to check."""
        attachments = prepared.spec.attachments
        if len(attachments) > INLINE_CHECKS_MAX or not self.store.is_open:
            return False
        for attachment in attachments:  # noqa: SIM110  this runs for each call, and a generator costs more
            if not self.store.is_unchanged(Key(prepared.project, attachment.blob)):
                return False
        return True

    async def fetch(self, keys: Sequence[Key]) -> None:
        """Fetch blobs of one project into the store. Concurrent callers share each fetch. Raises TiflowError."""
        await self.holder.open()
        if len(keys) <= INLINE_CHECKS_MAX and all(map(self.store.is_unchanged, keys)):
            return
        while missing := await self.store.missing(keys):
            own = [key for key in missing if key not in self._fetching][:BLOBS_PER_REQUEST]
            if not own:
                await self._fetching[missing[0]].wait()
                continue
            ended = asyncio.Event()
            self._fetching |= dict.fromkeys(own, ended)
            try:
                await self._fetch_in_time(own)
            finally:
                for key in own:
                    del self._fetching[key]
                ended.set()

    async def _fetch_in_time(self, keys: list[Key]) -> None:
        pause_s, progress_s, size_bytes = PAUSE_S_MIN, time.monotonic(), 0
        self._given_up = {key: at_s for key, at_s in self._given_up.items() if progress_s - at_s < WAIT_S_MAX}
        while True:
            try:
                is_busy, reason = await self._fetch_once(keys), ""
            except NoSpace:
                raise
            except TiflowError as error:
                is_busy, reason = False, str(error)
            keys = [key for key in keys if not self.store.has(key)]
            if not keys:
                return
            before, size_bytes = size_bytes, sum(key.blob.size_bytes - self.store.offset(key) for key in keys)
            is_in_outage = self._agent.contact.is_missing(now())  # the attempt's lease limits this wait
            if is_busy or is_in_outage or size_bytes < before:
                progress_s = time.monotonic()
            elif time.monotonic() - progress_s > WAIT_S_MAX or (keys[0] in self._given_up and not reason):
                self._given_up |= dict.fromkeys(keys, time.monotonic())
                blob = keys[0].blob
                what = f"the data of this task ({terminal.size(blob.size_bytes)}, SHA-256 {blob.sha256:.12})"
                if reason:
                    raise Unavailable(f"{what} cannot be fetched: {reason}")
                raise Unavailable(
                    f"{what} is not on any running executor or master; start the ones that had it and retry the "
                    "job, or submit the job again"
                )
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)

    async def _fetch_once(self, keys: list[Key]) -> bool:
        """Ask each holder of these blobs for them once. Return whether some are busy, or raise the last error."""
        project, blobs = keys[0].project, tuple(key.blob for key in keys)
        sources = await self._masters.call(FindBlobs(project, blobs, self.holder.id))
        failure = None
        for choice in range(max(map(len, sources.holders), default=0)):
            by_source: dict[int, list[Key]] = {}
            for key, holders in zip(keys, sources.holders, strict=True):
                if choice < len(holders) and not self.store.has(key):
                    by_source.setdefault(holders[choice], []).append(key)
            for source, wanted in by_source.items():
                missing = await self.holder.expect(project, [key.blob for key in wanted])
                if missing:
                    route = sources.routes[source]
                    try:
                        await first(self.holder.fetch(missing, route), self._fail_when_down(route, missing))
                    except TiflowError as error:
                        failure = error
        if failure is not None:
            raise failure
        return sources.is_busy

    async def _fail_when_down(self, source: Route, keys: list[Key]) -> NoReturn:
        """Raise Unavailable once a fetch makes no progress and the leader says that its source is down."""
        is_down = False
        while not is_down:
            received_bytes = sum(map(self.store.offset, keys))
            await asyncio.sleep(STALLED_S)
            if received_bytes == sum(map(self.store.offset, keys)):
                with suppress(TiflowError):  # the fetch does not need a leader
                    is_down = await self._masters.call(IsHolderDown(keys[0].project, source.holder))
        raise Unavailable(f"{source.address} does not answer, and the leader reports that it is down")


def _items_of_commands(assignment: Assignment) -> tuple[Raw, ...]:
    """Return the items of commands. The agent decodes them in its event loop, so it checks them as masters do."""
    pages, items, size_bytes = MemoryPages(), [], 0
    for index in range(assignment.start, assignment.stop):
        item = pages.item(assignment.spec, assignment.blob_dir, index)
        assert item is not None
        size_bytes = size_bytes + len(item)
        if size_bytes > ITEMS_BYTES_MAX:
            raise CannotRun("the items of these commands are too large; pass files with `inputs` instead")
        try:
            check_values(item, f"items[{index}]")
        except InvalidArgument as error:
            raise CannotRun(str(error)) from None
        items.append(item.copy())
    return tuple(items)
