"""Measures async calls that share worker processes, on three masters and one executor with 4 slots.

`python -m bench.async_calls [map] [start_map]`. The goal: 10,000 calls that each await 1 s take less than 10 s.
"""

import asyncio
import os
import sys
import time

import tiflow
from bench.processes import cpu_s, tree
from tests.support.cluster import Cluster

CALLS = 10_000


@tiflow.task(calls_per_worker=500)
async def call(number):
    await asyncio.sleep(1)
    return number


WAYS = {
    "map": lambda: tiflow.gather(call.map(range(CALLS))),
    "start_map": lambda: call.start_map(range(CALLS)).result(),
}


def main() -> None:
    with Cluster(3, 1, 4, env={"BENCH": "1"}) as cluster, tiflow.connect(cluster.master_addrs):
        sys.path[:] = [entry for entry in sys.path if entry != os.getcwd()]  # the calls need none of the tests
        call.submit(0).result()
        for name in sys.argv[1:] or WAYS:
            began_s, cpu_before_s = time.perf_counter(), cpu_s(tree(os.getpid()))
            assert WAYS[name]() == list(range(CALLS))
            took_s, used_s = time.perf_counter() - began_s, cpu_s(tree(os.getpid())) - cpu_before_s
            print(f"{name}: {took_s:.1f} s (goal: 10), {1e3 * used_s / CALLS:.2f} ms of CPU per call (goal: 0.5)")


if __name__ == "__main__":
    main()
