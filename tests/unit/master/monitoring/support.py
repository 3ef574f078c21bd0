"""A scheduler with metrics, and a counter of the Python calls that the metrics cost."""

import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace

from prometheus_client import generate_latest

from tests.support.metrics import samples
from tests.unit.master.views.support import Viewed
from tiflow import master
from tiflow.daemon.metrics import MetricsPage
from tiflow.master.monitoring.job_metrics import WorkMetrics


class Counted(Viewed):
    def __init__(self) -> None:
        super().__init__()
        self.role = SimpleNamespace(is_leader=True)
        self.work = WorkMetrics(self.machine, self.role)

    def scrape(self) -> dict[str, float]:
        page = MetricsPage()
        self.work.write(page, self.state)
        self.work.write_gauges(page, self.state, self.clock.wall_ms)
        return samples(generate_latest(page).decode())


@contextmanager
def calls_in_master() -> Iterator[Counter[str]]:
    """Count the Python calls in `tiflow.master`, because times depend on the machine."""
    calls, package = Counter[str](), os.path.dirname(master.__file__)

    def count(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(package):
            calls[frame.f_code.co_qualname] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)
