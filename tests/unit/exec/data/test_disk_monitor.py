"""Noticing a disk that hangs. `tests/system/faults/test_disk_faults.py` freezes a real file system."""

import asyncio
import os
import threading
from pathlib import Path

import pytest

from tests.support.cluster import SLOWDOWN
from tiflow.config.executor import RetentionConfig
from tiflow.exec.data import disk_monitor, layout


async def test_a_hang_is_noticed_although_it_blocks_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(disk_monitor, "PROBE_S", 0.01)
    monkeypatch.setattr(disk_monitor, "HANG_S", 0.01)
    probe = layout.probe_path(str(tmp_path))
    os.mkfifo(probe)  # opening it for writing hangs until it has a reader
    monitor = disk_monitor.DiskMonitor(str(tmp_path), RetentionConfig(), on_change=print)
    is_blocked, is_noticed = threading.Event(), threading.Event()

    async def block_the_loop() -> int:
        is_blocked.set()
        is_noticed.wait(30 * SLOWDOWN)
        return os.open(probe, os.O_RDWR)

    watch = monitor.watch_for_hangs(is_blocked.is_set, is_noticed.set)
    async with asyncio.TaskGroup() as tasks:
        watching = tasks.create_task(watch)
        reader = await tasks.create_task(block_the_loop())
        assert is_noticed.is_set()
        await watching
    os.close(reader)
