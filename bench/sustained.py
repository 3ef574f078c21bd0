"""Start tasks at the full rate for ten minutes, with TLS, while the masters archive the jobs that have ended."""

import math
import os
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click

from bench import MISSED_GOAL, processes
from bench.peers import install, rounds
from bench.peers.measurements import CLIENTS, MEASURE_S
from bench.peers.starter import Starters
from bench.peers.system import WORKERS
from bench.peers.systems.tiflow import APP, Tiflow
from tests.support.cluster import Cluster

INTERVAL_S_MAX = 30
INTERVALS_MIN = 6
RATE_SHARE_MIN = 0.8  #: of the short run's rate, in each third of the run
GROWTH_MAX = 0.1  #: of a master's peak memory, from the middle third of the run to the last third


class Interval(NamedTuple):
    per_s: float
    masters_mib: list[float]
    archive_mib: float  #: the smallest archive of a master


def short_rate(count: int) -> float:
    """Return the rate of `start` as `bench.peers` measures it: for seconds, on new clusters without TLS."""
    figures = rounds.measure(["tiflow"], ["start"], count)["tiflow"]
    for one in figures:
        if "error" in one:
            raise click.ClickException(f"the short run failed: {one['error']}")
    return statistics.median(one["start_per_s"] for one in figures)


def long_run(directory: Path, batch_size: int, seconds: float) -> Iterator[Interval]:
    """Start batches of tasks as the short run does, so that no backlog grows."""
    # without `env` the harness forks the masters from one process
    cluster = Cluster(masters=3, executors=WORKERS, data_dir=directory, tls=True, env={"PYTHONUNBUFFERED": "1"})
    cluster.start()
    os.environ.update(cluster.client_environment(), PYTHONPATH=str(install.REPOSITORY))
    with cluster.client() as client:
        client.apps.deploy(APP)
    starters = Starters(Tiflow, cluster.master_addrs, directory / "tally", CLIENTS)
    starters.run(batch_size)
    leader = cluster.wait_leader()
    term = cluster.status_of(leader).term

    count = max(INTERVALS_MIN, round(seconds / INTERVAL_S_MAX))
    first_s = time.monotonic()
    for number in range(1, count + 1):
        began_s, tasks = time.monotonic(), 0
        while not tasks or time.monotonic() < first_s + seconds * number / count:
            starters.run(batch_size)
            tasks += batch_size
        yield Interval(
            tasks / (time.monotonic() - began_s),
            [processes.rss_mb(cluster.pid(name)) for name in cluster.masters],
            min(archive_mib(cluster.data_dir(name)) for name in cluster.masters),
        )
    print(f"first leader: {leader}; later elections: {cluster.status_of(leader).term - term}")


def archive_mib(data_dir: Path) -> float:
    return sum(path.stat().st_size for path in data_dir.glob("raft/archive.db*")) / 2**20


def verdicts(intervals: list[Interval], short_per_s: float) -> Iterator[tuple[bool, str]]:
    third = len(intervals) // 3
    first, middle, last = intervals[: -2 * third], intervals[-2 * third : -third], intervals[-third:]

    share = min(statistics.mean(one.per_s for one in part) for part in (first, middle, last)) / short_per_s
    text = f"the slowest third has {share:.0%} of the short run's rate (at least {RATE_SHARE_MIN:.0%})"
    yield share >= RATE_SHARE_MIN, text

    growth = max(later / earlier - 1 for earlier, later in zip(peaks_mib(middle), peaks_mib(last), strict=True))
    text = f"the peak memory of a master grows by {growth:.0%} in the last third (at most {GROWTH_MAX:.0%})"
    yield growth <= GROWTH_MAX, text

    yield last[-1].archive_mib > first[0].archive_mib, "the masters archive jobs"


def peaks_mib(intervals: list[Interval]) -> list[float]:
    return [max(sizes) for sizes in zip(*(one.masters_mib for one in intervals), strict=True)]


@click.command(help=__doc__)
@click.option("--seconds", type=click.IntRange(1), default=600, show_default=True, help="Length of the long run.")
@click.option("--short-runs", type=click.IntRange(1), default=3, show_default=True, help="Number of short runs.")
def main(seconds: int, short_runs: int) -> None:
    short_per_s = short_rate(short_runs)
    print(f"short run: {short_per_s:,.0f} tasks/s")
    print("tasks/s  of the short run  m1 (MiB)  m2 (MiB)  m3 (MiB)  archive (MiB)")
    batch_s = min(MEASURE_S, seconds / INTERVALS_MIN)
    batch_size = CLIENTS * math.ceil(short_per_s * batch_s / CLIENTS)
    intervals = []
    with rounds.scratch_directory() as directory:
        for one in long_run(directory, batch_size, seconds):
            intervals.append(one)
            memory = "".join(f"{size:10.0f}" for size in one.masters_mib)
            print(f"{one.per_s:7,.0f}{one.per_s / short_per_s:18.0%}{memory}{one.archive_mib:15,.0f}", flush=True)
    outcomes = list(verdicts(intervals, short_per_s))
    for is_met, text in outcomes:
        print(f"{'met' if is_met else 'MISSED'}: {text}")
    if not all(is_met for is_met, _ in outcomes):
        sys.exit(MISSED_GOAL)


if __name__ == "__main__":
    main()
