"""Sends blocking calls of one second to a stub of a rate-limited API, on three masters and one executor.

The stub counts tokens, has a lower limit for one customer, and answers 429 for eight seconds. The goals: no call
fails, no request exceeds a limit of the stub, and at least 90 % of its rate is used outside these eight seconds.
With --stall, the worker processes are also stopped at random times, as on a machine that is short of CPU.
"""

import asyncio
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from random import Random

import click

import tiflow
from bench import MISSED_GOAL
from bench.api_limits.stub import SMALL_CONCURRENCY, TOKENS_PER_S, Stub
from tests.support.cluster import Cluster

SHARE_MIN = 0.9


def stall(pids: set[int], seconds: float) -> None:
    for signum, pause_s in ((signal.SIGSTOP, seconds), (signal.SIGCONT, 0)):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signum)
        time.sleep(pause_s)


def failed_calls(stub: Stub, calls: int, window_s: int, port: int, stall_s: float) -> int:
    """Run all calls, and return how many have failed. One call in a hundred costs as much as twenty others."""
    rng = Random(1)
    customers = ["small" if number % 100 == 0 else f"customer-{number % 20}" for number in range(calls)]
    tokens = [2_000 if rng.random() < 0.01 else rng.randint(10, 190) for _ in range(calls)]
    with Cluster(3, 1, 4, env={"BENCH": "1"}) as cluster, tiflow.connect(cluster.master_addrs) as client:
        client.apps.deploy(Path(__file__).with_name("app"))
        client.limits.set("model", rate=f"{TOKENS_PER_S * window_s}/{window_s}s")
        client.limits.set("customers", key="small", concurrency=SMALL_CONCURRENCY)
        job = client.function("summaries/summarize").start_map(customers, tokens, port=port)
        while stall_s and not job.info().ended:
            time.sleep(rng.uniform(0.5, 3))
            stall(stub.workers.copy(), rng.uniform(0, stall_s))
        job.wait()
        return calls - job.info().tasks.succeeded


async def measure(stub: Stub, calls: int, window_s: int, stall_s: float) -> int:
    async with await asyncio.start_server(stub.serve, "127.0.0.1", 0, backlog=1_000) as server:
        port = server.sockets[0].getsockname()[1]
        return await asyncio.to_thread(failed_calls, stub, calls, window_s, port, stall_s)


@click.command(help=__doc__)
@click.option("--calls", type=click.IntRange(10), default=5_000, show_default=True, help="Number of calls.")
@click.option("--window", type=click.IntRange(1), default=5, show_default=True, help="Seconds of the rate's window.")
@click.option("--stall", "stall_s", type=click.FloatRange(0), default=0, help="Seconds of the longest stall.")
def main(calls: int, window: int, stall_s: float) -> None:
    stub = Stub(window, outage_after=calls // 3)
    failed = asyncio.run(measure(stub, calls, window, stall_s))
    share, stop_s = stub.used_share(), stub.refused_s[-1] - stub.refused_s[0]
    print(f"failed calls: {failed} of {calls:,} (goal: 0)")
    print(f"requests beyond a limit: {stub.excess} (goal: 0)")
    print(f"requests during the outage: {len(stub.refused_s)}, all within {stop_s:.2f} s of the first refusal")
    print(f"rate in use outside the outage: {100 * share:.1f} % (goal: {100 * SHARE_MIN:.0f})")
    if failed or stub.excess or share < SHARE_MIN:
        sys.exit(MISSED_GOAL)


if __name__ == "__main__":
    main()
