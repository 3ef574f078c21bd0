"""Inspects whether this machine is fit to run a master or an executor."""

import os
import socket
import time
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from tiflow.rpc.host import host_info
from tiflow.views.diagnosis import NO_MEMORY_CONTROLLER, HostInfo

PORTS = (10240, 10241, 10250)  #: the defaults of a master, an executor, and the HTTP server of a master
DISK_RESERVE_BYTES = 64 << 20  #: the default for both masters and executors
SYNCS_MAX, SYNCS_S_MAX = 20, 1.0


class Machine(Struct, frozen=True):
    host: HostInfo
    directory: str  #: the directory whose disk was measured
    write_error: str = ""
    is_data_dir: bool = False  #: whether the user has named the directory
    ports_in_use: tuple[int, ...] = ()


def inspect_machine(data_dir: str) -> Machine:
    """Measure the disk of `data_dir`, or of the current directory. Nothing is left behind."""
    import resource  # not on Windows

    path = Path(data_dir or ".")
    directory = str(next((one for one in (path, *path.parents) if os.path.exists(one)), path))
    fsync_ms, write_error = None, ""
    try:
        fsync_ms = _fsync_ms(directory)
    except OSError as error:
        write_error = error.strerror or str(error)
    host = host_info(
        None,
        directory,
        disk_reserve_bytes=DISK_RESERVE_BYTES,
        fsync_ms=fsync_ms,
        cgroups=_cgroups(),
        files_open=None,
        files_max=resource.getrlimit(resource.RLIMIT_NOFILE)[1],  # masters and executors raise the soft limit
    )
    return Machine(host, directory, write_error, bool(data_dir), tuple(filter(_is_in_use, PORTS)))


def _fsync_ms(directory: str) -> float:
    """Return the second longest time of a few syncs, because a single slow sync means little."""
    import tempfile

    times_s: list[float] = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        while len(times_s) < SYNCS_MAX and sum(times_s) < SYNCS_S_MAX:
            began_s = time.monotonic()
            file.write(bytes(4_096))
            os.fdatasync(file.fileno())
            times_s.append(time.monotonic() - began_s)
    return sorted(times_s)[-2:][0] * 1_000


def _cgroups() -> str:
    with suppress(OSError):
        controllers = Path("/sys/fs/cgroup/cgroup.controllers").read_text().split()
        return "on" if "memory" in controllers else NO_MEMORY_CONTROLLER
    return "/sys/fs/cgroup is not cgroup v2"


def _is_in_use(port: int) -> bool:
    # do not bind the port, because that could break a master that is starting right now
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 0.2):
        return True
    return False
