"""Checks whether a function fits recorded steps, by a replay that takes no new step. Decision 76 has the reasons."""

from collections.abc import Iterable
from typing import Any, Never

from tiflow.python.running import Leaving
from tiflow.replay.ledger import Ledger, difference
from tiflow.spec.steps import END, Step, StepReply, StepSpec


class CheckProcess:
    """The `running.Process` of a check. It has no way to reach the leader."""

    stopped = False
    unwinds = True
    is_leaving = False
    is_retired = False
    error = ""  #: why the function does not fit

    def ask(self, request: bytes) -> Never:
        self.leave()

    def mark_step(self, number: int) -> None:
        """No step runs."""

    def is_success(self, error: SystemExit) -> bool:
        return not error.code

    def retire(self) -> None:
        self.is_retired = True

    def leave(self, error: str = "") -> Never:
        if not self.is_leaving:
            self.error = error
        self.is_leaving = True
        raise Leaving


class CheckLedger(Ledger):
    """Treats each step that is not recorded as if it had begun, so the replay never runs it. The check is over when
    the function ends, or waits for a step that has no outcome."""

    def __init__(self, steps: Iterable[Step]) -> None:
        self.process = CheckProcess()
        super().__init__(self.process, is_first_attempt=True)
        kept = [step for step in steps if step.spec.kind != END]
        self._take(StepReply(tuple(sorted(kept, key=lambda step: step.order))))
        self._last = max(self.steps, default=0)

    def next(self, *args: Any, **kwargs: Any) -> StepSpec:
        spec = super().next(*args, **kwargs)
        if spec.number > self._last and spec.kind != END:
            self.process.leave()
        self.steps.setdefault(spec.number, Step(spec, 0, 0, 0))
        return spec

    def send(self, **fields: Any) -> Never:
        self.check_complete(f"a wait for an earlier step at {self.callers.note()}")
        self.process.leave()

    def diverge(self, recorded: Step, instead: str) -> None:
        self.process.leave(difference(recorded.spec, instead))
