"""When scheduled backups are written, and which of them remain."""

import asyncio
import os
import shutil
import threading
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from tiflow.base.files import atomic_writer
from tiflow.config.master import BackupConfig, MasterConfig
from tiflow.master.backups import backup_file, scheduled_backups
from tiflow.master.backups.scheduled_backups import ScheduledBackups
from tiflow.sched.state.access import BY_LOGIN, AccessToken, Secret
from tiflow.sched.state.cluster import App, Bounds, Deploy
from tiflow.sched.state.state import State

NOW_MS = 9 * 3_600_000
RESERVE = scheduled_backups.RESERVE_BYTES
MIB = 1 << 20


def save_sparsely(parts, path: Path) -> None:
    with atomic_writer(path, durable=False) as file:
        for part in parts:
            file.truncate(file.seek(len(part), 1))


def leader(directory: Path, data_dir: str = "/proc", *, size_mib: int = 1, **settings) -> SimpleNamespace:
    """Return a single master at 9 o'clock. Its backups are incomplete while `is_lacking` is set."""

    async def parts(on_missing):
        if master.is_lacking:
            on_missing("lost")
        for _ in range(size_mib):
            yield bytes(MIB)

    config = MasterConfig(data_dir=data_dir, backup=BackupConfig(to=str(directory), **settings))
    master = SimpleNamespace(config=config, addresses=("m1",), now_ms=NOW_MS, is_lacking=False)
    master.state, master.proposer = State(Bounds()), AsyncMock()
    master.raft, master.clocks = SimpleNamespace(cluster_id="c"), SimpleNamespace(now_ms=lambda: master.now_ms)
    master.backups = ScheduledBackups(master, SimpleNamespace(addresses=[]), parts)
    return master


async def minutes_with_backups(master: SimpleNamespace, minutes: range) -> list[int]:
    written = []
    for minute in minutes:
        master.now_ms = NOW_MS + minute * 60_000
        await master.backups.attempt()
        if master.backups.last.at_ms == master.now_ms:
            written.append(minute)
    return written


async def test_an_incomplete_backup_is_repeated_without_displacing_the_history(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(backup_file, "save", save_sparsely)
    master = leader(tmp_path, keep=3)
    assert await minutes_with_backups(master, range(60)) == [0]

    master.is_lacking = True
    assert await minutes_with_backups(master, range(60, 61)) == [60]
    assert not master.backups.last.error
    assert await minutes_with_backups(master, range(61, 80)) == [61, 71]
    assert "lacks data" in master.backups.last.error
    master.is_lacking = False
    assert await minutes_with_backups(master, range(80, 150)) == [81, 141]

    assert not master.backups.last.error
    assert sorted(name.partition("T")[2][:4] for name in os.listdir(tmp_path)) == ["0900", "1021", "1121"]


@pytest.mark.parametrize(
    ("table", "row", "minutes"),
    [
        ("deploys", Deploy("shop", 1, "v1", at_ms=NOW_MS + 1), [1]),
        ("deploys", Deploy("shop", 2, "v2", at_ms=NOW_MS + 1), []),
        ("tokens", AccessToken("id", b"", "web", "caller", created_at_ms=NOW_MS + 1), [1]),
        ("tokens", AccessToken("id", b"", "ann", "admin", by=BY_LOGIN, created_at_ms=NOW_MS + 1), []),
        ("secrets", Secret("default/db", "key", b"", changed_at_ms=NOW_MS + 1), [1]),
        ("secrets", Secret("default/db", "key", b"", changed_at_ms=NOW_MS - 1), []),
    ],
)
async def test_a_backup_follows_a_first_deploy_a_token_and_a_secret(tmp_path: Path, monkeypatch, table, row, minutes):
    monkeypatch.setattr(backup_file, "save", save_sparsely)
    master = leader(tmp_path)
    await master.backups.attempt()

    master.state.apps.load([("shop", None, App("shop", ("v1",), 1))])
    key = {"deploys": attrgetter("app", "number"), "tokens": attrgetter("id"), "secrets": attrgetter("name")}[table]
    getattr(master.state, table).load([(key(row), None, row)])

    assert await minutes_with_backups(master, range(1, 5)) == minutes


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
    monkeypatch.setattr(backup_file, "save", save_sparsely)
    foreign = tmp_path / "tiflow-other-19700101T000000Z.backup"
    foreign.touch()
    for hour in "1234":
        suffix = "incomplete.backup" if hour in incomplete else "backup"
        save_sparsely([bytes(MIB)] * 100, tmp_path / f"tiflow-c-19700101T0{hour}0000Z.{suffix}")

    backups = leader(tmp_path, str(tmp_path) if is_beside_data else "/proc", size_mib=100).backups
    asyncio.run(backups.attempt())

    foreign.unlink()
    assert sorted(path.name.partition("T0")[2][0] for path in tmp_path.iterdir()) == list(left)
    assert backups.last.at_ms == int(left[-1]) * 3_600_000
    assert ("has no room" in backups.last.error) == ("9" not in left)


async def test_a_backup_that_hangs_is_reported(tmp_path: Path, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(backup_file, "save", lambda *_: released.wait())
    monkeypatch.setattr(scheduled_backups, "SLOW_S", 0)

    backups = leader(tmp_path, every=SimpleNamespace(seconds=0.01)).backups
    running = asyncio.create_task(backups.attempt())
    while not backups.last.error:
        await asyncio.wait([running], timeout=0.005)
    running.cancel()
    released.set()

    assert "has not finished" in backups.last.error


@pytest.mark.parametrize(("took_s", "pause_s"), [(10, 40), (200, 800), (50_000, 3_600)])
async def test_slow_backups_do_not_follow_each_other(took_s: int, pause_s: int):
    backups = leader(Path("/backups")).backups
    backups.attempt = AsyncMock(return_value=True)
    fake = Mock(sleep=AsyncMock(side_effect=StopAsyncIteration))
    fake.get_running_loop().time.side_effect = [0, took_s]

    with patch.object(scheduled_backups, "asyncio", fake), pytest.raises(StopAsyncIteration):
        await backups.run()

    fake.sleep.assert_awaited_once_with(pause_s)
