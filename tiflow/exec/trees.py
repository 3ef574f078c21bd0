"""Removes directory trees that tasks have made. Standard library only: worker processes import this."""

import os
import shutil
from contextlib import suppress


def remove_tree(path: str) -> None:
    """Remove a directory tree of any depth, as far as possible. Symbolic links are not followed."""
    with suppress(RecursionError):
        shutil.rmtree(path, ignore_errors=True)
    # deeper than the stack, or than the limit of open files
    if os.path.isdir(path) and not os.path.islink(path):
        with suppress(OSError, RecursionError):
            _flatten(path)
            shutil.rmtree(path, ignore_errors=True)


def _flatten(top: str) -> None:
    """Move all directories of a tree to its top."""
    pending = _subdirectories(top)
    while pending:
        for directory in _subdirectories(pending.pop()):
            pending.append(f"{top}/{os.urandom(8).hex()}")
            os.rename(directory, pending[-1])


def _subdirectories(path: str) -> list[str]:
    with os.scandir(path) as entries:
        return [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
