"""The workload that asks each master about jobs that really run, also masters that are cut off or behind."""

import random
from collections.abc import Sequence
from contextlib import suppress

import tiflow
from tests.support.cluster import Cluster
from tests.system.chaos.deployed_app import DeployedApp
from tests.system.chaos.patience import UNANSWERED, delete
from tests.system.chaos.record import Attempt
from tests.system.chaos.workloads import Workload, expect
from tiflow.errors import NotFound

TIMEOUT_S = 2.0  #: a master may refuse to answer, but must not answer wrongly


def went_back(answers: Sequence[tuple[str, str]]) -> list[str]:
    """Check the answers to reads of an accepted job, each of which began after the previous one had returned."""
    has_ended, problems = False, []
    for source, state in answers:
        if state == "missing" or (has_ended and state != "succeeded"):
            problems.append(f"{source} has answered {state!r} after {answers[: answers.index((source, state))]}")
        has_ended = has_ended or state == "succeeded"
    return problems


class Reads(Workload):
    """An accepted job is never missing, its end is never undone, and its result never changes."""

    name = "reads"
    thread_count = 3
    pause_s = 0.3

    def __init__(self, client: tiflow.Client, app: DeployedApp, cluster: Cluster) -> None:
        super().__init__(client, app)
        self.pinned = {name: cluster.client(name, timeout=TIMEOUT_S) for name in cluster.masters}
        self._answered = 0

    def run(self, id: str, rng: random.Random) -> None:
        size = rng.choice((0, 0, 30_000))
        job = self.call(id, "padded", rng.choice((0.0, 0.05, 0.4)), size, priority=90)
        answers = [("start", "accepted"), *self._ask_each(id, rng)]
        result = self.result(job)
        expect(len(self.value(result)), size)
        answers += [("result", "succeeded"), *self._ask_each(id, rng)]
        expect(went_back(answers), [])
        with suppress(*UNANSWERED):
            expect(rng.choice(list(self.pinned.values())).job(id).result(timeout=TIMEOUT_S), result)
        delete(job)

    def progress(self) -> str:
        return f"{super().progress()} ({self._answered} answers)"

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        problems = super().check_runs(every)
        if self._answered < len(self.completed):
            problems.append(f"the masters have answered only {self._answered} reads of {len(self.completed)} jobs")
        return problems

    def _ask_each(self, id: str, rng: random.Random) -> list[tuple[str, str]]:
        answers = []
        for name in rng.sample(list(self.pinned), len(self.pinned)):
            try:
                answers.append((name, self.pinned[name].job(id).info().state))
            except NotFound:
                answers.append((name, "missing"))
            except UNANSWERED:
                continue
            self._answered += 1
        return answers
