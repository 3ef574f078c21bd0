"""The kinds of work that run during the faults.

A workload has a few lanes, which are threads. Each lane starts its next job only after its last job has ended, so a
slow machine receives less work. `run` checks the result of one job, and `check` examines the final record.
"""

import random
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import Any

import tiflow
from tests.support.calls import start_map
from tests.support.cluster import eventually
from tests.support.work import marks
from tests.system.chaos import record
from tests.system.chaos.deployed_app import NAME, DeployedApp
from tests.system.chaos.patience import KEEP_S, PATIENCE_S, UNANSWERED, delete, patiently
from tests.system.chaos.record import Attempt
from tiflow import fake
from tiflow.chaos import TickReader
from tiflow.client.job import task_ends
from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound

Job = tiflow.Job[Any]


class Workload:
    name: str
    lanes = 1
    pause_s = 1.0  #: average time between two jobs of a lane

    def __init__(self, client: tiflow.Client, app: DeployedApp) -> None:
        self.client = client
        self.app = app
        self.numbers = count()
        self.completed: list[str] = []
        #: by the key of a task, the fencing token of the attempt whose result was returned
        self.fences: dict[str, int] = {}

    def prepare(self) -> None:
        """Create what the jobs need, before the app is deployed."""

    def run(self, id: str, rng: random.Random) -> None:
        """Run one job with this id. Raise an exception if the job is lost, or its result is wrong."""
        raise NotImplementedError

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        """Return the problems in the record that are particular to this workload."""
        return []

    def start(self, id: str, submit: Callable[[], Job]) -> Job:
        """Submit a job until the masters have accepted it."""
        try:
            return patiently(submit)
        except AlreadyExists:  # an unanswered submission has created the job
            return patiently(lambda: self.client.job(id))

    def call(self, id: str, function: str, *args: Any) -> Job:
        named = self.client.function(f"{NAME}/{function}").options(id=id, keep=KEEP_S)
        return self.start(id, lambda: named.start(*args))

    def result(self, job: Job) -> Any:
        return patiently(lambda: job.result(timeout=30))

    def value(self, result: Any) -> Any:
        """Return the value in the result of a task, and note which attempt has computed it."""
        value, (key, fence) = result
        self.fences[key] = fence
        return value


def expect(found: Any, expected: Any) -> None:
    assert found == expected, f"expected {expected!r:.200}, but found {found!r:.200}"


class QuickMaps(Workload):
    """Jobs with many quick tasks. The log must have exactly one finish for each task."""

    name = "maps"

    def run(self, id: str, rng: random.Random) -> None:
        items = range(rng.randrange(1, 400))
        options = {"path": Path(marks.__file__).parent, "id": id, "keep": KEEP_S, "keep_warm": "5s"}
        job = self.start(id, lambda: start_map(self.client, "marks:echo", items, **options))
        expect(self.result(job), list(items))
        ends = patiently(lambda: list(task_ends(job)))
        expect(Counter(index for ended in ends for index in range(ended.start, ended.stop)), Counter(items))
        delete(job)


class LongCalls(Workload):
    """Some of these calls outlast a lease, so they would overlap with their next attempt if nobody killed them."""

    name = "holds"
    lanes = 2

    def run(self, id: str, rng: random.Random) -> None:
        seconds = rng.uniform(0.1, 10.0)
        job = self.call(id, "hold", seconds)
        expect(self.value(self.result(job)), seconds)
        delete(job)


class CheckpointedCalls(Workload):
    """Long calls that continue from their checkpoints, each with a reader that follows its values all the time."""

    name = "counts"
    lanes = 2

    def run(self, id: str, rng: random.Random) -> None:
        target = rng.randrange(40, 160)
        job = self.call(id, "count", target, rng.choice((0, 2_500)))
        reader = TickReader()

        def follow() -> None:
            for event, tick in job.follow(fake.TICKS, start=reader.position):
                reader.take(event, tick)

        with ThreadPoolExecutor(1) as thread:
            following = thread.submit(patiently, follow)
            try:
                expect(self.value(self.result(job)), target)
            except BaseException:
                patiently(job.cancel)  # otherwise the reader would never end
                raise
            following.result()
        reader.finish(target)
        delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        return record.old_checkpoints(record.of_kind(attempts, "count"))


class LimitedCalls(Workload):
    """The lanes want more than the concurrency and the rate allow."""

    name = "limited"
    lanes = 5
    pause_s = 0.2
    CONCURRENCY, RATE, WINDOW_S = 2, 6, 8

    def prepare(self) -> None:
        rate = f"{self.RATE}/{self.WINDOW_S}s"
        patiently(lambda: self.client.limits.set(NAME, concurrency=self.CONCURRENCY, rate=rate))

    def run(self, id: str, rng: random.Random) -> None:
        number = rng.randrange(1_000_000)
        job = self.call(id, "limited", number, rng.uniform(0.1, 1.0))
        expect(self.value(self.result(job)), number * number)
        delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        calls = record.of_kind(attempts, "limited")
        # An attempt writes its first line some time after its start, and holds its share of the concurrency until
        # then. So that many starts of an earlier window can appear in this window.
        starts = self.RATE + self.CONCURRENCY
        return record.above_concurrency(calls, self.CONCURRENCY) + record.above_rate(calls, starts, self.WINDOW_S)


class Workflows(Workload):
    """Workflows with four steps, which wait for a signal after the second step."""

    name = "workflows"

    def run(self, id: str, rng: random.Random) -> None:
        first, added = rng.randrange(1_000), rng.randrange(1_000)
        job = self.call(id, "order", first)
        upgraded_to = self.before_signal(job)
        patiently(lambda: job.signal("go", added, key=id))
        totals, versions = zip(*map(self.value, self.result(job)), strict=True)
        expect(totals, (first + 1, first + 3, first + added + 6, first + added + 10))
        if upgraded_to is None:
            expect(versions, (versions[0],) * 4)
        else:
            assert versions[0] == versions[1] < upgraded_to <= versions[2] == versions[3], f"versions {versions}"
        delete(job)

    def before_signal(self, job: Job) -> int | None:
        """Return the lowest version that the remaining steps may use; None if they must keep their version."""
        return None

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        steps = [step for step in record.of_kind(attempts, "step") if step.job.startswith(self.name)]
        return record.repeated_steps(steps)


class UpgradedWorkflows(Workflows):
    name = "upgrades"
    pause_s = 10.0

    def before_signal(self, job: Job) -> int | None:
        def waits_for_signal() -> bool:
            return any("signal go" in reason for reason in job.info().waiting)

        eventually(waits_for_signal, PATIENCE_S, every_s=0.5, retry=UNANSWERED)
        version = self.app.deploy(self.client)
        # An upgrade is refused while the workflow's process still runs, or if another deploy comes first.
        patiently(job.upgrade, FailedPrecondition)
        return version


class RetriedWorkflows(Workflows):
    """Workflows that fail after their second step, and are retried with a version that has the fix."""

    name = "retries"
    pause_s = 10.0

    def run(self, id: str, rng: random.Random) -> None:
        first = rng.randrange(1_000)
        with self.app.unchanged() as broken:
            job = self.call(id, "fixed", first, broken + 1)
            failed = patiently(lambda: job.wait(timeout=30))
        assert "has a bug" in patiently(job.info).error, failed
        fixed = self.app.deploy(self.client)

        def retry() -> None:
            if job.info().version == failed.version:  # otherwise an unanswered request has retried the job
                job.retry()

        patiently(retry, FailedPrecondition)  # a retry is refused if another deploy comes first
        totals, versions = zip(*map(self.value, self.result(job)), strict=True)
        expect(totals, (first + 1, first + 3, first + 6, first + 10))
        assert versions[0] == versions[1] == broken < fixed <= versions[2] == versions[3], f"versions {versions}"
        delete(job)


class Deploys(Workload):
    """After a deploy, no call uses an older version."""

    name = "deploys"
    pause_s = 20.0

    def run(self, id: str, rng: random.Random) -> None:
        deployed = self.app.deploy(self.client)
        job = self.call(id, "version")
        used = self.value(self.result(job))
        assert used >= deployed, f"version {used} ran after version {deployed} was deployed"
        delete(job)


class LargeValues(Workload):
    """Arguments and results that are stored as blobs."""

    name = "large"
    pause_s = 2.0

    def run(self, id: str, rng: random.Random) -> None:
        data = rng.randbytes(rng.randrange(70_000, 500_000))
        job = self.call(id, "digest", data)
        expect(self.value(self.result(job)), (sha256(data).hexdigest(), data[::-1]))
        delete(job)


class ExpiringJobs(Workload):
    """Jobs with large values that nobody deletes, so that only retention can remove them."""

    name = "expiring"
    pause_s = 3.0

    def run(self, id: str, rng: random.Random) -> None:
        data = rng.randbytes(100_000)
        digest = self.client.function(f"{NAME}/digest").options(id=id)
        with suppress(NotFound):  # the job has expired already; the record must show that it ran
            job = self.start(id, lambda: digest.start(data))
            expect(patiently(lambda: job.wait(timeout=30)).state, "succeeded")


class Gangs(Workload):
    name = "gangs"
    pause_s = 4.0
    SIZE = 2

    def run(self, id: str, rng: random.Random) -> None:
        durations_s = [rng.uniform(0.2, 2.0) for _ in range(self.SIZE)]
        member = self.client.function(f"{NAME}/member").options(id=id, keep=KEEP_S)
        job = self.start(id, lambda: member.start_map(durations_s))
        expect(list(map(self.value, self.result(job))), [(rank, self.SIZE) for rank in range(self.SIZE)])
        delete(job)


class Schedule:
    """The cluster starts these jobs by itself. Runs may overlap, so that a second run for a time is not skipped."""

    def __init__(self, client: tiflow.Client) -> None:
        self._client = client

    def run(self) -> None:
        self._client.schedules.create("ticks", f"{NAME}/tick", "*/3 * * * * *", overlap="allow")

    def stop(self) -> None:
        with suppress(NotFound):
            patiently(lambda: self._client.schedules.delete("ticks"))

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        ticks = record.of_kind(attempts, "tick")
        if not ticks:
            return ["the schedule never ran"]
        return record.double_runs(ticks)


WORKLOADS = (
    QuickMaps,
    LongCalls,
    CheckpointedCalls,
    LimitedCalls,
    Workflows,
    UpgradedWorkflows,
    RetriedWorkflows,
    Deploys,
    LargeValues,
    ExpiringJobs,
    Gangs,
)


class Load:
    """Runs all workloads. A lane ends at its first problem, and leaves its job in the cluster."""

    def __init__(self, client: tiflow.Client, app: DeployedApp, seed: int) -> None:
        self._client = client
        self._app = app
        self._random = random.Random(seed)
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self._schedule = Schedule(client)
        self.workloads = [kind(client, app) for kind in WORKLOADS]
        self.problems: list[str] = []

    def start(self) -> None:
        for workload in self.workloads:
            workload.prepare()
        self._app.deploy(self._client)
        self._schedule.run()
        self._stopping.clear()
        for workload in self.workloads:
            for _ in range(workload.lanes):
                rng = random.Random(self._random.random())
                thread = threading.Thread(target=self._run_lane, args=(workload, rng), daemon=True)
                thread.start()
                self._threads.append(thread)

    def stop(self) -> None:
        """Wait for the current jobs. Each lane runs at least one job."""
        self._stopping.set()
        while self._threads:
            self._threads.pop().join()
        self._schedule.stop()

    def progress(self) -> str:
        return ", ".join(f"{len(workload.completed)} {workload.name}" for workload in self.workloads)

    def check(self, file: Path, freezes: Sequence[record.Freeze]) -> list[str]:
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
            if not isinstance(workload, QuickMaps):  # their tasks write no record
                problems += record.never_run(every, workload.completed)
        return problems

    def _run_lane(self, workload: Workload, rng: random.Random) -> None:
        while True:
            id = f"{workload.name}-{next(workload.numbers)}"
            try:
                workload.run(id, rng)
            except (Exception, tiflow.Canceled) as error:  # noqa: BLE001  every error is a finding
                traceback.print_exc()
                self.problems.append(f"job {id}: {error!r}")
                return
            workload.completed.append(id)
            if self._stopping.wait(workload.pause_s * rng.uniform(0.5, 1.5)):
                return
