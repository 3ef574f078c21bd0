"""Monitoring of the free disk space for the log.

A member keeps a reserve of free space. When less than the reserve is free, the member rejects proposals and gives up
leadership, but it still has room for votes and for entries from a leader. Proposals that finish work may use three
quarters of the reserve. The writer thread measures the free space before it writes, and the event loop reads
`DiskGuard.space`.
"""

import errno
import os
from pathlib import Path
from typing import Final, Literal

from msgspec import Struct

from tiflow.daemon.disks import is_disk_filling

#: errors that mean that a write ran out of space; the disk itself is healthy
NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})

MEASURE_INTERVAL_S: Final = 0.5
RETRY_S: Final = 0.2  # interval between attempts of a write that ran out of space
_RECOVERY_FACTOR: Final = 1.25  # the disk is ok again once this multiple of the reserve is free (hysteresis)


class DiskSpace(Struct, frozen=True, kw_only=True):
    """The free space of the file system.

    The state is `low` when less than the reserve is free. It is `full` when a write is waiting for space, which also
    holds back all votes and acknowledgements.
    """

    state: Literal["ok", "low", "full"] = "ok"
    free_bytes: int = 0
    reserve_bytes: int = 0
    is_filling: bool = False  #: an early warning, which changes nothing for the log

    @property
    def short(self) -> bool:
        return self.state != "ok"

    @property
    def exhausted(self) -> bool:
        """Whether even proposals that may use the reserve are rejected."""
        return self.state == "full" or self.free_bytes < self.reserve_bytes // 4

    def refusal(self, directory: Path) -> str:
        return (
            f"data-dir = {directory}: has {self.free_bytes:,} bytes free, but {self.reserve_bytes:,} are needed "
            "(raft.disk-reserve); free some disk space (no restart is needed)"
        )


class DiskGuard:
    """Measures the free space of the file system of `directory`. Call `measure` from one thread only; any thread may
    read `space`."""

    def __init__(self, directory: Path, reserve_bytes: int) -> None:
        self._directory = os.fspath(directory)
        self._reserve_bytes = reserve_bytes
        self.space = DiskSpace(reserve_bytes=reserve_bytes)
        self.measure()

    def measure(self, *, full: bool = False) -> None:
        """Update `space`. `full` means that a write has just failed for lack of room. Raises OSError."""
        stat = os.statvfs(self._directory)
        free_bytes = stat.f_bavail * stat.f_frsize
        needed_bytes = self._reserve_bytes * (_RECOVERY_FACTOR if self.space.short else 1)
        state: Literal["ok", "low", "full"] = "ok"
        if full:
            state = "full"
        elif free_bytes < needed_bytes:
            state = "low"
        is_filling = is_disk_filling(free_bytes, stat.f_blocks * stat.f_frsize, self._reserve_bytes)
        self.space = DiskSpace(
            state=state, free_bytes=free_bytes, reserve_bytes=self._reserve_bytes, is_filling=is_filling
        )


def is_no_space(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.errno in NO_SPACE


def is_shortage(error: BaseException) -> bool:
    """Whether the process ran out of disk space or file descriptors, so that a later attempt may succeed."""
    return isinstance(error, OSError) and error.errno in {*NO_SPACE, errno.EMFILE, errno.ENFILE}
