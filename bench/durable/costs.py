"""Measures workflows on three masters and one executor against their goals.

`python -m bench.durable.costs [steps] [replay] [polling] [waiting]`; MASTERS=1 has faster commits.
"""

import os
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tiflow
from bench.processes import cpu_s, tree
from tests.support.calls import steps_of
from tests.support.cluster import Cluster, eventually

MASTERS, SLOTS = int(os.environ.get("MASTERS", "3")), 16
WAITING = 10_000
POLLS = 1_440  #: as many as a workflow makes in 12 hours if it polls every 30 seconds


@tiflow.task
def add(a, b):
    return a + b


@tiflow.workflow
def in_a_row(steps):
    total = 0
    for _ in range(steps):
        total = add(total, 1)
    return total


@tiflow.workflow
def in_parallel(steps):
    return sum(tiflow.gather(add.map([0] * steps, [1] * steps)))


@tiflow.workflow
def chained(steps):
    total = 0
    for _ in range(steps):
        total = add.submit(total, 1)
    return total


@tiflow.workflow
def waiter(steps):
    return in_a_row(steps) + tiflow.signal("go").result()


@tiflow.workflow
def poller(polls):
    total = in_a_row(2 * polls)  # each earlier poll was a task and a sleep
    while tiflow.signal("poll").result():
        total = add(total, 1)
    return total


def median_ms(action: Callable[[], object], rounds: int = 200) -> float:
    times = []
    for _ in range(rounds):
        began = time.perf_counter()
        action()
        times.append(time.perf_counter() - began)
    return 1e3 * statistics.median(times)


def run(function: tiflow.Workflow, steps: int) -> int:
    return function.start(steps).result()


def steps(cluster: Cluster, client: tiflow.Client) -> None:
    rows = (in_a_row, 1, 2_000), (in_a_row, SLOTS, 1_000), (in_a_row, 600, 10), (in_a_row, 600, 3)
    for function, jobs, each in (*rows, (in_parallel, 1, 20_000), (chained, 1, 500)):
        began, used = time.perf_counter(), cpu_s(tree(os.getpid()))
        with ThreadPoolExecutor(2 * SLOTS) as threads:
            assert list(threads.map(run, [function] * jobs, [each] * jobs)) == [each] * jobs
        took, used, count = time.perf_counter() - began, cpu_s(tree(os.getpid())) - used, jobs * each
        print(
            f"{jobs} x {function.__name__}({each}): {count / took:,.0f} steps/s (goal: 1,000), "
            f"{1e3 * used / count:.2f} ms of CPU per step (goal: 2)"
        )


def replay(cluster: Cluster, client: tiflow.Client) -> None:
    job = waiter.start(count := 10_000)
    eventually(lambda: "signal go" in "".join(job.info().waiting), within_s=300)
    began = time.perf_counter()
    job.signal("go", 0)
    assert job.result() == count
    print(f"a replay: {1e6 * (time.perf_counter() - began) / count:.0f} µs per step")


def polling(cluster: Cluster, client: tiflow.Client) -> None:
    """Signals stand in for the ends of the sleeps, so that the benchmark need not wait for them."""
    rounds = 20
    for earlier_polls in (0, POLLS):
        job = poller.start(earlier_polls)
        eventually(lambda job=job: "signal poll" in "".join(job.info().waiting), within_s=300)
        executor = tree(cluster.pid(cluster.executors[0]))
        used_s = cpu_s(executor)
        for _ in range(rounds):
            job.signal("poll", True)
            time.sleep(0.3)
        used_s = cpu_s(executor) - used_s
        job.signal("poll", False)
        assert job.result() == 2 * earlier_polls + rounds
        print(f"a poll after {earlier_polls:,} polls: {1e3 * used_s / rounds:.1f} ms of the executor's CPU")


def waiting(cluster: Cluster, client: tiflow.Client) -> None:
    def resident_mb() -> list[float]:
        pages = (int(Path(f"/proc/{cluster.pid(name)}/statm").read_text().split()[1]) for name in cluster.masters)
        return [count * os.sysconf("SC_PAGE_SIZE") / 1e6 for count in pages]

    before = resident_mb()
    with ThreadPoolExecutor(SLOTS) as threads:
        jobs = list(threads.map(waiter.start, [2] * WAITING))
    for job in jobs[-2 * SLOTS :]:
        eventually(lambda job=job: steps_of(job).total == 3, within_s=600)
    eventually(lambda: not any(executor.running for executor in client.admin.executors()), within_s=600)
    grown = ", ".join(f"{now - then:.0f}" for now, then in zip(resident_mb(), before, strict=True))
    print(f"{WAITING:,} waiting jobs: the masters have grown by {grown} MB (goal: 100)")
    print(f"a job of three steps beside them: {median_ms(lambda: in_a_row.start(3).result()):.1f} ms")


def main() -> None:
    parts = {part.__name__: part for part in (steps, replay, polling, waiting)}
    for name in sys.argv[1:] or parts:
        # with a variable, the processes are not forked from this one, so they have their own memory
        with Cluster(MASTERS, 1, SLOTS, env={"BENCH": "1"}) as cluster, tiflow.connect(cluster.master_addrs) as it:
            sys.path[:] = [entry for entry in sys.path if entry != os.getcwd()]  # the jobs need none of the tests
            parts[name](cluster, it)


if __name__ == "__main__":
    main()
