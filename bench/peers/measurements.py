"""The measurements, the same for all systems. Each returns figures by the keys of `report.COLUMNS`."""

import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from bench import processes
from bench.peers.system import START_S_MAX, WORKERS, Client, System, wait_until
from bench.peers.task import Item

Figures = dict[str, float | str]  #: a string says why there is no number

CLIENTS = 10
MEASURE_S = 1.5
IDLE_S = 2.0
SETTLE_S = 0.5
WARM_UP_TASKS = 300
BATCH_MIN, BATCH_MAX = 1_000, 10_000
RECOVERY_S_MAX = 8
TOO_LATE = f"not within {RECOVERY_S_MAX} s"


class Gate:
    """An item whose tasks keep running until the gate is opened."""

    def __init__(self) -> None:
        self.item = tempfile.mkdtemp(dir=os.getcwd())

    def pids(self) -> list[int]:
        """Return the processes in which a task has started."""
        return [int(path.stem) for path in Path(self.item).glob("*.pid")]

    def open(self) -> None:
        Path(self.item, "go").touch()


def run(client: Client, items: Sequence[Item]) -> float:
    """Run tasks and check their results. Return the seconds it took."""
    began_s = time.perf_counter()
    results = client.fetch(client.submit(items))
    took_s = time.perf_counter() - began_s
    assert results == list(items), "wrong results"
    return took_s


def wait_for_workers(client: Client) -> None:
    """Submit blocking tasks until each worker runs one. A worker that starts early may prefetch several."""
    gate, handles, deadline = Gate(), [], time.monotonic() + START_S_MAX
    while len(gate.pids()) < WORKERS:
        assert time.monotonic() < deadline, f"the workers did not start within {START_S_MAX} s"
        handles.append(client.submit([gate.item]))
        wait_until(lambda: len(gate.pids()) >= WORKERS, 0.1)
    gate.open()
    for handle in handles:
        client.fetch(handle)


def idle(system: System, client: Client) -> Figures:
    time.sleep(SETTLE_S)
    before_s = processes.cpu_s(processes.descendants())
    time.sleep(IDLE_S)
    pids = processes.descendants()
    used_s = processes.cpu_s(pids) - before_s
    return {"idle_cpu_percent": used_s / IDLE_S * 100, "idle_mib": processes.memory_mib(pids)}


def throughput(system: System, client: Client) -> Figures:
    rate = WARM_UP_TASKS / run(client, range(WARM_UP_TASKS))
    batch = min(max(int(rate * MEASURE_S), BATCH_MIN), BATCH_MAX)
    tasks, took_s, before_s = 0, 0.0, processes.cpu_s(processes.tree(os.getpid()))
    while took_s < MEASURE_S / 2:
        took_s += run(client, range(batch))
        tasks += batch
    time.sleep(SETTLE_S / 2)  # work that a system defers until after the last result counts, too
    used_s = processes.cpu_s(processes.tree(os.getpid())) - before_s
    return {"tasks_per_s": tasks / took_s, "cpu_ms_per_task": used_s / tasks * 1_000}


def latency(system: System, client: Client) -> Figures:
    return {"latency_ms": statistics.median(_one_by_one(client, MEASURE_S / 2)) * 1_000}


def small_jobs(system: System, client: Client) -> Figures:
    start = threading.Barrier(CLIENTS, timeout=START_S_MAX)

    def one_client(_: int) -> list[float]:
        own = system.connect()
        run(own, [0])
        start.wait()
        return _one_by_one(own, MEASURE_S)

    with ThreadPoolExecutor(CLIENTS) as threads:
        times = list(threads.map(one_client, range(CLIENTS)))
    return {"small_jobs_per_s": sum(map(len, times)) / max(map(sum, times))}


def killed_worker(system: System, client: Client) -> Figures:
    gate = Gate()
    handle = client.submit([gate.item])
    assert wait_until(gate.pids, START_S_MAX), "the task did not start"
    time.sleep(SETTLE_S / 2)  # until the scheduler knows of the start
    killed_s = time.perf_counter()
    system.kill_worker(gate.pids()[0])
    restarted = wait_until(lambda: len(gate.pids()) > 1, RECOVERY_S_MAX)
    took_s = time.perf_counter() - killed_s
    gate.open()
    if restarted:
        assert client.fetch(handle) == [gate.item], "wrong result"
    system.replace_workers()
    wait_for_workers(client)
    return {"worker_killed_s": took_s if restarted else TOO_LATE}


def killed_scheduler(system: System, client: Client) -> Figures:
    """Kill the scheduler while each client waits for one task. The system may be unusable afterwards."""
    gate, submitted = Gate(), threading.Barrier(CLIENTS + 1, timeout=START_S_MAX)
    results: list[list[Item]] = []
    recovered_s: list[float] = []

    def old_client() -> None:
        own = system.connect()
        handle = own.submit([gate.item])
        submitted.wait()
        _retry(lambda: results.append(own.fetch(handle)))

    def new_client() -> None:
        _retry(lambda: run(system.connect(), [0]))
        recovered_s.append(time.perf_counter() - killed_s)

    for _ in range(CLIENTS):
        threading.Thread(target=old_client, daemon=True).start()
    submitted.wait()
    time.sleep(SETTLE_S)  # some clients submit in the background
    killed_s = time.perf_counter()
    system.kill_scheduler()
    gate.open()
    threading.Thread(target=new_client, daemon=True).start()
    wait_until(lambda: recovered_s and len(results) == CLIENTS, killed_s + RECOVERY_S_MAX - time.perf_counter())
    return {
        "tasks_lost": CLIENTS - results.count([gate.item]),
        "scheduler_killed_s": recovered_s[0] if recovered_s else TOO_LATE,
    }


def _one_by_one(client: Client, duration_s: float) -> list[float]:
    times: list[float] = []
    deadline = time.monotonic() + duration_s
    while time.monotonic() < deadline or len(times) < 5:
        times.append(run(client, [len(times)]))
    return times


def _retry(action: Callable[[], object]) -> None:
    while True:
        with suppress(Exception):  # each system has its own errors
            action()
            return
        time.sleep(0.05)


#: in the order in which they run
MEASUREMENTS = {one.__name__: one for one in (idle, throughput, latency, small_jobs, killed_worker, killed_scheduler)}
