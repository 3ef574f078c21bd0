"""Measures how long the cluster accepts no job after its faults have been repaired."""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from tests.support.cluster import Cluster, eventually
from tests.system.chaos.deployed_app import NAME
from tests.system.chaos.patience import PATIENCE_S, UNANSWERED

EVERY_S = 0.1


class Pause(NamedTuple):
    seconds: float
    faults: str


def longest_gap_s(times_s: Sequence[float], begin_s: float, end_s: float) -> float:
    inside = [at_s for at_s in times_s if begin_s < at_s < end_s]
    return max(later - earlier for earlier, later in pairwise([begin_s, *inside, end_s]))


class PauseMeter:
    """One client starts job after job, as a web server does. The pauses are reported, but have no limit, because
    they depend on the machine's speed."""

    def __init__(self, cluster: Cluster) -> None:
        self._function = cluster.client().function(f"{NAME}/nothing")
        self._accepted_s: list[float] = []
        self._stopping = threading.Event()
        self.seen: list[Pause] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=self._start_jobs, daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            thread.join()

    @contextmanager
    def after(self, faults: str) -> Iterator[None]:
        """Note the longest pause during the block, which begins at a repair."""
        begin_s, self._accepted_s = time.monotonic(), []
        yield
        self.wait_for_start()
        self.seen.append(Pause(longest_gap_s(self._accepted_s, begin_s, time.monotonic()), faults))

    def wait_for_start(self) -> None:
        eventually(lambda: self._accepted_s, PATIENCE_S)

    def __str__(self) -> str:
        if not self.seen:
            return "no fault has been repaired"
        lines = [f"  {seconds:.1f} s after: {faults}" for seconds, faults in sorted(self.seen, reverse=True)[:5]]
        middle_s = median(pause.seconds for pause in self.seen)
        return "\n".join(
            [f"pauses of starts after {len(self.seen)} repairs: median {middle_s:.1f} s, longest", *lines]
        )

    def _start_jobs(self) -> None:
        while not self._stopping.wait(EVERY_S):
            with suppress(*UNANSWERED):
                self._function.start()
                self._accepted_s.append(time.monotonic())
