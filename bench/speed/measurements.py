"""Measures a cluster of the checkout in the current directory, one round for each name on stdin."""

import json
import operator
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeAlias

import tiflow
from bench.processes import cpu_s, tree
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster

Figures: TypeAlias = dict[str, float]

WORK = [str(Path(__file__).with_name("work"))]
SINGLES = 100
TASKS = 10_000
CLIENTS = 10
IDLE_S = 3.0

_FORK = """
import os, resource, tiflow.exec.worker.loading.calls, tiflow.exec.worker.main
used = lambda: sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
before = used()
for _ in range(100):
    os.waitpid(os.fork() or os._exit(0), 0)
print((used() - before) * 10)
"""


def run_job(client: tiflow.Client, tasks: int = 1, **options: Any) -> None:
    job = start_map(client, "noop:echo", range(tasks), path=WORK, **options)
    assert list(job.results()) == list(range(tasks))


def latencies_ms(action: Callable[[], object], pause_s: float = 0.0, count: int = SINGLES) -> list[float]:
    """Return the sorted times of an action, after a few more that warm up the cluster."""
    times = []
    for _ in range(count + 10):
        time.sleep(pause_s)
        began_s = time.perf_counter()
        action()
        times.append((time.perf_counter() - began_s) * 1_000)
    return sorted(times[10:])


def rate(what: str, count: int, action: Callable[[], object]) -> Figures:
    """Return the rate of an action that does `count` things, and the CPU time of all processes for each."""
    used_s, began_s = cpu_s(tree(os.getpid())), time.perf_counter()
    action()
    took_s, used_s = time.perf_counter() - began_s, cpu_s(tree(os.getpid())) - used_s
    return {f"{what}, per second": count / took_s, f"{what}, CPU ms each": used_s * 1_000 / count}


class Measurements:
    """Each public method is one round of a measurement."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._clients = [cluster.client() for _ in range(CLIENTS)]
        self._client = self._clients[0]

    def task(self) -> Figures:
        return self._single("one Python task", lambda: run_job(self._client))

    def command(self) -> Figures:
        return self._single("one command", lambda: list(start_command(self._client, ["true"]).results()))

    def _single(self, what: str, action: Callable[[], object]) -> Figures:
        times = latencies_ms(action)
        return {
            f"{what}, p50 ms": statistics.median(times),
            f"{what}, p95 ms": times[SINGLES * 95 // 100],
            f"{what} after a pause of 50 ms, p50 ms": statistics.median(latencies_ms(action, 0.05, 15)),
        }

    def jobs(self) -> Figures:
        def run_jobs(client: tiflow.Client) -> None:
            for _ in range(20):
                run_job(client)

        with ThreadPoolExecutor(CLIENTS) as threads:
            what = f"jobs of one task, {CLIENTS} clients"
            figures = rate(what, 20 * CLIENTS, lambda: list(threads.map(run_jobs, self._clients)))
        return figures | {
            "a bare fork and exit, CPU ms": float(subprocess.check_output([sys.executable, "-c", _FORK]))
        }

    def submit(self) -> Figures:
        def submit_all() -> None:
            futures = [pool.submit(operator.neg, number) for number in range(TASKS)]
            assert sum(future.result() for future in futures) == -sum(range(TASKS))

        with self._client.executor() as pool:
            times = latencies_ms(lambda: pool.submit(operator.neg, 1).result())
            return {"one submitted call, p50 ms": statistics.median(times)} | rate(
                "submitted calls", TASKS, submit_all
            )

    def array(self) -> Figures:
        return rate(
            f"tasks in jobs of {TASKS:,}", 3 * TASKS, lambda: [run_job(self._client, TASKS) for _ in range(3)]
        )

    def idle(self) -> Figures:
        cluster, leader = self._cluster, self._cluster.wait_leader()
        names = {"leader": leader, "follower": min(set(cluster.masters) - {leader}), "executor": "e1"}
        time.sleep(1)  # until the last jobs are in the database
        before = {role: cpu_s(tree(cluster.pid(name))) for role, name in names.items()}
        time.sleep(IDLE_S)
        return {
            f"idle {role}, % of a core": (cpu_s(tree(cluster.pid(name))) - before[role]) / IDLE_S * 100
            for role, name in names.items()
        }


NAMES = ("idle", "task", "command", "jobs", "submit", "array")


def serve() -> None:
    with Cluster(masters=3, executors=2) as cluster:
        measurements = Measurements(cluster)
        print("{}", flush=True)
        for line in sys.stdin:
            print(json.dumps(getattr(measurements, line.strip())()), flush=True)
