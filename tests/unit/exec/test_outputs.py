import os
from pathlib import Path

import pytest

from tiflow.exec.data import layout, outputs, persist


def test_kept_files_and_their_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    box = tmp_path / "work/1"
    (box / "c1/part").mkdir(parents=True)
    (box / "c1/part/model").write_text("weights")

    outputs.collect(str(box / "c1"), ["part"], layout.new_files(str(box), 0, 1))
    persist.store_files(str(box), persist.AttemptKey(7, 0, 1))

    assert (tmp_path / "files/7/0.1/part/model").exists()
    assert synced == {path.stat().st_ino for path in (tmp_path / "files", *(tmp_path / "files").rglob("*"))}
