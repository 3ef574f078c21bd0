"""An executor finds the projects that take too much of its disk, and does not read their files all the time."""

import shutil
from types import SimpleNamespace

from tiflow.exec.data import disk_monitor
from tiflow.exec.data.project_disk_shares import DiskShares


def test_the_files_are_read_again_only_when_the_free_space_has_changed(tmp_path, monkeypatch):
    (tmp_path / "logs" / "7").mkdir(parents=True)
    usage, read = SimpleNamespace(used=9_000, free=1_000), []

    def size_bytes(directory: str) -> int:
        read.append(directory)
        return 3_000 if directory.endswith("logs/7") else 0

    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(disk_monitor, "size_bytes", size_bytes)
    shares = DiskShares(str(tmp_path), 0)
    assert shares._check({7: "greedy"}) == []
    assert read

    read.clear()
    usage.free = 990
    assert shares._check({}) == []
    assert not read

    usage.free = 700
    assert shares._check({}) == ["greedy"]
