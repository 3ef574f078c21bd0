"""The workloads that check what is promised for an outage of all masters.

Their waits use a client whose timeout is shorter than most faults, and no wait is repeated. So a wait that does not
outlast an outage is a problem.
"""

import random
import sys
from collections.abc import Sequence
from typing import Any

import tiflow
from tests.support.calls import start_command
from tests.system.chaos import record
from tests.system.chaos.deployed_app import SOURCE, DeployedApp
from tests.system.chaos.patience import KEEP_S, WAIT_S, delete, in_background, patiently
from tests.system.chaos.record import LONG_LEASE_S, Attempt
from tests.system.chaos.workloads import Job, Workload, expect


class OutageWorkload(Workload):
    pause_s = 0.2

    def __init__(self, client: tiflow.Client, app: DeployedApp, impatient: tiflow.Client) -> None:
        super().__init__(client, app)
        self._impatient = impatient

    def prepare(self) -> None:
        patiently(self._impatient.admin.executors)  # a client that has never connected does not wait

    def watched(self, job: Job) -> Job:
        return tiflow.Job(self._impatient, job.id, job.uid)

    def result(self, job: Job) -> Any:
        return self.watched(job).result(timeout=WAIT_S)


class LeasedCalls(OutageWorkload):
    """Calls with long leases. Some of them save a checkpoint at their end, and so stay alive for a whole outage."""

    name = "leased"
    thread_count = 2

    def run(self, id: str, rng: random.Random) -> None:
        seconds, saves = rng.uniform(3.0, 12.0), rng.random() < 0.5
        job = self.call(id, "leased", seconds, saves, lease=LONG_LEASE_S)
        if saves:
            values = in_background(lambda: set(self.watched(job).follow("seconds")))
            expect(values.result(WAIT_S), {seconds})
        expect(self.value(self.result(job)), seconds)
        delete(job)


class Commands(OutageWorkload):
    """Commands with the cluster's lease and without retries. Being killed for the lease must not fail them."""

    name = "commands"

    def run(self, id: str, rng: random.Random) -> None:
        argv = [sys.executable, str(SOURCE / "soak_record.py"), str(rng.uniform(1.0, 6.0))]
        job = self.start(id, lambda: start_command(self.client, argv, id=id, keep=KEEP_S))
        ended = self.watched(job).wait(timeout=WAIT_S)
        assert ended.state == "succeeded", ended.error
        delete(job)


class CallsAtMostOnce(OutageWorkload):
    """These calls may fail when they lose their executor, but never begin a second time."""

    name = "once"
    thread_count = 2

    def __init__(self, client: tiflow.Client, app: DeployedApp, impatient: tiflow.Client) -> None:
        super().__init__(client, app, impatient)
        self._failed: set[str] = set()

    def run(self, id: str, rng: random.Random) -> None:
        seconds = rng.choice((0.0, 0.5, 6.0))
        job = self.call(id, rng.choice(("once", "once_in_thread")), seconds, lease=LONG_LEASE_S)
        ended = self.watched(job).wait(timeout=WAIT_S)
        if ended.state == "failed":
            assert "at_most_once" in ended.error, ended.error
            self._failed.add(id)
        else:
            expect(self.value(self.result(job)), seconds)
        delete(job)

    def progress(self) -> str:
        return f"{super().progress()} ({len(self._failed)} failed)"

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        problems = record.never_run(every, set(self.completed) - self._failed)
        return problems + record.second_attempts(record.of_kind(every, "once"))
