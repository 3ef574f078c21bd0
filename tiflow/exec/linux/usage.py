"""Measures running processes together with all of their descendants.

This reads /proc, not cgroups: most worker processes have no cgroup, and the memory of a cgroup includes the page
cache. The children of the supervisor are subreapers, so even daemons remain their descendants.
"""

import os
import time
from contextlib import suppress
from typing import NamedTuple

from tiflow.exec.linux import procs, task_user

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
#: positions in /proc/PID/stat after the name; see proc_pid_stat(5)
_FAULTS_FIELD, _CPU_FIELDS, _RESIDENT_FIELD = 7, slice(11, 15), 21
#: Measuring the memory of all workers in one piece would take a core from a master on the same machine for tens of
#: milliseconds. So the thread rests after each process, for at most RESTS_S_MAX in total.
REST_S, RESTS_S_MAX = 0.01, 0.3
SHARE_AGE_S_MAX = 20.0  #: a process's share also changes when another process copies one of their shared pages


class Reading(NamedTuple):
    cpu_s: float  #: CPU time since the start, including descendants that have exited
    memory_bytes: int  #: resident memory; a page that n processes share counts 1/n in each
    at_s: float  #: when it was taken, see `procs.now`
    faults: int = 0  #: the page faults of a single process, which include the shared pages that it has copied


class Share(NamedTuple):
    """The memory of a single process."""

    reading: Reading  #: taken just before, with shared pages counted in full
    proportional_bytes: int


def read_trees(root: int, shares: dict[int, Share]) -> dict[int, Reading]:
    """Return the usage of `root` and each of its descendants, by pid. Each reading covers a whole subtree.

    The kernel visits every page of these processes, so call this in a thread, and not too often. `shares` keeps the
    results from one call to the next, for as long as the processes and their sizes stay the same."""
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
    _update_shares(shares, readings)
    for pid, share in shares.items():
        readings[pid] = readings[pid]._replace(memory_bytes=share.proportional_bytes)
    for pid in reversed(list(readings)[1:]):
        child, parent = readings[pid], readings[parents[pid]]
        cpu_s, memory_bytes = parent.cpu_s + child.cpu_s, parent.memory_bytes + child.memory_bytes
        readings[parents[pid]] = Reading(cpu_s, memory_bytes, parent.at_s)
    return readings


def _update_shares(shares: dict[int, Share], readings: dict[int, Reading]) -> None:
    new = readings.keys() - shares.keys()
    if shares.keys() != readings.keys():  # a new or an ended process changes the shares of its relatives
        shares.clear()
    for pid in new:  # without a rest, because they may be short-lived
        shares[pid] = Share(readings[pid], _proportional_bytes(pid))
    for pid, reading in readings.items():
        if pid not in shares or _may_have_changed(shares[pid].reading, reading):
            time.sleep(min(REST_S, RESTS_S_MAX / len(readings)))
            shares[pid] = Share(reading, _proportional_bytes(pid))


def _may_have_changed(old: Reading, new: Reading) -> bool:
    return old.memory_bytes != new.memory_bytes or old.faults != new.faults or new.at_s > old.at_s + SHARE_AGE_S_MAX


def _read(pid: int) -> Reading:
    """Measure one process, counting its shared pages in full. Raises OSError."""
    fields = procs.read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    cpu_s = sum(map(int, fields[_CPU_FIELDS])) / _TICKS_PER_S
    return Reading(cpu_s, int(fields[_RESIDENT_FIELD]) * _PAGE_BYTES, procs.now(), int(fields[_FAULTS_FIELD]))


def _proportional_bytes(pid: int) -> int:
    """Return a process's share of its pages, or all of them if the process does not let others read that."""
    with suppress(OSError, IndexError), task_user.file_access(os.stat(f"/proc/{pid}").st_uid):
        share_bytes = procs.counter(f"/proc/{pid}/smaps_rollup", "Pss:") << 10
        return share_bytes or _read(pid).memory_bytes
    return 0  # it has exited
