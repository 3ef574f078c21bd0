"""The dashboard in Chromium, with 1,000 executors, 100,000 jobs and a job of 1,000,000 tasks.

SOAK_S=600 python -m bench.web dashboard     # seconds at 50 jobs per second; default: 30
"""

import os
import random
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, Page, StorageState

from bench.scale import history
from bench.scale.__main__ import simulated
from tests.support.cluster import Cluster
from tests.support.rest import WAITS, Http
from tests.system.dashboard.browser import DESKTOP, chromium

SOAK_S, JOBS_PER_S = float(os.environ.get("SOAK_S", "30")), 50
#: by view: what shows that its data is there
VIEWS = {
    "": ".chart",
    "jobs": "tbody tr",
    "jobs/million": "canvas[height]",
    "executors": ".squares i:nth-child(1000)",
}
#: returns the Unix time in ms after the first frame that has an element
PAINTED = """window.painted = (selector) => new Promise((resolve) => {
    const look = () => document.querySelector(selector)
        ? setTimeout(() => resolve(Date.now())) : requestAnimationFrame(look);
    requestAnimationFrame(look);
});"""
Row = tuple[str, float, float]


def measure() -> Iterator[Row]:
    cluster = Cluster(masters=3, executors=0)
    history.write({address: cluster.data_dir(name) / "raft" for name, address in cluster.addresses.items()}, 100_000)
    with cluster, simulated(cluster, 1_000, niceness=0) as lost_leases, chromium() as browser:
        leader = cluster.wait_leader()
        http, url = Http.of(cluster, leader), f"http://{cluster.http_addresses[leader]}/#/"
        http("POST", "jobs", {"id": "million", "argv": ["true"], "count": 1_000_000})
        while not http("GET", "jobs/million?wait=30s")["ended_at_ms"]:
            pass
        session = {"viewport": DESKTOP, "storage_state": logged_in(browser, url, http.token)}
        for view, selector in VIEWS.items():
            times_ms = [first_paint_ms(browser.new_page(**session), url + view, selector) for _ in range(5)]
            yield f"dashboard /{view}: ms until its data is painted, median of 5", statistics.median(times_ms), 1_000
        page = browser.new_page(**session)
        page.add_init_script(PAINTED)
        http("POST", "jobs", WAITS | {"id": "switch"})
        page.goto(f"{url}jobs/switch")
        yield "dashboard: ms from commit to paint, p95, idle cluster", change_ms(page, http), 1_500
        with arriving_jobs(http):
            yield f"dashboard: ms from commit to paint, p95, {JOBS_PER_S} jobs/s", change_ms(page, http), 1_500
            page.close()
            yield from soak(browser.new_page(**session), url)
    assert not lost_leases, "an executor has lost its lease"


def logged_in(browser: Browser, url: str, token: str) -> StorageState:
    with browser.new_page() as page:
        page.goto(f"{url}login?token={token}")
        page.get_by_role("button", name="Log out").wait_for()
        return page.context.storage_state()


def first_paint_ms(page: Page, url: str, selector: str) -> float:
    """With an empty cache."""
    with page:
        page.add_init_script(f"{PAINTED} window.first = painted({selector!r})")
        page.wait_for_timeout(1_000)  # for the start of the browser's processes
        page.goto(url)
        return page.evaluate("async () => await window.first - performance.timeOrigin")


def change_ms(page: Page, http: Http) -> float:
    """The answer to an order stands for its commit."""
    times_ms = []
    for order, tone in [("pause", "pause"), ("resume", "wait")] * 10:
        time.sleep(random.uniform(0.1, 0.5))
        page.evaluate("(tone) => { window.next = painted(`.heading .state.${tone}`) }", tone)
        http("POST", f"jobs/switch/{order}")
        committed_ms = time.time() * 1_000
        times_ms.append(page.evaluate("() => window.next") - committed_ms)
    return statistics.quantiles(times_ms, n=20)[-1]


@contextmanager
def arriving_jobs(http: Http) -> Iterator[None]:
    stop, began_s = threading.Event(), time.monotonic()

    def submit() -> None:
        due_s = began_s
        while not stop.wait(due_s - time.monotonic()):
            http("POST", "jobs", {"argv": ["true"]})
            due_s += len(threads) / JOBS_PER_S
        assert time.monotonic() - due_s < 0.05 * (due_s - began_s), "the jobs have arrived too slowly"

    threads = [threading.Thread(target=submit) for _ in range(5)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def soak(page: Page, url: str) -> Iterator[Row]:
    """One tab goes through all views twice, without a reload."""
    tools, peak_bytes, nodes = page.context.new_cdp_session(page), 0, []
    for _ in range(2):
        for view in VIEWS:
            page.goto(url + view)
            for _ in range(10):
                page.wait_for_timeout(1_000 * SOAK_S / (20 * len(VIEWS)))
                heap = tools.send("Runtime.getHeapUsage")
                peak_bytes = max(peak_bytes, heap["usedSize"])
        tools.send("HeapProfiler.collectGarbage")
        nodes.append(tools.send("Memory.getDOMCounters")["nodes"])
    heap = tools.send("Runtime.getHeapUsage")
    kept_bytes = heap["usedSize"] + heap["embedderHeapUsedSize"] + heap["backingStorageSize"]
    yield (
        f"dashboard, {SOAK_S:.0f} s at {JOBS_PER_S} jobs/s: peak MB of JavaScript, with garbage",
        peak_bytes / 1e6,
        60,
    )
    yield "dashboard: MB of JavaScript, DOM and buffers after that", kept_bytes / 1e6, 60
    yield "dashboard: % more DOM nodes than at half time", 100 * (nodes[1] / nodes[0] - 1), 10
