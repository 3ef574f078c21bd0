"""Periodic backups, which the leader writes to a directory or an fsspec URL.

The file names contain timestamps, so a new leader knows when the next backup is due. The name also shows
whether a backup is incomplete, so that a series of incomplete backups never displaces the last complete one.

Old backups are deleted when there are more than `keep`, and when their disk needs room. `_expendable` alone decides
which backups may go.
"""

import asyncio
import os
import re
import shutil
import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import structlog

from tiflow.base import terminal
from tiflow.base.clock import TimeSource
from tiflow.base.files import sync_directory
from tiflow.config.master import MasterConfig
from tiflow.daemon.threads import in_daemon_thread
from tiflow.errors import NoSpace, redact
from tiflow.master.archive import backup as backup_file

RETRY_S = 60.0
#: A backup reads everything, and no job expires meanwhile. So the next attempt waits at least this many times as long
#: as the last one has taken, whatever `every` says. The limit is for a destination that has merely hung.
REST_FACTOR, REST_S_MAX = 4, 3_600.0
SLOW_S = 600.0  #: a backup is reported if it takes longer than both this and `every`
RESERVE_BYTES = 256 << 20  #: a backup leaves at least this much free, because the log may be on the same disk
_TIME = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"tiflow-(?P<cluster>[\w-]+)-(?P<time>\d{8}T\d{6}Z)(\.incomplete)?\.backup")
_INCOMPLETE = ".incomplete.backup"

T = TypeVar("T")
log = structlog.get_logger()


class Destination:
    """A directory of backups. Methods block, and raise the errors of fsspec's backends."""

    def __init__(self, url: str) -> None:
        from fsspec.core import url_to_fs

        self.files: Any
        self.files, self.path = url_to_fs(url)
        self.is_local = "file" in self.files.protocol

    def backups(self, cluster_id: str | None = None) -> list[tuple[int, str]]:
        """Return the time (ms) and path of each scheduled backup of one cluster or of all clusters, oldest first."""
        self.files.invalidate_cache()
        found = []
        with suppress(FileNotFoundError):
            for path in self.files.ls(self.path, detail=False):
                name = _NAME.fullmatch(path.rpartition("/")[2])
                if name and cluster_id in (None, name["cluster"]):
                    at = datetime.strptime(name["time"], _TIME).replace(tzinfo=UTC)
                    found.append((int(at.timestamp()) * 1_000, path))
        return sorted(found)

    def add(self, parts: Iterator[bytes], missing: Sequence[str], cluster_id: str, at_ms: int, scratch: Path) -> str:
        """Write a backup and return its path. `missing` is filled while `parts` is read. A backup for a remote store
        is first written to the directory `scratch`."""
        name = f"tiflow-{cluster_id}-{datetime.fromtimestamp(at_ms // 1_000, UTC):{_TIME}}"
        draft = f"{self.path}/.{name}.tmp"
        if self.is_local:
            os.makedirs(self.path, 0o700, exist_ok=True)
            # includes the temporary files of `atomic_writer`
            for abandoned in Path(self.path).glob(f".*tiflow-{cluster_id}-*.tmp"):
                with suppress(OSError):
                    abandoned.unlink()
            backup_file.save(parts, Path(draft))
        else:
            shutil.rmtree(scratch, ignore_errors=True)
            scratch.mkdir(0o700)
            try:
                backup_file.save(parts, scratch / "backup")
                self.files.makedirs(self.path, exist_ok=True)
                self.files.put_file(str(scratch / "backup"), draft)
            finally:
                shutil.rmtree(scratch, ignore_errors=True)
        suffix = _INCOMPLETE if missing else ".backup"
        path = f"{self.path}/{name}{suffix}"
        self.files.mv(draft, path)
        if self.is_local:
            sync_directory(self.path)
        return path


class ScheduledBackups:
    """Writes the backups configured in `[backup]`. `parts` streams a backup and reports missing data."""

    def __init__(
        self,
        config: MasterConfig,
        cluster_id: Callable[[], str],
        parts: Callable[[Callable[[str], None]], AsyncGenerator[bytes, None]],
        clock: TimeSource,
    ) -> None:
        self.last_at_ms = 0  #: time of the newest backup; 0: none is known
        self.error = ""  #: why the last attempt failed, or a note that its backup is incomplete
        self._settings = config.backup
        self._data_dir = config.data_dir
        self._disk_reserve_bytes = config.raft.disk_reserve.bytes
        self._scratch = Path(config.data_dir, "backup.tmp")
        self._cluster_id = cluster_id
        self._parts = parts
        self._clock = clock
        self._writing = threading.Lock()  #: the thread of an earlier term may still be at work

    async def run(self) -> None:
        """Write backups until canceled."""
        every_s = self._settings.every.seconds
        loop = asyncio.get_running_loop()
        while self._settings.to:
            began_s = loop.time()
            try:
                self.last_at_ms, path = await self._attempt()
            except Exception as error:  # noqa: BLE001  fsspec's backends raise their own exception types
                self.error = redact(str(error), self._settings.to) or type(error).__name__
                log.error("backup_failed", reason=self.error)
                pause_s = min(RETRY_S, every_s)
            else:
                self.error = ""
                if path.endswith(_INCOMPLETE):
                    name = path.rpartition("/")[2]  # the directory may contain a login
                    self.error = f"{name} lacks data; `tiflow cluster backup --verify` lists the affected jobs"
                pause_s = max(0.1, every_s - (self._clock.now_ms() - self.last_at_ms) / 1_000)
            rest_s = min(REST_FACTOR * (loop.time() - began_s), REST_S_MAX)
            await asyncio.sleep(max(pause_s, rest_s))

    async def _attempt(self) -> tuple[int, str]:
        """Write a backup in a thread if one is due, and report if it hangs. Return the newest time and path."""
        loop = asyncio.get_running_loop()
        limit_s = max(SLOW_S, self._settings.every.seconds)

        def report() -> None:
            self.error = f"it has not finished after {limit_s:.0f} s; check that backup.to responds"
            log.error("backup_failed", reason=self.error)

        timer = loop.call_later(limit_s, report)
        try:
            return await in_daemon_thread(partial(self._back_up_if_due, loop, self._clock.now_ms()))
        finally:
            timer.cancel()

    def _back_up_if_due(self, loop: asyncio.AbstractEventLoop, now_ms: int) -> tuple[int, str]:
        """Write a backup unless the newest one is recent. Return the time and the path of the newest backup."""
        with self._writing:
            destination, cluster_id = Destination(self._settings.to), self._cluster_id()
            # a file from a clock that was ahead must neither delay new backups nor displace them
            earlier = [one for one in destination.backups(cluster_id) if one[0] <= now_ms]
            if earlier:
                self.last_at_ms = earlier[-1][0]  # known even if this attempt fails
                if now_ms < self.last_at_ms + self._settings.every.ms:
                    return earlier[-1]
            paths = [path for _, path in earlier]
            missing: list[str] = []
            with closing(_from_loop(self._parts(missing.append), loop)) as parts:
                fitting = self._within_space(parts, destination, paths)
                path = destination.add(fitting, missing, cluster_id, now_ms, self._scratch)
            log.info("backup_written", file=redact(path, self._settings.to))
            self._prune(destination, [*paths, path])
            return now_ms, path

    def _within_space(self, parts: Iterator[bytes], destination: Destination, paths: list[str]) -> Iterator[bytes]:
        """Yield each part once the disk has room for it. Deleted backups are removed from `paths`."""
        directory = destination.path if destination.is_local else str(self._scratch)
        reserve = RESERVE_BYTES
        if self._is_beside_data(directory):
            reserve = max(reserve, 2 * self._disk_reserve_bytes)
        for part in parts:
            needed = reserve + len(part)
            free = shutil.disk_usage(directory).free
            if free < needed and destination.is_local:
                expendable = _expendable(paths)
                # if other files have filled the disk, giving up the history would gain nothing
                if free + sum(map(os.path.getsize, expendable)) >= needed:
                    for deleted in _delete_oldest(expendable, needed - free):
                        paths.remove(deleted)
                    free = shutil.disk_usage(directory).free
            if free < needed:
                raise NoSpace(
                    f"{directory} has no room for another backup, because {terminal.size(reserve)} must stay free; "
                    "free space on that disk, or set backup.to to a directory on a larger disk"
                )
            yield part

    def _prune(self, destination: Destination, paths: list[str]) -> None:
        """Delete old backups after the last of `paths` was written."""
        kept = set(paths[-self._settings.keep :])
        for path in _expendable(paths):
            if path not in kept:
                destination.files.rm_file(path)
        if destination.is_local and self._is_beside_data(destination.path):
            # The cluster's data must be able to grow until the next backup, so leave as much free as backups take.
            left = list(filter(os.path.exists, paths))
            excess = sum(map(os.path.getsize, left)) - shutil.disk_usage(destination.path).free
            _delete_oldest([path for path in _expendable(left) if path != paths[-1]], excess // 2)

    def _is_beside_data(self, directory: str) -> bool:
        return os.stat(directory).st_dev == os.stat(self._data_dir).st_dev


def _expendable(paths: Sequence[str]) -> list[str]:
    """Return all backups but the best one: the newest complete backup, or else the newest. The oldest is first."""
    complete = [path for path in paths if not path.endswith(_INCOMPLETE)]
    best = (complete or paths)[-1:]
    return [path for path in paths if path not in best]


def _delete_oldest(paths: Sequence[str], size_bytes: int) -> list[str]:
    """Delete local backups until their sizes add up to `size_bytes`, and return them.

    This does not watch the free space, because some file systems release space late, and all backups would go."""
    deleted = []
    for path in paths:
        if size_bytes <= 0:
            break
        size_bytes -= os.path.getsize(path)
        os.unlink(path)
        log.warning("backup_deleted_for_space", file=path)
        deleted.append(path)
    return deleted


def _from_loop(parts: AsyncGenerator[bytes, None], loop: asyncio.AbstractEventLoop) -> Generator[bytes, None, None]:
    async def following() -> bytes | None:
        return await anext(parts, None)

    async def close() -> None:
        await parts.aclose()

    try:
        while (part := asyncio.run_coroutine_threadsafe(following(), loop).result()) is not None:
            yield part
    except GeneratorExit:  # no job expires while the stream is open
        asyncio.run_coroutine_threadsafe(close(), loop).result()
        raise
