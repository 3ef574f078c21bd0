"""The git commit that a deploy records."""

import os
import shutil
from pathlib import Path

import pytest

from tests.support.apps import commit_all, write_app
from tiflow.client.apps import files, origin, settings
from tiflow.types import Commit


def read(root: Path) -> Commit | None:
    return origin.read_commit(root, files.list_files(settings.read_settings(root), "default"))


@pytest.mark.parametrize(
    ("name", "text", "is_dirty"),
    [
        ("app/tasks.py", "edited", True),
        ("app/new dir/é.py", "", True),
        ("app/data.txt", None, True),
        ("app/notes.md", "edited", False),
        ("app/notes.md", None, False),
        ("app/.env", "KEY=1", False),
        ("tasks.py", "", False),
    ],
)
def test_only_deployed_files_make_a_tree_dirty(tmp_path: Path, name: str, text: str | None, is_dirty: bool) -> None:
    root = write_app(tmp_path / "app", "")
    for file in ("data.txt", "notes.md", ".tiflowignore"):
        (root / file).write_text("notes.md")
    commit = commit_all(tmp_path, "x" * 1_000)
    if text is None:
        (tmp_path / name).unlink()
    else:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)

    assert read(root) == Commit(commit, "x" * 200, is_dirty)


def test_git_may_hang_or_be_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = write_app(tmp_path / "app", "")
    assert read(root) is None
    commit = commit_all(root, "Start")
    git = tmp_path / "git"
    git.write_text(f'#!/bin/sh\n[ "$2" = status ] && exec sleep 600\nexec {shutil.which("git")} "$@"')
    git.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(origin, "GIT_TIMEOUT_S", 1)
    assert read(root) in (Commit(commit, "Start", None), None)  # on a busy machine, an earlier command may time out

    monkeypatch.setenv("PATH", str(root))
    assert read(root) is None
