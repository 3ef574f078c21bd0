"""What an executor removes when its disk runs short, and in which order."""

# ruff: noqa: ASYNC221  a test may block

import os
import subprocess
import time
from collections.abc import AsyncIterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path

import pytest
from msgspec import msgpack

from tests.unit.exec.conftest import context_in
from tests.unit.exec.fake_leader import command, eventually, kind_of, python
from tiflow.config.executor import RetentionConfig
from tiflow.config.units import Size
from tiflow.exec.data import disk_space
from tiflow.exec.data.disk_space import Cache, Cached, DiskSpace
from tiflow.exec.data.index.changes import LogKey, Stored, Written
from tiflow.exec.data.index.job_index import JobIndex
from tiflow.exec.prepare.blobs import ExecutorBlobs
from tiflow.spec.model import Blob

MIB = 1 << 20
DAY_MS = 86_400_000


class Disk:
    """A disk on which the logs and caches share `room_mib` and `inodes`. Each log and each cache has 10 MiB."""

    def __init__(self, directory: Path) -> None:
        self.room_mib, self.inodes = 10_000, 1_000_000
        self.index = JobIndex(str(directory))
        self.space = DiskSpace(str(directory), RetentionConfig(logs_size=Size("1GiB")), self.index, dict)
        self.caches: dict[int, int] = {}  #: the time of the last use by the age in days
        self.space.caches.append(Cache(lambda: 10 * MIB * len(self.caches), self._unused))

    def add(self, logs: range = range(0), caches: tuple[int, ...] = ()) -> None:
        """Add logs and caches of these ages in days."""
        now_ms = time.time_ns() // 1_000_000
        for age in logs:
            key = LogKey(age, self.index.history_of(age), 1, 1, "stdout")
            self.index.changes.add(Written(key, now_ms - age * DAY_MS, file_bytes=10 * MIB - 4_096))
        self.caches |= {age: now_ms - age * DAY_MS for age in caches}

    async def left(self, needed_mib: int = 0) -> tuple[list[int], list[int]]:
        """Make room, and return the ages of the remaining logs and caches."""
        await self.index.scan_slice()
        await self.space.make_room(needed_mib * MIB)
        return await self.index.jobs_after(-1, 1_000), sorted(self.caches)

    def statvfs(self, _: str) -> os.statvfs_result:
        used_bytes = self.index.usage.log_bytes + 10 * MIB * len(self.caches)
        free_bytes = (128 + self.room_mib) * MIB - used_bytes  # twice the reserve is no room
        free_inodes = self.inodes - used_bytes // (10 * MIB) * 1_000
        return os.statvfs_result((1, 1, 0, 0, free_bytes, 10_000_000, free_inodes, free_inodes, 0, 255))

    def _unused(self) -> list[Cached]:
        return [Cached(used_ms, 10 * MIB, partial(self._remove, age)) for age, used_ms in self.caches.items()]

    def _remove(self, age: int) -> Future[None]:
        del self.caches[age]
        done: Future[None] = Future()
        done.set_result(None)
        return done


@pytest.fixture
async def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Disk]:
    disk = Disk(tmp_path)
    monkeypatch.setattr(os, "statvfs", disk.statvfs)
    await disk.index.open()
    await disk.index.join((("a", 0),), range(0))
    await disk.index.scan_slice()
    yield disk
    await disk.index.close()


async def test_logs_stay_within_their_limit_and_do_not_push_out_caches(disk: Disk):
    disk.add(logs=range(1, 201), caches=(500,))

    assert await disk.left() == (list(range(1, 102)), [500])


async def test_logs_and_caches_shrink_with_the_room_and_the_oldest_go_first(disk: Disk):
    disk.add(logs=range(1, 20, 2), caches=(0, 4, 16))
    assert await disk.left() == (list(range(1, 20, 2)), [0, 4, 16])

    disk.room_mib = 90  # the cache in recent use and six others leave 20 MiB, which allows 80 MiB
    assert await disk.left() == ([1, 3, 5, 7, 9], [0, 4])

    disk.room_mib = 11
    assert await disk.left() == ([], [0])

    disk.room_mib = 0
    assert await disk.left() == ([], [])


async def test_room_is_made_for_data_only_if_the_data_can_fit(disk: Disk):
    disk.room_mib = 1_000
    disk.add(logs=range(1, 51))

    await disk.index.scan_slice()
    disk.index.is_complete = False  # as after an upgrade
    await disk.space.make_room(5_000 * MIB)
    assert len((await disk.left())[0]) == 50
    assert 15 <= len((await disk.left(needed_mib=750))[0]) <= 25


async def test_old_logs_make_room_for_the_data_of_a_task(disk: Disk, tmp_path: Path):
    disk.room_mib = 1_000
    disk.add(logs=range(1, 51))
    await disk.left()
    store = ExecutorBlobs(context_in(tmp_path, disk_space=disk.space)).store
    store.join(["a"])
    await store.open()

    assert await store.expect("shop", [Blob("0" * 64, 750 * MIB)])


async def test_a_lack_of_inodes_removes_files_but_no_short_logs(disk: Disk):
    disk.add(logs=range(1, 5), caches=(3,))
    disk.index.changes.add(Written(LogKey(9, disk.index.history_of(9), 0, 1, "stdout"), 1, b"short"))
    disk.inodes = 0

    assert await disk.left() == ([9], [])


async def test_recent_logs_and_caches_stay_while_some_inodes_are_left(disk: Disk):
    disk.add(logs=range(0, 6, 2), caches=(0, 3))
    disk.inodes = 50_000

    assert await disk.left() == ([0], [0])


async def test_a_project_is_not_full_while_logs_can_go(disk: Disk):
    disk.index.changes.add(Stored(1, "greedy", 1_000 * MIB))
    disk.index.changes.add(Stored(2, "modest", 400 * MIB))
    disk.add(logs=range(10, 30))
    disk.room_mib = 300
    await disk.index.scan_slice()
    assert disk.space._find_full_projects() == []

    disk.room_mib = -60
    await disk.left()
    assert disk.space._find_full_projects() == ["greedy"]


@pytest.mark.tier(2)
@pytest.mark.parametrize("limit", ["size=24m", "size=1g,nr_inodes=2500"])
async def test_an_executor_keeps_working_on_a_disk_that_cannot_hold_its_logs(start, leader, tasks, small_disk, limit):
    """The executor begins with the logs that stop release 0.2, and then writes more than the disk can hold."""
    subprocess.run(["mount", "-o", f"remount,{limit}", small_disk], check=True)
    for uid in range(1_000, 1_800):
        (directory := small_disk / f"e/logs/{uid}").mkdir(parents=True)
        (directory / "0.1.out").write_bytes(bytes(28_000))
    settings = {"limits": {"cgroup": "off"}, "retention": {"disk-reserve": "4MiB"}}
    executor = await start(leader, data_dir=small_disk / "e", **settings)
    await leader.until(lambda: leader.beats and not leader.unhealthy)
    leader.assign(python(1, "tasks:big", path=[tasks], items=msgpack.encode([100_000])))

    for fence in range(2, 12):
        leader.assign(command(fence, "head", "-c", "28000", "/dev/zero", stop=60))
        await leader.until(lambda fence=fence: len(leader.ends(fence)) == 60)
        await eventually(lambda: _has_room(small_disk))

    assert {kind_of(end) for end in leader.ends().values()} == {"succeeded"}
    assert len(executor.logs(11)["59.1.out"]) == 28_000
    assert not list(executor.data_dir.glob("logs/1???"))
    assert (executor.data_dir / "results/1/0.1").exists()


def _has_room(directory: Path) -> bool:
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize > 8 * MIB and disk.f_favail >= disk_space.INODES_RECOVERED
