"""Detects the resources of this machine or container: CPUs from affinity and quota, memory from cgroup and RAM.

The argument `root` is the directory that contains /proc and /sys. Cgroups v1, v2 and mixed setups are supported. The
limit of a cgroup applies to all cgroups below it, so the lowest limit among a cgroup and its ancestors counts.
"""

import os
import resource
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tiflow.exec.linux import procs

PID_MAX = 1 << 22  #: highest process id of Linux
FREE_MEMORY_MIN = 0.1  #: memory counts as short when less than this fraction is free
#: for cgroups of versions 2 and 1: the limit, the usage, and the prefix of the counters in memory.stat
_MEMORY_FILES = ("memory.max", "memory.current", ""), ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
_CACHES = "active_file", "inactive_file"


class Capacity(NamedTuple):
    cpu_milli: int  #: thousandths of a processor
    memory_bytes: int

    @property
    def resources(self) -> dict[str, int]:
        """The resources as executors advertise them; an unknown amount is left out, which means unlimited."""
        found = {"cpu": self.cpu_milli, "memory": self.memory_bytes}
        return {name: amount for name, amount in found.items() if amount}

    @property
    def slots(self) -> int:
        """The number of whole processors, at least 1."""
        return max(1, self.cpu_milli // 1_000)


def detect(root: str | Path = "/") -> Capacity:
    """Return the resources that a process can use here."""
    root = Path(root)
    cpu_milli = 1_000 * len(os.sched_getaffinity(0))
    for directory in _cgroups(root, "cpu"):
        quota = _cpu_quota_milli(directory)
        if quota is not None:
            cpu_milli = min(cpu_milli, quota)
    memory_bytes = procs.counter(root / "proc/meminfo", "MemTotal:") * 1_024
    for directory in _cgroups(root, "memory"):
        for name in ("memory.max", "memory.limit_in_bytes"):
            text = procs.text(directory / name)
            if text.isdigit():
                memory_bytes = min(memory_bytes, int(text)) if memory_bytes else int(text)
    return Capacity(max(1, cpu_milli), memory_bytes)


def is_memory_short(root: str | Path = "/") -> bool:
    """Return whether the machine or a cgroup of this process has little memory left. Cached files count as free."""
    meminfo = os.path.join(root, "proc/meminfo")
    for directory in _memory_cgroups(root):
        for limit_file, usage_file, prefix in _MEMORY_FILES:
            limit, usage = procs.text(f"{directory}/{limit_file}"), procs.text(f"{directory}/{usage_file}")
            if limit.isdigit() and usage.isdigit() and int(limit) - int(usage) < FREE_MEMORY_MIN * int(limit):
                cached = sum(procs.counter(f"{directory}/memory.stat", prefix + kind) for kind in _CACHES)
                if int(limit) - int(usage) + cached < FREE_MEMORY_MIN * int(limit):
                    return True
    return procs.counter(meminfo, "MemAvailable:") < FREE_MEMORY_MIN * procs.counter(meminfo, "MemTotal:")


@cache
def _memory_cgroups(root: str | Path) -> tuple[str, ...]:
    """Return the memory cgroups. They can be cached, because an executor changes its cgroup only at startup."""
    return tuple(map(str, _cgroups(Path(root), "memory")))


def oom_kills(root: str | Path = "/") -> int:
    """Return how many processes of this cgroup the kernel has killed because memory ran out; 0 if that is unknown."""
    for directory in _cgroups(Path(root), "memory"):
        for name in ("memory.events", "memory.oom_control"):
            for line in procs.text(directory / name).splitlines():
                key, _, value = line.partition(" ")
                if key == "oom_kill":
                    return int(value)
    return 0


def threads(root: str | Path = "/") -> int:
    """Return the number of threads on the whole machine; 0: unknown."""
    total = procs.text(Path(root, "proc/loadavg")).partition("/")[2].partition(" ")[0]
    return int(total) if total.isdigit() else 0


def threads_max(root: str | Path = "/") -> int:
    """Return how many threads and processes this executor's user or container may have in total."""
    root = Path(root)
    found = [procs.text(root / f"proc/sys/kernel/{name}") for name in ("pid_max", "threads-max")]
    found += [procs.text(directory / "pids.max") for directory in _cgroups(root, "pids")]
    soft, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    limits = [int(text) for text in found if text.isdigit()]
    if soft != resource.RLIM_INFINITY:
        limits.append(soft)
    return min(limits, default=PID_MAX)


def own_cgroup(root: str | Path = "/") -> Path | None:
    """Return the directory of this process's v2 cgroup, or None if the machine does not use cgroups v2."""
    return next(_cgroups(Path(root), ""), None)


def _cpu_quota_milli(directory: Path) -> int | None:
    quota, _, period = procs.text(directory / "cpu.max").partition(" ")  # version 2
    if not quota:
        quota, period = procs.text(directory / "cpu.cfs_quota_us"), procs.text(directory / "cpu.cfs_period_us")
    if quota.isdigit() and period.isdigit() and int(period):
        return int(quota) * 1_000 // int(period)
    return None  # "max", -1, or missing


def _cgroups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroups and their ancestors.

    This covers the v2 hierarchy and, if `controller` is not empty, the v1 hierarchy of that controller."""
    paths = {}
    for line in procs.text(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        for name in controllers.split(","):  # the only name is "" for version 2
            paths[name] = path
    for line in procs.text(root / "proc/self/mountinfo").splitlines():
        fields, _, filesystem = line.partition(" - ")
        kind, _, options = filesystem.split(" ", 2)
        wanted = "" if kind == "cgroup2" else controller
        if kind not in ("cgroup", "cgroup2") or (kind == "cgroup" and not wanted):
            continue
        if (wanted and wanted not in options.split(",")) or wanted not in paths:
            continue
        path = paths[wanted]
        shown, mount = fields.split(" ")[3:5]
        if shown != "/" and (path == shown or path.startswith(f"{shown}/")):  # only a subtree is mounted
            path = path[len(shown) :]
        top = root / mount.lstrip("/")
        directory = top / path.strip("/")
        yield directory
        while directory != top and top in directory.parents:
            directory = directory.parent
            yield directory


def attempt_threads_max(configured: int) -> int:
    """Return the limit on threads of an attempt: as configured, but at most half of the machine's limit."""
    return min(configured, threads_max() // 2)


class OomKills:
    """Watches the number of processes that the kernel has killed because memory ran out."""

    def __init__(self) -> None:
        self._seen = oom_kills()

    def has_new(self) -> bool:
        """Return whether the kernel has killed a process since the last call."""
        before = self._seen
        self._seen = oom_kills()
        return self._seen > before
