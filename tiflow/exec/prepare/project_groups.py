"""Keeps tasks with their own uids from the data and the environments of other projects.

The secret names of these directories are not enough: command lines show them. So each project has a gid from
`sandbox.task-uids`, which owns its directories. Only tasks that need one of them get it.
"""

import asyncio
import os
import stat
import zlib
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.data import layout


class ProjectGroups:
    """`prepare` follows the steps that create directories. `uids`: as in `Boxes`."""

    def __init__(self, data_dir: str, uids: range) -> None:
        self._public, self._range = layout.public_dir(data_dir), uids
        self._gids: dict[str, int] = {}  #: by project
        for directory in Path(self._public).glob("*/*/"):
            with suppress(OSError):  # it is being removed
                _give(str(directory), 0, is_open=len(uids) == 1)  # the gids may go to other projects now

    async def prepare(self, assignment: Assignment) -> Assignment:
        """Return the assignment with the gid that can read its directories. Raises OSError."""
        if len(self._range) == 1:
            return assignment
        paths = {assignment.blob_dir, assignment.variables.get("VIRTUAL_ENV", "")}
        paths |= {os.path.dirname(pack.path) for pack in assignment.packs}
        gid = self._gid_of(assignment.project)
        for path in paths:
            if path.startswith(f"{self._public}/") and not self._is_prebuilt(path, assignment):
                await asyncio.to_thread(_give, path, gid, is_open=False)
        return replace(assignment, gid=gid)

    def _is_prebuilt(self, path: str, assignment: Assignment) -> bool:
        """A job can name any path as its environment, also one of another project."""
        packages = assignment.spec.packages
        return packages is not None and bool(packages.prebuilt) and path == assignment.variables["VIRTUAL_ENV"]

    def _gid_of(self, project: str) -> int:
        """The executors of a machine may have the same range, so they choose alike."""
        if project not in self._gids:
            first, used, count = zlib.crc32(project.encode()), set(self._gids.values()), len(self._range)
            gids = (self._range[(first + step) % count] for step in range(count))
            gid = next((one for one in gids if one not in used), None)
            if gid is None:
                raise OSError(f"sandbox.task-uids of this executor is too small for more than {count} projects")
            self._gids[project] = gid
        return self._gids[project]


def _give(directory: str, gid: int, *, is_open: bool) -> None:
    """`gid`: 0 means the group of this process. `is_open`: whether all users get what the group has."""
    status, gid = os.lstat(directory), gid or os.getegid()
    mode = stat.S_IMODE(status.st_mode) & 0o770
    if is_open:
        mode |= mode >> 3 & 0o7
    if stat.S_ISDIR(status.st_mode) and (stat.S_IMODE(status.st_mode), status.st_gid) != (mode, gid):
        os.chown(directory, -1, gid)
        os.chmod(directory, mode)
