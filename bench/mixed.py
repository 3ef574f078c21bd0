"""Replay a mixed workload in simulated time, with and without reservations: `make bench NAME=mixed`.

The real state machine and the real planner decide. Only the executors and the clock are simulated, so the results are
the same on every machine.
"""

import argparse
import random
from collections.abc import Iterator
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace
from rich.console import Console
from rich.table import Table

from tests.unit.sched.workload import Arrival, Replay, Run
from tiflow.base.terminal import span

EXECUTORS, CORES = 8, 16
PERIOD_S = 3_600


class Kind(NamedTuple):
    """A kind of job in the workload. `part` is its part of all submitted work."""

    name: str
    part: float
    priority: int
    cores: int
    tasks: tuple[int, int]
    duration_s: tuple[int, int]
    gang: bool = False
    preemptible: bool = False
    has_timeout: bool = False


KINDS = (
    Kind("1 core, priority 10", 0.20, 10, 1, (50, 300), (10, 120), preemptible=True),
    Kind("1 core, priority 50", 0.25, 50, 1, (20, 200), (5, 60)),
    Kind("1 core, priority 50, timeout", 0.15, 50, 1, (20, 200), (5, 30), has_timeout=True),
    Kind("4 cores, priority 50", 0.15, 50, 4, (1, 20), (30, 180), has_timeout=True),
    Kind("16 cores, priority 50", 0.10, 50, 16, (1, 2), (60, 300), has_timeout=True),
    Kind("16 cores, priority 100", 0.05, 100, 16, (1, 1), (60, 300)),
    Kind("gang of 4 times 8 cores, priority 50", 0.10, 50, 8, (4, 4), (120, 400), gang=True),
)


def arrivals(seed: int, load: float) -> Iterator[Arrival]:
    """Yield jobs that arrive at random times. `load` is their work divided by the capacity of the cluster."""
    chance = random.Random(seed)
    for kind in KINDS:
        left_core_s = kind.part * load * EXECUTORS * CORES * PERIOD_S
        while left_core_s > 0:
            count = chance.randint(*kind.tasks)
            durations_ms = [1_000 * chance.randint(*kind.duration_s) for _ in range(count)]
            if kind.gang:
                durations_ms = durations_ms[:1] * count
            left_core_s -= kind.cores * sum(durations_ms) / 1_000
            yield Arrival(
                at_ms=chance.randrange(PERIOD_S * 1_000),
                durations_ms=tuple(durations_ms),
                priority=kind.priority,
                cores=kind.cores,
                gang=kind.gang,
                preemptible=kind.preemptible,
                timeout_ms=1_500 * kind.duration_s[1] * kind.has_timeout,
                label=kind.name,
            )


def utilization(runs: list[Run]) -> float:
    """Return the part of the cores that these attempts used while jobs arrived."""
    core_ms = sum(run.job.cores * max(0, min(run.end_ms, PERIOD_S * 1_000) - run.start_ms) for run in runs)
    return core_ms / (EXECUTORS * CORES * PERIOD_S * 1_000)


def waits(runs: list[Run], kind: Kind) -> str:
    """Return the median and the longest time from the submission of a job to the start of its first task."""
    first_ms: dict[Arrival, int] = {}
    for run in runs:
        if run.job.label == kind.name:
            first_ms[run.job] = min(run.start_ms, first_ms.get(run.job, run.start_ms))
    waits_s = [(start_ms - job.at_ms) / 1_000 for job, start_ms in first_ms.items()]
    return f"{span(median(waits_s))} / {span(max(waits_s))}"


def compare(seed: int, load: float) -> Table:
    jobs = list(arrivals(seed, load))
    steady = [replace(job, preemptible=False) for job in jobs]
    cores = [CORES] * EXECUTORS
    results = {
        "without reservations": Replay(cores, reserves=False).run(steady),
        "with reservations": Replay(cores).run(steady),
        "and preemption": Replay(cores).run(jobs),
    }
    title = f"{len(jobs)} jobs in one hour on {EXECUTORS} executors with {CORES} cores, load {load:.0%}"
    table = Table("", *results, title=title, caption="waits of jobs: median / longest")
    for kind in KINDS:
        table.add_row(kind.name, *(waits(runs, kind) for runs in results.values()))
    table.add_section()
    useful = ([run for run in runs if not run.was_preempted] for runs in results.values())
    table.add_row("utilization by useful work", *(f"{utilization(runs):.1%}" for runs in useful))
    lost = ([run for run in runs if run.was_preempted] for runs in results.values())
    table.add_row("work lost by preemption", *(f"{utilization(runs):.1%}" for runs in lost))
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--load", type=float, nargs="+", default=[1.0], help="work divided by capacity")
    args = parser.parse_args()
    for load in args.load:
        print("Replaying the workload three times, which takes a minute or two …", flush=True)
        Console(width=120).print(compare(args.seed, load))


if __name__ == "__main__":
    main()
