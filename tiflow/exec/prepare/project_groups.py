"""Stops tasks with their own uids from reading the data and the environments of other projects.

Secret directory names are not enough, because command lines reveal them. So each project is assigned a gid from
`sandbox.task-uids`, which owns the project's directories. Only tasks that need one of these directories get the gid.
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
    """`prepare` runs after the steps that create directories. See `SandboxPool` for `uids`."""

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

    def is_intact(self, prepared: Assignment) -> bool:
        """Whether the project's blobs still belong to its gid. Their directory may have been removed and created
        again, whereas a new environment has a new path. Raises OSError."""
        if not prepared.blob_dir:
            return True
        status = os.lstat(prepared.blob_dir)
        return status.st_gid == prepared.gid and not status.st_mode & stat.S_IRWXO

    def _is_prebuilt(self, path: str, assignment: Assignment) -> bool:
        """Whether `path` is the job's prebuilt environment. A job can specify any path, even another project's."""
        packages = assignment.spec.packages
        return packages is not None and bool(packages.prebuilt) and path == assignment.variables["VIRTUAL_ENV"]

    def _gid_of(self, project: str) -> int:
        """Return a project's gid. It is based on a hash, so executors that share a range choose the same gid."""
        if project not in self._gids:
            first, used, count = zlib.crc32(project.encode()), set(self._gids.values()), len(self._range)
            gids = (self._range[(first + step) % count] for step in range(count))
            gid = next((one for one in gids if one not in used), None)
            if gid is None:
                raise OSError(f"sandbox.task-uids of this executor is too small for more than {count} projects")
            self._gids[project] = gid
        return self._gids[project]


def _give(directory: str, gid: int, *, is_open: bool) -> None:
    """Give a directory to `gid` (0: this process's group). With `is_open`, all users get the group's permissions."""
    status, gid = os.lstat(directory), gid or os.getegid()
    mode = stat.S_IMODE(status.st_mode) & 0o770
    if is_open:
        mode |= mode >> 3 & 0o7
    if stat.S_ISDIR(status.st_mode) and (stat.S_IMODE(status.st_mode), status.st_gid) != (mode, gid):
        os.chown(directory, -1, gid)
        os.chmod(directory, mode)
