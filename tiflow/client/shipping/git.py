"""Asks git about a project's directory. Sending files must also work without git."""

import logging
import os
import posixpath
import subprocess
from functools import cache
from pathlib import Path

_LIST_TIMEOUT_S = 60  #: generous, because the answer decides which files are sent


def output(directory: str | Path, *arguments: str, timeout_s: float) -> str | None:
    """Return the output of a git command; None if the command fails."""
    command = ["git", "--no-optional-locks", *arguments]
    try:
        done = subprocess.run(
            command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout_s, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return done.stdout.decode(errors="surrogateescape")


def tracked_names(directory: str) -> set[str]:
    """Return the relative names of the tracked files and submodules below a directory, and of their parents."""
    if not any(os.path.exists(one / ".git") for one in (Path(directory), *Path(directory).parents)):
        return set()
    # core.fsmonitor names a program, and a repository inside the project may come from anywhere
    listed = output(directory, "-c", "core.fsmonitor=", "ls-files", "-z", timeout_s=_LIST_TIMEOUT_S)
    if listed is None:
        _warn_once(directory)
        return set()
    names: set[str] = set()
    for name in listed.split("\0"):
        while name and name not in names:
            names.add(name)
            name = posixpath.dirname(name)
    return names


@cache
def _warn_once(directory: str) -> None:
    logging.getLogger(__name__).warning(
        "warning: `git ls-files` fails in %s, so files that match .gitignore are not sent even if they are "
        "committed; if tasks need such files, make that command work, or add the files to inputs",
        directory,
    )
