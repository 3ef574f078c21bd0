"""Limits, resource usage and the working directory of a worker process."""

import contextlib
import os
import resource
import time

from msgspec.structs import replace

from tiflow.exec.ends import End
from tiflow.exec.linux import procs, recipes
from tiflow.exec.linux.cgroups import Cgroups, limit_lent
from tiflow.exec.linux.trees import make_work_dir, make_writable, remove_tree
from tiflow.spec.model import Ulimits

_MTIME_NS = 50_000_000  #: upper bound of the resolution of modification times
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def apply_ulimits(ulimits: Ulimits, cgroup: str, lent: tuple[int, ...]) -> None:
    """Limit this process and its future children permanently.

    The memory limit uses a new cgroup at the path `cgroup`, or the descriptors `lent` (see `Cgroups.lend`). With
    neither, the limit applies to each process separately."""
    bounded = limit_lent(lent, ulimits.memory_bytes)
    if ulimits.memory_bytes and cgroup:
        directory, token = os.path.split(cgroup)
        bounded = Cgroups(directory, memory=True).enter(token, ulimits.memory_bytes)
    memory_bytes = 0 if bounded else ulimits.memory_bytes
    recipes.follow(procs.limits(memory_bytes=memory_bytes, open_files=ulimits.open_files, nice=ulimits.nice))


class WorkDirectory:
    """The directory in which tasks start: `named`, if it exists on this machine, otherwise the worker process's `own`
    directory, which is emptied after each task."""

    def __init__(self, own: str, named: str) -> None:
        self.path = own
        self._named = -1
        self._fd = -1
        self._empty_since_ns = -1  #: modification time at which the directory was certainly empty; -1: unknown
        if named:
            with contextlib.suppress(OSError):
                os.chdir(named)
                self._named = os.open(".", os.O_PATH | os.O_CLOEXEC)
                return
        self._open()

    def go_back(self) -> bool:
        """Change back to the working directory after a task, and return whether the task has left files to `clear`.

        An unchanged modification time avoids listing the directory, which would slow down short tasks."""
        if self._named >= 0:
            os.fchdir(self._named)
            return False
        here = os.stat(".")
        if here.st_mtime_ns == self._empty_since_ns and here.st_ino == self._inode and here.st_nlink:
            return False
        os.fchdir(self._fd)
        if not os.fstat(self._fd).st_nlink:  # the task removed it
            os.close(self._fd)
            self._open()
        return not self._is_empty()

    def clear(self) -> None:
        """Remove all files in the worker process's own directory."""
        for name in os.listdir(self._fd):
            remove(f"{self.path}/{name}")
        self._is_empty()

    def close(self) -> None:
        """Close the descriptor. The process stays in the directory."""
        os.close(max(self._named, self._fd))

    def _is_empty(self) -> bool:
        modified_ns = os.fstat(self._fd).st_mtime_ns
        is_old = time.time_ns() - modified_ns > _MTIME_NS  # else a new file may not change the modification time
        empty = not os.listdir(self._fd)
        self._empty_since_ns = modified_ns if is_old and empty else -1
        return empty

    def _open(self) -> None:
        make_work_dir(self.path)
        self._fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._inode = os.fstat(self._fd).st_ino
        os.fchdir(self._fd)


def remove(path: str) -> None:
    """Remove a file or a directory tree, as far as possible."""
    make_writable(os.path.dirname(path))
    with contextlib.suppress(OSError):
        if os.path.isdir(path) and not os.path.islink(path):
            remove_tree(path)
        else:
            os.unlink(path)


class Meter:
    """Measures the CPU time and the memory of this process and of the children that it has waited for.

    The files of /proc cost more than a short call. Memory grows only by page faults, so these files are left alone
    for as long as the process has had none. A kernel that does not count faults, such as gVisor, always reports 0.
    """

    def __init__(self) -> None:
        self._cpu_us = 0
        self._largest_child = 0  #: peak memory of the largest child so far, in bytes
        self._faults = 0  #: at the last reading
        self._faults_at_reset = self._faults_at_resident = -1
        self._resident_bytes = 0
        self._inherited_bytes = _anonymous_bytes()  #: shared with the process from which this one was forked
        self.read()

    def begin(self, *, has_just_read: bool = False) -> None:
        """Start the measurement of a batch."""
        if not has_just_read:
            self.read()
        if self._faults and self._faults == self._faults_at_reset:
            return
        self._faults_at_reset = self._faults
        with contextlib.suppress(OSError):
            fd = os.open("/proc/self/clear_refs", os.O_WRONLY | os.O_CLOEXEC)
            try:
                os.write(fd, b"5")  # resets the peak of resident memory; see proc(5)
            finally:
                os.close(fd)

    def read(self) -> tuple[int, int]:
        """Return the CPU time (us) since the last call, and the peak memory (bytes) since `begin`."""
        own, children = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu_us = time.process_time_ns() // 1_000 + int((children.ru_utime + children.ru_stime) * 1e6)
        used_us, self._cpu_us = cpu_us - self._cpu_us, cpu_us
        self._faults = own.ru_minflt + own.ru_majflt
        peak, child = own.ru_maxrss << 10, children.ru_maxrss << 10
        if child > self._largest_child:  # else it may be a child of an earlier batch
            self._largest_child = child
            peak = max(peak, child)
        return used_us, peak

    def add_usage(self, end: End) -> End:
        """Return a task's outcome with the CPU time since the last reading, and with the peak memory."""
        cpu_us, memory_bytes = self.read()
        return replace(end, cpu_us=cpu_us, memory_bytes=memory_bytes)

    def resident_bytes(self) -> int:
        """Return the resident memory that this process has allocated since the meter was created."""
        own = resource.getrusage(resource.RUSAGE_SELF)
        faults = own.ru_minflt + own.ru_majflt
        if not faults or faults != self._faults_at_resident:
            self._faults_at_resident = faults
            self._resident_bytes = max(0, _anonymous_bytes() - self._inherited_bytes)
        return self._resident_bytes


def _anonymous_bytes() -> int:
    """Return the resident memory without mapped files, such as libraries, which all processes share."""
    resident, of_files = procs.read("/proc/self/statm").split()[1:3]
    return (int(resident) - int(of_files)) * _PAGE_BYTES
