"""The CPU time and the peak memory of the client, the master and the executor."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench import processes

PARTS = ("client", "master", "executor")
QUIET_S = 0.06  #: for this long, the servers must use under `QUIET_SHARE` of a core
QUIET_SHARE = 0.05
SETTLE_S_MAX = 20


@dataclass(frozen=True)
class Usage:
    cpu_s: float
    peak_mib: float  #: the sum of each process's highest resident memory
    added_mib: float  #: how far the peak is above the memory at the start


Cost = dict[str, Usage]  #: by part


def total_cpu_s(cost: Cost) -> float:
    return sum(usage.cpu_s for usage in cost.values())


class Meter:
    """Measures this process as the client. The executor includes its workers."""

    def __init__(self, master_pid: int, executor_pid: int) -> None:
        self._roots = dict(zip(PARTS, (os.getpid(), master_pid, executor_pid), strict=True))

    @contextmanager
    def measuring(self, cost: Cost) -> Iterator[None]:
        """Fill `cost` with the figures of the block. What the servers finish right after it counts too."""
        self._settle()
        start_mib = {part: sum(map(_restart_peak_mib, self._pids(part))) for part in PARTS}
        start_s = {part: self._cpu_s(part) for part in reversed(PARTS)}
        yield
        end_s = {"client": self._cpu_s("client")}
        self._settle()
        end_s |= {part: self._cpu_s(part) for part in PARTS[1:]}
        for part in PARTS:
            peak_mib = sum(map(_peak_mib, self._pids(part)))
            cost[part] = Usage(end_s[part] - start_s[part], peak_mib, max(0, peak_mib - start_mib[part]))

    def _pids(self, part: str) -> list[int]:
        return processes.tree(self._roots[part])

    def _cpu_s(self, part: str) -> float:
        return processes.cpu_s(self._pids(part))

    def _settle(self) -> None:
        deadline_s = time.monotonic() + SETTLE_S_MAX
        while time.monotonic() < deadline_s:
            pids = self._pids("master") + self._pids("executor")
            before_s = processes.cpu_s(pids)
            time.sleep(QUIET_S)
            if processes.cpu_s(pids) - before_s < QUIET_S * QUIET_SHARE:
                return


def _restart_peak_mib(pid: int) -> float:
    """Lower the peak of a process to its present memory, and return that."""
    with suppress(OSError):  # the process has ended
        Path(f"/proc/{pid}/clear_refs").write_text("5")
    return _peak_mib(pid)


def _peak_mib(pid: int) -> float:
    with suppress(OSError):
        return processes.peak_mib(pid)
    return 0
