r"""Converts client paths to paths for executors, which run Linux. The two differ only for Windows clients.

`C:\shop` becomes `/C:/shop`. That directory does not exist on the executors, like most directories of any client.
"""

import os
import posixpath


def with_slashes(path: str) -> str:
    return path.replace(os.sep, "/")


def for_executors(path: str) -> str:
    """Return a path in the form that job specs use."""
    if os.path.splitdrive(path)[0] and path[0] != "/":
        return f"/{with_slashes(path)}"
    return path


def is_of_executors(path: str | os.PathLike[str]) -> bool:
    """Whether a Windows client's path refers to the executors, like `/bin/sh`. No drive may be added to it."""
    return os.sep != "/" and with_slashes(os.fspath(path)).startswith("/") and not os.path.splitdrive(path)[0]


def absolute(path: str | os.PathLike[str], directory: str = "") -> str:
    """Return the absolute, normalized form of a path that tasks use. `directory` defaults to the current one."""
    if is_of_executors(path):
        return posixpath.normpath(with_slashes(os.fspath(path)))
    return os.path.abspath(os.path.join(directory, path))
