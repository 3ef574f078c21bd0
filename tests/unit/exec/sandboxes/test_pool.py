"""Sandboxes are used again, but never with something that a task has left."""

# ruff: noqa: ASYNC221, ASYNC240  a test may block

import os
import subprocess
from pathlib import Path

import pytest

from tests.unit.exec.conftest import sandboxes_in
from tests.unit.exec.fake_leader import eventually
from tiflow.exec.linux.credentials import TaskUser
from tiflow.exec.sandboxes import pool as sandboxes_module

SHOP, BLOG = TaskUser("shop", 1, 1, (), "/"), TaskUser("blog", 2, 2, (), "/")


async def test_the_free_sandboxes_of_one_user_neither_go_to_another_user_nor_prevent_reuse(tmp_path: Path):
    sandboxes = sandboxes_in(tmp_path)
    for sandbox in [sandboxes.take("c", SHOP) for _ in range(sandboxes_module.FREE_MAX)]:
        sandboxes.release(sandbox)

    first = sandboxes.take("c1", BLOG)
    assert not first.is_reused
    sandboxes.release(first)

    assert sandboxes.take("c2", BLOG) is first


async def test_a_sandbox_that_is_as_new_is_used_again(tmp_path: Path):
    sandboxes = sandboxes_in(tmp_path)
    first = sandboxes.take("c1", SHOP)
    os.mkdir(first.work_dir)
    Path(first.path, "token").chmod(0o600)
    Path(first.path, "token").write_text("of the first task")

    sandboxes.release(first)
    second = sandboxes.take("c2", SHOP)

    assert (second.path, second.is_reused) == (first.path, True)
    assert sorted(os.listdir(second.path)) == ["tmp", "token"]
    assert Path(second.path, "token").read_text() == ""
    assert sandboxes.take("c3", SHOP).path != second.path


@pytest.mark.parametrize(
    "change",
    [
        "touch c1/left",
        "touch result.0.1",
        "mkdir files.0.1",
        "touch tmp/left",
        "chmod 777 .",
        "chmod 777 tmp",
        "rmdir c1; ln -s / c1",
        "rmdir tmp; ln -s /tmp tmp",
        "mkdir other; rmdir tmp; mv other tmp",
        "rm token; mkdir token",
    ],
)
async def test_a_sandbox_that_a_task_has_changed_is_removed(tmp_path: Path, change: str):
    sandboxes = sandboxes_in(tmp_path)
    first = sandboxes.take("c1", SHOP)
    subprocess.run(["sh", "-ec", f"umask 077; mkdir c1; {change}"], cwd=first.path, check=True)

    sandboxes.release(first)

    assert sandboxes.take("c2", SHOP).path != first.path
    await eventually(lambda: not os.path.lexists(first.path))


async def test_a_sandbox_in_which_a_process_may_still_run_is_not_used_again(tmp_path: Path):
    sandboxes = sandboxes_in(tmp_path)
    first = sandboxes.take("c1", SHOP)

    sandboxes.release(first, may_run=True)

    assert sandboxes.take("c2", SHOP).path != first.path


async def test_a_sandbox_of_an_earlier_start_that_cannot_be_removed_is_not_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    (tmp_path / "work/1/files.0.1").mkdir(parents=True)
    monkeypatch.setattr(sandboxes_module, "remove_tree", lambda path: None)

    assert os.listdir(sandboxes_in(tmp_path).take("c1", None).path) == ["token"]
