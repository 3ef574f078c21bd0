"""Measures running processes together with all of their descendants.

This reads /proc, not cgroups: most worker processes have no cgroup, and the memory of a cgroup includes the page
cache. The children of the supervisor are subreapers, so even daemons remain their descendants.
"""

import os
from contextlib import suppress
from typing import NamedTuple

from tiflow.exec.linux import procs, task_user

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_CPU_FIELDS, _RESIDENT_FIELD = slice(11, 15), 21  #: positions in /proc/PID/stat after the name; see proc_pid_stat(5)


class Reading(NamedTuple):
    cpu_s: float  #: CPU time since the start, including descendants that have exited
    memory_bytes: int  #: resident memory; a page that n processes share counts 1/n in each
    at_s: float  #: when it was taken, see `procs.now`


def read_trees(root: int) -> dict[int, Reading]:
    """Return the usage of `root` and each of its descendants, by pid. Each reading covers a whole subtree.

    The kernel visits every page of these processes, so call this in a thread, and not too often."""
    readings: dict[int, Reading] = {}
    parents, waiting = {root: 0}, [root]
    while waiting:
        pid = waiting.pop()
        # Parents are read first. A child that exits meanwhile is then missed once, instead of being counted twice.
        with suppress(OSError, IndexError):
            readings[pid] = _read(pid)
            children = [child for child in procs.children(pid) if child not in parents]
            parents |= dict.fromkeys(children, pid)
            waiting += children
    for pid in reversed(list(readings)[1:]):
        child, parent = readings[pid], readings[parents[pid]]
        cpu_s, memory_bytes = parent.cpu_s + child.cpu_s, parent.memory_bytes + child.memory_bytes
        readings[parents[pid]] = Reading(cpu_s, memory_bytes, parent.at_s)
    return readings


def _read(pid: int) -> Reading:
    """Measure one process. Raises OSError."""
    fields = procs.read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    at_s = procs.now()
    with task_user.file_access(os.stat(f"/proc/{pid}").st_uid):
        memory_bytes = procs.counter(f"/proc/{pid}/smaps_rollup", "Pss:") << 10
    if not memory_bytes:  # the process does not let others read that file
        memory_bytes = int(fields[_RESIDENT_FIELD]) * _PAGE_BYTES
    return Reading(sum(map(int, fields[_CPU_FIELDS])) / _TICKS_PER_S, memory_bytes, at_s)
