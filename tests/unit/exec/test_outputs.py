import os
from pathlib import Path

import pytest

from tiflow.exec import layout, outputs


def test_kept_files_and_their_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(Path(os.readlink(f"/proc/self/fd/{fd}"))))
    (tmp_path / "work/part").mkdir(parents=True)
    (tmp_path / "work/part/model").write_text("weights")

    outputs.collect(str(tmp_path / "work"), ["part"], layout.files_path(str(tmp_path), 7, "main", 0, 1))

    assert synced == {tmp_path / "files", *(tmp_path / "files").rglob("*")}
