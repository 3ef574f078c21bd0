"""Sets aside the values of signals and requests that a workflow cannot load or convert. See decisions/replay.md."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from tiflow.errors import InvalidArgument
from tiflow.python.raised import Mask
from tiflow.replay.history import WorkflowHistory
from tiflow.spec.failures import describe, is_passing_fault
from tiflow.spec.model import ERROR_CHARS_MAX, Millis
from tiflow.spec.steps import NAME_CHARS_MAX, REFUSAL, REFUSED, SIGNAL, SLEEP


class _Waiter(Protocol):
    """See `futures.Waiter`."""

    def begin(self, kind: str, name: str, duration_ms: Millis | None = None) -> int: ...
    def wait_for_all(self, numbers: Sequence[int]) -> None: ...


def step_name(signal: str) -> str:
    return f"{REFUSAL}{signal}"[:NAME_CHARS_MAX]


def describe_fault(signal: str, error: BaseException | None) -> str:
    """Return the error of the job if a passing fault has kept a value from being checked, and "" otherwise."""
    if error is None or not is_passing_fault(error):
        return ""
    return f"signal {signal}: the value could not be checked: {describe(error)}; the value is kept, so retry the job"


def announce(signal: str, error: BaseException, mask: Mask | None) -> bytes:
    """Write a refusal to the log of the job, and return the reply for the sender."""
    reason = f"signal {signal}: the value cannot be used: {describe(error)}"
    if type(error) is InvalidArgument:
        reason = str(error)
    if mask is not None:
        reason = mask(reason)
    with suppress(Exception):  # the user may have replaced or closed the stream
        print(f"tiflow: set a value aside, and kept waiting: {reason}", file=sys.stderr, flush=True)
    return REFUSED + reason[:ERROR_CHARS_MAX].encode(errors="replace")


def replace_step(waiter: _Waiter, history: WorkflowHistory, signal: str, refused: int) -> int:
    """Begin the step that waits instead of a refused signal step, and return its number.

    A signal that was queued behind the refused value reaches its step only now, and so would lose against a timeout
    that it has preceded. A sleep without a duration records for all replays whether such a signal was there.
    """
    number = waiter.begin(SIGNAL, signal)
    mark = waiter.begin(SLEEP, f"after {step_name(signal)}", 0)
    waiter.wait_for_all([mark])
    if history.has_ended(number) and history.order_of(number) < history.order_of(mark):
        history.ranks[number] = history.rank_of(refused)
    return number
