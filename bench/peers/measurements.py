"""The measurements, the same for all systems. Each returns figures by the keys of `report.ROWS`."""

import math
import os
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench import processes
from bench.peers.starter import Starters
from bench.peers.system import START_S_MAX, WORKERS, Client, Gate, System, wait_for_start, wait_until
from bench.peers.task import Item
from bench.trials import Figures

CLIENTS = 10
CALLERS = (1, 10, 100, 1_000)
MAP_TASKS = 20_000
COMMANDS = 500
STEPS = 3
MANY_STEPS = 100
MEASURE_S = 2.0
WARM_UP_S = 0.3
WARM_UP_TASKS = 200
IDLE_S = 3.0
SETTLE_S = 0.5
RECOVERY_S_MAX = 8
TOO_LATE = f"over {RECOVERY_S_MAX}"
FAULTS = ("killed_process", "killed_node", "killed_scheduler")


class Load(NamedTuple):
    """The rate of an operation, and the CPU time of each."""

    per_s: float
    cpu_ms: float
    leader_cpu_ms: float


def run(client: Client, items: Sequence[Item] = (1,)) -> None:
    assert client.fetch(client.submit(items)) == list(items), "wrong results"


def run_workflow(client: Client, steps: int = STEPS) -> None:
    assert client.run_workflow(steps) == steps, "wrong result"


def idle(system: System, client: Client) -> Figures:
    time.sleep(SETTLE_S)
    before_s = processes.cpu_s(processes.descendants())
    time.sleep(IDLE_S)
    pids = processes.descendants()
    used_s = processes.cpu_s(pids) - before_s
    return {"idle_cpu_percent": used_s / IDLE_S * 100, "idle_mib": processes.memory_mib(pids)}


def one_call(system: System, client: Client) -> Figures:
    latency_ms, load = _one_by_one(system, partial(run, client))
    return {"call_ms": latency_ms, "call_cpu_ms": load.cpu_ms, "call_leader_ms": load.leader_cpu_ms}


def threads(system: System, client: Client) -> Figures:
    load = _concurrently(system, CLIENTS, run)
    return {"threads_per_s": load.per_s, "threads_leader_ms": load.leader_cpu_ms}


def callers(system: System, client: Client) -> Figures:
    return {f"callers_{count}_per_s": _concurrently(system, count, run).per_s for count in CALLERS}


def submit_loop(system: System, client: Client) -> Figures:
    load = _in_batches(system, lambda count: run(client, range(count)))
    return {"loop_per_s": load.per_s, "loop_leader_ms": load.leader_cpu_ms}


def large_map(system: System, client: Client) -> Figures:
    def run_map(count: int) -> None:
        assert client.fetch(client.map(range(count))) == list(range(count)), "wrong results"

    run_map(WARM_UP_TASKS)
    load = _measure(system, lambda: MAP_TASKS * len(_repeat(partial(run_map, MAP_TASKS), MEASURE_S / 2)))
    return {"map_per_s": load.per_s, "map_leader_ms": load.leader_cpu_ms}


def start(system: System, client: Client) -> Figures:
    system.deploy()
    starters = Starters(type(system), system.address, Path("tally").absolute(), CLIENTS)
    load = _in_batches(system, starters.run)
    starters.stop()
    return {"start_per_s": load.per_s, "start_cpu_ms": load.cpu_ms, "start_leader_ms": load.leader_cpu_ms}


def workflow(system: System, client: Client) -> Figures:
    load = _concurrently(system, CLIENTS, run_workflow)
    latency_ms, _ = _one_by_one(system, partial(run_workflow, client))
    return {"workflow_ms": latency_ms, "workflows_per_s": load.per_s, "workflow_leader_ms": load.leader_cpu_ms}


def steps(system: System, client: Client) -> Figures:
    load = _concurrently(system, WORKERS, partial(run_workflow, steps=MANY_STEPS))
    return {"step_leader_ms": load.leader_cpu_ms / MANY_STEPS}


def command(system: System, client: Client) -> Figures:
    def run_commands() -> int:
        client.run_commands(["true"], COMMANDS)
        return COMMANDS

    client.run_commands(["true"], CLIENTS)
    return {"command_cpu_ms": _measure(system, run_commands).cpu_ms}


def killed_process(system: System, client: Client) -> Figures:
    return {"process_killed_s": _restart_s(system, client, lambda pid: processes.kill([pid]))}


def killed_node(system: System, client: Client) -> Figures:
    return {"node_killed_s": _restart_s(system, client, system.kill_node)}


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


def repair(system: System, client: Client) -> None:
    """Prepare a system for another measurement after a fault."""
    time.sleep(SETTLE_S)  # some nodes exit when they have lost a process
    system.replace_workers()
    system.wait_for_workers(client)


def _measure(system: System, action: Callable[[], int]) -> Load:
    """Measure an action that returns the number of its operations."""
    time.sleep(SETTLE_S / 2)
    leader = system.leader_pids()
    leader_before_s = processes.cpu_s(leader)
    before_s = processes.cpu_s(processes.tree(os.getpid()))
    began_s = time.perf_counter()
    count = action()
    took_s = time.perf_counter() - began_s
    time.sleep(SETTLE_S / 2)  # work that a system defers until after the last result counts, too
    used_s = processes.cpu_s(processes.tree(os.getpid())) - before_s
    leader_used_s = processes.cpu_s(leader) - leader_before_s
    assert system.leader_pids()[:1] == leader[:1], "the leader changed during the measurement"
    return Load(count / took_s, used_s / count * 1_000, leader_used_s / count * 1_000)


def _repeat(action: Callable[[], object], duration_s: float) -> list[float]:
    """Run an action until the time is over, but at least once. Return the seconds of each run."""
    times: list[float] = []
    deadline = time.perf_counter() + duration_s
    while not times or time.perf_counter() < deadline:
        began_s = time.perf_counter()
        action()
        times.append(time.perf_counter() - began_s)
    return times


def _one_by_one(system: System, action: Callable[[], object]) -> tuple[float, Load]:
    """Return the median latency of an action in milliseconds, and its load."""
    times: list[float] = []

    def repeat() -> int:
        times.extend(_repeat(action, MEASURE_S / 2))
        return len(times)

    _repeat(action, WARM_UP_S)
    load = _measure(system, repeat)
    return statistics.median(times) * 1_000, load


def _concurrently(system: System, count: int, action: Callable[[Client], object]) -> Load:
    """Repeat an action in `count` threads. All threads are connected and warm before the measurement begins."""
    barrier = threading.Barrier(count + 1, timeout=START_S_MAX)
    stop = threading.Event()

    def caller() -> int:
        try:
            own = system.connect()
            _repeat(partial(action, own), WARM_UP_S / count)
        finally:  # after an error, too, so that `release` raises it
            barrier.wait()
            barrier.wait()
        done = 0
        while not stop.is_set():
            action(own)
            done += 1
        return done

    def release() -> int:
        barrier.wait()
        time.sleep(MEASURE_S)
        stop.set()
        return sum(future.result() for future in futures)

    with ThreadPoolExecutor(count) as pool:
        futures = [pool.submit(caller) for _ in range(count)]
        barrier.wait()
        return _measure(system, release)


def _in_batches(system: System, run_batch: Callable[[int], None]) -> Load:
    """Measure batches of tasks that take about MEASURE_S each. Their size is a multiple of CLIENTS."""
    run_batch(CLIENTS)
    warm_up_s = min(_repeat(partial(run_batch, WARM_UP_TASKS), WARM_UP_S))
    size = min(WARM_UP_TASKS * math.ceil(MEASURE_S / warm_up_s), MAP_TASKS)
    return _measure(system, lambda: size * len(_repeat(partial(run_batch, size), MEASURE_S / 2)))


def _restart_s(system: System, client: Client, kill: Callable[[int], None]) -> float | str:
    """Call `kill` with the process of a running task. Return the time until the task runs again."""
    gate = Gate()
    handle = client.submit([gate.item])
    wait_for_start("the task", gate.pids)
    time.sleep(SETTLE_S / 2)  # until the scheduler knows of the start
    killed_s = time.perf_counter()
    kill(gate.pids()[0])
    restarted = wait_until(lambda: len(gate.pids()) > 1, RECOVERY_S_MAX)
    took_s = time.perf_counter() - killed_s
    gate.open()
    if restarted:
        assert client.fetch(handle) == [gate.item], "wrong result"
    return took_s if restarted else TOO_LATE


def _retry(action: Callable[[], object]) -> None:
    while True:
        with suppress(Exception):  # each system has its own errors
            action()
            return
        time.sleep(0.05)


#: in the order in which they run
MEASUREMENTS = {
    "idle": idle,
    "call": one_call,
    "threads": threads,
    "workflow": workflow,
    "steps": steps,
    "command": command,
    "start": start,
    "loop": submit_loop,
    "map": large_map,
    "callers": callers,
    "killed_process": killed_process,
    "killed_node": killed_node,
    "killed_scheduler": killed_scheduler,
}
