"""Workflows while their processes, executors and the leader are killed. TIFLOW_FAULTS_S sets for how long."""

import json
import os
import random
import signal
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster
from tests.support.work.durable_faults import STEPS, order

FAULTS_S = float(os.environ.get("TIFLOW_FAULTS_S", "6"))
CONFIG = {"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
CLIENTS = 4
LONG_S = 90 * SLOWDOWN


def kill_workers(cluster: Cluster, log: Path, duration_s: float, used: set[str], rng: random.Random) -> int:
    """Kill processes that have just written to the log. Return how many.

    A line is `used` only once. Otherwise a slow machine would kill each replay at the same point, and a workflow that
    crashes ten times without a new step fails."""
    killed, until_s = 0, time.monotonic() + duration_s
    with log.open() as file:
        file.seek(0, os.SEEK_END)
        while time.monotonic() < until_s:
            time.sleep(rng.random() * 0.15)
            for line in map(json.loads, file.readlines()[1:][-2:-1]):
                pid = line.pop("pid")
                if str(line) not in used and pid in cluster._left_behind():  # the pid may have been reused
                    used.add(str(line))
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                        killed += 1
    return killed


def test_recorded_steps_never_change_and_each_attempt_has_one_effect(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    cluster, log, is_over = new_cluster(slots=3, master_config=CONFIG), tmp_path / "log", threading.Event()
    log.touch()

    def run_orders() -> list[Any]:
        results = []
        while not is_over.is_set():
            job = order.start(str(log))
            for value in range(3):
                job.signal("go", value)
            results.append(job.result(timeout=LONG_S))
        return results

    rng = random.Random(1)
    faults, used, until_s = Counter[str](), set[str](), time.monotonic() + FAULTS_S
    with tiflow.connect(cluster.master_addrs), ThreadPoolExecutor(CLIENTS) as threads:
        clients = [threads.submit(run_orders) for _ in range(CLIENTS)]
        try:
            while time.monotonic() < until_s or not faults["worker"]:
                assert time.monotonic() < until_s + LONG_S, "no worker process was killed"
                for kind in ("leader", "executor"):
                    faults["worker"] += kill_workers(cluster, log, rng.uniform(0.5, 2), used, rng)
                    name = cluster.wait_leader() if kind == "leader" else rng.choice(cluster.executors)
                    cluster.restart(name)
                    faults[kind] += 1
        finally:
            is_over.set()
        results = [result for client in clients for result in client.result()]
    cluster.wait_executors(2)

    effects, seen = defaultdict[str, list[tuple[int, str]]](list), dict[str, tuple[int, str]]()
    for line in map(json.loads, log.read_text().splitlines()):
        if "seen" in line:
            key, *value = line["seen"]
            assert seen.setdefault(key, tuple(value)) == tuple(value), "a replay has seen another value"
        else:
            assert line["key"] not in seen, f"a recorded step has run again: {line}"
            effects[line["key"]].append((line["attempt"], line["nonce"]))
    for values, signals in results:
        assert signals == [0, 1, 2]
        for key, attempt, nonce in values:
            assert seen.setdefault(key, (attempt, nonce)) == (attempt, nonce), "the job has returned another value"
    for key, runs in effects.items():
        attempts = [attempt for attempt, _ in runs]
        assert attempts == sorted(set(attempts)), f"the attempts of {key} do not rise"
        assert seen[key] == runs[-1], f"the value of {key} is not that of its last attempt"
    assert len(effects) == STEPS * len(results)
    print(f"{len(results)} jobs, {len(effects)} steps, {sum(map(len, effects.values()))} effects; killed: {faults}")
