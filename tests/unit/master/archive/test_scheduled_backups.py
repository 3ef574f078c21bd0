"""Which scheduled backups remain when their disk is small."""

import asyncio
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from tiflow.base.files import atomic_writer
from tiflow.config.master import BackupConfig, MasterConfig
from tiflow.master.archive import backup, scheduled_backups
from tiflow.master.archive.scheduled_backups import ScheduledBackups

NOW_MS = 9 * 3_600_000
RESERVE = scheduled_backups.RESERVE_BYTES
MIB = 1 << 20


def save_sparsely(parts, path: Path) -> None:
    with atomic_writer(path, durable=False) as file:
        for part in parts:
            file.truncate(file.seek(len(part), 1))


async def attempt(directory: Path, data_dir: str, **settings) -> ScheduledBackups:
    """Try to write a backup of 100 MiB at 9 o'clock."""

    async def parts(on_missing):
        for _ in range(100):
            yield bytes(MIB)

    config = MasterConfig(data_dir=data_dir, backup=BackupConfig(to=str(directory), **settings))
    backups = ScheduledBackups(config, lambda: "c", parts, SimpleNamespace(now_ms=lambda: NOW_MS))
    running = asyncio.create_task(backups.run())
    async with asyncio.timeout(60):
        while not backups.error and backups.last_at_ms != NOW_MS:
            await asyncio.wait([running], timeout=0.005)
    running.cancel()
    return backups


@pytest.mark.parametrize(
    ("incomplete", "room_mib", "is_beside_data", "left"),
    [
        pytest.param("", 500, False, "12349", id="all fit"),
        pytest.param("", 450, False, "2349", id="the oldest goes"),
        pytest.param("", 200, False, "49", id="the disk is already too full"),
        pytest.param("234", 200, False, "19", id="the last complete one stays"),
        pytest.param("", 150, False, "4", id="two do not fit"),
        pytest.param("1234", 150, False, "4", id="none is complete"),
        pytest.param("", 50, False, "1234", id="deleting would not help"),
        pytest.param("", 500, True, "349", id="the data needs room to grow"),
    ],
)
def test_old_backups_make_room(tmp_path: Path, monkeypatch, incomplete, room_mib, is_beside_data, left):
    def disk_usage(_):
        return SimpleNamespace(free=RESERVE + room_mib * MIB - sum(one.stat().st_size for one in tmp_path.iterdir()))

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(backup, "save", save_sparsely)
    foreign = tmp_path / "tiflow-other-19700101T000000Z.backup"
    foreign.touch()
    for hour in "1234":
        suffix = "incomplete.backup" if hour in incomplete else "backup"
        save_sparsely([bytes(MIB)] * 100, tmp_path / f"tiflow-c-19700101T0{hour}0000Z.{suffix}")

    backups = asyncio.run(attempt(tmp_path, str(tmp_path) if is_beside_data else "/proc"))

    foreign.unlink()
    assert sorted(path.name.partition("T0")[2][0] for path in tmp_path.iterdir()) == list(left)
    assert backups.last_at_ms == int(left[-1]) * 3_600_000
    assert ("has no room" in backups.error) == ("9" not in left)


def test_a_backup_that_hangs_is_reported(tmp_path: Path, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(backup, "save", lambda *_: released.wait())
    monkeypatch.setattr(scheduled_backups, "SLOW_S", 0)

    backups = asyncio.run(attempt(tmp_path, str(tmp_path), every=SimpleNamespace(seconds=0.01)))
    released.set()

    assert "has not finished" in backups.error


@pytest.mark.parametrize(("took_s", "pause_s"), [(10, 300), (200, 800), (50_000, 3_600)])
async def test_slow_backups_do_not_follow_each_other(took_s: int, pause_s: int):
    config = MasterConfig(backup=BackupConfig(to="/backups", every=SimpleNamespace(seconds=300)))
    backups = ScheduledBackups(config, lambda: "c", Mock(), SimpleNamespace(now_ms=lambda: NOW_MS))
    backups._attempt = AsyncMock(return_value=(NOW_MS, "new.backup"))
    fake = Mock(sleep=AsyncMock(side_effect=StopAsyncIteration))
    fake.get_running_loop().time.side_effect = [0, took_s]

    with patch.object(scheduled_backups, "asyncio", fake), pytest.raises(StopAsyncIteration):
        await backups.run()

    fake.sleep.assert_awaited_once_with(pause_s)
