"""Lets only the user of a project read the project's uploads and environments.

These directories have secret names, which protect them until a task uses them. Command lines then reveal the names.
So before its first use, each directory is closed to everyone except the primary group of its project's user.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.data import layout


def close_all(data_dir: str) -> None:
    """Revoke the projects' access to the uploads and environments of earlier agents, as users may have changed."""
    for directory in Path(layout.public_dir(data_dir)).glob("*/*/"):
        with suppress(OSError):  # it is being removed
            _give(str(directory), os.getegid())


def grant(assignment: Assignment) -> None:
    """Let the user of a prepared assignment read its directories. Raises OSError."""
    if assignment.user is None:
        return
    if assignment.blob_dir:
        _give(assignment.blob_dir, assignment.user.gid)
    packages = assignment.spec.packages
    if packages is not None and not packages.prebuilt:  # a job can name any path as prebuilt, even another project's
        _give(assignment.variables["VIRTUAL_ENV"], assignment.user.gid)


def grant_directory(directory: str, assignment: Assignment) -> None:
    """Let the user of an assignment read a directory that its preparation already needs. Raises OSError."""
    if assignment.user is not None:
        _give(directory, assignment.user.gid)


def _give(directory: str, gid: int) -> None:
    status = os.lstat(directory)
    if stat.S_ISDIR(status.st_mode) and (status.st_gid != gid or status.st_mode & stat.S_IRWXO):
        os.chown(directory, -1, gid)
        os.chmod(directory, status.st_mode & 0o770)
