"""Keeps one project from filling the disk of an executor with results, output files and logs.

A project is *full* on an executor while its files take more than SHARE times the space that is still free. The leader
then places its tasks elsewhere, so the rest of the disk remains for other projects. This is the dynamic threshold of
Choudhury and Hahne (1998) for shared buffers: it needs no setting, and reserves nothing for idle projects.
"""

import asyncio
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from msgspec import msgpack

from tiflow.base.files import atomic_writer
from tiflow.daemon.eventloop import next_round
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.data import disk_monitor, layout

SHARE = 4
CHECK_S = 0.5
SAVE_S = 60.0
#: The files are measured again when the free space has changed by this fraction, or after SAVE_S. This limits the
#: work on the many disks that are always low on space.
CHANGE_MIN = 1 / 16
PAUSE_FACTOR = 4  #: a check is followed by a pause of this many times its duration


class DiskShares:
    def __init__(self, data_dir: str, reserve_bytes: int) -> None:
        self.full_projects: list[str] = []
        self._data_dir = data_dir
        self._reserve_bytes = reserve_bytes
        self._path = Path(data_dir, "projects.msgpack")
        self._recent: dict[int, str] = {}  #: by job uid: the projects of the assignments since the last check
        self._projects: dict[int, str] = {}  #: the same for all jobs with files; used only by the checking thread
        self._saved: dict[int, str] = {}
        self._save_at_s = 0.0
        self._free_bytes = 0  #: when `full_projects` was determined

    def note(self, assignments: Iterable[Assignment]) -> None:
        for assignment in assignments:
            self._recent[assignment.job_uid] = assignment.project

    async def run(self, running: Callable[[], Iterable[Assignment]]) -> None:
        """Keep `full_projects` up to date, until canceled."""
        with suppress(OSError, ValueError):  # on an error, the files of earlier jobs count toward no project
            self._saved = msgpack.decode(await asyncio.to_thread(self._path.read_bytes), type=dict[int, str])
        self._projects = dict(self._saved)
        while True:
            recent, self._recent = self._recent, {}
            self.note(running())
            with suppress(OSError):  # the disk monitor reports a disk that fails
                if recent or self._is_outdated(shutil.disk_usage(self._data_dir).free):
                    began_s = time.monotonic()
                    self.full_projects = await asyncio.to_thread(self._check, recent)
                    await asyncio.sleep(PAUSE_FACTOR * (time.monotonic() - began_s))
            await next_round(CHECK_S)

    def _is_outdated(self, disk_free_bytes: int) -> bool:
        free_bytes = max(0, disk_free_bytes - self._reserve_bytes)
        return time.monotonic() >= self._save_at_s or abs(free_bytes - self._free_bytes) >= CHANGE_MIN * free_bytes

    def _check(self, recent: dict[int, str]) -> list[str]:
        self._projects |= recent
        usage = shutil.disk_usage(self._data_dir)
        if not self._is_outdated(usage.free):
            return self.full_projects
        free_bytes, is_due = max(0, usage.free - self._reserve_bytes), time.monotonic() >= self._save_at_s
        self._free_bytes, limit_bytes = free_bytes, SHARE * free_bytes
        is_low = usage.used > limit_bytes
        if is_low or is_due:
            self._save()
        if not is_low:  # no project can be full, so the files need not be read
            return []
        sizes = Counter[str]()
        for uid, project in self._projects.items():
            sizes[project] += sum(disk_monitor.size_bytes(f"{self._data_dir}/{kind}/{uid}") for kind in layout.KINDS)
        # running tasks may have left almost no space, which must not stop the projects that have used little
        limit_bytes = max(limit_bytes, max(sizes.values(), default=0) // 2)
        return [project for project, size_bytes in sizes.items() if size_bytes > limit_bytes]

    def _save(self) -> None:
        """Forget the jobs without files, and save the projects of the others. Running jobs are added again later."""
        self._save_at_s = time.monotonic() + SAVE_S
        uids = layout.job_uids(self._data_dir)
        self._projects = {uid: self._projects[uid] for uid in uids if uid in self._projects}
        if self._projects != self._saved:
            with suppress(OSError):  # a full disk
                with atomic_writer(self._path, durable=False) as file:
                    file.write(msgpack.encode(self._projects))
                self._saved = dict(self._projects)
