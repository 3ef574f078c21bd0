"""The output files that a job keeps, and checks of their names."""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tiflow import shared_store
from tiflow.client.files import TaskFile
from tiflow.errors import InvalidArgument
from tiflow.exec import layout, outputs, server
from tiflow.exec.results import Keeper


@pytest.mark.parametrize(
    ("pattern", "kept"),
    [
        ("*.csv", {"a.csv"}),
        ("**/*.csv", {"a.csv", "b/c.csv", "b/d/e.csv"}),
        ("b", {"b/c.csv", "b/d/e.csv", "b/d/f"}),
        ("./b/*/f", {"b/d/f"}),
        ("b/**/d/**", {"b/d/e.csv", "b/d/f"}),
        ("**", {"a.csv", "b/c.csv", "b/d/e.csv", "b/d/f", "caf\\xe9"}),
        ("/".join(["**", "*"] * 40) + "/x", set()),
    ],
)
def test_patterns(tmp_path: Path, pattern: str, kept: set[str]):
    own, target = tmp_path / "own", tmp_path / "kept"
    (own / "b/d").mkdir(parents=True)
    for name in (b"a.csv", b"b/c.csv", b"b/d/e.csv", b"b/d/f", b"caf\xe9"):
        (own / os.fsdecode(name)).touch()
    (own / "root").symlink_to("/")

    outputs.collect(str(own), [pattern], str(target))

    assert {str(path.relative_to(target)) for path in target.rglob("*") if path.is_file()} == kept


def test_a_task_keeps_a_limited_number_of_files_and_the_others_are_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(outputs, "FILES_MAX", 2)
    (tmp_path / "own").mkdir()
    for name in "abcdefghi":
        (tmp_path / "own" / name).touch()

    (line,) = outputs.collect(str(tmp_path / "own"), ["*"], str(tmp_path / "kept"))

    assert line == "tiflow: not kept: c, d, e, f, g and 2 more: at most 2 files and 100 GiB are kept per task"


@pytest.mark.parametrize("name", ["../secret", "/etc/passwd", "link/passwd", "link", "a/../../secret", "", "\0"])
def test_a_file_name_cannot_refer_to_another_directory(tmp_path: Path, name: str):
    (tmp_path / "secret").touch()
    (tmp_path / "kept/a").mkdir(parents=True)
    (tmp_path / "kept/link").symlink_to("/etc")

    with pytest.raises(FileNotFoundError):
        outputs.open_kept(str(tmp_path / "kept"), name)
    if name:
        with pytest.raises(InvalidArgument, match="is outside of"):
            TaskFile("g", 0, 1, name, 0, "e1", "", 1).path_below(tmp_path / "kept", alone=True)


@pytest.mark.parametrize("access", ["fetch", "items", "keep", "mark", "share"])
def test_a_named_pipe_that_appears_after_any_check_blocks_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, access: str
):
    pipe = tmp_path / ("results/1/shared" if access == "mark" else "results/1/g/0.1.tmp")
    pipe.parent.mkdir(parents=True)
    os.mkfifo(pipe)
    monkeypatch.setattr(os.path, "isfile", lambda path: True)
    monkeypatch.setattr(os.path, "exists", lambda path: path != str(pipe) and os.path.lexists(path))
    accesses: dict[str, Callable[[], object]] = {
        "fetch": lambda: outputs.open_kept(str(pipe.parent), pipe.name),
        "items": lambda: server._read_items("", str(pipe)),
        "keep": lambda: Keeper(str(tmp_path), 1_000).keep(1, "g", 0, 1, bytes(300)),
        "mark": lambda: layout.mark_shared(str(tmp_path), 1),
        "share": lambda: shared_store.put(f"file://{tmp_path}/results/1/g/0.1", b"x"),
    }

    with ThreadPoolExecutor(1) as pool:
        try:
            error = pool.submit(accesses[access]).exception(timeout=20)
        finally:
            if pipe.is_fifo():
                os.close(os.open(pipe, os.O_RDWR))  # releases a thread that waits

    assert "must be a regular file" in str(error) if access in ("fetch", "items") else error is None
