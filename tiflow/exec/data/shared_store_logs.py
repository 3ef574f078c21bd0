"""Copies the logs of ended attempts to the shared store, from which any executor can serve and remove them.

    logs/cluster-<history>/<job uid>/<index>.<attempt>

One object has all files of an attempt, so a reader never sees a part of a log. Neither tasks nor their reports wait
for a copy. If a copy fails, the executor's own files remain, and so does the end that the masters keep.
"""

import asyncio
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Annotated, TypeAlias

import structlog
from msgspec import Meta, msgpack

from tiflow.base import shared_store
from tiflow.errors import redact
from tiflow.exec.linux import task_user

COPIERS = 4
PENDING_MAX = 100_000  #: logs that wait for a slow store; further logs are not copied
OBJECT_BYTES_MAX = 256 << 20  #: an object passes through memory; this is twice the default limit of both streams

#: By name, the time of the last write in ns, and the content. Tasks can write to the store, so names are checked.
_Name: TypeAlias = Annotated[str, Meta(pattern=r"^[0-9]+\.[0-9]+\.(out|err)(\.at|\.[0-9]{1,15})?\Z")]
_Files: TypeAlias = Annotated[dict[_Name, tuple[Annotated[int, Meta(ge=0)], bytes]], Meta(max_length=6)]

log = structlog.get_logger()


class StoredLogs:
    """The logs in the shared store at `url`. Without a URL, nothing is copied."""

    def __init__(self, url: str) -> None:
        self.url = url and f"{url.rstrip('/')}/logs"
        self.lineage: Sequence[tuple[str, int]] = ()  #: of the cluster; see `set_aside.Lineage`
        self.pending: asyncio.Queue[tuple[str, Sequence[str]]] = asyncio.Queue(PENDING_MAX)
        self._threads = ThreadPoolExecutor(COPIERS, thread_name_prefix="tiflow-logs")

    def add(self, task: tuple[int, int, int], paths: Sequence[str]) -> None:
        """Queue the files of an attempt. `task` is the uid of the job, the index and the attempt."""
        if not self.url:
            return
        try:
            self.pending.put_nowait((shared_store.result_url(self.url, self._directories(task[0])[0], *task), paths))
        except asyncio.QueueFull:
            log.warning("log_not_stored", throttle="queue", error="too many logs are waiting for the shared store")

    async def copy_pending(self) -> None:
        """Copy one queued log after another, until canceled. `COPIERS` of these loops may run at once."""
        while True:
            url, paths = await self.pending.get()
            try:
                await asyncio.get_running_loop().run_in_executor(self._threads, _copy, url, paths)
            except OSError as error:
                log.warning("log_not_stored", throttle="store", url=redact(url), error=str(error))
            self.pending.task_done()

    def download(self, job_uid: int, index: int, attempt: int, data_dir: str) -> None:
        """Write the files of an attempt to an empty data directory, if the store has them. Blocks; raises OSError."""
        directory = Path(data_dir, "logs", str(job_uid))
        directory.parent.mkdir()  # this fails if the reader has left, and has removed its data directory
        directory.mkdir()
        for name in self._directories(job_uid):
            url = shared_store.result_url(self.url, name, job_uid, index, attempt)
            try:
                with task_user.file_access():
                    files = msgpack.decode(shared_store.get(url, OBJECT_BYTES_MAX, is_exact=False), type=_Files)
            except (FileNotFoundError, ValueError):
                continue
            for file_name, (written_ns, data) in files.items():
                (directory / file_name).write_bytes(data)
                os.utime(directory / file_name, ns=(written_ns, written_ns))
            return

    def job_uids(self) -> set[int]:
        """Return the uids of the jobs that have logs in the store, from any executor. Blocks; raises OSError."""
        with task_user.file_access():
            found = [name for one in self._directories(0) for name in shared_store.names_in(f"{self.url}/{one}")]
        return {int(name) for name in found if name.isascii() and name.isdigit() and int(name) < 2**53}

    def remove(self, job_uid: int) -> None:
        """Remove the logs of a job. Blocks, and raises the errors of the store's backend."""
        with task_user.file_access():
            for name in self._directories(job_uid):
                shared_store.remove(shared_store.job_url(self.url, name, job_uid))

    def _directories(self, job_uid: int) -> list[str]:
        """Return the directories of the histories since a job was submitted, the newest first. In an older history,
        the same uid may belong to another job."""
        directories = []
        for id, after in reversed(self.lineage):
            directories.append(f"cluster-{id}")
            if after < job_uid:
                break
        return directories


def _copy(url: str, paths: Sequence[str]) -> None:
    files, room_bytes = {}, OBJECT_BYTES_MAX - 1_024  # the rest is for the names
    for path in map(Path, paths):
        with suppress(FileNotFoundError):  # not every log has time stamps, and the job may have been deleted
            status = path.stat()
            room_bytes -= status.st_size
            if room_bytes < 0:
                raise OSError(f"the log has more than {OBJECT_BYTES_MAX} bytes; lower log-size-max")
            files[path.name] = status.st_mtime_ns, path.read_bytes()
    if files:
        with task_user.file_access():
            shared_store.put(url, msgpack.encode(files))
