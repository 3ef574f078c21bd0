"""Makes a new cluster old."""

import math
import multiprocessing
import signal
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple, Self

from tests.support.cluster import Cluster, Config, eventually
from tests.support.old_cluster import executor, masters, originals
from tests.support.old_cluster.copies import Original, Plan
from tiflow.config.master import ArchiveConfig
from tiflow.raft import backup
from tiflow.raft.storage.snapshot import write_snapshot
from tiflow.sched.machine import Machine
from tiflow.sched.state.calls import Call
from tiflow.sched.state.state import State

START_S = 300.0  #: time limit for the start of old masters and executors


class Amounts(NamedTuple):
    """What an old cluster has. The defaults fill the archive and `attempts.db` to their default limits."""

    archive_bytes: int = ArchiveConfig().size_max.bytes  #: calls of `send` fill what the other jobs leave free
    large_results: int = 200_000
    failures: int = 20_000  #: of `charge`
    delayed_jobs: int = 300_000
    sleeping_workflows: int = 30_000
    deploys: int = 1_000
    logs: int = 1_300_000
    attempts: int = 600_000
    rare_failures: int = 100  #: of `refund`. They fill one page of a list at every scale

    def scaled(self, factor: float) -> Self:
        scaled = self._make(math.ceil(amount * factor) for amount in self)
        return scaled._replace(rare_failures=self.rare_failures)


def master_config(amounts: Amounts) -> Config:
    """Return the settings with which the archive is full, and jobs reach it within seconds instead of minutes."""
    return {"metadata": {"retention": "2s"}, "archive": {"size-max": f"{amounts.archive_bytes}B"}}


def grow_old(
    cluster: Cluster, amounts: Amounts, report: Callable[[str], None] = lambda step: None, **options: object
) -> Plan:
    """Stop a new cluster that has `master_config`, and write its data. `start` runs it again.

    `report` is called with a description of each step when the step begins. `options` apply to all jobs. The
    jobs have run on the first executor.
    """
    report("running the original jobs")
    name, *others = cluster.executors
    _stop(cluster, others)
    jobs = originals.run(cluster, cluster.client(), **options)
    logs = {kind: originals.read_logs(jobs[kind]) for kind in originals.ENDED_KINDS}
    cluster.close_clients()
    _stop(cluster, [name, *cluster.masters])

    master_dirs = [cluster.data_dir(master) for master in cluster.masters]
    raft_dirs = [directory / "raft" for directory in master_dirs]
    newest = backup.newest([backup.read_member(directory, Machine()) for directory in raft_dirs])
    machine = Machine()
    machine.restore(newest.state)
    found = {}
    for kind, job in jobs.items():
        rows = originals.read_rows(machine.state, raft_dirs[0], job.uid)
        found[kind] = Original(rows, logs.get(kind, {}), _large_result(rows["calls"][0], cluster.data_dir(name)))
    plan = _plan(found, amounts, machine.state)

    # a fork would inherit the threads of gRPC
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        files = process.submit(_write_files, plan, amounts, cluster.data_dir(name), master_dirs)
        report(f"archiving {sum(plan.counts[kind] for kind in originals.ENDED_KINDS):,} jobs")
        masters.add_archived_jobs(machine.state, plan, raft_dirs)
        report("adding the waiting jobs and the deploys")
        masters.add_deploys(machine.state, plan)
        masters.add_waiting_jobs(machine.state, plan)
        snapshot = b"".join(machine.snapshot())
        for directory in raft_dirs:  # this snapshot covers the whole log, so no entry overwrites the new rows
            write_snapshot(directory / "snapshot", newest.last_index, newest.last_term, snapshot)
        report("writing the rest of the logs and the results")
        files.result()
    return plan


def start(cluster: Cluster) -> None:
    """Start all processes, like `Cluster.start`, but allow them the time to load their data."""
    for name in *cluster.masters, *cluster.executors:
        cluster.restart(name)
    cluster.wait_leader(START_S)
    eventually(lambda: len(cluster.status()) == len(cluster.masters), START_S)
    cluster.wait_executors(len(cluster.executors), START_S)


def blob_files(cluster: Cluster, pattern: str) -> list[Path]:
    """Return the matching blobs of all processes. A recursive search would fail when a directory is removed."""
    places = ("*/blobs/*", "*/public/blobs/*")
    return [path for place in places for path in cluster.directory.glob(f"{place}/{pattern}")]


def _stop(cluster: Cluster, names: list[str]) -> None:
    for name in names:
        cluster.kill(name, signal.SIGTERM)


def _large_result(job: Call, data_dir: Path) -> bytes:
    if job.outcome is None or not job.outcome.blobs:
        return b""
    (blob,) = job.outcome.blobs
    return (executor.blob_directory(data_dir) / blob.sha256).read_bytes()


def _plan(found: dict[str, Original], amounts: Amounts, state: State) -> Plan:
    counts = {
        "render": amounts.large_results,
        "charge": amounts.failures,
        "refund": amounts.rare_failures,
        "delayed": amounts.delayed_jobs,
        "sleeping": amounts.sleeping_workflows,
        "send": 0,
    }
    records = {kind: masters.record_of(found[kind].rows) for kind in originals.ENDED_KINDS}
    free_bytes = amounts.archive_bytes
    for kind, record in records.items():  # the original counts too, and each of its versions
        free_bytes -= (counts[kind] + 1) * record.job.archived_bytes
        free_bytes -= (min(amounts.deploys, counts[kind] or amounts.deploys) + 1) * len(record.code.body)
    counts["send"] = free_bytes // records["send"].job.archived_bytes
    assert counts["send"] > 0, f"an archive of {amounts.archive_bytes} bytes is too small for the other amounts"
    return Plan(found, counts, amounts.deploys, until_ms=min(deploy.at_ms for deploy in state.deploys.values()))


def _write_files(plan: Plan, amounts: Amounts, data_dir: Path, master_dirs: list[Path]) -> None:
    executor.add_results(plan, data_dir, master_dirs)
    executor.add_attempts(plan, data_dir, amounts.attempts)
    executor.add_logs(plan, data_dir, amounts.logs)
