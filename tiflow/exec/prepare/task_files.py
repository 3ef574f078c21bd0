"""The step of the preparation that lists the packs of an assignment, and fetches the outputs of earlier groups.

The outputs are kept in `public/outputs/<secret>/` while tasks need them. The executor removes them all at startup, so
an incomplete download is never used.
"""

import asyncio
import errno
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace

from tiflow.base import terminal
from tiflow.daemon.eventloop import next_round
from tiflow.daemon.tasks import Scope
from tiflow.errors import NoSpace, NotFound, TiflowError, Unavailable
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.boxes.pool import REMOVER
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout, unpacking
from tiflow.exec.linux.trees import remove_tree
from tiflow.exec.prepare.earlier_outputs import EarlierGroup, Lost, Output
from tiflow.exec.prepare.step import STEP_ERRORS, bugs_fail_tasks
from tiflow.spec.data import packs
from tiflow.spec.data.packs import Entry, Pack
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import TASK_FILES_MAX, Command, OutputsOf

WAIT_S_MAX = 20.0  #: time without progress after which files count as lost: an executor may be restarting
RETRY_S = 0.5
SWEEP_S = 1.0
IDLE_S_MAX = 30.0  #: how long files that all tasks of a group need are kept for later tasks
PARALLEL_FILES = 4


class _Key(NamedTuple):
    """Identifies a download."""

    group: EarlierGroup
    revision: int
    start: str  #: the directory in which the tasks start
    tasks: range | None  #: the tasks whose files it has, or None for all tasks


@dataclass
class _Download:
    directory: str
    task: "asyncio.Task[None] | None" = None
    placements: set[int] = field(default_factory=set)
    used_s: float = 0.0
    missing_bytes: int = 0


class TaskFiles:
    """`in_use` returns the assignments of all tasks and worker processes. `run` must be active."""

    def __init__(self, context: ExecutorContext, in_use: Callable[[], list[Assignment]]) -> None:
        self._context = context
        self._agent = context.agent
        self._in_use = in_use
        self._root = f"{layout.public_dir(context.data_dir)}/outputs"
        self._reserve_bytes = context.config.retention.disk_reserve.bytes
        self._groups: dict[tuple[str, int, str], EarlierGroup] = {}  #: by id and uid of the job, and name
        self._downloads: dict[_Key, _Download] = {}
        self._preparing = 0
        #: by executor uid: when it was first and last found to be gone
        self._gone: dict[str, tuple[float, float]] = {}
        remove_tree(self._root)

    async def prepare(self, assignment: Assignment) -> Assignment:
        """See `step.py`. The attachments must have been fetched."""
        files = assignment.spec.files
        if files is None:
            return assignment
        sent = (one for one in assignment.spec.attachments if one.role == "pack")
        found = [Pack(f"{assignment.blob_dir}/{one.blob.sha256}", one.start, one.stop) for one in sent]
        self._preparing += 1
        try:
            found += [await self._outputs_of(source, assignment) for source in files.outputs_of]
        finally:
            self._preparing -= 1
        self._check_room_for_copy(assignment)
        return replace(assignment, packs=tuple(found), reserve_bytes=2 * self._reserve_bytes)

    def _check_room_for_copy(self, assignment: Assignment) -> None:
        """Refuse tasks if not even one copy of their common files would fit.

        `unpacking` knows the exact size and checks it again, but by then the attempt has begun."""
        group = assignment.job_uid, assignment.group
        copies_now = isinstance(assignment.spec.work, Command) and self._agent.busy_slots < self._agent.slots
        if not copies_now and any(one.packs and (one.job_uid, one.group) == group for one in self._in_use()):
            return  # the tasks may reuse an existing copy, or the space that it frees
        needed = sum(
            one.blob.size_bytes for one in assignment.spec.attachments if one.role == "pack" and not one.stop
        )
        if not needed or assignment.start_in_copy is None:
            return
        free = self._free_bytes()
        if free < needed:
            raise NoSpace(unpacking.lack_of_room(needed, free))

    async def run(self) -> None:
        """Remove what is no longer needed, until canceled."""
        while True:
            await next_round(SWEEP_S)
            for key, download in list(self._downloads.items()):
                assert download.task is not None
                download.placements = set(filter(self._agent.has, download.placements))
                if download.placements:
                    download.used_s = time.monotonic()
                elif key.tasks or not download.task.done() or time.monotonic() - download.used_s > IDLE_S_MAX:
                    self._discard(key)
            if not self._preparing:
                used = {key.group for key in self._downloads}
                self._groups = {key: group for key, group in self._groups.items() if group in used}

    def _discard(self, key: _Key) -> None:
        download, loop = self._downloads.pop(key), asyncio.get_running_loop()
        assert download.task is not None
        download.task.cancel()
        download.task.add_done_callback(lambda _: loop.run_in_executor(REMOVER, remove_tree, download.directory))

    async def _outputs_of(self, source: OutputsOf, assignment: Assignment) -> Pack:
        key = assignment.job_id, assignment.job_uid, source.group
        group = self._groups.setdefault(key, EarlierGroup(*key[1:], self._context.masters, self._context.channels))
        what, until_s = f"the output files of group {source.group}", None
        while True:
            try:
                return await self._try(group, assignment, same_index=source.same_index)
            except NotFound as error:
                raise CannotRun(f"{what} are incomplete: {error}; submit the job again") from None
            except (NoSpace, OSError) as error:
                if isinstance(error, NoSpace) or error.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise NoSpace(f"{what} cannot be fetched: {error}; free disk space there") from None
                raise OSError(f"{what} cannot be fetched: {error}") from None
            except TiflowError as error:
                until_s = until_s or time.monotonic() + WAIT_S_MAX
                if time.monotonic() > until_s:
                    remedy = "retry the job when they are available, or submit it again"
                    raise Unavailable(f"{what} cannot be fetched: {error}; {remedy}") from None
            await asyncio.sleep(RETRY_S)

    async def _try(self, group: EarlierGroup, assignment: Assignment, *, same_index: bool) -> Pack:
        tasks = range(assignment.start, assignment.stop) if same_index else None
        while True:
            revision = await group.refresh(assignment.placement)
            try:
                return await self._download(_Key(group, revision, assignment.start_in_copy or "", tasks), assignment)
            except Lost as lost:
                if lost.is_gone and self._may_return(lost.executor):
                    await asyncio.sleep(RETRY_S)
                elif not await group.compute_again(assignment.placement, revision, lost, tasks):
                    if lost.is_gone:  # the job can be retried when the executor is back
                        raise OSError(f"{lost}; start it and retry the job, or submit the job again") from None
                    raise

    def _may_return(self, executor: str) -> bool:
        """Whether an executor was found to be gone only a short time ago."""
        now_s = time.monotonic()
        self._gone = {uid: times for uid, times in self._gone.items() if now_s - times[1] < 10 * WAIT_S_MAX}
        since_s = self._gone.get(executor, (now_s,))[0]
        self._gone[executor] = since_s, now_s
        return now_s - since_s < WAIT_S_MAX

    async def _download(self, key: _Key, assignment: Assignment) -> Pack:
        download = self._downloads.get(key)
        if download is None:
            download = self._downloads[key] = _Download(f"{self._root}/{os.urandom(16).hex()}")
            fetching = self._fetch(assignment.job_id, download, key)
            download.task = self._context.tasks.spawn(fetching, expected=STEP_ERRORS)
        assert download.task is not None
        download.placements.add(assignment.placement)
        download.used_s = time.monotonic()
        try:
            await asyncio.shield(download.task)
        except Exception:
            if self._downloads.get(key) is download:
                self._discard(key)
            raise
        path = f"{download.directory}/pack"
        if key.tasks:
            return Pack(path, key.tasks.start, key.tasks.stop)
        return Pack(path, 0, 0)

    async def _fetch(self, job_id: str, download: _Download, key: _Key) -> None:
        with bugs_fail_tasks(job_id):
            await self._fetch_files(download, key.group, key.start, key.tasks)

    async def _fetch_files(self, download: _Download, group: EarlierGroup, start: str, tasks: range | None) -> None:
        outputs = await group.outputs(tasks)
        if tasks is None and len(outputs) > TASK_FILES_MAX:
            raise CannotRun(
                f"group {group.name} must have at most {TASK_FILES_MAX} output files to be an input, got "
                f"{len(outputs)}; let its tasks write archives, or set same-index"
            )
        download.missing_bytes = sum(one.size_bytes for one in outputs)
        directory = os.path.join(start, group.name)
        await asyncio.to_thread(_write_pack, download.directory, directory, outputs, tasks)
        waiting = ((number, one) for number, one in enumerate(outputs) if one.size_bytes)

        async def fetch_some() -> None:
            for number, output in waiting:
                self._check_room()
                await group.download(output, f"{download.directory}/{number}")
                download.missing_bytes -= output.size_bytes

        async with Scope("download") as scope:
            await asyncio.gather(*(scope.spawn(fetch_some(), expected=(Exception,)) for _ in range(PARALLEL_FILES)))

    def _check_room(self) -> None:
        free = self._free_bytes()
        needed = sum(one.missing_bytes for one in self._downloads.values())
        if free < needed:
            raise NoSpace(
                f"this executor needs {terminal.size(needed)} of disk space, and has {terminal.size(max(free, 0))}"
            )

    def _free_bytes(self) -> int:
        disk = os.statvfs(os.path.dirname(self._root))
        return disk.f_bavail * disk.f_frsize - 2 * self._reserve_bytes


def _write_pack(directory: str, top: str, outputs: list[Output], tasks: range | None) -> None:
    """Write the pack whose entries name the files by their positions. Tasks get them in the directory `top`."""
    owners = (packs.ALL,) if tasks is None else tasks
    entries = [Entry(task, packs.DIRECTORY, top) for task in owners]
    for task, grouped in groupby(enumerate(outputs), lambda one: packs.ALL if tasks is None else one[1].task):
        own = list(grouped)
        large = packs.choose_large([output.size_bytes for _, output in own])
        for at, (number, output) in enumerate(own):
            kind = packs.LARGE if at in large else packs.FILE
            target = str(number) if output.size_bytes else ""
            entries.append(Entry(task, kind, f"{top}/{output.task}/{output.name}", 0, output.size_bytes, target))
    for path in (os.path.dirname(directory), directory):
        os.makedirs(path, exist_ok=True)
        os.chmod(path, 0o711)
    with open(f"{directory}/pack", "wb") as file:
        file.write(packs.encode_index(entries))
        os.fchmod(file.fileno(), 0o444)
