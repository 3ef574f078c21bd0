"""The agent removes trees that running tasks can still change."""

import os
import shutil
from pathlib import Path

import pytest

from tiflow.exec.linux import trees


@pytest.mark.parametrize("swapped", ["", "a", "a/b"])
@pytest.mark.parametrize("moment", range(3))
def test_a_link_that_appears_during_a_removal_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, swapped: str, moment: int
):
    tree, victim = tmp_path / "tree", tmp_path / "victim"
    for top in (tree, victim):
        (top / "a/b/c").mkdir(parents=True)
    list_subdirectories, moments = trees._subdirectories, iter(range(100))

    def swap_after_listing(path: str) -> list[str]:
        found = list_subdirectories(path)
        if next(moments) == moment and (tree / swapped).exists():
            os.rename(tree / swapped, tmp_path / "moved")
            (tree / swapped).symlink_to(victim / swapped)
        return found

    monkeypatch.setattr(trees, "_subdirectories", swap_after_listing)
    monkeypatch.setattr(shutil, "rmtree", lambda path, ignore_errors: None)  # as if the tree were read-only

    trees.remove_tree(str(tree))

    assert (victim / "a/b/c").is_dir()
