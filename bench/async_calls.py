"""Measures async calls that share worker processes, on three masters and one executor with 4 slots.

The goal: 10,000 calls that each await 1 s take less than 10 s.
"""

import asyncio
import os
import sys
import time

import click

import tiflow
from bench.processes import cpu_s, tree
from tests.support.cluster import Cluster


@tiflow.task(calls_per_worker=500)
async def call(number):
    await asyncio.sleep(1)
    return number


WAYS = {
    "map": lambda calls: tiflow.gather(call.map(range(calls))),
    "start_map": lambda calls: call.start_map(range(calls)).result(),
}


@click.command(help=__doc__)
@click.argument("ways", nargs=-1, type=click.Choice(list(WAYS)))
@click.option("--calls", type=click.IntRange(1), default=10_000, show_default=True, help="Number of calls.")
def main(ways: tuple[str, ...], calls: int) -> None:
    with Cluster(3, 1, 4, env={"BENCH": "1"}) as cluster, tiflow.connect(cluster.master_addrs):
        sys.path[:] = [entry for entry in sys.path if entry != os.getcwd()]  # the calls need none of the tests
        call.submit(0).result()
        for name in ways or WAYS:
            began_s, cpu_before_s = time.perf_counter(), cpu_s(tree(os.getpid()))
            assert WAYS[name](calls) == list(range(calls))
            took_s, used_s = time.perf_counter() - began_s, cpu_s(tree(os.getpid())) - cpu_before_s
            print(f"{name}: {took_s:.1f} s (goal: 10), {1e3 * used_s / calls:.2f} ms of CPU per call (goal: 0.5)")


if __name__ == "__main__":
    main()
