"""The agent removes trees that running tasks can still change."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tiflow.exec.linux import trees

#: Just before the directory with the given name is opened, a task replaces it with a named pipe.
REMOVE_WITH_PIPE = """
import os, sys
from tiflow.exec.linux.trees import remove_tree

swapped = sys.argv[1]

def attack(event, arguments):
    if event == "open" and arguments[0] == os.path.basename(swapped) and os.path.isdir(swapped):
        os.rename(swapped, "moved")
        os.mkfifo(swapped)

sys.addaudithook(attack)
remove_tree("tree")
"""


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
    monkeypatch.setattr(trees, "_remove_directory", lambda path: None)  # as if the tree were read-only

    trees.remove_tree(str(tree))

    assert (victim / "a/b/c").is_dir()


@pytest.mark.parametrize("swapped", ["tree", "tree/a"])
def test_a_named_pipe_in_place_of_a_directory_does_not_block_a_removal(tmp_path: Path, swapped: str):
    (tmp_path / "tree/a").mkdir(parents=True)

    subprocess.run([sys.executable, "-c", REMOVE_WITH_PIPE, swapped], cwd=tmp_path, timeout=30, check=True)

    assert (tmp_path / "moved").is_dir()
