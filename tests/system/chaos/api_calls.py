"""The workloads for calls to a rate-limited API, which run in threads."""

import random
from collections.abc import Sequence

from tests.system.chaos import record
from tests.system.chaos.patience import delete
from tests.system.chaos.record import Attempt
from tests.system.chaos.workloads import Workload, expect


class ApiCalls(Workload):
    """Each call saves a checkpoint and snoozes once. Now and then, a thread outlasts its timeout among the others."""

    name = "api"
    pause_s = 2.0
    CALLS = 6
    CONCURRENCY = 4  #: of the limit `soak-api`

    def run(self, id: str, rng: random.Random) -> None:
        costs = [rng.choice((1, 10, 400)) for _ in range(self.CALLS)]
        jobs = [self.call(f"{id}.{index}", "api", cost, rng.random() < 0.03) for index, cost in enumerate(costs)]
        for job, cost in zip(jobs, costs, strict=True):
            expect(self.value(self.result(job)), cost)
            delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        return record.above_concurrency(record.of_kind(attempts, "api"), self.CONCURRENCY)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        return record.wrong_counts(record.of_kind(every, "api"), self.completed, self.CALLS)


class RatedCalls(Workload):
    """Bursts of calls that want more than their rate allows, and wait in workers that may be stalled."""

    name = "rated"
    CALLS = 8
    RATE, WINDOW_S = 4, 3  #: of the limit `soak-rate`

    def run(self, id: str, rng: random.Random) -> None:
        for job in [self.call(f"{id}.{index}", "rated") for index in range(self.CALLS)]:
            self.value(self.result(job))
            delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        return record.above_rate(record.of_kind(attempts, "rated"), self.RATE, self.WINDOW_S - record.LATE_S)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        return record.wrong_counts(record.of_kind(every, "rated"), self.completed, self.CALLS)


class KeyedCalls(Workload):
    """Calls under two limits: one for all of them, and one for each key. Some outlast a lease."""

    name = "keyed"
    thread_count = 4
    pause_s = 0.3
    ALL, EACH = 3, 2

    def run(self, id: str, rng: random.Random) -> None:
        job = self.call(id, "keyed", rng.choice((0, 0, 1)), rng.choice((0.3, 0.5, 1.0, 8.0)))
        self.value(self.result(job))
        delete(job)

    def check(self, attempts: Sequence[Attempt]) -> list[str]:
        calls = record.of_kind(attempts, "keyed")
        problems = record.above_concurrency(calls, self.ALL)
        for key in (0, 1):
            problems += record.above_concurrency([call for call in calls if call.detail == key], self.EACH)
        return problems
