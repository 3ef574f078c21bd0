"""Periodic backups, which the leader writes to a directory or an fsspec URL.

The file names contain timestamps, so a new leader knows when the next backup is due. The name also shows
whether a backup is incomplete, so that a series of incomplete backups never displaces the last complete one.
"""

import asyncio
import os
import re
import shutil
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import structlog

from tiflow.base.clock import TimeSource
from tiflow.base.files import sync_directory
from tiflow.config.master import MasterConfig
from tiflow.errors import NoSpace, redact
from tiflow.master.archive import backup as backup_file

RETRY_S = 60.0
RESERVE_BYTES = 256 << 20  #: a backup leaves this much free, because the log may be on the same disk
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
            backup_file.save(_within_space(parts, self.path), Path(draft))
        else:
            shutil.rmtree(scratch, ignore_errors=True)
            scratch.mkdir(0o700)
            try:
                backup_file.save(_within_space(parts, str(scratch)), scratch / "backup")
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
        parts: Callable[[Callable[[str], None]], AsyncIterator[bytes]],
        clock: TimeSource,
    ) -> None:
        self.last_at_ms = 0  #: time of the newest backup; 0: none is known
        self.error = ""  #: why the last attempt failed, or a note that its backup is incomplete
        self._settings = config.backup
        self._scratch = Path(config.data_dir, "backup.tmp")
        self._cluster_id = cluster_id
        self._parts = parts
        self._clock = clock
        self._writing = threading.Lock()  #: the thread of an earlier term may still be at work

    async def run(self) -> None:
        """Write backups until canceled."""
        loop, every_s = asyncio.get_running_loop(), self._settings.every.seconds
        while self._settings.to:
            try:
                back_up = partial(self._back_up_if_due, loop, self._clock.now_ms())
                self.last_at_ms, path = await _in_daemon_thread(back_up)
            except Exception as error:  # noqa: BLE001  fsspec's backends raise their own exception types
                self.error = redact(str(error), self._settings.to) or type(error).__name__
                log.error("backup_failed", reason=self.error)
                await asyncio.sleep(min(RETRY_S, every_s))
            else:
                self.error = ""
                if path.endswith(_INCOMPLETE):
                    name = path.rpartition("/")[2]  # the directory may contain a login
                    self.error = f"{name} lacks data; `tiflow cluster backup --verify` lists the affected jobs"
                await asyncio.sleep(max(0.1, every_s - (self._clock.now_ms() - self.last_at_ms) / 1_000))

    def _back_up_if_due(self, loop: asyncio.AbstractEventLoop, now_ms: int) -> tuple[int, str]:
        """Return the time and the path of the newest backup."""
        with self._writing:
            destination, cluster_id = Destination(self._settings.to), self._cluster_id()
            # a file from a clock that was ahead must neither delay new backups nor displace them
            earlier = [one for one in destination.backups(cluster_id) if one[0] <= now_ms]
            if earlier and now_ms < earlier[-1][0] + self._settings.every.ms:
                return earlier[-1]
            missing: list[str] = []
            parts = _from_loop(self._parts(missing.append), loop)
            path = destination.add(parts, missing, cluster_id, now_ms, self._scratch)
            log.info("backup_written", file=redact(path, self._settings.to))
            paths = [*(old for _, old in earlier), path]
            complete = [one for one in paths if not one.endswith(_INCOMPLETE)]
            for old in paths[: -self._settings.keep]:
                if old not in complete[-1:]:
                    destination.files.rm_file(old)
            return now_ms, path


def _within_space(parts: Iterator[bytes], directory: str) -> Iterator[bytes]:
    for part in parts:
        if shutil.disk_usage(directory).free < RESERVE_BYTES:
            raise NoSpace(f"{directory}: less than {RESERVE_BYTES >> 20} MiB are free; delete old backups")
        yield part


def _from_loop(parts: AsyncIterator[bytes], loop: asyncio.AbstractEventLoop) -> Iterator[bytes]:
    async def following() -> bytes | None:
        return await anext(parts, None)

    while (part := asyncio.run_coroutine_threadsafe(following(), loop).result()) is not None:
        yield part


async def _in_daemon_thread(work: Callable[[], T]) -> T:
    """Run `work` in a daemon thread, so that a remote store that hangs cannot keep the process from exiting."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001  the caller gets it
            future.set_exception(error)

    threading.Thread(target=run, name="backup", daemon=True).start()
    return await asyncio.wrap_future(future)
