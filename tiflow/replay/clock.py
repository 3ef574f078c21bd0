"""The clock behind `loop.time()` in an async workflow. It reads only recorded times, so all replays agree."""

from itertools import islice

from tiflow.replay.history import WorkflowHistory
from tiflow.spec.model import Millis
from tiflow.spec.steps import CANCELED


class Clock:
    """Counts from the beginning of the round's first step to the latest end of a step that the function has seen.

    The clock advances only when it is read. A call that has run in this process receives its time from the leader,
    and a workflow that does not need the time should not wait for that.

    Args:
        seen: See `Waiter.seen`.
    """

    def __init__(self, history: WorkflowHistory, seen: dict[int, int]) -> None:
        self._history, self._seen = history, seen
        self._counted = 0  #: how many of the seen steps the time includes
        self._has_counted_cancel = False
        self._now_s = 0.0
        self._lead_s = 0.0  #: how far `reach` has set the clock ahead of the recorded time

    def read(self) -> float:
        """Return the time in seconds. It never decreases."""
        history = self._history
        if not history.is_active:  # the tasks are being discarded
            return self._now_s
        numbers = list(islice(reversed(self._seen), len(self._seen) - self._counted))
        if not all(map(history.has_ended, numbers)):
            history.check_caller()
            history.confirm()
        if history.has_raised and not self._has_counted_cancel:
            numbers += [number for number, step in history.steps.items() if step.spec.kind == CANCELED]
        self._counted, self._has_counted_cancel = len(self._seen), history.has_raised
        for number in numbers:
            elapsed_ms = history.steps[number].ended_at_ms - self._origin_ms()
            self._now_s = max(self._now_s, elapsed_ms / 1_000 + self._lead_s)
        return self._now_s

    def reach(self, due_s: float) -> None:
        """Advance to the time of a timer that has expired. The recorded time can be earlier: durations are rounded,
        the leader's clock may be set back, and an upgrade may prolong a sleep that has already begun."""
        self._lead_s += max(0.0, due_s - self.read())
        self._now_s = max(self._now_s, due_s)

    def _origin_ms(self) -> Millis:
        """See `StepSpec.clock_origin_ms`."""
        history = self._history
        if history.clock_origin_ms is None:
            steps = [step for step in history.steps.values() if step.order and not step.spec.begins_round]
            recorded = (step.spec.clock_origin_ms for step in steps if step.spec.clock_origin_ms is not None)
            first = min(steps, key=lambda step: step.spec.number)
            # After a retry, the first step is newer than the kept ones, and only some replays find it recorded.
            began_ms = [step.began_at_ms for step in steps if step is first or step.spec.number in self._seen]
            history.clock_origin_ms = next(recorded, min(began_ms))
        return history.clock_origin_ms
