"""Compares canceling a long queue with filling it, on three masters.

Ten processes start the jobs with plain `start`, while the executors are drained. Then the executors work on the queue
while it is canceled. The cancellation counts until no job is left unfinished, and must be at least twice as fast.
The masters archive most of the canceled jobs afterwards, which is not counted.
"""

import argparse
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

from bench import MISSED_GOAL
from bench.backlog.shop import Backlog, Shop, open_shop
from bench.processes import cpu_s
from tests.support.cluster import eventually

PROCESSES = 10
RATIO_MIN = 2
FUNCTION = "shop/mail"
PROBE_EVERY_S = 0.1


def measure(shop: Shop, name: str, work: Callable[[], int]) -> float:
    """Run `work`, which returns a number of jobs, and return the jobs per second. A probe shows stalls."""
    ping, slowest_s = shop.client.function("shop/ping").options(delay="1h"), 0.0
    masters = [shop.cluster.pid(master) for master in shop.cluster.masters]
    began_s, cpu_before_s = time.perf_counter(), cpu_s(masters)
    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(work)
        while wait([future], PROBE_EVERY_S).not_done:
            sent_s = time.perf_counter()
            ping.start()
            slowest_s = max(slowest_s, time.perf_counter() - sent_s)
    jobs, took_s = future.result(), time.perf_counter() - began_s
    rate = jobs / took_s
    cpu_ms = 1e3 * (cpu_s(masters) - cpu_before_s) / jobs
    print(
        f"{name}: {jobs:,} jobs in {took_s:.1f} s, {rate:,.0f}/s, {cpu_ms:.2f} ms of the masters' CPU for each; "
        f"the slowest other start took {1e3 * slowest_s:.0f} ms",
        flush=True,
    )
    return rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000, help="the length of the queue (default: 100,000)")
    parser.add_argument("--all", action="store_true", help="also measure retrying and deleting the jobs")
    args = parser.parse_args()
    with open_shop() as shop, shop.starters(PROCESSES, threads=1) as start:
        client, term = shop.client, shop.term()

        def fill() -> int:
            start(Backlog("mail"), range(args.jobs), args.jobs)
            return args.jobs

        def cancel() -> int:
            result = client.cancel_jobs(function=FUNCTION)
            unfinished = ("waiting", "running", "canceling")
            eventually(lambda: not client.jobs(function=FUNCTION, state=unfinished, limit=1))
            return len(result.jobs)

        shop.set_pool(is_working=False)
        start(Backlog("mail"), range(PROCESSES), PROCESSES)  # the processes load and connect
        started = measure(shop, "start", fill)
        shop.set_pool(is_working=True)
        eventually(shop.succeeded, within_s=60)
        ratio = measure(shop, "cancel", cancel) / started
        if args.all:
            shop.set_pool(is_working=False)
            measure(shop, "retry", lambda: len(client.retry_jobs(function=FUNCTION, state="canceled").jobs))
            cancel()
            measure(shop, "delete", lambda: len(client.delete_jobs(function=FUNCTION).jobs))
        elections = shop.term() - term
    print(f"canceling is {ratio:.1f} times as fast as starting (goal: {RATIO_MIN}); elections: {elections} (goal: 0)")
    if ratio < RATIO_MIN or elections > 0:
        sys.exit(MISSED_GOAL)


if __name__ == "__main__":
    main()
