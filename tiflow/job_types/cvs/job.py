"""The job master of `cvs`: lists the source, assigns shards to writers, and saves the progress."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from itertools import islice
from typing import Any, ClassVar

from msgspec import Struct, convert, to_builtins

from tiflow.base.terminal import size
from tiflow.framework import Final, JobMaster, Request, Worker, WorkerSpec, WorkerView
from tiflow.job_types.cvs.config import CvsConfig, local_path
from tiflow.job_types.cvs.copying import Done
from tiflow.job_types.cvs.ends import open_source
from tiflow.job_types.cvs.members import PAGE, READER, Reader, Writer, ask_reader
from tiflow.job_types.cvs.tree import DIRECTORY, Entry, Found, Shard, Unlisted, shards, walk
from tiflow.spec.model import RetryPolicy

SHARDS_PER_WRITER = 2  #: shards that are assigned to a writer at the same time
READY_MAX = 16  #: shards that wait for a writer
SAVE_S = 1.0  #: time between two checkpoints
ERRORS_MAX = 100  #: errors that are kept; all are counted
ERRORS_SHOWN = 10  #: errors in the status of the job
FILES, DIRECTORIES, ENDED = "files", "directories", "ended"


class Progress(Struct):
    """The checkpoint of the job: everything up to a path in the order of the tree is done."""

    phase: str = FILES  #: files, then directories (to set their times and permissions), then ended
    after: bytes = b""  #: last path that is done; empty: none
    part: Entry | None = None  #: a large file after this path that is partially copied
    offset: int = 0  #: how far it is copied, in bytes
    files: int = 0  #: number of copied files and links
    same: int = 0  #: number of skipped files, which were already there
    bytes: int = 0  #: bytes written
    failed: int = 0  #: number of entries that could not be copied
    errors: list[tuple[str, str]] = []  #: path and reason of the first of them

    def add(self, shard: Shard, done: Done) -> None:
        """Add the outcome of the next shard in order."""
        self.files += done.files
        self.same += done.same
        self.bytes += done.bytes
        self.failed += done.failed
        self.errors = [*self.errors, *done.errors][:ERRORS_MAX]
        if shard.length >= 0:
            self.part, self.offset = shard.entries[0], shard.offset + shard.length
        elif not shard.begin:
            self.after, self.part, self.offset = shard.entries[-1].path, None, 0


class _Parts(Struct):
    """A large file that is copied in ranges."""

    begun: bool = False  #: whether the temporary file exists
    pending: int = 0  #: number of ranges that are not copied yet
    end: Shard | None = None  #: the shard that completes the file after all ranges
    failed: Done | None = None  #: outcome of the first step that failed


class Cvs(JobMaster):
    """Copies a directory tree. The result and the status are a summary of the progress."""

    kinds: ClassVar[dict[str, type[Worker]]] = {"reader": Reader, "writer": Writer}
    updatable = ("worker-count", "source-selectors", "target-selectors", "existing", "verify", "on-error")

    @classmethod
    def check(cls, config: dict[str, Any]) -> None:
        CvsConfig.of(config)

    async def on_start(self) -> None:
        self.settings = CvsConfig.of(self.config)
        saved = await self.load("progress")
        self.progress = convert(saved, Progress) if saved else Progress(errors=[])
        if self.progress.phase == ENDED and self.progress.failed and self.settings.on_error == "fail":
            self.progress = Progress(errors=[])  # the job had failed and was restarted: copy what was missing
        self.listed = 0  #: number of listed entries
        self.all_listed = False
        self.next_number = 0  #: number of the next shard
        self.shards: dict[int, Shard] = {}  #: shards whose outcome is not in `progress` yet, in order
        self.ended: dict[int, Done] = {}  #: outcomes of those that ended before an earlier shard
        self.ready: deque[Shard] = deque()  #: shards that wait for a writer
        self.parts: dict[bytes, _Parts] = {}  #: by path
        self.assigned: dict[str, dict[int, Shard]] = {}  #: by writer
        self.changed = asyncio.Event()  #: set when shards are ready or have ended
        self.ready_taken = asyncio.Event()  #: set when `ready` may have room again
        self.route("GET", "/progress", self._handle_progress)

    async def run(self) -> dict[str, Any]:
        settings = self.settings
        writer = WorkerSpec(self.config, "writer", settings.target_selectors, retry=RetryPolicy(backoff_s=0.2))
        writers = {f"writer-{number}": writer for number in range(settings.worker_count)}
        reader = WorkerSpec({"source": settings.source}, "reader", settings.source_selectors)
        await self.set_workers(writers | ({READER: reader} if settings.source_selectors else {}))
        self.assigned = {name: {} for name in writers}
        saving = asyncio.create_task(self._save_periodically())
        try:
            for phase, next_phase in ((FILES, DIRECTORIES), (DIRECTORIES, ENDED)):
                if self.progress.phase == phase:
                    await self._copy(phase)
                    self.progress.phase, self.progress.after = next_phase, b""
        finally:
            saving.cancel()
        await self._save()
        self._report()
        if self.progress.failed and settings.on_error == "fail":
            shown = "; ".join(f"{path}: {error}" for path, error in self.progress.errors[:5])
            raise Final(f"{self.progress.failed} of the entries could not be copied: {shown}")
        return self._summary()

    async def _copy(self, phase: str) -> None:
        """List the tree, and let the writers copy it, until all shards are done."""
        self.all_listed = False
        async with asyncio.TaskGroup() as group:
            group.create_task(self._list(phase))
            while self.shards or not self.all_listed:
                await self.changed.wait()
                self.changed.clear()
                for writer in self.assigned:
                    await self._send_ready(writer)
                while self.shards and (number := next(iter(self.shards))) in self.ended:
                    self.progress.add(self.shards.pop(number), self.ended.pop(number))
                self._report()

    # ---- shards

    async def _list(self, phase: str) -> None:
        """List the tree and queue its shards."""
        after = self.progress.after
        resume = (self.progress.part, self.progress.offset) if self.progress.part is not None else None
        in_ranges = phase == FILES and bool(local_path(self.settings.target))
        async for page in self._pages(after):
            entries = [one for one in self._entries_of(page, phase) if phase == FILES or one.kind == DIRECTORY]
            for shard in shards(entries, self.next_number, in_ranges=in_ranges, resume=resume):
                self.next_number, resume = shard.number + 1, None
                await self._queue_shard(
                    Shard(shard.number, shard.entries, attributes=True) if phase != FILES else shard
                )
        self.all_listed = True
        self.changed.set()

    def _entries_of(self, page: list[Found], phase: str) -> list[Entry]:
        """Return the entries of a page. Errors are reported in the first phase only."""
        self.listed += len(page) if phase == FILES else 0
        for one in page:
            if isinstance(one, Unlisted) and phase == FILES:
                shown = one.path.decode(errors="backslashreplace") or "."
                self.progress.failed += 1
                self.progress.errors = [*self.progress.errors, (shown, one.error)][:ERRORS_MAX]
        return [one for one in page if isinstance(one, Entry)]

    async def _pages(self, after: bytes) -> AsyncIterator[list[Found]]:
        if self.settings.source_selectors:
            while answer := await ask_reader(self, "/list", after):
                page = [convert(one, Entry) if is_entry else convert(one, Unlisted) for is_entry, one in answer]
                yield page
                after = page[-1].path
            return
        try:
            source = await asyncio.to_thread(open_source, self.settings.source)
        except FileNotFoundError:
            raise Final(
                f"source = {self.settings.source}: does not exist on the executor of the job master"
            ) from None
        walking = walk(source.lister, after)
        while page := await asyncio.to_thread(lambda: list(islice(walking, PAGE))):
            yield page

    async def _queue_shard(self, shard: Shard) -> None:
        """Queue a shard. Wait while the queue is full, or while the file of a range has no temporary file yet."""
        path = shard.entries[0].path
        # if an earlier attempt has begun the file, there is no shard that begins it
        parts = self.parts.setdefault(path, _Parts(begun=not shard.begin)) if shard.is_part else None
        while len(self.ready) >= READY_MAX or (parts is not None and not parts.begun and not shard.begin):
            self.ready_taken.clear()
            await self.ready_taken.wait()
        self.shards[shard.number] = shard
        if parts is not None and shard.finish:
            parts.end = shard
            self._finish_if_complete(path)
            return
        if parts is not None and parts.failed is not None:
            self.ended[shard.number] = Done(shard.number, errors=[])
        else:
            if parts is not None:
                parts.pending += shard.length >= 0
            self.ready.append(shard)
        self.changed.set()

    def _finish_if_complete(self, path: bytes) -> None:
        """After the last range of a large file, queue the shard that completes it, unless a range failed."""
        parts = self.parts[path]
        if parts.end is None or parts.pending:
            return
        del self.parts[path]
        if parts.failed is not None:
            parts.failed.number = parts.end.number
            self.ended[parts.end.number] = parts.failed
        else:
            self.ready.appendleft(parts.end)
        self.changed.set()

    # ---- writers

    async def _send_ready(self, writer: str) -> None:
        """Assign ready shards to a writer. One that does not run yet receives them as soon as it does."""
        view, assigned = self.workers.get(writer), self.assigned[writer]
        if view is None or view.ended:
            return
        while len(assigned) < SHARDS_PER_WRITER and self.ready:
            shard = self.ready.popleft()
            assigned[shard.number] = shard
            await self._send_shard(writer, shard)
        self.ready_taken.set()

    async def _send_shard(self, writer: str, shard: Shard) -> None:
        await self.send(writer, [self.attempt, to_builtins(shard, builtin_types=(bytes,))])

    async def on_started(self, worker: WorkerView) -> None:
        """Send a new attempt of a writer the shards that were assigned to the previous one."""
        for shard in list(self.assigned.get(worker.name, {}).values()):
            await self._send_shard(worker.name, shard)
        self.changed.set()

    async def on_failed(self, worker: WorkerView) -> None:
        if worker.state == "failed":
            raise Final(f"{worker.name} failed: {worker.error}")

    async def on_message(self, sender: str, message: Any) -> None:
        attempt, done = message[0], convert(message[1], Done)
        if attempt != self.attempt:
            return  # a previous attempt of the job master sent the shard; this one has sent it again
        shard = self.assigned.get(sender, {}).pop(done.number, None)
        if shard is None:
            return  # a duplicate
        if done.gone:
            self.progress.part, self.progress.offset = None, 0
            await self._save()
            raise RuntimeError(f"{done.errors[0][0]}: {done.errors[0][1]}; its copy starts over")
        if shard.begin or shard.length >= 0:
            path = shard.entries[0].path
            parts = self.parts[path]
            parts.pending -= shard.length >= 0
            parts.begun = True
            if done.failed:  # report the file as failed once, in its last shard
                parts.failed, done = done, Done(done.number, bytes=done.bytes, errors=[])
            self._finish_if_complete(path)
            self.ready_taken.set()
        self.ended[done.number] = done
        self.changed.set()

    # ---- progress

    async def _save_periodically(self) -> None:
        while True:
            await asyncio.sleep(SAVE_S)
            await self._save()

    async def _save(self) -> None:
        await self.save("progress", to_builtins(self.progress, builtin_types=(bytes,)))

    def _report(self) -> None:
        done = self.progress
        listed = f"{self.listed:,} listed{'' if self.all_listed else ' so far'}"
        failed = f"{done.failed:,} failed" + "".join(f", first {path}: {error}" for path, error in done.errors[:1])
        summary = f"{done.files:,} files copied ({size(done.bytes)}), {done.same:,} unchanged; {listed}; {failed}"
        self.report(self._summary() | {"summary": summary})

    def _summary(self) -> dict[str, Any]:
        progress = self.progress
        return {
            "phase": progress.phase,
            "files": progress.files,
            "same": progress.same,
            "bytes": progress.bytes,
            "failed": progress.failed,
            "listed": self.listed,
            "all-listed": self.all_listed,
            "errors": [list(error) for error in progress.errors[:ERRORS_SHOWN]],
        }

    async def _handle_progress(self, _: Request) -> dict[str, Any]:
        return self._summary() | {"errors": [list(error) for error in self.progress.errors]}
