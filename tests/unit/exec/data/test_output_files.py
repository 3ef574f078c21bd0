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


def test_a_matching_link_keeps_its_target_unless_that_lies_outside(tmp_path: Path):
    directory, kept = tmp_path / "task", tmp_path / "kept"
    (directory / "run-7").mkdir(parents=True)
    for file in (directory / "epoch-9", directory / "run-7/model", directory / "run-70", tmp_path / "other"):
        file.write_text("data")
    for link, target in {
        "last": "epoch-9",
        "latest": directory / "run-7",
        "leak": "../other",
        "loop": "loop",
    }.items():
        (directory / link).symlink_to(target)

    output_files.collect(str(directory), ["l*"], str(kept))

    assert {str(path.relative_to(kept)) for path in kept.rglob("*")} == {"epoch-9", "run-7", "run-7/model"}
    assert (tmp_path / "other").exists()


def test_the_target_of_a_link_displaces_no_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(output_files, "FILES_MAX", 2)
    for name in ("data/1", "data/2", "out/model"):
        (tmp_path / "task" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "task" / name).touch()
    (tmp_path / "task/out/data").symlink_to("../data")

    (line,) = output_files.collect(str(tmp_path / "task"), ["out"], str(tmp_path / "kept"))

    assert (tmp_path / "kept/out/model").exists()
    assert "data/2" in line
