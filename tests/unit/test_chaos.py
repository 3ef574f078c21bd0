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


class LongTask(Cluster):
    """Stands in for a job of `fake.publish_ticks`, which counts to 3. `events` is like "r0 c1 s1"."""

    def __init__(self, events: str = "r0 c1 s1 c2 r1 c2 r2 c3 s3") -> None:
        super().__init__("")
        names = {"r": "resumed", "c": "counted", "s": "saved"}
        self.values = [(names[letter], int(tick)) for letter, tick in events.split()]

    def info(self, details: bool = False) -> SimpleNamespace:
        return SimpleNamespace(state="succeeded", ended=True, published=[SimpleNamespace(count=len(self.values))])

    def follow(self, _: str, start: int) -> list[tuple[str, int]]:
        return self.values[start:]

    def result(self) -> Any:
        return 3


def run(monkeypatch: pytest.MonkeyPatch, cluster: Any, within_s: float = 60, task: LongTask | None = None) -> int:
    monkeypatch.setattr(chaos, "TARGET_TICK", 3)
    monkeypatch.setattr(fake, "publish_ticks", task or LongTask())
    monkeypatch.setattr(chaos, "POLL_S", 0)
    monkeypatch.setattr(fake, "square", cluster)
    monkeypatch.setattr(fake, "stamp_rounds", cluster)
    return Chaos(cluster, within_s).run(jobs=1, duration_s=0)


@pytest.mark.parametrize("defect", ["", "loses a response"])
def test_jobs_that_pass_are_deleted(monkeypatch: pytest.MonkeyPatch, defect: str):
    cluster, task = Cluster(defect), LongTask()

    assert run(monkeypatch, cluster, task=task) == cluster.deleted + task.deleted == 3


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


@pytest.mark.parametrize(
    ("events", "message"),
    [
        ("r0 c1 s1 c2 s2 r1", "the checkpoint has gone back from tick 2 to tick 1"),
        ("r0 c1 r1 r0", "the checkpoint has gone back from tick 1 to tick 0"),
        ("r0 c1 r2", "value 2 says resumed 2, but follows tick 1"),
        ("r0 c1 c1", "value 2 says counted 1"),
        ("r0 c2 c1", "value 1 says counted 2"),
        ("r0 c1 s1 s1", "value 3 says saved 1"),
        ("r0 c1 c2 c3", "end before tick 3 is saved"),
    ],
)
def test_lost_progress_is_detected(monkeypatch: pytest.MonkeyPatch, events: str, message: str):
    with pytest.raises(Violation, match=message):
        run(monkeypatch, Cluster(""), task=LongTask(events))


def test_a_violation_is_the_exit_code_1(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    monkeypatch.setattr(Chaos, "wait_ready", Mock(side_effect=Violation("no executor")))

    assert main(["--master-addrs", "127.0.0.1:1"]) == 1
    assert capsys.readouterr().err == "FAILED: no executor\n"
