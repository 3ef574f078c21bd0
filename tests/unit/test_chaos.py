"""Tests that `python -m tiflow.chaos` detects a cluster that misbehaves. tests/system runs it on a real cluster."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tiflow import chaos, fake
from tiflow.chaos import Chaos, Violation, main
from tiflow.errors import AlreadyExists, NotFound, OutcomeUnknown
from tiflow.views.steps import StepInfo


class Cluster:
    """Stands in for the client, for the functions of `tiflow.fake` and for their job. It has at most one defect."""

    def __init__(self, defect: str) -> None:
        self.defect = defect
        self.deleted = 0
        self.squares: list[int] = []
        self.signals: set[str] = set()
        self.starts = 0

    def options(self, **_: Any) -> "Cluster":
        return self

    def job(self, _: str) -> "Cluster":
        return self

    def start_map(self, numbers: list[int]) -> "Cluster":
        self.squares = [number * number for number in numbers]
        return self

    def start(self, _: int) -> "Cluster":
        self.starts += 1
        if self.defect == "loses a response":
            raise OutcomeUnknown("no answer") if self.starts == 1 else AlreadyExists("it exists")
        return self

    def signal(self, _: str, key: str) -> None:
        if self.defect != "loses signals":
            self.signals.add(key)

    def stamps(self) -> list[int]:
        rounds = len(self.signals) + 1
        if self.defect == "repeats a signal":
            rounds += len(self.signals)
        stamps = list(range(min(rounds, chaos.ROUNDS) * fake.STAMPS_PER_ROUND))
        if self.signals and self.defect == "repeats a step":
            stamps[0] = 99
        if self.signals and self.defect == "loses steps":
            return []
        return stamps

    def info(self, details: bool = False) -> SimpleNamespace:
        if self.defect == "loses the job":
            raise NotFound("no such job")
        state = "running"
        if self.squares or len(self.signals) == chaos.ROUNDS:
            state = "failed" if self.defect == "fails the job" else "succeeded"
        numbered = enumerate(self.stamps(), start=1)
        steps = [StepInfo(number, "call", "stamp", "succeeded", "", 0, result=str(one)) for number, one in numbered]
        page = SimpleNamespace(steps=steps)
        return SimpleNamespace(state=state, ended=state != "running", error="", waiting=(), steps=page)

    def result(self) -> list[int]:
        values = self.squares or self.stamps()
        if self.defect == "swaps results" or (self.defect == "swaps the results of maps" and self.squares):
            return values[::-1]
        return values

    def delete(self) -> None:
        self.deleted += 1


def run(monkeypatch: pytest.MonkeyPatch, cluster: Any, within_s: float = 60) -> int:
    monkeypatch.setattr(chaos, "POLL_S", 0)
    monkeypatch.setattr(fake, "square", cluster)
    monkeypatch.setattr(fake, "stamp_rounds", cluster)
    return Chaos(cluster, within_s).run(jobs=1, duration_s=0)


@pytest.mark.parametrize("defect", ["", "loses a response"])
def test_jobs_that_pass_are_deleted(monkeypatch: pytest.MonkeyPatch, defect: str):
    cluster = Cluster(defect)

    assert run(monkeypatch, cluster) == cluster.deleted == 2


@pytest.mark.parametrize(
    ("defect", "message"),
    [
        ("loses the job", "accepted the job, but has lost it"),
        ("loses signals", "round 2 did not end within 0 s"),
        ("loses steps", "step 1 was recorded with the result 0, but the record is lost"),
        ("repeats a step", "step 1 was recorded with the result 0, but ran again: 99"),
        ("repeats a signal", "9 steps ran before signal 2 was sent"),
        ("fails the job", "the state is failed"),
        ("swaps results", r"the result is \[8, 7"),
        ("swaps the results of maps", "the result is"),
    ],
)
def test_a_defect_is_detected_and_its_job_is_kept(monkeypatch: pytest.MonkeyPatch, defect: str, message: str):
    cluster = Cluster(defect)

    with pytest.raises(Violation, match=f"job chaos-.*{message}"):
        run(monkeypatch, cluster, within_s=0)

    assert cluster.deleted == (1 if cluster.squares else 0), "only the workflow before a map has passed"


def test_a_violation_is_the_exit_code_1(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    monkeypatch.setattr(Chaos, "wait_ready", Mock(side_effect=Violation("no executor")))

    assert main(["--master-addrs", "127.0.0.1:1"]) == 1
    assert capsys.readouterr().err == "FAILED: no executor\n"
