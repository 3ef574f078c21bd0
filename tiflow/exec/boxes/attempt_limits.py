"""Kills attempts that use too many processes or too much disk space, before they harm other attempts.

Only the files in the attempt's box count. Memory and open files are limited by the kernel.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

from tiflow.base.values import show_bytes
from tiflow.config.executor import LimitsConfig
from tiflow.exec.boxes.pool import Box
from tiflow.exec.data import disk
from tiflow.exec.linux import capacity, procs, task_user

CHECK_S = 0.5


class Attempt(NamedTuple):
    token: str  #: identifies its process
    box: Box


class Bounds:
    """Enforces the limits. `running` returns the running attempts; `end(token, reason)` kills one."""

    def __init__(
        self,
        data_dir: str,
        limits: LimitsConfig,
        reserve_bytes: int,
        *,
        running: Callable[[], list[Attempt]],
        pids: Callable[[], Awaitable[dict[str, int]]],
        end: Callable[[str, str], None],
    ) -> None:
        self._data_dir = data_dir
        self._threads_max = threads_max(limits)
        self._disk_bytes = limits.disk.bytes if limits.disk else 0
        self._reserve_bytes = reserve_bytes
        self._running = running
        self._pids = pids
        self._end = end

    async def run(self) -> None:
        """Check the running attempts periodically, until canceled."""
        while True:
            await asyncio.sleep(CHECK_S)
            if attempts := self._running():
                await self._check_threads(attempts)
                await self._check_files(attempts)

    async def _check_threads(self, attempts: list[Attempt]) -> None:
        most = self._threads_max
        if capacity.threads() <= most:  # no attempt can have more threads than the whole machine
            return
        pids = await self._pids()
        for attempt in attempts:
            if attempt.token in pids and await asyncio.to_thread(procs.threads, pids[attempt.token], most) > most:
                self._end(attempt.token, f"it had more than {most} processes and threads (limits.threads)")

    async def _check_files(self, attempts: list[Attempt]) -> None:
        short_bytes = disk.missing_bytes(self._data_dir, self._reserve_bytes)
        if not (short_bytes or self._disk_bytes):
            return
        sizes = {
            attempt.token: await asyncio.to_thread(size, attempt.box.path, attempt.box.uid) for attempt in attempts
        }
        for token, used in sizes.items():
            if 0 < self._disk_bytes < used:
                most = show_bytes(self._disk_bytes)
                self._end(token, f"its files took {show_bytes(used)}, more than {most} (limits.disk)")
        token, used = max(sizes.items(), key=lambda item: item[1])
        if 0 < short_bytes <= used:  # removing its files frees enough space
            self._end(token, f"the executor's disk was full, and its files took {show_bytes(used)} of it")


def threads_max(limits: LimitsConfig) -> int:
    """Return the limit on threads of an attempt: as configured, at most half of the machine's limit."""
    return min(limits.threads, capacity.threads_max() // 2)


def size(directory: str, uid: int) -> int:
    """Return the disk space that the files of a directory take, in bytes."""
    with task_user.file_access(uid):
        return sum(_sizes(directory))


def _sizes(directory: str) -> Iterator[int]:
    directories = [directory]
    while directories:
        try:
            with os.scandir(directories.pop()) as entries:
                for entry in entries:
                    yield entry.stat(follow_symlinks=False).st_blocks * 512
                    if entry.is_dir(follow_symlinks=False):
                        directories.append(entry.path)
        except OSError:  # removed meanwhile
            continue
