"""Notices when the executor's disk is full or hangs."""

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import structlog

from tiflow.config.executor import RetentionConfig
from tiflow.daemon.eventloop import next_round
from tiflow.exec.data import layout
from tiflow.exec.linux import task_user
from tiflow.exec.linux.trees import size_bytes

CHECK_S = 0.5
PROBE_S = 5.0
HANG_S = 60.0  #: a disk may stall for this long, for example for a snapshot, before its tasks move to other executors
RECOVERED = 1.25  #: multiple of the reserve that must be free before an unhealthy executor accepts tasks again
FULL = "disk full"  #: begins the problem of a disk that lacks space or inodes
INODES_MIN, INODES_RECOVERED = 1_000, 2_000  #: the same two thresholds for free inodes

log = structlog.get_logger()


def disk_problem(data_dir: str, reserve_bytes: int, *, unhealthy: bool) -> str:
    """Return why the disk cannot take more data, or "" if it can. `unhealthy` is the result of the last check."""
    try:
        disk = os.statvfs(data_dir)
    except OSError as error:
        return f"disk: {error.strerror}"
    free = disk.f_bavail * disk.f_frsize
    bytes_min: float = reserve_bytes
    files_min = INODES_MIN
    if unhealthy:
        bytes_min, files_min = reserve_bytes * RECOVERED, INODES_RECOVERED
    if free < bytes_min:
        return FULL
    if disk.f_files and disk.f_favail < files_min:
        return f"{FULL}: no more files"
    return ""


def missing_bytes(data_dir: str, reserve_bytes: int) -> int:
    """Return how many bytes must be freed before the executor accepts tasks again; 0: the disk has enough space."""
    try:
        disk = os.statvfs(data_dir)
    except OSError:
        return 0
    free = disk.f_bavail * disk.f_frsize
    return int(reserve_bytes * RECOVERED) - free if free < reserve_bytes else 0


def used_bytes(directory: str, uid: int) -> int:
    """Return the disk space that the files of a directory take, in bytes."""
    with task_user.file_access(uid):
        return size_bytes(directory)


class DiskMonitor:
    """Notices when the executor's disk is full or hangs. It calls `on_change(problem)` when the health changes."""

    def __init__(self, data_dir: str, retention: RetentionConfig, on_change: Callable[[str], None]) -> None:
        self._data_dir = data_dir
        self._retention = retention
        self._on_change = on_change
        self._problem = ""

    async def run(self) -> None:
        """Check the disk periodically, until canceled."""
        while True:
            self.check()
            await next_round(CHECK_S)

    async def watch_for_hangs(self, has_tasks: Callable[[], bool], on_hang: Callable[[], None]) -> None:
        """Wait until the disk hangs under tasks. Then call `on_hang`, and block the event loop while the disk hangs.

        Both functions are called in another thread, because the event loop also writes to the disk, and may be
        blocked already."""
        loop = asyncio.get_running_loop()
        threads = ThreadPoolExecutor(2, "disk-probe")  # the default threads may all be waiting for the disk
        canceled = threading.Event()

        def watch() -> None:
            while not canceled.wait(PROBE_S):
                if not has_tasks():
                    continue
                write = threads.submit(self._write_probe)
                try:
                    write.result(HANG_S)
                except TimeoutError:
                    remedy = f"check the disk of {self._data_dir}; the executor restarts when the disk responds"
                    log.error("disk_hangs", seconds=HANG_S, remedy=remedy)
                    loop.call_soon_threadsafe(write.result)  # the executor must accept no tasks meanwhile
                    on_hang()
                    return

        try:
            await loop.run_in_executor(threads, watch)
        finally:
            canceled.set()

    def _write_probe(self) -> None:
        """Write a byte to see whether the disk hangs. `fsync` is omitted, as it can take minutes on a busy disk."""
        with suppress(OSError), open(layout.probe_path(self._data_dir), "wb") as file:  # `check` reports a full disk
            file.write(b"\n")

    def check(self) -> None:
        problem = disk_problem(self._data_dir, self._retention.disk_reserve.bytes, unhealthy=bool(self._problem))
        if problem != self._problem:
            self._problem = problem
            if problem:
                log.error("executor_unhealthy", reason=problem, remedy=f"free space on the disk of {self._data_dir}")
            else:
                log.info("executor_healthy")
            self._on_change(problem)
