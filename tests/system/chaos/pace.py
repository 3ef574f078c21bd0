"""Measures how busy the soak keeps the cluster."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.support.cluster import Cluster
from tests.system.chaos.nemesis import MASTERS


class Pace:
    """Averages over the whole run, including the times in which a fault lets nothing run."""

    def __init__(self, cluster: Cluster, count_calls: Callable[[], int]) -> None:
        self._cluster = cluster
        self._count_calls = count_calls
        self._first_calls = count_calls()
        self._began_s = time.monotonic()
        self._cpu_s = self._measure()
        self._leader_cpu_s = 0.0

    def sample(self) -> None:
        """Call this after each fault, while all masters run. The master that was busiest counts as the leader."""
        before, self._cpu_s = self._cpu_s, self._measure()
        # A restarted master has spent its time on its start.
        used_s = [cpu_s - before[pid] for pid, cpu_s in self._cpu_s.items() if pid in before]
        self._leader_cpu_s += max(used_s, default=0.0)

    def __str__(self) -> str:
        elapsed_s = time.monotonic() - self._began_s
        rate = (self._count_calls() - self._first_calls) / elapsed_s
        return f"{rate:.0f} busy calls/s, and the leader uses {self._leader_cpu_s / elapsed_s:.0%} of a core"

    def _measure(self) -> dict[int, float]:
        """Return the CPU time of each master by its process id."""
        times = {}
        for name in filter(self._cluster.running, MASTERS):
            pid = self._cluster.pid(name)
            with suppress(FileNotFoundError, ProcessLookupError):  # the master has just exited
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
                user_ticks, system_ticks = map(int, fields[11:13])
                times[pid] = (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")
        return times
