r"""Converts the paths of a client to those of executors, which run Linux. Only on Windows do they differ.

`C:\shop` becomes `/C:/shop`. Executors do not have that directory, like most directories of any other client.
"""

import os
import posixpath


def with_slashes(path: str) -> str:
    return path.replace(os.sep, "/")


def for_executors(path: str) -> str:
    """Return a path as a job has it in the cluster."""
    return f"/{with_slashes(path)}" if os.path.splitdrive(path)[0] and path[0] != "/" else path


def is_of_executors(path: str | os.PathLike[str]) -> bool:
    """Whether a Windows client names a place on the executors, as `/bin/sh`. It must not get a drive."""
    return os.sep != "/" and with_slashes(os.fspath(path)).startswith("/") and not os.path.splitdrive(path)[0]


def absolute(path: str | os.PathLike[str], directory: str = "") -> str:
    """Return the absolute, normal form of a path that tasks use. `directory`: default: the current one."""
    if is_of_executors(path):
        return posixpath.normpath(with_slashes(os.fspath(path)))
    return os.path.abspath(os.path.join(directory, path))
