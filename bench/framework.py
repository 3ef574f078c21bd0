"""Benchmark of framework jobs: how fast the job master recovers after a fault, and when all counts are exact again.

    .venv/bin/python -m bench.framework [--trials 20] [--only executor] [--outage 60]

Three masters and three executors run as processes on this machine. Each trial runs a `fake` job with four workers,
whose source changes after the fault. The exit code is 1 if a goal was missed.
"""

import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from tests.support.cluster import Cluster, eventually
from tests.support.fake_job import FakeJob
from tests.support.mysql import new_server

TTL_S = 3.0
CONFIG = {"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
EXACT_S = 60.0
RECOVERED_S = 2.0

console = Console(width=118, highlight=False)


@dataclass
class Outcome:
    """The measurements of one kind of fault, and the violations of its goal."""

    what: str
    goal: str
    recovered_s: list[float] = field(default_factory=list)  #: time from the fault to the report of a new job master
    exact_s: list[float] = field(default_factory=list)  #: time from the fault until all counts are exact
    violations: list[str] = field(default_factory=list)


class Trial:
    """A job into which one fault is injected."""

    def __init__(self, outcome: Outcome, cluster: Cluster, job: FakeJob) -> None:
        self.cluster = cluster
        self.job = job
        self.before = job.members()
        self._outcome = outcome
        self._started_s = time.monotonic()

    def restart_clock(self) -> None:
        """Measure from now on, not from the creation of the trial."""
        self._started_s = time.monotonic()

    @property
    def host(self) -> str:
        """Name of the executor of the job master."""
        return self.before["master"].executor

    def wait_recovered(self, within_s: float) -> None:
        """Wait until a later attempt of the job master has reported."""
        earlier = self.before["master"].attempt

        def is_new() -> bool:
            return self.job.is_in_charge() and self.job.attempts()["master"] > earlier

        eventually(is_new, within_s=EXACT_S, every_s=0.02, retry=(AssertionError, KeyError))
        took_s = time.monotonic() - self._started_s
        self._outcome.recovered_s.append(took_s)
        if took_s > within_s:
            self._outcome.violations.append(f"a new job master after {took_s:.2f} s, not {within_s:g} s")

    def wait_exact(self) -> None:
        try:
            self.job.assert_exact(EXACT_S)
        except (AssertionError, RuntimeError) as error:
            self._outcome.violations.append(str(error))
            return
        self._outcome.exact_s.append(time.monotonic() - self._started_s)

    def check_attempts(self, *, except_on: str = "") -> None:
        """Record members that were restarted, but should not have been.

        With `except_on`, members on this executor and the job master may have been restarted.
        """
        for name, member in self.job.members().items():
            was = self.before[name]
            if member.attempt != was.attempt and (not except_on or (was.executor != except_on and name != "master")):
                self._outcome.violations.append(f"{name} was restarted (attempt {member.attempt}), on {was.executor}")


def kill_master_process(trial: Trial) -> None:
    trial.job.kill_process("master")
    trial.wait_recovered(EXACT_S)
    trial.wait_exact()
    trial.check_attempts(except_on="no executor")


def kill_agent(trial: Trial) -> None:
    trial.cluster.kill(trial.host)
    trial.wait_recovered(RECOVERED_S)
    trial.wait_exact()
    trial.check_attempts(except_on=trial.host)
    trial.cluster.restart(trial.host)


def kill_executor(trial: Trial) -> None:
    trial.cluster.kill_host(trial.host)
    trial.restart_clock()
    trial.wait_recovered(TTL_S + RECOVERED_S)
    trial.wait_exact()
    trial.check_attempts(except_on=trial.host)
    trial.cluster.restart(trial.host)


def kill_leader(trial: Trial) -> None:
    leader = trial.cluster.wait_leader()
    trial.restart_clock()
    trial.cluster.kill(leader)
    trial.wait_exact()
    trial.check_attempts()
    trial.cluster.restart(leader)


def transfer_leadership(trial: Trial) -> None:
    trial.cluster.cli("raft", "transfer", check=True)
    trial.wait_exact()
    trial.check_attempts()


def restart_masters(trial: Trial) -> None:
    for name in trial.cluster.masters:
        trial.cluster.kill(name, signal.SIGTERM)
        trial.cluster.restart(name)
        wait_masters(trial.cluster)
    trial.restart_clock()
    trial.wait_exact()
    trial.check_attempts()


def restart_executor(trial: Trial) -> None:
    trial.cluster.kill(trial.host, signal.SIGTERM)
    trial.restart_clock()
    trial.cluster.restart(trial.host)
    trial.wait_exact()
    trial.check_attempts(except_on=trial.host)


def restart_everything(trial: Trial) -> None:
    cluster = trial.cluster
    for name in (*cluster.executors, *cluster.masters):
        cluster.kill(name)
    trial.restart_clock()
    for name in (*cluster.masters, *cluster.executors):
        cluster.restart(name)
    trial.wait_exact()


FAULTS: dict[str, tuple[Callable[[Trial], None], str, str]] = {
    "process": (kill_master_process, "job master killed", "exact, no worker restarted"),
    "executor": (kill_agent, "agent of its executor killed", f"recovered < {RECOVERED_S:g} s, exact"),
    "host": (kill_executor, "all processes of its executor killed", f"recovered < TTL + {RECOVERED_S:g} s, exact"),
    "leader": (kill_leader, "leader killed", "exact, no member restarted"),
    "transfer": (transfer_leadership, "leadership transferred", "exact, no member restarted"),
    "masters": (restart_masters, "all masters restarted, one at a time", "exact, no member restarted"),
    "restart": (restart_executor, "its executor restarted gracefully", "exact, no other member restarted"),
    "everything": (restart_everything, "all processes killed and restarted", "exact"),
}


def wait_masters(cluster: Cluster) -> None:
    """Wait until all masters run. Without two of them there is no quorum, and the leases expire."""
    eventually(lambda: len(cluster.status()) == len(cluster.masters), within_s=30)
    cluster.wait_leader()


@contextmanager
def new_cluster(url: str) -> Iterator[Cluster]:
    with Cluster(masters=3, executors=3, slots=3, master_config=CONFIG, metadata_url=url) as cluster:
        yield cluster


def measure(cluster: Cluster, fault: str, trials: int) -> Outcome:
    work, what, goal = FAULTS[fault]
    outcome = Outcome(what, goal)
    for _ in range(trials):
        with FakeJob(cluster) as job:
            job.wait_running()
            job.assert_exact()
            work(Trial(outcome, cluster, job))
        wait_masters(cluster)
        cluster.wait_executors(len(cluster.executors), within_s=30)
    return outcome


def stop_database(outage_s: float, trials: int) -> Outcome:
    """Stop the metadata database for a while. Measure from its restart."""
    outcome = Outcome(f"database stopped for {outage_s:g} s", "exact, no member restarted")
    server = new_server()
    try:
        server.start()
        with new_cluster(server.create_database("tiflow")) as cluster:
            for _ in range(trials):
                with FakeJob(cluster) as job:
                    job.wait_running()
                    job.assert_exact()
                    trial = Trial(outcome, cluster, job)
                    server.kill()
                    away_s = time.monotonic()
                    while time.monotonic() - away_s < outage_s:
                        job.change(1)
                        eventually(job.counts_are_right, within_s=EXACT_S)
                        time.sleep(0.5)
                    server.start()
                    trial.restart_clock()
                    trial.wait_exact()
                    trial.check_attempts()
    finally:
        server.remove()
    return outcome


def median_and_max(values_s: list[float]) -> tuple[str, str]:
    return (f"{statistics.median(values_s):.2f}", f"{max(values_s):.2f}") if values_s else ("", "")


@click.command()
@click.option("--trials", default=20, show_default=True)
@click.option("--outage", default=60.0, show_default=True, help="Duration of a database outage in seconds.")
@click.option("--outages", default=2, show_default=True, help="Number of database outages.")
@click.option("--only", type=click.Choice([*FAULTS, "database"]), multiple=True)
def main(trials: int, outage: float, outages: int, only: tuple[str, ...]) -> None:
    wanted = only or (*FAULTS, "database")
    outcomes: list[Outcome] = []
    if faults := [fault for fault in FAULTS if fault in wanted]:
        file = Path(tempfile.mkdtemp(prefix="tiflow-bench-")) / "metadata.db"
        with new_cluster(f"sqlite:///{file}") as cluster:
            for fault in faults:
                outcomes.append(measure(cluster, fault, trials))
                console.print(outcomes[-1].what, *median_and_max(outcomes[-1].exact_s), *outcomes[-1].violations)
    if "database" in wanted:
        outcomes.append(stop_database(outage, outages))
    table = Table(
        "fault", "recovered: median", "max s", "exact: median", "max s", "trials", "goal", "met",
        title="4 fake workers on 3 masters and 3 executors",
    )  # fmt: skip
    for one in outcomes:
        met = "yes" if not one.violations else f"no: {one.violations[0]} ({len(one.violations)})"
        count = max(len(one.exact_s), len(one.recovered_s))
        table.add_row(
            one.what, *median_and_max(one.recovered_s), *median_and_max(one.exact_s), str(count), one.goal, met
        )  # fmt: skip
    console.print(table)
    sys.exit(any(one.violations for one in outcomes))


if __name__ == "__main__":
    main()
