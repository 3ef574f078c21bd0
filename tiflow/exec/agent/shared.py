"""Tracks the async calls that share one worker process (`calls_per_worker`): their time limits and their failures.

A call is stopped by canceling its coroutine. If the call has not ended after its grace period, the process is killed
with all of its calls. A failure counts only against the call that caused it. The other calls are released, so they
run again without using up a retry. If the cause is unknown, each of them runs alone from then on.
"""

import math
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

from msgspec import Struct

from tiflow.exec.agent.actions import Action, Assignment, CallEnd, Cancel, Kill, Run, call_id
from tiflow.exec.agent.outbox import Outbox
from tiflow.spec.failures import cut
from tiflow.spec.model import RUN_ALONE

STARTED_AFTER_S = 0.05  #: a task that runs this long is reported as started; a shorter task only as ended
TICK_S = 0.02  #: minimum interval between two checks of the times, because each check visits all calls
GRACE_S_MIN = 0.5  #: even with `grace=0`, a call has time to be canceled, which saves the other calls
#: How long a stopped call's leftovers may run beside other calls, which a kill would repeat. The limit is needed
#: because those calls may be waiting for the leftovers.
LINGER_S = 60.0
EXIT_S = 1.0  #: after the grace period of its last calls, a process has this long to end them and exit


class Call(Struct):
    """A call that was sent to its process, and has not ended."""

    id: int
    assignment: Assignment
    index: int
    since: float
    timeout_at: float
    is_reported: bool = False  #: whether the leader was told that it has started
    reason: str = ""  #: why it is being stopped: timeout, or the `ending` of its placement; "": not being stopped
    stopped_at: float = math.inf
    kill_at: float = math.inf
    lingers: bool = False  #: whether its function has ended, and it only waits for its leftovers
    has_failed_before_stop: bool = False  #: whether it was lingering already when the agent decided to stop it

    @property
    def due_at(self) -> float:
        if self.reason:
            return self.kill_at
        if self.is_reported:
            return min(self.timeout_at, self.kill_at)
        return min(self.timeout_at, self.since + STARTED_AFTER_S)

    @property
    def grace_s(self) -> float:
        """The time from a stop to the kill of the process."""
        least_s = LINGER_S if self.lingers else GRACE_S_MIN
        return max(self.assignment.spec.grace_ms / 1_000, least_s)


class Verdict(NamedTuple):
    """How to report a call whose own result or exception does not apply."""

    kind: str
    error: str = ""
    exit_code: int = 0


class Death(NamedTuple):
    """What is known about a shared process that has died."""

    error: str
    running: int = 0  #: id of the call whose code the event loop was running; 0: none, or unknown
    responsive_at: float = -math.inf  #: the last time at which the event loop was free
    has_begun: bool = False  #: whether the process had begun its newest call


class SharedProcess:
    """A process with at least one call. `name` is the name that the leader has given it."""

    def __init__(self, slot: int, name: str, devices: tuple[str, ...] = ()) -> None:
        self.slot = slot
        self.name = name
        self.devices = devices
        self.calls: dict[int, Call] = {}  #: by id
        self.is_closed = False  #: whether further calls need another process
        self.tick_at = math.inf  #: when `tick` must be called
        self._is_killed = False
        self._calls_total = 0

    def add(self, run: Run, now: float) -> None:
        for index in range(run.start, run.stop):
            id = call_id(run.number, index)
            self.calls[id] = Call(id, run.assignment, index, now, _timeout_at(run.assignment, now))
        self._calls_total += run.stop - run.start
        self.tick_at = min(self.tick_at, self.calls[id].due_at)

    def calls_of(self, placement: int) -> list[Call]:
        return [call for call in self.calls.values() if call.assignment.placement == placement]

    def stop(
        self, calls: Iterable[Call], reason: str, why: str, now: float, *, at_once: bool = False
    ) -> list[Action]:
        """Cancel calls. `reason` decides their outcome, and they are told `why`.

        With `at_once`, kill the process instead, because the calls must not run any longer."""
        actions: list[Action] = []
        for call in calls:
            if not call.reason:
                call.reason, call.stopped_at = reason, now
                call.has_failed_before_stop = call.lingers
                call.kill_at = min(call.kill_at, now + call.grace_s)
                self.tick_at = min(self.tick_at, call.kill_at)
                actions.append(Cancel(self.slot, call.id, why))
            if at_once:
                actions += self._kill()
        return actions

    def linger(self, call_ids: Iterable[int], outbox: Outbox) -> None:
        """Record that these calls only wait for their leftovers."""
        for call in filter(None, map(self.calls.get, call_ids)):
            call.lingers = True
            call.kill_at = call.stopped_at + call.grace_s
            if not call.is_reported:
                call.is_reported = True
                outbox.started(call.assignment.placement, call.index, call.index + 1)

    def close_if_all_linger(self, now: float) -> None:
        """Without working calls, a kill repeats nothing. It is the only way out if a leftover blocks the loop."""
        if self.calls and all(call.lingers for call in self.calls.values()):
            self.is_closed = True
            for call in self.calls.values():
                call.kill_at = min(call.kill_at, now + call.assignment.spec.grace_ms / 1_000 + EXIT_S)
                self.tick_at = min(self.tick_at, call.kill_at)

    def pause_time_limits(self, stalled: Container[tuple[int, int]], now: float) -> None:
        """Suspend the time limit of each call that waits for storage space, and restart it when the wait is over."""
        for call in self.calls.values():
            if (call.assignment.placement, call.index) in stalled:
                call.timeout_at = math.inf
            elif call.timeout_at == math.inf:
                call.timeout_at = _timeout_at(call.assignment, now)
                self.tick_at = min(self.tick_at, call.timeout_at)

    def tick(self, outbox: Outbox, now: float) -> list[Action]:
        """Report the calls that have run for a moment as started, and handle timeouts."""
        if now < self.tick_at:
            return []
        due = [call for call in self.calls.values() if call.due_at <= now]
        if self._is_killed or any(call.kill_at <= now for call in due):
            self.tick_at = math.inf
            return self._kill()
        for placement, start, stop in _ranges(call for call in due if not call.is_reported):
            outbox.started(placement, start, stop)
        for call in due:
            call.is_reported = True
        actions = self.stop([call for call in due if call.timeout_at <= now], "timeout", "timeout", now)
        self.tick_at = max(now + TICK_S, min(call.due_at for call in self.calls.values()))
        return actions

    def verdicts(self, death: Death) -> Iterator[tuple[Call, Verdict]]:
        """Decide how to report each call after the process has died."""
        was_free = any(death.responsive_at > call.stopped_at for call in self.calls.values())
        was_blocked = any(death.responsive_at <= call.stopped_at < math.inf for call in self.calls.values())
        is_explained = self._is_killed and (death.running in self.calls or (was_free and not was_blocked))
        is_only_call = self._calls_total == 1 and death.has_begun
        for call in self.calls.values():
            has_blocked = self._is_killed and was_blocked and call.id == death.running
            has_resisted = death.responsive_at > call.stopped_at
            if call.reason == "timeout" and (is_only_call or has_blocked or has_resisted or call.lingers):
                yield call, _timed_out(call)
            elif call.reason not in ("", "timeout"):
                yield call, Verdict(call.reason)
            elif call.lingers:
                yield call, Verdict("failed", "it raised an exception, and its leftovers ended with its process")
            elif is_only_call:
                yield call, Verdict("failed", death.error)
            elif has_blocked:
                yield call, _run_alone("it blocked the event loop")
            elif is_explained:
                yield call, Verdict("released", "its process was killed to stop another call")
            elif self._is_killed:
                yield call, _run_alone("one of the calls in its process blocked the event loop")
            else:
                yield call, _run_alone(f"it shared its process with other calls, and the {death.error}")

    def _kill(self) -> list[Action]:
        if self._is_killed:
            return []
        self._is_killed = self.is_closed = True
        return [Kill(self.slot)]


def verdict_of(call: Call, end: CallEnd) -> Verdict | None:
    """Decide how to report a call that has ended. Return None if its own result or exception applies.

    As in a batch, an outcome counts only if the agent knew of it before it decided to stop the call."""
    is_earlier_failure = call.has_failed_before_stop and end.result is None
    if not end.stopped and (not call.reason or is_earlier_failure):
        return None
    if call.reason != "timeout":
        return Verdict(call.reason or "released")
    if end.was_held_up:
        return _run_alone("its time ran out while other calls blocked the event loop")
    return _timed_out(call)


def _timed_out(call: Call) -> Verdict:
    return Verdict("failed", f"timed out after {call.assignment.spec.timeout_ms / 1_000:g} s")


def _run_alone(reason: str) -> Verdict:
    return Verdict("released", cut(f"runs again alone: {reason}"), RUN_ALONE)


def _timeout_at(assignment: Assignment, now: float) -> float:
    if not assignment.spec.timeout_ms:
        return math.inf
    return now + assignment.spec.timeout_ms / 1_000


def _ranges(calls: Iterable[Call]) -> list[list[int]]:
    """Return placement, start and stop of each sequence of consecutive calls."""
    ranges: list[list[int]] = []
    for call in calls:
        if ranges and (ranges[-1][0], ranges[-1][2]) == (call.assignment.placement, call.index):
            ranges[-1][2] += 1
        else:
            ranges.append([call.assignment.placement, call.index, call.index + 1])
    return ranges
