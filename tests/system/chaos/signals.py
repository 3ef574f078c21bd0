"""The workloads in which several workflows receive the same signals, or share the same jobs."""

import random
from collections.abc import Sequence

from tests.system.chaos.patience import delete, patiently
from tests.system.chaos.record import Attempt
from tests.system.chaos.workloads import Workload, expect


class Listeners(Workload):
    """Each event is sent twice to all listeners, with one key. Each must receive it once, and in order."""

    name = "listeners"
    pause_s = 3.0
    LISTENERS, EVENTS = 2, 5

    def run(self, id: str, rng: random.Random) -> None:
        jobs = [self.call(f"{id}.{index}", "listen", labels={"topic": id}) for index in range(self.LISTENERS)]
        events = [f"event-{number}" for number in range(self.EVENTS)]
        for event in [*sorted(events * 2), "stop"]:
            sent = patiently(
                lambda event=event: self.client.signal_jobs("paid", event, labels={"topic": id}, key=event)
            )
            expect(sent.errors, ())
        for job in jobs:
            expect(self.result(job), events)
            delete(job)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        return []  # these workflows write no record


class SharedJobs(Workload):
    """Two workflows start a job with one id, and must both receive the result of the same attempt."""

    name = "sharing"
    pause_s = 4.0

    def run(self, id: str, rng: random.Random) -> None:
        runs = [self.call(f"{id}.{index}", "share", id) for index in range(2)]
        first, second = map(self.result, runs)
        expect(first, second)
        self.value(first)
        for job in (*runs, patiently(lambda: self.client.job(id))):
            delete(job)
