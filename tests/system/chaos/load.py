"""Runs all workloads at once, and checks their records."""

import random
import threading
import traceback
from collections.abc import Sequence
from pathlib import Path

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.system.chaos import api_calls, busy, integrations, outages, reads, record, signals, team, workloads
from tests.system.chaos.deployed_app import DeployedApp
from tests.system.chaos.patience import PATIENCE_S
from tests.system.chaos.workloads import Schedule, Workload

WORKLOADS = (
    workloads.QuickMaps,
    workloads.LongCalls,
    workloads.Backlog,
    workloads.CheckpointedCalls,
    workloads.LimitedCalls,
    workloads.Workflows,
    workloads.UpgradedWorkflows,
    workloads.RetriedWorkflows,
    workloads.Deploys,
    workloads.LargeValues,
    workloads.ExpiringJobs,
    workloads.Gangs,
    workloads.AsyncWorkflows,
    workloads.OrderedCalls,
    workloads.UniqueJobs,
    workloads.ChainedJobs,
    workloads.FailingJobs,
    workloads.SharedWorkers,
    workloads.Backfills,
    api_calls.ApiCalls,
    api_calls.RatedCalls,
    api_calls.KeyedCalls,
    signals.Listeners,
    signals.SharedJobs,
)


class Load:
    """Runs all workloads. A thread ends at its first problem, and leaves its job in the cluster."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        client = cluster.client(timeout=60.0)
        app = DeployedApp(cluster.directory)
        self._client = client
        self._impatient = cluster.client(timeout=busy.IMPATIENT_S)
        self._app = app
        self._team_client = team.new_client(cluster, client)
        self._team_app = DeployedApp(cluster.directory / "team", team.FIRST_VERSION)
        self._random = random.Random(seed)
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self._schedule = Schedule(client)
        self._busy = [
            busy.Starts(client, app),
            busy.RepeatedStarts(client, app, self._impatient),
            busy.SubmittedCalls(client, app),
        ]
        self._leased = [
            outages.LeasedCalls(client, app, self._impatient),
            outages.CallsAtMostOnce(client, app, self._impatient),
        ]
        self._reads = reads.Reads(client, app, cluster)
        self.workloads = [
            *(kind(client, app) for kind in WORKLOADS),
            *self._leased,
            self._reads,
            outages.Commands(client, app, self._impatient),
            integrations.OutboxOrders(client, app, cluster),
            integrations.CeleryTasks(client, app, cluster),
            *self._busy,
            team.Batches(self._team_client, self._team_app),
            team.Rollbacks(self._team_client, self._team_app),
            team.UnloadableVersions(self._team_client, self._team_app, cluster),
        ]
        self._current: set[str] = set()  #: the id of each thread's job
        self.problems: list[str] = []

    def start(self) -> None:
        for workload in self.workloads:
            workload.prepare()
        self._app.deploy(self._client)
        self._app.deploy_shop(self._client)
        self._team_app.deploy(self._team_client)
        self._schedule.run()
        self._stopping.clear()
        for workload in self.workloads:
            for _ in range(workload.thread_count):
                rng = random.Random(self._random.random())
                thread = threading.Thread(target=self._run_jobs, args=(workload, rng), daemon=True)
                thread.start()
                self._threads.append(thread)

    def stop(self) -> None:
        """Wait for the current jobs. Each thread runs at least one job."""
        self._stopping.set()
        while self._threads:
            self._threads.pop().join()
        self._schedule.stop()
        for workload in self.workloads:
            workload.finish()

    def wait_for_current_jobs(self) -> None:
        """Check that the interrupted jobs resume by themselves. A further fault could free a job that is stuck."""
        ids = self._current.copy()
        try:
            eventually(lambda: self.problems or not ids & self._current, PATIENCE_S, every_s=0.2)
        except AssertionError:
            self.problems.append(f"these jobs did not end after an outage: {sorted(ids & self._current)}")

    def close(self) -> None:
        """Close the idle connections, of which each thread may have left one on each master."""
        for client in (self._client, self._impatient, self._team_client, *self._reads.pinned.values()):
            client.close()

    def busy_calls(self) -> int:
        return sum(workload.results for workload in self._busy)

    def progress(self) -> str:
        return ", ".join(workload.progress() for workload in self.workloads)

    def check(self, file: Path, freezes: Sequence[record.Freeze], downtimes: Sequence[record.Outage]) -> list[str]:
        with file.open() as lines:
            every = record.read_attempts(lines)
        with file.open() as lines:
            unexcused = record.read_attempts(lines, freezes)
        repeats = len(every) - len({attempt.key for attempt in every})
        print(f"the record has {len(every)} attempts, of which {repeats} repeat a task", flush=True)
        problems = record.overlaps(unexcused) + self._schedule.check(every)
        for workload in self.workloads:
            problems += workload.check(unexcused)
            problems += record.stale_results(every, workload.fences)
            problems += record.unknown_results(every, workload.fences)
            problems += workload.check_runs(every)
        for workload in self._leased:
            protected = record.protected(workload.own(every, workload.name), downtimes)
            print(f"{len(protected)} attempts of {workload.name} had to survive an outage", flush=True)
            problems += record.lost_results(protected, workload.fences)
        for workload in self._busy:
            problems += workload.check_own_record(file, freezes)
        without_files = file.with_name(f"{file.name}-without-files")
        if without_files.exists():
            problems.append(f"the attempts in {without_files} have lost the files of their app")
        return problems

    def _run_jobs(self, workload: Workload, rng: random.Random) -> None:
        while True:
            id = f"{workload.name}-{next(workload.numbers)}"
            self._current.add(id)
            try:
                workload.run(id, rng)
            except (Exception, tiflow.Canceled) as error:  # noqa: BLE001  every error is a finding
                traceback.print_exc()
                self.problems.append(f"job {id}: {error!r}")
                return
            self._current.remove(id)
            workload.completed.append(id)
            if self._stopping.wait(workload.pause_s * rng.uniform(0.5, 1.5)):
                return
