"""Replicate under a write load and random faults, then cut over and compare the databases.

The cluster has its default timings. The exit code is 1 if anything differs, or if a recovery takes more than 10 s.
"""

import random
import re
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random

import click
from rich.console import Console

from packages.replicate.tests.system import report, tables
from packages.replicate.tests.system.compare import differences
from packages.replicate.tests.system.faults import FAULTS
from packages.replicate.tests.system.job import Job, check_problems
from packages.replicate.tests.system.lag import Heartbeat, recovered_at
from packages.replicate.tests.system.load import Load, Threads
from packages.replicate.tests.system.report import GOAL_S, Claim, Recovery
from packages.replicate.tests.system.servers import start_servers, use_server
from tests.support.cluster import Cluster

CALM_S = 2.0  #: a recovery counts if the lag stays low for this time
GIVE_UP_S = 120.0

console = Console(width=118, highlight=False, markup=False, soft_wrap=True)
started_s = time.monotonic()


def say(text: object) -> None:
    console.print(f"{time.monotonic() - started_s:6.1f}  {text}")


class Observer(Threads):
    """Records the lag that the job reports, and prints each of its errors once."""

    def __init__(self, job: Job) -> None:
        super().__init__()
        self.claims: list[Claim] = []
        self._add(self._read, job)

    def _read(self, job: Job) -> None:
        seen = {""}
        while not self._stopped.wait(0.25):
            members = job.members()
            status = members["master"].status if "master" in members else {}
            self.claims.append(Claim(time.monotonic(), status.get("lag_s")))
            errors = {member.error for member in members.values()} | {status.get("last_error", {}).get("message", "")}
            errors = {re.sub(r"for \d+ s", "for some time", error) for error in errors}
            for error in errors - seen:
                say(f"  the job reports: {error[:300]}")
            seen |= errors


def schedule(
    job: Job, kinds: Sequence[str], seconds: float, pause_s: float, random: Random
) -> Iterator[tuple[str, bool]]:
    """Yield kinds of faults and whether the copy runs, until `seconds` after it. Each round has each kind once."""
    copied, advanced_s, end_s = 0, time.monotonic(), None
    while True:
        for kind in random.sample(kinds, len(kinds)):
            time.sleep(random.uniform(0, 2 * pause_s if end_s is None else 1))
            status = job.wait("a status", job.status, GIVE_UP_S)
            now = time.monotonic()
            if end_s is None and status.get("phase") in ("checking", "following"):
                say("the copy is complete")
                end_s = now + seconds
            if (done := status.get("progress", {}).get("done", 0)) > copied:
                copied, advanced_s = done, now
            assert end_s or now - advanced_s < GIVE_UP_S, f"the copy has stopped at {copied:,} rows"
            if end_s and now >= end_s:
                return
            yield kind, end_s is None


def wait_low(job: Job, heartbeat: Heartbeat, since_s: float, calm_s: float) -> float:
    return job.wait("a low lag", lambda: recovered_at(heartbeat.samples, since_s, calm_s), GIVE_UP_S, every_s=0.25)


def disturb(job: Job, load: Load, kinds: Sequence[str], seconds: float, pause_s: float, random: Random) -> list[str]:
    """Cause faults, one after the other, and print the recoveries. Return those that were too slow."""
    recoveries: list[Recovery] = []
    with Heartbeat(job.servers) as heartbeat, Observer(job) as observer:
        first_s = wait_low(job, heartbeat, time.monotonic(), 0)
        say("the first heartbeat has arrived")
        for kind, copying in schedule(job, kinds, seconds, pause_s, random):
            if (hit := FAULTS[kind](job, random)) is None:
                continue
            job.wait(f"a restart after the fault {kind}", hit.is_over, GIVE_UP_S, every_s=0.25)
            restarted_s = time.monotonic()
            recovered_s = wait_low(job, heartbeat, hit.accepts_s or hit.at_s, CALM_S)
            recoveries.append(Recovery(kind, copying, hit, restarted_s, recovered_s))
            # they delay the target, too
            also = Counter(name for at_s, name in load.history if hit.at_s - 1 < at_s < recovered_s)
            say(f"{recoveries[-1]} (meanwhile {also['DDL']} DDL, {also['large']} large transactions)")
    samples = [sample for sample in heartbeat.samples if sample.at_s >= first_s]
    console.print(report.recovery_table(recoveries))
    console.print(report.lag_between_faults(samples, recoveries))
    console.print(report.claimed_lag([one for one in observer.claims if one.at_s >= first_s], samples, recoveries))
    return [f"slow recovery: {one}" for one in recoveries if one.took_s > GOAL_S]


def verify(job: Job, rows: int) -> list[str]:
    """Let the job check the databases and cut over, then compare them independently. Return the problems."""
    job.wait_caught_up(GIVE_UP_S)
    check = job.check(GIVE_UP_S + rows / 10_000)
    say(f"the job's check: {check['different']} of {check['rows']:,} rows differ")
    problems = check_problems(check)
    for source in job.servers.sources:  # the cut-over must wait for these changes
        source.server.execute(f"UPDATE {tables.BIG} SET k = k + 1 LIMIT 10000")
    say(f"the cut-over has taken {job.cut_over():.1f} s")
    if repaired := job.handle.result()["repaired"]:
        problems.append(f"checks have repaired {repaired:,} rows, which hides an error")
    found = differences(job.servers)
    say(f"compared: {len(found)} tables differ")
    return problems + found


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--rows", default=10_000_000, type=click.IntRange(100), help="Rows of the large table.")
@click.option("--seconds", default=300.0, help="How long faults continue after the copy.")
@click.option("--pause", default=10.0, help="Mean seconds between two faults during the copy, so that it advances.")
@click.option("--rate", default=500, type=click.IntRange(1), help="Small transactions per second.")
@click.option("--seed", default=lambda: random.randrange(10**6), type=int, help="Seed of the load and the faults.")
@click.option("--server", default="mariadb", type=click.Choice(["mariadb", "mysql"]))
@click.option("--gtid/--no-gtid", default=True, help="Follow by GTID, or by file and position.")
@click.option("--shards", default=1, type=click.IntRange(1, 8), help="Sources that share the large table.")
@click.option("--only", multiple=True, type=click.Choice(list(FAULTS)), help="Cause only these faults.")
@click.option("--large-every", default=30.0, help="Seconds between transactions of 20,000 rows.")
@click.option("--ddl-every", default=3.0, help="Seconds between schema changes.")
@click.option("--keep", is_flag=True, help="Keep the logs and the data of the cluster and the databases.")
def main(
    rows: int,
    seconds: float,
    pause: float,
    rate: int,
    seed: int,
    server: str,
    gtid: bool,
    shards: int,
    only: tuple[str, ...],
    large_every: float,
    ddl_every: float,
    keep: bool,
) -> None:
    use_server(server)
    directory = Path(tempfile.mkdtemp(prefix="tiflow-replicate-"))
    say(f"--seed {seed}; logs and data are in {directory}")
    with ExitStack() as stack:
        if not keep:
            stack.callback(shutil.rmtree, directory, ignore_errors=True)
        servers = stack.enter_context(start_servers(shards, gtid=gtid, production=True, directory=directory))
        for source in servers.sources:
            tables.create(source, rows)
        say(f"{servers.target.execute('SELECT VERSION()')[0][0]}: the sources have {rows:,} rows")
        cluster = stack.enter_context(Cluster(executors=3, slots=3 + shards, data_dir=directory / "cluster"))
        load = Load(servers.sources, rows, seed, rate=rate, large_every_s=large_every, ddl_every_s=ddl_every)
        job = Job(cluster, servers)
        try:
            load_started_s = time.monotonic()
            with load:
                problems = disturb(job, load, only or list(FAULTS), seconds, pause, Random(seed))
            done = load.committed
            console.print(
                f"load: {done.total() / (time.monotonic() - load_started_s):.0f} transactions/s including outages; "
                f"{done['large']} large ones, {done['DDL']} schema changes"
            )
            problems += verify(job, rows)
        except (AssertionError, RuntimeError) as error:
            problems = [f"{error}\n{job.describe()}"]
            job.cancel()
    console.print("\n".join(f"FAILED: {problem}" for problem in problems) or "passed")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
