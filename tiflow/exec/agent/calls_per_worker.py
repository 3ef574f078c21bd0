"""Tracks the calls that share one worker process (`calls_per_worker`): their time limits and their failures.

A call is stopped by canceling its coroutine. If a call has not ended one grace period after its stop or its failure,
the process is killed. The other calls are released, so they run again without using up a retry.

A call in a thread cannot be interrupted, so it often outlasts its grace period. Its process takes no new calls, and
the kill waits for the other calls, as it always does for calls with `at_most_once`; see `_spared_until`.
A stopped call is reported only when it has ended or its process has died, so its retry cannot overlap with it.
After a drain or a shutdown, the worker decides whether a thread keeps its outcome, because only the worker knows
whether the thread has noticed the stop.

The agent cannot tell which call has crashed a process. So its calls are released too, but each of them runs alone
from then on, where any further failure is its own. A timeout always counts, even if another call has blocked the
event loop: the call may have done its work, so only its retry policy may repeat it.

A call counts as started only once the worker says that its function has begun. A busy process may be seconds late,
and a rate that counted from the hand-over would be exceeded.

With `batch_size`, the worker says which calls run. Only those are suspects after a crash, and only the last stop
among them begins their grace period. See `batch_size_after`, and decisions/batches.md.
"""

import math
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from tiflow.exec.agent import loading
from tiflow.exec.agent.actions import Action, Assignment, Cancel, Kill, Recall, Run, call_id
from tiflow.exec.agent.contact import Contact
from tiflow.exec.agent.deadlines import Deadlines
from tiflow.exec.agent.lease_expiry import outcome_of_stop
from tiflow.exec.agent.report_queue import ReportQueue
from tiflow.exec.ends import STOPS, TaskEnd
from tiflow.spec.causes import Cause
from tiflow.spec.failures import CLEARING_STOPS, cut
from tiflow.spec.model import TaskSpec

STARTED_AFTER_S = 0.05  #: a task that runs this long is reported as started; a shorter task only as ended
TICK_S = 0.02  #: minimum interval between two checks of the times, so that calls share their reports
HUNG_TICK_S = 0.2  #: the same while a kill waits for other calls
GRACE_S_MIN = 0.5  #: even with `grace=0`, a call has time to be canceled, which saves the other calls
#: A call may be repeated this often because of other calls, and then runs alone. Otherwise a long call might never
#: finish among calls that keep getting their process killed.
REPEATS_MAX = 2
FINISH_S_MAX = 60.0  #: how long a kill waits for the threads whose calls have no `timeout`

Beats: TypeAlias = Mapping[tuple[int, int], float]  #: the times of the newest heartbeats, by fence and index


class SentCall(Struct):
    """A call that was sent to its process, and has not ended."""

    id: int
    assignment: Assignment
    index: int
    sent_at: float
    since: float
    timeout_at: float = math.inf
    silent_at: float = math.inf  #: when it exceeds its `heartbeat`, unless it has sent a newer one
    is_stalled: bool = False  #: whether it waits for storage space, and so has no time limits
    is_transferring: bool = False  #: see `Stage.TRANSFERRING`
    is_collected: bool = False  #: whether it waits to be part of a batch, and so has no time limits
    #: Whether a batch has run while the call was on its way to a line. That batch may block the whole process, so
    #: that the worker cannot say that it has collected the call.
    is_behind_batch: bool = False
    batch_size: int = 0  #: see `Lease.batch_sizes`; 0 if no crash has limited its batches
    has_begun: bool = False  #: whether the worker has said that its function has begun
    check_at: float = math.inf  #: when to report it as started, or else to see whether its process is still loading
    reason: str = ""  #: why it is being stopped: timeout, lost, or the `ending` of its lease; "" if it is not
    may_finish: bool = False  #: whether all its stops were CLEARING_STOPS, so that its own outcome may still count
    kill_at: float = math.inf
    #: The outcome of a function that failed before any stop, while the call waits for its threads. It is reported
    #: however the wait ends, or the call would run more often than its retries allow.
    failure: TaskEnd | None = None

    @property
    def due_at(self) -> float:
        if self.reason and not self.may_finish:
            return self.kill_at
        return min(self.timeout_at, self.silent_at, self.kill_at, self.check_at)

    def start_clocks(self, at: float) -> None:
        """Let `timeout` and `heartbeat` count from this time."""
        spec = self.assignment.spec
        if self.is_collected:
            at = math.inf
        if spec.timeout_ms:
            self.timeout_at = at + spec.timeout_ms / 1_000
        if spec.heartbeat_ms:
            self.silent_at = at + spec.heartbeat_ms / 1_000

    @property
    def grace_s(self) -> float:
        """The time from a stop or a failure to the kill of the process."""
        return max(self.assignment.spec.grace_ms / 1_000, GRACE_S_MIN)


class Death(NamedTuple):
    """What is known about a shared process that has died."""

    error: str
    has_begun: bool = False  #: whether the process had begun its newest call
    has_loaded: bool = True  #: False if the process was still loading its first call


class SharedProcess:
    """A process with at least one call. `name` is the name that the leader has given it."""

    def __init__(self, slot: int, name: str, devices: tuple[str, ...] = ()) -> None:
        self.slot = slot
        self.name = name
        self.devices = devices
        self.calls: dict[int, SentCall] = {}  #: by id
        self.by_fence: dict[int, dict[int, SentCall]] = {}  #: the same calls by fence and id
        self.is_closed = False  #: whether further calls need another process
        self.has_threads = False  #: whether its calls have a plain function
        self._ending: dict[int, SentCall] = {}  #: the calls whose grace period has begun, by id
        self._hung: dict[int, SentCall] = {}  #: the calls whose grace period is over, by id
        self.tick_at = math.inf  #: when `tick` must be called
        self._deadlines = Deadlines()  #: the `due_at` of each call, by id
        self._is_killed = False
        self._was_loading = False
        self._has_hung = False  #: whether it is killed because it has exceeded the time limit for loading
        self._calls_total = 0
        self._has_batches = False
        self._batch: dict[int, SentCall] = {}  #: the calls for which a function with `batch_size` runs, by id

    @property
    def is_stopping(self) -> bool:
        """Whether this process must get no new calls, because it may have to be killed to stop one of its calls.

        That kill can wait for the other calls to end, so new calls could postpone it forever."""
        if self._is_killed:
            return False
        return bool(self._hung or (self.has_threads and self._ending))

    @property
    def loading_call(self) -> SentCall | None:
        """The oldest call, if the process was still loading it at the last tick."""
        return next(iter(self.calls.values()), None) if self._was_loading else None

    def add(self, run: Run, now: float) -> None:
        of_lease = self.by_fence.setdefault(run.assignment.fence, {})
        for index in range(run.start, run.stop):
            id = call_id(run.number, index)
            call = self.calls[id] = of_lease[id] = SentCall(id, run.assignment, index, now, now)
            if run.batch_sizes:
                call.batch_size = run.batch_sizes.get(index, 0)
            call.is_behind_batch = bool(self._batch)
            call.check_at = now + STARTED_AFTER_S
            call.start_clocks(now)
            self._schedule(call)
        self._calls_total += run.stop - run.start

    def remove(self, id: int) -> SentCall | None:
        """Remove and return a call, unless it has ended already."""
        call = self.calls.pop(id, None)
        if call is None:
            return None
        self._deadlines.times.pop(id, None)
        self._ending.pop(id, None)
        self._hung.pop(id, None)
        self._batch.pop(id, None)
        fence = call.assignment.fence
        del self.by_fence[fence][id]
        if not self.by_fence[fence]:
            del self.by_fence[fence]
        return call

    def _schedule(self, call: SentCall) -> None:
        """Update when a call must be checked next. Call this after each change to its deadlines."""
        due_at = call.due_at
        self._deadlines.set(call.id, due_at)
        self.tick_at = min(self.tick_at, due_at)

    def begin(self, id: int, now: float) -> None:
        """Record that the function of a call has begun. A rate frees its place only a window after the report."""
        call = self.calls.get(id)
        if call is None or call.has_begun:
            return
        call.has_begun, call.is_behind_batch = True, False
        if call.assignment.spec.limits or call.check_at == math.inf:
            call.check_at = now if call.assignment.spec.limits else now + STARTED_AFTER_S
            self._schedule(call)

    def recall(self, calls: Iterable[SentCall]) -> list[Action]:
        """Ask for the calls that may not have begun. Only the worker can tell."""
        return [Recall(self.slot, call.id) for call in calls if not (call.has_begun or call.reason)]

    def collect(self, id: int) -> None:
        """Stop the clocks of a call that waits to be part of a batch."""
        call = self.calls.get(id)
        if call is not None:
            self._has_batches = call.is_collected = True
            call.start_clocks(math.inf)
            self._schedule(call)

    def begin_batch(self, ids: Iterable[int], now: float) -> None:
        self._batch = {id: self.calls[id] for id in ids if id in self.calls}
        for call in self.calls.values():
            call.is_behind_batch = not (call.id in self._batch or call.has_begun)
        for call in self._batch.values():
            call.is_collected = False
            if not call.reason:
                call.start_clocks(now)
            elif any(not other.reason for other in self._batch.values()):  # its stop has arrived too late
                call.kill_at = math.inf
                self._ending.pop(call.id, None)
            self._schedule(call)

    def batch_size_after(self, call: SentCall) -> int | None:
        """Decide whether a call waits here again after its process has died. Return its new limit on the size of a
        batch, or 0 if the limit stays. Return None if `verdict_after` decides.

        Each crash halves the batch. A call that has crashed in a batch of one gets a process of its own, where the
        next crash is certainly its own failure."""
        if not self._has_batches or call.reason or call.failure is not None:
            return None
        if self._is_killed:
            return None if call.id in self._batch else 0
        suspects = self._batch or self.calls  # without a batch, loading any argument may have crashed
        if call.id not in suspects:
            return 0
        size = len(suspects)
        if call.batch_size:  # crashes between batches would otherwise repeat forever
            size = min(size, call.batch_size)
        if size == 1:
            return None
        return math.ceil(size / 2)

    def calls_of(self, fence: int) -> list[SentCall]:
        return list(self.by_fence.get(fence, {}).values())

    def stop(
        self, calls: Iterable[SentCall], reason: str, why: str, now: float, *, at_once: bool = False
    ) -> list[Action]:
        """Cancel calls. `reason` decides their outcome, and they are told `why`.

        With `at_once`, kill the process instead, because the calls must not run any longer."""
        actions: list[Action] = []
        is_clearing = why in CLEARING_STOPS
        for call in calls:
            if not call.reason:
                call.reason = reason
                call.may_finish = is_clearing
                for stopped in self._stopped_with(call):
                    self._begin_grace(stopped, now)
                actions.append(Cancel(self.slot, call.id, why))
            elif call.may_finish and not is_clearing:
                call.may_finish = False
                actions.append(Cancel(self.slot, call.id, why))
            if at_once:
                actions += self._kill()
        return actions

    def _stopped_with(self, call: SentCall) -> Iterable[SentCall]:
        """Return the calls that must end now that this one is stopped. A batch continues for its other calls."""
        if call.id not in self._batch:
            return (call,)
        if all(other.reason for other in reversed(self._batch.values())):
            return self._batch.values()
        return ()

    def note_failures(self, failures: Iterable[tuple[int, TaskEnd]], now: float) -> None:
        """Record that the functions of these calls have failed. Their threads get the grace period to finish."""
        for id, failure in failures:
            call = self.calls.get(id)
            if call is not None and not call.reason:
                call.failure = failure
                self._begin_grace(call, now)

    def _begin_grace(self, call: SentCall, now: float) -> None:
        call.kill_at = min(call.kill_at, now + call.grace_s)
        self._ending[call.id] = call
        self._schedule(call)

    def pause_time_limits(self, stalled: Container[tuple[int, int]], now: float) -> None:
        """Suspend the time limit of each call that waits for storage space, and restart it when the wait is over."""
        for call in self.calls.values():
            if (call.assignment.fence, call.index) in stalled:
                call.is_stalled = True
                call.start_clocks(math.inf)
                self._schedule(call)
            elif call.is_stalled:
                call.is_stalled = False
                call.start_clocks(now)
                self._schedule(call)

    def restart_time_limits(self, at: float) -> None:
        for call in self.calls.values():
            if call.since < at and not (call.is_stalled or call.reason):
                call.start_clocks(at)
                self._schedule(call)

    def tick(
        self,
        report_queue: ReportQueue,
        now: float,
        read_beats: Callable[[int], Beats],
        contact: Contact,
        *,
        is_loading: bool = False,
    ) -> list[Action]:
        """Report the calls that have run for a moment as started, and handle timeouts.

        `is_loading` means that no call has begun, because the process is still loading its first one."""
        if now < self.tick_at:
            return []
        first = self.loading_call if is_loading else None
        if first and loading.is_limited(first.assignment.spec) and now >= first.sent_at + loading.LOAD_S_MAX:
            self._has_hung, self.tick_at = True, math.inf
            return self.stop(self.calls.values(), "timeout", "timeout", now, at_once=True)
        if is_loading or self._was_loading:
            self._postpone_calls(now)
        self._was_loading = is_loading
        due = [self.calls[id] for id in sorted(self._deadlines.take_due(now))]
        self._hung.update({call.id: call for call in due if call.kill_at <= now})
        if self._is_killed or self._must_kill(now):
            self.tick_at = math.inf
            return self._kill()
        for fence, start, stop in _ranges(call for call in due if call.has_begun and call.check_at <= now):
            report_queue.started(fence, start, stop)
        for call in due:
            if call.check_at <= now:
                call.check_at = math.inf
            if call.is_transferring and not call.is_stalled:
                call.start_clocks(now)
            if call.is_behind_batch and call.timeout_at <= now and not call.reason:
                call.is_behind_batch = bool(self._batch)
                call.start_clocks(now)
        self._note_beats([call for call in due if call.silent_at <= now], read_beats, contact.missed_at(now))
        overdue = [call for call in due if min(call.timeout_at, call.silent_at) <= now]
        actions = self.stop(overdue, "timeout", "timeout", now)
        for call in due:
            self._schedule(call)
        pause_s = HUNG_TICK_S if self._hung else TICK_S  # a hung call is always due
        self.tick_at = max(now + pause_s, self._deadlines.next_at)
        return actions

    def _must_kill(self, now: float) -> bool:
        if not self._hung:
            return False
        hung_at = min(call.kill_at for call in self._hung.values())
        return all(self._spared_until(call, hung_at) <= now for call in self.calls.values())

    def _spared_until(self, call: SentCall, hung_at: float) -> float:
        """Return until when `call` may keep running, although its process must be killed because another call has
        hung since `hung_at`."""
        at_most_once = call.assignment.spec.at_most_once
        if call.is_collected or (call.is_behind_batch and self._batch) or not (self.has_threads or at_most_once):
            return hung_at
        if at_most_once or call.timeout_at < math.inf:
            return call.kill_at  # infinite until the call is stopped too
        return min(call.kill_at, hung_at + FINISH_S_MAX)

    def _note_beats(self, silent: list[SentCall], read_beats: Callable[[int], Beats], outage_at: float) -> None:
        if not silent:
            return
        beats = read_beats(self.slot)
        for call in silent:
            beat_at = max(outage_at, beats.get((call.assignment.fence, call.index), -math.inf))
            call.silent_at = max(call.silent_at, beat_at + call.assignment.spec.heartbeat_ms / 1_000)

    def _postpone_calls(self, now: float) -> None:
        """Restart the time limits of calls whose process is still loading, for at most LOAD_S_MAX."""
        for call in self.calls.values():
            if not call.reason and now < call.sent_at + loading.LOAD_S_MAX:
                call.since, call.check_at = now, now + STARTED_AFTER_S
                call.start_clocks(now)
                self._schedule(call)

    def verdict_of(self, call: SentCall, end: TaskEnd) -> TaskEnd | None:
        """Decide how to report a call that has ended. Return None if its own result or exception applies.

        As in a batch, an outcome counts only if the agent knew of it before it decided to stop the call. The
        exception is a thread that has not noticed a drain or a shutdown."""
        if call.failure is not None:
            return None
        if call.may_finish and self.has_threads and end.cause not in STOPS:
            return None
        if call.reason:
            return _stopped(call, end, Cause.TIMED_OUT)
        if end.cause in STOPS:
            return end.overruled(Cause.RELEASED)
        return None

    def verdict_after(self, death: Death, call: SentCall, end: TaskEnd) -> TaskEnd | None:
        """Decide how to report a call whose process has died. Return None if its function had already failed."""
        if call.failure is not None:
            return None
        if self._has_hung and call.reason == "timeout":
            return end.overruled(Cause.HUNG, loading.error(loading.LOAD_S_MAX))
        if call.reason:
            return _stopped(call, end, Cause.HUNG)
        if self._calls_total == 1 and death.has_begun:
            return end.overruled(Cause.CRASHED, death.error)
        if not self._is_killed:
            return _run_alone(call, end, f"it shared its process with other calls, and the {death.error}")
        repeats = call.assignment.attempt - 1 - call.assignment.failures
        if repeats >= REPEATS_MAX:
            return _run_alone(call, end, "its process was killed to stop another call")
        return end.overruled(Cause.RELEASED, "its process was killed to stop another call")

    def _kill(self) -> list[Action]:
        if self._is_killed:
            return []
        self._is_killed = self.is_closed = True
        return [Kill(self.slot)]


def _stopped(call: SentCall, end: TaskEnd, timeout_cause: Cause) -> TaskEnd:
    if call.reason != "timeout":
        return end.overruled(*outcome_of_stop(call.reason))
    if call.silent_at < call.timeout_at:
        return end.overruled(timeout_cause, silence_error(call.assignment.spec))
    return end.overruled(timeout_cause, f"timed out after {call.assignment.spec.timeout_ms / 1_000:g} s")


def _run_alone(call: SentCall, end: TaskEnd, reason: str) -> TaskEnd:
    if call.assignment.spec.at_most_once:  # the leader fails the call instead
        return end.overruled(Cause.RUN_ALONE, cut(reason))
    return end.overruled(Cause.RUN_ALONE, cut(f"runs again alone: {reason}"))


def silence_error(spec: TaskSpec) -> str:
    return f"timed out after {spec.heartbeat_ms / 1_000:g} s without a heartbeat; call `save` or `report` more often"


def _ranges(calls: Iterable[SentCall]) -> list[list[int]]:
    """Return fence, start and stop of each sequence of consecutive calls."""
    ranges: list[list[int]] = []
    for call in calls:
        if ranges and (ranges[-1][0], ranges[-1][2]) == (call.assignment.fence, call.index):
            ranges[-1][2] += 1
        else:
            ranges.append([call.assignment.fence, call.index, call.index + 1])
    return ranges
