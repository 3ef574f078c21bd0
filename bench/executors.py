"""Benchmark of executor failures: how fast tasks run again on another executor, and whether attempts overlap.

    .venv/bin/python -m bench.executors [--trials 20] [--only killed] [--only memory]

The benchmark uses real processes on this machine. For disconnections, each has its own network namespace (needs root
and iproute2). Each attempt of a task writes a mark when it starts and every 20 ms. Two attempts overlap if the later
one starts before the last mark of the earlier one. The exit code is 1 if a goal was missed.
"""

import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table

import tiflow
from bench.failover import WORK
from bench.processes import rss_mb, tree
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.network import Network, enter_own_network
from tests.support.work import marks

TTL_S = 3.0
LEASES = {"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
TASKS = 8  #: tasks on the executor that fails

console = Console(width=118, highlight=False)


@dataclass
class Outcome:
    """The measurements of one kind of fault, and the violations of its goal."""

    what: str
    goal: str
    measured_s: list[float] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)


class Attempts:
    """The attempts of the tasks of a job, according to the marks that they wrote."""

    def __init__(self, file: Path) -> None:
        self.spans: dict[tuple[int, int], tuple[float, float]] = {}
        for line in marks.read(file):
            key = (line["index"], line["attempt"])
            first, _ = self.spans.get(key, (line["at"], 0.0))
            self.spans[key] = (first, line["at"])

    def began(self, attempt: int) -> dict[int, float]:
        """Return the start times of all attempts with this number, by task."""
        return {index: first for (index, number), (first, _) in self.spans.items() if number == attempt}

    def gaps_s(self) -> list[float]:
        """Return the seconds between each attempt and the next one of the same task; negative: they overlapped."""
        by_task: dict[int, list[tuple[int, float, float]]] = {}
        for (index, attempt), (first, last) in self.spans.items():
            by_task.setdefault(index, []).append((attempt, first, last))
        return [two[1] - one[2] for attempts in by_task.values() for one, two in pairwise(sorted(attempts))]


def run_tasks_on_e1(
    cluster: Cluster, client: tiflow.Client, seconds: float
) -> tuple[tiflow.Job[Any], Path, set[int]]:
    """Start a job with TASKS tasks on e1. Returns the job, its file of marks, and the indexes of these tasks."""
    for _ in range(5):
        file = Path(tempfile.mkdtemp(dir=cluster.directory)) / "marks"
        job = start_map(client, "marks:hold", [[str(file), seconds]] * (2 * TASKS + 1), path=WORK)
        eventually(lambda file=file: len(Attempts(file).spans) == 2 * TASKS + 1, within_s=30)
        indexes = {task.index for task in job.tasks(limit=1_000) if task.executor == "e1"}
        if len(indexes) == TASKS:
            return job, file, indexes
        job.cancel()  # on a busy machine, the session of e1 may have been interrupted
        job.wait(timeout=60)
        cluster.wait_executors(2, within_s=30)
    raise AssertionError(f"{len(indexes)} tasks on e1, not {TASKS}")


@contextmanager
def two_executors(network: Network | None = None) -> Iterator[Cluster]:
    """Start a cluster in which e1 gets TASKS of 2 * TASKS + 1 tasks, and e2 has enough slots for all."""
    with Cluster(masters=3, executors=1, slots=TASKS + 1, master_config=LEASES, network=network) as cluster:
        cluster.add_executor("e2", slots=2 * TASKS + 1)
        cluster.wait_executors(2)
        yield cluster


def measure_recovery(
    what: str, goal: str, trials: int, inject_fault: Callable[[Cluster], None], repair: Callable[[Cluster], None],
    network: Network | None = None, seconds: float = 60.0,
) -> Outcome:  # fmt: skip
    """Inject a fault into e1 while it runs TASKS tasks. Measure the time until all of them run on e2."""
    outcome = Outcome(what, goal)
    with two_executors(network) as cluster:
        client = cluster.client()
        for _ in range(trials):
            job, file, indexes = run_tasks_on_e1(cluster, client, seconds)
            began_s = time.clock_gettime(time.CLOCK_MONOTONIC)
            inject_fault(cluster)
            eventually(lambda file=file, indexes=indexes: Attempts(file).began(2).keys() >= indexes, within_s=60)
            outcome.measured_s.append(max(Attempts(file).began(2)[index] for index in indexes) - began_s)
            repair(cluster)
            job.cancel()
            job.wait(timeout=60)
            cluster.wait_executors(2, within_s=30)
            gaps_s = Attempts(file).gaps_s()
            outcome.violations += [f"two attempts overlapped by {-gap * 1_000:.0f} ms" for gap in gaps_s if gap <= 0]
            outcome.violations += [f"{len(gaps_s)} attempts were retries, not {TASKS}"] * (len(gaps_s) != TASKS)
    return outcome


def agent_killed(trials: int, network: Network) -> Outcome:
    return measure_recovery(
        "agent killed: its 8 tasks run again", "median < 1 s, no overlap", trials,
        lambda cluster: cluster.kill("e1") and None, lambda cluster: cluster.restart("e1"),
    )  # fmt: skip


def executor_killed(trials: int, network: Network) -> Outcome:
    return measure_recovery(
        "agent, guardian and tasks killed", f"TTL plus margin ({TTL_S * 1.1 + 0.5:.1f} s), no overlap", trials,
        lambda cluster: cluster.kill_host("e1"), lambda cluster: cluster.restart("e1"),
    )  # fmt: skip


def agent_stopped(trials: int, network: Network) -> Outcome:
    return measure_recovery(
        "agent stopped (SIGSTOP) for longer than the TTL", "no overlap", trials,
        lambda cluster: cluster.pause("e1"), lambda cluster: cluster.resume("e1"),
    )  # fmt: skip


def network_cut(trials: int, network: Network) -> Outcome:
    return measure_recovery(
        "executor disconnected from all masters", "no overlap", trials,
        lambda cluster: network.isolate("e1", cluster.masters), lambda cluster: network.heal(), network,
    )  # fmt: skip


def executor_frozen(trials: int, network: Network) -> Outcome:
    """Freeze e1 until its tasks run on e2. Then measure how long the old attempts live."""
    outcome = Outcome("executor frozen and continued: old attempts dead", "median <= 0.1 s, max 0.5 s")
    with two_executors() as cluster:
        client = cluster.client()
        for _ in range(trials):
            job, file, indexes = run_tasks_on_e1(cluster, client, 8.0)
            pids = tree(cluster.pid("e1"))
            old = {line["pid"] for line in marks.read(file) if line["index"] in indexes}
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            eventually(lambda file=file, indexes=indexes: Attempts(file).began(2).keys() >= indexes, within_s=60)
            began_s = time.monotonic()
            for pid in pids:
                with suppress(ProcessLookupError):  # already killed by the guardian
                    os.kill(pid, signal.SIGCONT)
            eventually(lambda old=old: not any(map(alive, old)), within_s=10, every_s=0.001)
            outcome.measured_s.append(time.monotonic() - began_s)
            values = {result.index: result.value for result in job.results(details=True)}
            late = [index for index, value in values.items() if value != 1 + (index in indexes)]
            outcome.violations += [f"task {index} ended as attempt {values[index]}" for index in late]
            cluster.wait_executors(2, within_s=30)
    if max(outcome.measured_s) > 0.5 or statistics.median(outcome.measured_s) > 0.1:
        outcome.violations.append("an old attempt lived too long")
    return outcome


def leader_killed(trials: int, network: Network) -> Outcome:
    """Kill the leader while 200 tasks run and end. Each must run once, and no end may be lost."""
    outcome = Outcome("leader killed while 200 tasks run: new leader", "no restart, no event lost")
    script = "echo >$0/$TIFLOW_INDEX.$TIFLOW_ATTEMPT; exec sleep {item}"
    with Cluster(masters=3, executors=2, slots=100) as cluster:
        client = cluster.client()
        for _ in range(trials):
            directory = tempfile.mkdtemp(dir=cluster.directory)
            seconds = [f"{random.uniform(0.5, 4):.2f}" for _ in range(200)]
            job = start_command(client, ["sh", "-c", script, directory], items=seconds)
            eventually(lambda directory=directory: len(os.listdir(directory)) == 200, within_s=30)
            leader = cluster.wait_leader()
            cluster.kill(leader)
            began_s = time.monotonic()
            cluster.wait_leader()
            outcome.measured_s.append(time.monotonic() - began_s)
            info = job.wait(timeout=60)
            names = sorted(os.listdir(directory))
            if info.succeeded != 200 or names != sorted(f"{index}.1" for index in range(200)):
                outcome.violations.append(f"{info.succeeded} of 200 succeeded, {len(names)} attempts")
            cluster.restart(leader)
            eventually(lambda: len(cluster.status()) == 3)
            cluster.wait_leader()
    return outcome


def memory(tasks: int) -> Table:
    """Measure the growth of resident memory while no-op tasks run.

    The first round does not count: a worker copies pages that it shares with its guardian when it writes to them.
    """
    table = Table("process", "MB before", "MB after", "growth", title=f"{tasks:,} no-op tasks, run again")
    with Cluster(masters=3, executors=2) as cluster:
        client = cluster.client()
        seen: list[dict[str, float]] = []
        for _ in range(3):
            job = start_map(client, "marks:echo", range(tasks), path=WORK, recycle_after=1_000_000_000)
            assert job.wait(timeout=600).succeeded == tasks
            client.job(job.id).delete()
            time.sleep(2)  # until the projector and the journal are idle
            found = {f"{name} (leader)" if name == cluster.leader() else name: rss_mb(cluster.pid(name))
                     for name in cluster.masters}  # fmt: skip
            for name in cluster.executors:
                agent, _reaper, guardian, *workers = tree(cluster.pid(name))
                found |= {f"{name} agent": rss_mb(agent), f"{name} guardian": rss_mb(guardian)}
                found |= {f"{name} worker": rss_mb(worker) for worker in workers}
            seen.append(found)
    for name, before in seen[1].items():
        after = seen[2].get(name, 0.0)
        table.add_row(name, f"{before:.1f}", f"{after:.1f}", f"{(after / before - 1) * 100:+.1f} %")
    return table


def round_trip() -> Table:
    """Compare the latency of a no-op task on an idle cluster with that of two consecutive writes to the disk."""
    table = Table("what", "p50 ms", "p99 ms", title="Submit to result, one at a time")
    with Cluster(masters=3, executors=2) as cluster:
        client = cluster.client()

        def task() -> None:
            list(start_map(client, "marks:echo", [0], path=WORK).results())

        fd = os.open(cluster.directory / "fsync", os.O_WRONLY | os.O_CREAT)

        def commits() -> None:
            for _ in range(2):
                os.write(fd, bytes(200))
                os.fdatasync(fd)

        for what, work in (("no-op task", task), ("two fdatasync of 200 bytes", commits)):
            took_ms = []
            for _ in range(300):
                began_s = time.monotonic()
                work()
                took_ms.append((time.monotonic() - began_s) * 1_000)
            took_ms.sort()
            table.add_row(what, f"{statistics.median(took_ms):.2f}", f"{took_ms[297]:.2f}")
        os.close(fd)
    return table


def alive(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


TRIALS: dict[str, Callable[[int, Network], Outcome]] = {
    "killed": agent_killed, "host": executor_killed, "stopped": agent_stopped, "cut": network_cut,
    "frozen": executor_frozen, "leader": leader_killed,
}  # fmt: skip
OTHERS = ("memory", "round-trip")


@click.command()
@click.option("--trials", default=20, show_default=True)
@click.option("--tasks", default=100_000, show_default=True, help="Number of tasks for `memory`.")
@click.option("--only", type=click.Choice([*TRIALS, *OTHERS]), multiple=True)
def main(trials: int, tasks: int, only: tuple[str, ...]) -> None:
    enter_own_network()
    network = Network(["m1", "m2", "m3", "e1", "e2"])
    wanted = only or (*TRIALS, *OTHERS)
    outcomes = [TRIALS[name](trials, network) for name in TRIALS if name in wanted]
    if outcomes:
        table = Table("what", "median s", "max s", "trials", "goal", "met", title=f"{TASKS} tasks on the executor")
        for one in outcomes:
            met = "yes" if not one.violations else f"no: {one.violations[0]} ({len(one.violations)})"
            table.add_row(
                one.what, f"{statistics.median(one.measured_s):.2f}", f"{max(one.measured_s):.2f}",
                str(len(one.measured_s)), one.goal, met,
            )  # fmt: skip
        console.print(table)
    if "memory" in wanted:
        console.print(memory(tasks))
    if "round-trip" in wanted:
        console.print(round_trip())
    sys.exit(any(one.violations for one in outcomes))


if __name__ == "__main__":
    main()
