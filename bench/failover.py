"""Failover times of three masters and two executors, as processes on this machine.

.venv/bin/python -m bench.failover [--trials 10] [--only leader]
"""

import statistics
import time
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually

WORK = [str(Path(__file__).resolve().parents[1] / "tests/support/work")]

console = Console(width=118, highlight=False)


def leader_killed(trials: int) -> Table:
    """Measure the time from kill -9 of the leader to the end of a new job, while two tasks keep running."""
    table = Table("trial", "new leader after s", "next dispatch after s", "tasks restarted", title="Leader killed")
    dispatches = []
    with Cluster(masters=3, executors=2, slots=2) as cluster:
        client = cluster.client()
        for trial in range(trials):
            job = start_map(client, "marks:slow", [4.0] * 2, path=WORK)
            eventually(lambda job=job: job.info().running == 2)
            leader = cluster.wait_leader()
            cluster.kill(leader)
            killed_s = time.monotonic()
            after = start_command(client, ["true"], id=f"after-{trial}")
            elected_s = time.monotonic() - killed_s
            after.wait()
            dispatched_s = time.monotonic() - killed_s
            assert job.wait().state == "succeeded"
            restarts = sum(result.attempt - 1 for result in job.results(details=True))
            dispatches.append(dispatched_s)
            table.add_row(str(trial + 1), f"{elected_s:.2f}", f"{dispatched_s:.2f}", str(restarts))
            cluster.restart(leader)
            eventually(lambda: len(cluster.status()) == 3)
            # a master that has not met the leader since its start waits up to 1 s for it before it votes
            eventually(lambda: all(one.leader for one in cluster.status().values()))
            cluster.wait_executors(2)
    table.add_row("median", "", f"[bold]{statistics.median(dispatches):.2f}", f"max {max(dispatches):.2f} s")
    return table


def executor_killed(trials: int) -> Table:
    """Measure the time from kill -9 of an agent to the restart of its task, with the default TTL of 5 s."""
    table = Table("trial", "seconds", title="Executor killed: time until its task runs on another one")
    with Cluster(masters=3, executors=2, slots=2) as cluster:
        client = cluster.client()
        for trial in range(trials):
            job = start_map(client, "marks:slow", [2.0, 2.0], path=WORK)
            eventually(lambda job=job: {task.executor for task in job.tasks()} == {"e1", "e2"})
            cluster.kill("e1")
            killed_s = time.monotonic()
            eventually(lambda job=job: any(task.attempt == 2 and task.executor for task in job.tasks()), every_s=0.01)
            table.add_row(str(trial + 1), f"{time.monotonic() - killed_s:.2f}")
            job.wait()
            cluster.restart("e1")
            cluster.wait_executors(2)
    return table


@click.command()
@click.option("--trials", default=10, show_default=True, help="Number of leaders to kill; a third as many executors.")
@click.option("--only", type=click.Choice(["leader", "executor"]))
def main(trials: int, only: str | None) -> None:
    if only != "executor":
        console.print(leader_killed(trials))
    if only != "leader":
        console.print(executor_killed(max(1, trials // 3)))


if __name__ == "__main__":
    main()
