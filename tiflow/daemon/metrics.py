"""Histograms, and the text format of Prometheus.

Values are plain numbers without locks, and a line is one f-string: both run in the event loop that Raft shares.
"""

import asyncio
import os
import resource
import time
from bisect import bisect_left
from collections.abc import Mapping
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
LATENCY_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 0.5, 1.0, 5.0)  #: upper bounds of buckets
DURATION_S: Final = (0.01, 0.1, 0.5, 2.0, 10.0, 60.0, 300.0, 1_800.0, 14_400.0)  #: the same for tasks
LAG_INTERVAL_S: Final = 0.25


class Histogram:
    """Counts values by upper bound. One thread may write while another one reads."""

    __slots__ = ("bounds", "counts", "labels", "sum")

    def __init__(self, bounds: tuple[float, ...] = LATENCY_S) -> None:
        self.bounds = bounds
        self.labels = [f'le="{bound}"' for bound in (*bounds, "+Inf")]
        self.counts = [0] * len(self.labels)
        self.sum = 0.0

    def observe(self, value: float, count: int = 1) -> None:
        """Count a value `count` times. A negative one, after a step of a clock, counts as 0."""
        self.counts[bisect_left(self.bounds, value)] += count
        if value > 0:
            self.sum += value * count

    def percentile(self, percent: int) -> float | None:
        """Return the bound of the bucket with this percentile; None without enough values. The highest value is
        always left out, because a single one says little."""
        totals = list(accumulate(self.counts))
        rank = totals[-1] * percent // 100
        return (*self.bounds, float("inf"))[bisect_left(totals, rank)] if rank else None


class Page:
    """The answer to a scrape. A metric with labels is a mapping whose keys are the values of the labels: a string for
    one label, a tuple for several."""

    def __init__(self) -> None:
        self._lines: list[str] = []

    def gauge(self, name: str, text: str, values: float | Mapping[Any, float], *labels: str) -> None:
        self._add("gauge", name, text, values, labels)

    def counter(self, name: str, text: str, values: float | Mapping[Any, float], *labels: str) -> None:
        self._add("counter", name, text, values, labels)

    def histogram(self, name: str, text: str, values: Histogram | Mapping[str, Histogram], label: str = "") -> None:
        self._lines.append(header("histogram", name, text))
        for key, one in [("", values)] if isinstance(values, Histogram) else values.items():
            own = label_pair(label, key) if label else ""
            before, alone = (f"{own},", f"{{{own}}}") if own else ("", "")
            totals = list(accumulate(one.counts))
            self._lines += [f"{name}_bucket{{{before}{le}}} {n}\n" for le, n in zip(one.labels, totals, strict=True)]
            self._lines.append(f"{name}_sum{alone} {one.sum}\n{name}_count{alone} {totals[-1]}\n")

    def _add(self, kind: str, name: str, text: str, values: Any, labels: tuple[str, ...]) -> None:
        self._lines.append(header(kind, name, text))
        if not labels:
            self._lines.append(f"{name} {float(values)}\n")
            return
        for key, value in values.items():
            pairs = ",".join(map(label_pair, labels, key)) if len(labels) > 1 else label_pair(labels[0], key)
            self._lines.append(f"{name}{{{pairs}}} {float(value)}\n")

    def __str__(self) -> str:
        return "".join(self._lines)


def header(kind: str, name: str, text: str) -> str:
    return f"# HELP {name} {text}\n# TYPE {name} {kind}\n"


def label_pair(name: str, value: str) -> str:
    escaped = value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
    return f'{name}="{escaped}"'


class ProcessMetrics:
    """The metrics that masters and executors have in common."""

    def __init__(self) -> None:
        self._started_s = time.time()
        self._lag = Histogram()
        self.lag_s = 0.0  #: the newest sample

    async def measure_lag(self) -> None:
        """Measure how late a timer of the event loop is, until canceled."""
        while True:
            due_s = time.monotonic() + LAG_INTERVAL_S
            await asyncio.sleep(LAG_INTERVAL_S)
            self.lag_s = max(0.0, time.monotonic() - due_s)
            self._lag.observe(self.lag_s)

    def write(self, page: Page) -> None:
        page.histogram("tiflow_loop_lag_seconds", "Delay of a timer of the event loop", self._lag)
        page.counter("process_cpu_seconds_total", "User and system CPU time", time.process_time())
        page.gauge("process_start_time_seconds", "Unix time of the start", self._started_s)
        page.gauge("process_max_fds", "Limit of open files", resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        with suppress(OSError):  # for example if no more files can be opened
            virtual, resident = Path("/proc/self/statm").read_bytes().split()[:2]
            page.gauge("process_virtual_memory_bytes", "Virtual memory", int(virtual) * resource.getpagesize())
            page.gauge("process_resident_memory_bytes", "Resident memory", int(resident) * resource.getpagesize())
            # since Linux 6.2 the size is the number of files
            files = os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))
            page.gauge("process_open_fds", "Open files", files)
