"""Measures how busy the soak keeps the cluster between faults."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from tests.support.cluster import Cluster, leader_overview


class LoadMeter:
    """Averages over the times in which the cluster is whole, including the times in which it catches up."""

    def __init__(self, cluster: Cluster, count_calls: Callable[[], int]) -> None:
        self._cluster = cluster
        self._count_calls = count_calls
        self._client = cluster.client(timeout=60.0)
        self._waiting: list[int] = []  #: the number of waiting tasks at the end of each measurement
        self._free_slots: list[int] = []  #: at the same moments
        self._calls = 0
        self._elapsed_s = 0.0
        self._leader_cpu_s = 0.0

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """All masters must run during the block. The master that was busiest counts as the leader."""
        began_s, calls = time.monotonic(), self._count_calls()
        cpu_s = {name: self._cpu_s(name) for name in self._cluster.masters}
        yield
        self._elapsed_s += time.monotonic() - began_s
        self._calls += self._count_calls() - calls
        self._leader_cpu_s += max(self._cpu_s(name) - before_s for name, before_s in cpu_s.items())
        overview = leader_overview(self._client)
        self._waiting.append(overview.tasks_waiting)
        self._free_slots.append(overview.slots["free"])

    def __str__(self) -> str:
        if not self._elapsed_s:
            return "the pace has not been measured yet"
        return (
            f"{self._calls / self._elapsed_s:.0f} busy calls/s in {self._elapsed_s:.0f} s between faults, "
            f"with a median of {median(self._waiting):g} waiting tasks and {median(self._free_slots):g} free slots, "
            f"and the leader uses {self._leader_cpu_s / self._elapsed_s:.0%} of a core"
        )

    def _cpu_s(self, name: str) -> float:
        fields = Path(f"/proc/{self._cluster.pid(name)}/stat").read_text().rpartition(")")[2].split()
        user_ticks, system_ticks = map(int, fields[11:13])
        return (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")
