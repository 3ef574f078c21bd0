"""The workloads of a second project, whose tasks have their own Unix user, and whose client has only a token.

This project has its own copy of the app, so its rollbacks do not disturb the workloads that expect rising versions.
"""

import os
import random
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.system.chaos import record
from tests.system.chaos.deployed_app import NAME, DeployedApp
from tests.system.chaos.patience import PATIENCE_S, UNANSWERED, delete, patiently
from tests.system.chaos.record import Attempt
from tests.system.chaos.workloads import Job, Workload, expect
from tiflow.errors import FailedPrecondition

PROJECT = "team"
FIRST_VERSION = 1_000_000  #: so that a number identifies a version among those of both projects


def new_client(cluster: Cluster, admin: tiflow.Client) -> tiflow.Client:
    """Create the project, and return a client that can use nothing else."""
    assert cluster.tls is not None
    admin.projects.set(PROJECT)
    token = admin.tokens.create("soak", "submitter", projects=[PROJECT])
    client = tiflow.Client(cluster.master_addrs, token=token, ca_path=cluster.tls.ca_path, timeout=60.0)
    client.limits.set(NAME, concurrency=1)  # the app names this limit
    return client


class Batches(Workload):
    """Calls that share batches. Some items are refused or crash their process, and only their calls may fail."""

    name = "batches"
    pause_s = 2.0
    CALLS = 12
    REFUSED, CRASHING = -1, -2

    def __init__(self, client: tiflow.Client, app: DeployedApp) -> None:
        super().__init__(client, app)
        self._largest = 0  #: the most items in one batch
        self._batches: dict[str, int] = {}  #: like `fences`, by the id of a call

    def run(self, id: str, rng: random.Random) -> None:
        numbers = rng.sample(range(1_000_000), self.CALLS)
        numbers += [number for number in (self.REFUSED, self.CRASHING) if rng.random() < 0.2]
        rng.shuffle(numbers)
        jobs = {number: self.call(f"{id}.{number}", "squares", (f"{id}.{number}", number)) for number in numbers}

        for number, job in jobs.items():
            if number < 0:
                ended = patiently(lambda job=job: job.wait(timeout=30))
                expect((ended.state, "is refused" in ended.error), ("failed", number == self.REFUSED))
            else:
                square, size, uid, self._batches[f"{id}.{number}"] = self.result(job)
                expect(square, number * number)
                assert uid == self._uid, f"{job.id} has run as the user {uid} instead of {self._uid}"
                self._largest = max(self._largest, size)
            delete(job)

    def prepare(self) -> None:
        self._uid = patiently(lambda: self.client.projects.get(PROJECT)).uid

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        return record.stale_results(attempts, self._batches)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        problems = record.unknown_results(every, self._batches)
        return problems if self._largest > 1 else [*problems, "no calls have shared a batch"]


class Rollbacks(Workload):
    """A rollback moves a workflow whose step waits under an ordered limit. The step must keep its place."""

    name = "rollbacks"
    pause_s = 8.0

    def __init__(self, client: tiflow.Client, app: DeployedApp) -> None:
        super().__init__(client, app)
        self._positions = count()

    def run(self, id: str, rng: random.Random) -> None:
        with self.app.unchanged() as old:
            old_id = patiently(lambda: self.client.apps.get(NAME)).version
            gate = self.call(f"{id}-gate", "gate", self.name)
            new = self.app.deploy(self.client)
            run = self.call(id, "in_line", self.name, next(self._positions))
            eventually(lambda: _waits_in_line(run), PATIENCE_S, every_s=0.5, retry=UNANSWERED)
            follower = self.call(f"{id}.follower", "entry", self.name, next(self._positions), False)

            def has_moved() -> bool:
                self.app.roll_back(self.client, old, old_id)
                return run.info().version == old_id

            # A run stays on its version while no executor can check it.
            eventually(has_moved, PATIENCE_S, every_s=0.5, retry=(*UNANSWERED, FailedPrecondition))
            patiently(gate.cancel)
            before, _, after = map(self.value, self.result(run))
        expect((before, after), ((1, new), (2, old)))
        self.value(self.result(follower))
        patiently(lambda: gate.wait(timeout=30))
        for job in (gate, run, follower):
            delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        entries = self.own(attempts, "entry")
        problems = record.out_of_order(entries) + record.above_concurrency(entries, 1)
        return problems + record.repeated_steps(self.own(attempts, "step"))

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        return record.wrong_counts(self.own(every, "entry"), self.completed, 2)


def _waits_in_line(run: Job) -> bool:
    return any("limit is ordered" in reason for reason in run.info().waiting)


class UnloadableVersions(Workload):
    """One executor cannot import the current version. Its calls have no retries, and must run on another one."""

    name = "unloadable"
    pause_s = 8.0
    CALLS = 6

    def __init__(self, client: tiflow.Client, app: DeployedApp, cluster: Cluster) -> None:
        super().__init__(client, app)
        self._hosts = [os.readlink(f"/proc/{cluster.pid(name)}/ns/net") for name in cluster.executors]
        self._marker = Path(f"{cluster.directory / record.FILE}-unloadable")
        self._warnings = 0  #: how often the masters have known of the problem

    def run(self, id: str, rng: random.Random) -> None:
        with self.app.unchanged():
            version = self.app.deploy(self.client)
            self._marker.write_text(f"{version} {rng.choice(self._hosts)}")
            jobs = [self.call(f"{id}.{index}", "once", 0.5) for index in range(self.CALLS)]
            for job in jobs:
                ended = patiently(lambda job=job: job.wait(timeout=30))
                has_lost_executor = "at_most_once" in ended.error and "ImportError" not in ended.error
                assert ended.state == "succeeded" or has_lost_executor, f"{job.id}: {ended.error}"
                delete(job)
            self._warnings += bool(patiently(lambda: self.client.apps.get(NAME)).warnings)
            self._marker.write_text("")

    def progress(self) -> str:
        return f"{super().progress()} ({self._warnings} noticed)"

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        problems = record.second_attempts(self.own(every, "once"))
        # In some rounds, the executor has imported the version before, for the deploy or for another call.
        if len(self.completed) >= 20 and not self._warnings:
            problems.append("no executor has failed to load a version")
        return problems
