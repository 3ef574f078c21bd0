"""The step of the preparation that lists the packs of an assignment."""

import os
from collections.abc import Callable

from msgspec.structs import replace

from tiflow.errors import NoSpace
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout, unpacking
from tiflow.spec.data.packs import Pack
from tiflow.spec.deployed.apps import sharing_app
from tiflow.spec.model import Blob, Command


class TaskFiles:
    """Lists an assignment's packs of files, if they fit the disk. `in_use` returns all assignments still in use."""

    def __init__(self, context: ExecutorContext, in_use: Callable[[], list[Assignment]]) -> None:
        self._agent = context.agent
        self._disk_space = context.disk_space
        self._in_use = in_use
        self._public_dir = layout.public_dir(context.data_dir)
        self._reserve_bytes = context.config.retention.disk_reserve.bytes

    async def prepare(self, assignment: Assignment) -> Assignment:
        """Return the assignment with the paths of its packs of files, which must have been fetched."""
        if assignment.spec.files is None:
            return assignment
        sent = (one for one in assignment.spec.attachments if one.role == "pack")
        found = [Pack(f"{assignment.blob_dir}/{one.blob.sha256}", one.start, one.stop) for one in sent]
        await self._check_room_for_copy(assignment)
        return replace(assignment, packs=tuple(found), reserve_bytes=2 * self._reserve_bytes)

    def has_room(self, assignment: Assignment) -> bool:
        """Whether the disk has room for another copy of the files that a job's tasks share. Raises OSError."""
        return self._free_bytes() >= _common_bytes(assignment)

    async def _check_room_for_copy(self, assignment: Assignment) -> None:
        """Refuse tasks if not even one copy of their common files would fit.

        `unpacking` knows the exact size and checks it again, but by then the attempt has begun."""
        copies_now = isinstance(assignment.spec.work, Command) and self._agent.slots.busy < self._agent.slots.count
        if not copies_now and any(_can_reuse_copy(assignment, one) for one in self._in_use()):
            return  # the tasks may reuse an existing copy, or the space that it frees
        needed = _common_bytes(assignment)
        if not needed or assignment.start_in_copy is None:
            return
        await self._disk_space.make_room(needed)
        free = self._free_bytes()
        if free < needed:
            raise NoSpace(unpacking.lack_of_room(needed, free))

    def _free_bytes(self) -> int:
        disk = os.statvfs(self._public_dir)
        return disk.f_bavail * disk.f_frsize - 2 * self._reserve_bytes


def _can_reuse_copy(assignment: Assignment, other: Assignment) -> bool:
    """Whether an assignment may reuse the files unpacked for `other`, and so needs no disk space for its own copy."""
    if sharing_app(assignment.spec) and sharing_app(other.spec):
        return _common_packs(assignment) == _common_packs(other)
    if not other.packs or other.job_uid != assignment.job_uid:
        return False
    return other.spec.is_workflow == assignment.spec.is_workflow


def _common_packs(assignment: Assignment) -> list[Blob]:
    return [one.blob for one in assignment.spec.attachments if one.role == "pack" and not one.stop]


def _common_bytes(assignment: Assignment) -> int:
    return sum(blob.size_bytes for blob in _common_packs(assignment))
