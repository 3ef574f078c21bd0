"""Files are written completely or not at all."""

import os
from pathlib import Path

import pytest

from tiflow.base.files import atomic_writer


def test_a_file_is_replaced_only_when_the_block_ends(tmp_path: Path):
    path = tmp_path / ("long" * 63)
    path.write_bytes(b"old")

    with atomic_writer(path) as file:
        file.write(b"new")
        file.flush()
        assert path.read_bytes() == b"old"

    assert path.read_bytes() == b"new"
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [path]


def test_a_failure_leaves_the_old_file_and_no_draft(tmp_path: Path):
    path = tmp_path / "file"
    path.write_bytes(b"old")

    with pytest.raises(KeyboardInterrupt), atomic_writer(path):
        raise KeyboardInterrupt

    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]


def test_an_existing_file_can_be_kept(tmp_path: Path):
    path = tmp_path / "file"

    for content in (b"first", b"second"):
        with atomic_writer(path, replaces=False) as file:
            file.write(content)

    assert path.read_bytes() == b"first"
    assert list(tmp_path.iterdir()) == [path]


def test_the_content_is_durable_before_the_name_appears(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    path = tmp_path / "file"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, path.exists())))

    with atomic_writer(path) as file:
        file.write(b"data")

    assert synced == [(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)]
