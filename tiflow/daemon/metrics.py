"""Metrics for Prometheus, with prometheus-client. Only masters and executors with an HTTP port import this module.

The busy parts of a process keep their counts in plain numbers. Each scrape copies these numbers into a new
`MetricsPage`, which is a custom collector of the library. Nothing uses the library's global registry.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final

from prometheus_client import Metric, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.utils import floatToGoString

from tiflow.daemon.eventloop import until_round_s
from tiflow.daemon.histogram import Histogram
from tiflow.daemon.offload import offload

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
LAG_INTERVAL_S: Final = 0.5


class MetricsPage:
    """The response to one scrape.

    A metric with labels is passed as a mapping, keyed by label values: a string for one label, or a tuple for
    several.
    """

    def __init__(self) -> None:
        self.families: list[Metric] = []

    def gauge(self, name: str, text: str, values: float | Mapping[Any, float], *labels: str) -> None:
        family = GaugeMetricFamily(name, text, labels=labels)
        for label_values, value in _series(values, labels):
            family.add_metric(label_values, value)
        self.families.append(family)

    def counter(self, name: str, text: str, values: float | Mapping[Any, float], *labels: str) -> None:
        family = CounterMetricFamily(name, text, labels=labels)
        for label_values, value in _series(values, labels):
            family.add_metric(label_values, value)
        self.families.append(family)

    def histogram(self, name: str, text: str, values: Histogram | Mapping[Any, Histogram], *labels: str) -> None:
        family = HistogramMetricFamily(name, text, labels=labels)
        for label_values, histogram in _series(values, labels):
            buckets = [(floatToGoString(bound), count) for bound, count in histogram.buckets()]  # type: ignore[no-untyped-call]
            family.add_metric(label_values, buckets, histogram.sum)
        self.families.append(family)

    def collect(self) -> Iterable[Metric]:
        return self.families

    async def render(self) -> str:
        """Return the text format of Prometheus. A thread formats it, because a large page takes milliseconds."""
        text = await offload(lambda: generate_latest(self))
        return text.decode()


def _series(values: Any, labels: tuple[str, ...]) -> Iterable[tuple[tuple[str, ...], Any]]:
    """Return the values of the labels and the value of each series."""
    if not labels:
        return [((), values)]
    if len(labels) == 1:
        return [((key,), value) for key, value in values.items()]
    return list(values.items())


class ProcessMetrics:
    """The metrics that masters and executors have in common."""

    def __init__(self) -> None:
        self._collector = ProcessCollector(registry=None)
        self._lag = Histogram()

    async def measure_lag(self) -> None:
        """Keep measuring how late the event loop's timers fire, until canceled."""
        while True:
            pause_s = until_round_s(LAG_INTERVAL_S)
            due_s = time.monotonic() + pause_s
            await asyncio.sleep(pause_s)
            self._lag.observe(max(0.0, time.monotonic() - due_s))

    def write(self, page: MetricsPage) -> None:
        page.histogram("tiflow_loop_lag_seconds", "Delay of a timer of the event loop", self._lag)
        page.families += self._collector.collect()
