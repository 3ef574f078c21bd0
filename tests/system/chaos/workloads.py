"""The kinds of work that run during the faults.

A workload has a few threads. Each thread starts its next job only after its last job has ended, so a
slow machine receives less work. `run` checks the result of one job, and `check` and `check_runs` examine the final
record. `busy` has the workloads that make most of the calls, and `load` lists and runs all workloads.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from itertools import count, islice
from pathlib import Path
from typing import Any

import tiflow
from tests.support.calls import start_map
from tests.support.cluster import eventually
from tests.support.work import marks
from tests.system.chaos import record
from tests.system.chaos.deployed_app import NAME, DeployedApp
from tests.system.chaos.patience import KEEP_S, PATIENCE_S, UNANSWERED, WAIT_S, delete, in_background, patiently
from tests.system.chaos.record import Attempt
from tiflow import fake
from tiflow.chaos import TickReader
from tiflow.client.jobs.job import task_ends
from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound

Job = tiflow.Job[Any]
SLOTS = 12  #: of each executor


class Workload:
    name: str
    thread_count = 1
    pause_s = 1.0  #: average time between two jobs of a thread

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
        """Return the problems that are particular to this workload. What a freeze excuses is not in `attempts`."""
        return []

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        """Return the problems with which tasks have run, according to the whole record."""
        return record.never_run(every, self.completed)

    def finish(self) -> None:
        """Remove what the threads have kept, after they have ended."""

    def progress(self) -> str:
        return f"{len(self.completed)} {self.name}"

    def own(self, attempts: Sequence[Attempt], kind: str) -> list[Attempt]:
        """Return the attempts of a function that belong to this workload's jobs."""
        return [attempt for attempt in record.of_kind(attempts, kind) if attempt.job.startswith(f"{self.name}-")]

    def number_in(self, id: str) -> int:
        return int(id.removeprefix(f"{self.name}-"))

    def start(self, id: str, submit: Callable[[], Job]) -> Job:
        """Submit a job until the masters have accepted it."""
        try:
            return patiently(submit)
        except AlreadyExists:  # an unanswered submission has created the job
            return patiently(lambda: self.client.job(id))

    def call(self, id: str, function: str, *args: Any, **options: Any) -> Job:
        named = self.client.function(f"{NAME}/{function}").options(id=id, keep=KEEP_S, **options)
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

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        return []  # these tasks write no record


class LongCalls(Workload):
    """Some of these calls outlast a lease, so they would overlap with their next attempt if nobody killed them."""

    name = "holds"
    thread_count = 2

    def run(self, id: str, rng: random.Random) -> None:
        seconds = rng.uniform(0.1, 10.0)
        job = self.call(id, "hold", seconds)
        expect(self.value(self.result(job)), seconds)
        delete(job)


class Backlog(Workload):
    """Each of these jobs has more tasks than the cluster has slots, so all other work must compete for its slots."""

    name = "backlog"
    thread_count = 2
    pause_s = 0.0

    def run(self, id: str, rng: random.Random) -> None:
        durations_s = [rng.uniform(0.3, 1.2) for _ in range(6 * SLOTS)]
        hold = self.client.function(f"{NAME}/hold").options(id=id, keep=KEEP_S)
        job = self.start(id, lambda: hold.start_map(durations_s))
        expect(list(map(self.value, self.result(job))), durations_s)
        delete(job)


class CheckpointedCalls(Workload):
    """Long calls that continue from their checkpoints, each with a reader that follows its values all the time."""

    name = "counts"
    thread_count = 2

    def run(self, id: str, rng: random.Random) -> None:
        target = rng.randrange(40, 160)
        job = self.call(id, "count", target, rng.choice((0, 2_500)))
        reader = TickReader()

        def follow() -> None:
            for event, tick in job.follow(fake.TICKS, start=reader.position):
                reader.take(event, tick)

        following = in_background(follow)
        expect(self.value(self.result(job)), target)
        following.result(WAIT_S)
        reader.finish(target)
        delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        return record.old_checkpoints(record.of_kind(attempts, "count"))


class LimitedCalls(Workload):
    """The threads want more than the concurrency and the rate allow."""

    name = "limited"
    thread_count = 5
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
        problems = record.above_concurrency(calls, self.CONCURRENCY)
        return problems + record.above_rate(calls, self.RATE, self.WINDOW_S - record.LATE_S)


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
        return record.repeated_steps(self.own(attempts, "step"))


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


class AsyncWorkflows(Workload):
    """Workflows that are started and joined with signals, run branches and a child, answer, and are canceled."""

    name = "async"
    pause_s = 3.0

    def run(self, id: str, rng: random.Random) -> None:
        first, second = rng.sample(range(1_000), 2)
        job = self.call(id, "branches", unique=id, signal=("number", first))
        joined = self.call(f"{id}-joined", "branches", unique=id, signal=("number", second))
        expect(joined.id, id)

        left, right, of_child = patiently(lambda: job.ask("results", key=id, timeout=30))
        expect([self.value(result)[0] for result in left], [first + 1, first + 3])
        expect([self.value(result)[0] for result in right], [second + 1, second + 3])
        expect(self.value(of_child), first + second)

        patiently(job.cancel)
        expect(patiently(lambda: job.wait(timeout=30)).state, "canceled")
        delete(job)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        problems = record.wrong_counts(record.of_kind(every, "step"), self.completed, 4)
        return problems + record.wrong_counts(record.of_kind(every, "clean_up"), self.completed, 1)


class OrderedCalls(Workload):
    """Calls for two keys of an ordered limit. Some calls fail once, and their successors must wait for the retry."""

    name = "ordered"
    pause_s = 2.0
    KEYS, CALLS = 2, 6

    def __init__(self, client: tiflow.Client, app: DeployedApp) -> None:
        super().__init__(client, app)
        self._positions = count()

    def run(self, id: str, rng: random.Random) -> None:
        jobs = {}
        for position in islice(self._positions, self.CALLS):
            fails_once = rng.random() < 0.3
            jobs[position] = self.call(f"{id}.{position}", "entry", position % self.KEYS, position, fails_once)
        for position, job in jobs.items():
            expect(self.value(self.result(job)), position)
            delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        entries = self.own(attempts, "entry")
        problems = []
        for key in range(self.KEYS):
            of_key = [entry for entry in entries if entry.detail % self.KEYS == key]
            problems += record.out_of_order(of_key) + record.above_concurrency(of_key, 1)
        return problems

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        return record.wrong_counts(record.of_kind(every, "entry"), self.completed, self.CALLS)


class UniqueJobs(Workload):
    """Starts with each value of `if_exists`, while a job with the same `unique` key runs."""

    name = "unique"
    pause_s = 4.0

    def run(self, id: str, rng: random.Random) -> None:
        def start(suffix: str, seconds: float, if_exists: str) -> Job:
            return self.call(id + suffix, "sole", seconds, unique=self.name, if_exists=if_exists)

        running = start("-running", 3_600.0, "join")
        eventually(lambda: running.info().started_at_ms, PATIENCE_S, every_s=0.5, retry=UNANSWERED)
        expect(start("-joined", 0.0, "join").id, running.id)
        queued = start("-queued", 0.0, "queue")
        expect(queued.id, f"{id}-queued")
        expect(start("-queued-again", 0.0, "queue").id, queued.id)

        last = start("", 0.3, "replace")
        expect(self.value(self.result(last)), 0.3)
        for job in (running, queued):
            expect(patiently(lambda job=job: job.wait(timeout=30)).state, "canceled")
            delete(job)
        delete(last)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        return record.above_concurrency(record.of_kind(attempts, "sole"), 1)


class ChainedJobs(Workload):
    """Calls whose argument is a job, which may or may not have ended."""

    name = "chains"
    pause_s = 3.0

    def run(self, id: str, rng: random.Random) -> None:
        source = self.call(f"{id}-source", "hold", rng.choice((0.0, 1.0)))
        job = self.call(id, "relay", source)
        received = self.value(self.result(job))
        expect(received, self.result(source))
        self.value(received)
        delete(job)
        delete(source)


class FailingJobs(Workload):
    """Jobs that use up their retries, and do so again after `Job.retry`. `on_failure` must run once each time."""

    name = "failures"
    pause_s = 4.0

    def run(self, id: str, rng: random.Random) -> None:
        number = rng.randrange(1_000_000)
        job = self.call(id, "doomed", number)
        first = self._follow_up(job, other_than="")
        failed = patiently(job.info)

        def retry() -> None:
            now = job.info()
            # Otherwise an unanswered request has retried the job.
            if (now.state, now.failed_revision) == ("failed", failed.failed_revision):
                job.retry()

        patiently(retry, FailedPrecondition)  # a retry is refused if a deploy comes first
        second = self._follow_up(job, other_than=first.id)
        for follow_up in (first, second):
            expect(self.value(self.result(follow_up)), (id, "failed", (number,)))
            delete(follow_up)
        delete(job)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        return record.wrong_counts(record.of_kind(every, "report"), self.completed, 2)

    def _follow_up(self, job: Job, other_than: str) -> Job:
        def new_id() -> str:
            job.wait(timeout=30)
            follow_up = job.info().follow_up
            if follow_up is None or follow_up.id == other_than:
                return ""
            return follow_up.id

        id = eventually(new_id, PATIENCE_S, every_s=0.5, retry=UNANSWERED)
        return patiently(lambda: self.client.job(id))


class SharedWorkers(Workload):
    """Async calls that share their worker processes."""

    name = "shared"
    pause_s = 2.0
    CALLS = 8

    def __init__(self, client: tiflow.Client, app: DeployedApp) -> None:
        super().__init__(client, app)
        self._most_at_once = 0  #: in one process

    def run(self, id: str, rng: random.Random) -> None:
        durations_s = [rng.uniform(0.1, 2.0) for _ in range(self.CALLS)]
        jobs = [self.call(f"{id}.{index}", "shared", seconds) for index, seconds in enumerate(durations_s)]
        for job, expected_s in zip(jobs, durations_s, strict=True):
            seconds, at_once = self.value(self.result(job))
            expect(seconds, expected_s)
            self._most_at_once = max(self._most_at_once, at_once)
            delete(job)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        problems = record.wrong_counts(record.of_kind(every, "shared"), self.completed, self.CALLS)
        if self._most_at_once < 2:
            problems.append("no calls have shared a worker process")
        return problems


class Backfills(Workload):
    """Each backfill has its own paused schedule and its own days. Each day must have exactly one run."""

    name = "backfills"
    pause_s = 5.0
    DAYS, CONCURRENCY = 4, 2
    FIRST_DAY = datetime(1980, 1, 1, tzinfo=UTC)

    def run(self, id: str, rng: random.Random) -> None:
        schedules, days = self.client.schedules, self._days(id)
        patiently(lambda: schedules.create(id, f"{NAME}/day", "0 0 * * *", paused=True, replace=True))

        def begin() -> None:
            if schedules.get(id).backfill is None:  # otherwise an unanswered request has begun the backfill
                schedules.backfill(id, days[0].date(), days[-1].date(), concurrency=self.CONCURRENCY)

        def has_ended() -> bool:
            backfill = schedules.get(id).backfill
            return backfill is not None and backfill.state == "ended" and not backfill.running

        patiently(begin)
        eventually(has_ended, PATIENCE_S, every_s=0.5, retry=UNANSWERED)
        with suppress(NotFound):  # an unanswered request has deleted the schedule
            patiently(lambda: schedules.delete(id))

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        return record.above_concurrency(record.of_kind(attempts, "day"), self.CONCURRENCY)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        runs = record.of_kind(every, "day")
        times = {run.detail for run in runs}
        missing = [day for id in self.completed for day in self._days(id) if day.timestamp() not in times]
        return record.double_runs(runs) + [f"the backfill of {day:%F} never ran" for day in missing]

    def _days(self, id: str) -> list[datetime]:
        first = self.number_in(id) * self.DAYS
        return [self.FIRST_DAY + timedelta(days=first + offset) for offset in range(self.DAYS)]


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
