"""Keeps room on an executor's disk by removing what can go: the logs of ended attempts, and unused caches.

Logs are limited by `retention.logs-size`. Together with unused caches, they may also take at most SHARE times the
room that is still free. So they shrink as the disk fills, and are gone before the executor refuses a task. The oldest
go first, whether they are logs or caches. Results and output files never go, because a guarantee may depend on them.

For results, output files and the shared directories of apps, the same rule applies to each project. A project is
*full* on an executor while its files take more than SHARE times the space that is free or can be freed. The leader
then places its tasks elsewhere, so the rest of the disk remains for other projects.

The rule is the dynamic threshold of Choudhury and Hahne (1998) for shared buffers: it needs no setting, and reserves
nothing for idle projects.
"""

import asyncio
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

import structlog

from tiflow.config.executor import RetentionConfig
from tiflow.daemon.disks import is_disk_filling
from tiflow.daemon.eventloop import next_round
from tiflow.errors import Unavailable
from tiflow.exec.data.disk_monitor import CHECK_S, INODES_RECOVERED, missing_bytes
from tiflow.exec.data.index.job_index import JobIndex
from tiflow.store.files import room_bytes

SHARE = 4
#: Removing the last logs would free nothing, and they may explain why the disk is full.
LOG_BYTES_MIN = 1 << 20
#: Logs are removed in steps of this fraction of their limit, so that not every new log causes a removal.
STEP = 0.01
#: A cache that was used within this time stays until there is no room at all, or it would be built again and again.
#: For inodes, the same holds for logs.
RECENT_MS = 24 * 3_600_000
#: A twentieth of the inodes is kept free, up to this number, which is enough for a large environment. With a tenth of
#: those, there is no room at all.
SPARE_INODES_MAX = 100_000
NEVER_MS = 1 << 62

log = structlog.get_logger()


class Cached(NamedTuple):
    """An environment or an image that no task uses."""

    used_ms: int  #: the time of its last use, in ms since 1970
    size_bytes: int
    remove: Callable[[], Future[None]]  #: the future is done when the space is free


class Cache(NamedTuple):
    size_bytes: Callable[[], int]  #: of all its entries
    unused: Callable[[], list[Cached]]


class DiskSpace:
    """Frees disk space by removing old logs and caches. `running` returns the tasks whose logs stay, by job."""

    def __init__(
        self,
        data_dir: str,
        retention: RetentionConfig,
        index: JobIndex,
        running: Callable[[], Mapping[int, Sequence[range]]],
    ) -> None:
        self.caches: list[Cache] = []  #: each cache adds itself
        self.left_bytes = 0  #: see `pb.Heartbeat.disk_left_bytes`
        self.full_projects: list[str] = []
        self.shared_bytes: Mapping[str, int] = {}  #: by project, what the shared directories of its apps take
        self._data_dir = data_dir
        self._log_bytes_max = retention.logs_size.bytes
        self._reserve_bytes = retention.disk_reserve.bytes
        self._index = index
        self._running = running
        self._removing = asyncio.Lock()

    async def keep_room(self) -> None:
        """Periodically remove the logs and caches that exceed the disk's limits, until canceled."""
        await self._index.has_joined.wait()
        while True:
            await self.make_room()
            await next_round(CHECK_S)

    async def watch_projects(self) -> None:
        """Periodically update `full_projects` and `left_bytes`, until canceled."""
        while True:
            with suppress(OSError):  # the disk monitor reports a disk that fails
                self.full_projects = self._find_full_projects()
                self.left_bytes = self._find_left_bytes()
            await next_round(CHECK_S)

    async def make_room(self, needed_bytes: int = 0) -> None:
        """Remove logs and caches until the rest is within its limits, or nothing more can go.

        With `needed_bytes`, return as soon as that much fits. Nothing is removed for data that can never fit."""
        if not self._index.has_joined.is_set():
            return
        with suppress(OSError):  # the disk monitor reports a disk that fails
            while not needed_bytes or self._room_bytes() < needed_bytes:
                async with self._removing:
                    if not await self._remove_some(needed_bytes):
                        return

    async def has_room_to_prepare(self) -> bool:
        """Make room for a build or a pull, whose size is unknown. Return whether it may continue.

        It must stop before the disk reserve is reached, because tasks are killed at that point."""
        if missing_bytes(self._data_dir, 2 * self._reserve_bytes):
            await self.make_room(needed_bytes=1)
        return not missing_bytes(self._data_dir, 2 * self._reserve_bytes)

    def may_have_full_projects(self) -> bool:
        """Whether the disk is so full that a project could exceed its share. Raises OSError."""
        disk = os.statvfs(self._data_dir)
        used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        return used_bytes > SHARE * (disk.f_bavail * disk.f_frsize - self._reserve_bytes)

    def _find_left_bytes(self) -> int:
        disk = os.statvfs(self._data_dir)
        free_bytes, total_bytes = disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
        if not is_disk_filling(free_bytes, total_bytes, self._reserve_bytes):
            return 0  # this is the usual case, and spares the search for unused caches
        if not is_disk_filling(free_bytes + self._removable_bytes(), total_bytes, self._reserve_bytes):
            return 0  # the executor makes room by itself
        return max(1, free_bytes)

    def _room_bytes(self) -> int:
        return room_bytes(os.statvfs(self._data_dir), self._reserve_bytes)

    async def _remove_some(self, needed_bytes: int) -> bool:
        """Remove some logs or a cache if the disk needs room. Return False if there is nothing more to do."""
        disk = os.statvfs(self._data_dir)
        if needed_bytes and needed_bytes > disk.f_bavail * disk.f_frsize + self._removable_bytes():
            return await self._scan()  # which may find more logs
        room = room_bytes(disk, self._reserve_bytes) - needed_bytes
        return await self._free_inodes(disk) or await self._limit_logs() or await self._free_bytes(room)

    async def _free_inodes(self, disk: os.statvfs_result) -> bool:
        spare = min(disk.f_files // 20, SPARE_INODES_MAX)
        if not disk.f_files or disk.f_favail >= max(spare, INODES_RECOVERED):  # some file systems have no limit
            return False
        has_room = disk.f_favail >= max(spare // 10, INODES_RECOVERED)
        before_ms = _removable_before_ms(has_room=has_room)
        return await self._remove_oldest("few free inodes", math.inf, before_ms, before_ms, only_files=True)

    async def _limit_logs(self) -> bool:
        excess_bytes = self._index.usage.log_bytes - self._log_bytes_max
        if excess_bytes <= 0:
            return False
        wanted_bytes = excess_bytes + STEP * self._log_bytes_max
        return await self._remove_oldest("retention.logs-size", wanted_bytes, NEVER_MS, 0)

    async def _free_bytes(self, room: int) -> bool:
        log_bytes, allowed_bytes = self._index.usage.log_bytes, SHARE * max(0, room)
        if room > 0 and log_bytes + sum(cache.size_bytes() for cache in self.caches) <= allowed_bytes:
            return False  # this is the usual case, and spares the search for unused caches
        before_ms = _removable_before_ms(has_room=room > 0)
        excess_bytes = log_bytes + sum(one.size_bytes for one in self._unused_caches(before_ms)) - allowed_bytes
        if room > 0 and excess_bytes <= 0:
            return False
        # each removed byte also adds to the room, and so allows SHARE more
        wanted_bytes = max(0, -room) + excess_bytes / (1 + SHARE) + STEP * allowed_bytes
        wanted_bytes = min(wanted_bytes, log_bytes - LOG_BYTES_MIN)
        return await self._remove_oldest("little free disk space", wanted_bytes, NEVER_MS, before_ms)

    async def _remove_oldest(
        self, reason: str, log_bytes: float, logs_before_ms: int, caches_before_ms: int, *, only_files: bool = False
    ) -> bool:
        """Remove up to `log_bytes` of the oldest logs, or one cache if that is older. Return False if nothing can go.

        Logs and caches that were used since their given time (ms since 1970) stay. `reason` is logged."""
        is_scanning = await self._scan()
        before_ms = min([logs_before_ms, *(one.used_ms for one in self._unused_caches(caches_before_ms))])
        if log_bytes > 0:
            with suppress(Unavailable):
                running = self._running()
                if await self._index.remove_oldest_logs(log_bytes, running, before_ms, only_files=only_files):
                    log.info("logs_pruned", throttle=reason, reason=reason, kept_bytes=self._index.usage.log_bytes)
                    return True
        if is_scanning:  # older logs may still be found
            return True
        caches = self._unused_caches(caches_before_ms)  # a task may have begun to use one meanwhile
        if caches:
            oldest = min(caches, key=lambda one: one.used_ms)
            log.info("cache_removed", reason=reason, size_bytes=oldest.size_bytes)
            await asyncio.shield(asyncio.wrap_future(oldest.remove()))
        return bool(caches)

    async def _scan(self) -> bool:
        """Index more of the data directory at once, to find data to remove. Return False if nothing is left."""
        if self._index.is_complete:
            return False
        try:
            await self._index.scan_slice()
        except Unavailable:
            return False
        return True

    def _unused_caches(self, before_ms: int = NEVER_MS) -> list[Cached]:
        return [one for cache in self.caches for one in cache.unused() if one.used_ms < before_ms]

    def _removable_bytes(self) -> int:
        return self._index.usage.log_bytes + sum(one.size_bytes for one in self._unused_caches())

    def _find_full_projects(self) -> list[str]:
        disk, sizes = os.statvfs(self._data_dir), Counter(self._index.usage.project_bytes)
        sizes.update(self.shared_bytes)
        free_bytes = max(0, disk.f_bavail * disk.f_frsize - self._reserve_bytes)
        largest_bytes = max(sizes.values(), default=0)
        if largest_bytes <= SHARE * free_bytes:
            return []
        # running tasks may have left almost no space, which must not stop the projects that have used little
        limit_bytes = max(SHARE * (free_bytes + self._removable_bytes()), largest_bytes // 2)
        return [project for project, size_bytes in sizes.items() if size_bytes > limit_bytes]


def _removable_before_ms(*, has_room: bool) -> int:
    if has_room:
        return time.time_ns() // 1_000_000 - RECENT_MS
    return NEVER_MS
