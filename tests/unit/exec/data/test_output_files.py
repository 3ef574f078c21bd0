import os
from pathlib import Path

import pytest

from tiflow.exec.data import layout, output_files, persist


def test_kept_files_and_their_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    sandbox = tmp_path / "work/1"
    (sandbox / "c1/part").mkdir(parents=True)
    (sandbox / "c1/part/model").write_text("weights")

    output_files.collect(str(sandbox / "c1"), ["part"], layout.new_files(str(sandbox), 0, 1))
    persist.store_files(str(sandbox), persist.AttemptKey(7, 0, 1), print)

    assert (tmp_path / "files/7/0.1/part/model").exists()
    assert synced == {path.stat().st_ino for path in (tmp_path / "files", *(tmp_path / "files").rglob("*"))}
