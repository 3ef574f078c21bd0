"""Makes the leader's log entries. One entry carries everything that has happened since the previous entry."""

from collections import deque
from collections.abc import Callable, Hashable, Iterable
from itertools import islice
from typing import Any, TypeAlias

from msgspec import Struct

from tiflow.errors import Internal
from tiflow.sched.actions import archive, timers_and_chores
from tiflow.sched.actions.busy import grace
from tiflow.sched.actions.quotas import QuotaExceeded
from tiflow.sched.actions.schedules import due_runs
from tiflow.sched.actions.workflows import deadlocks
from tiflow.sched.entries import UnfitForLog
from tiflow.sched.plan import prefetch_recalls, prefetch_succession
from tiflow.sched.plan.demands import ROUNDS_MIN, Conditions
from tiflow.sched.plan.planner import Planner
from tiflow.sched.state.index import Alarm
from tiflow.sched.state.state import Clock, State
from tiflow.sched.transaction import EntryFull, Reply, Transaction
from tiflow.spec.model import Millis

Action: TypeAlias = Callable[[State], Any]

#: An entry takes no more requests once they have written this many rows, or have added this many bytes. Together with
#: the other bounds, this limits the size of an entry, and the time for which it occupies the event loop.
REQUEST_WRITES_MAX, REQUEST_BYTES_MAX = 150, 2 << 20
TIMERS_MAX = 100
#: Chores may write this many rows, plus a multiple of what the requests have written, so that they never fall behind.
CHORE_WRITES_MIN, CHORE_WRITES_PER_WRITE = 300, 4
ARCHIVE_EVERY_MS = 1_000
ARCHIVE_PAUSE_MS = 100  #: how long archiving waits for the leader's disk before it asks again
DEADLOCK_SLICE_EVERY_MS = 250
#: A new leader counts only the time that the log has recorded against a rate or a grace period, so an idle log must
#: still advance.
IDLE_MS_MAX = 10_000
BUG_PAUSE_MS = 10_000  #: how long a timer, a chore or the planner is skipped after a bug, or a chore after a quota
DISTRUST_PAUSE_MS = 100  #: how long a timer of the wall clock is put off while that clock is not trusted
_PLANNER = "planner"


class Proposal(Struct, frozen=True):
    """A log entry to propose, and the replies that become true when it is committed."""

    entry: bytes | None  #: None if there is nothing to log
    replies: list[Reply]  #: one for each request that was taken, in order
    bugs: list[Exception]


class SchedulerLeader:
    """Makes the log entries of one leader's term: call `next_entry`, commit and apply the entry, and repeat.

    Each entry is made from the state after the previous entry, so the first call must wait until the master has
    applied its whole log. If an entry is not committed, discard this object.

    Args:
        trusts_wall_clock: Returns whether delays, sleeps and schedules may end now. It is asked only if one is due.
        may_archive: Returns whether the leader's disk can take more archived jobs now.
    """

    def __init__(
        self,
        state: State,
        conditions: Conditions,
        trusts_wall_clock: Callable[[], bool] = lambda: True,
        may_archive: Callable[[], bool] = lambda: True,
    ) -> None:
        self.is_granting = True  #: change it with `set_granting`
        self._trusts_wall_clock = trusts_wall_clock
        self._may_archive = may_archive
        self._state = state
        self._conditions = conditions
        self.planner = Planner(state, conditions)
        self._next_archive_ms: Millis = 0
        self._next_recall_ms: Millis = 0
        self._next_deadlock_slice_ms: Millis = 0
        self._deadlock_cursor: deadlocks.Cursor = ()
        self._searched_revision = 0  #: the revision at which the newest search for deadlocks began
        self._paused_until_ms: dict[Hashable, Millis] = {}  #: by timer, by chore, or for `_PLANNER`

    def set_granting(self, is_granting: bool) -> None:
        """Pause or resume the planner. Requests, timers and chores continue during a pause."""
        if is_granting and not self.is_granting:
            self.planner = Planner(self._state, self._conditions)  # the old planner has missed transactions
        self.is_granting = is_granting

    def next_entry(self, clock: Clock, requests: deque[Action]) -> Proposal:
        """Run the oldest requests, the timers that are due, the chores and the planner, and return their entry.

        The requests that were run are removed from `requests`. Even a rejection must wait for the commit, because it
        may follow from an earlier request of the same entry, or from the state of a leader that was already deposed.
        """
        if self._paused_until_ms:
            self._end_pauses(clock)
        paused_until_ms = self._paused_until_ms.copy()
        try:
            proposal = self._run(Transaction(self._state, clock), requests)
        except UnfitForLog:  # begin again, find the actions that are to blame, and leave them out
            self._paused_until_ms = paused_until_ms
            self.planner = Planner(self._state, self._conditions)
            proposal = self._run(Transaction(self._state, clock, checks_each_action=True), requests)
        for _ in proposal.replies:
            requests.popleft()
        return proposal

    def _end_pauses(self, clock: Clock) -> None:
        ended = [key for key, until_ms in self._paused_until_ms.items() if until_ms <= clock.now_ms]
        for key in ended:
            del self._paused_until_ms[key]
        if _PLANNER in ended:
            self.planner = Planner(self._state, self._conditions)

    def _run(self, transaction: Transaction, requests: Iterable[Action]) -> Proposal:
        state = self._state
        idle_ms = state.clock.now_ms - transaction.previous_clock.now_ms
        try:
            if state.clock.now_ms >= self._next_archive_ms:
                self._archive(transaction)
            if state.clock.wall_ms < transaction.previous_clock.wall_ms:
                transaction.run(due_runs.rewind_slice)
            before = len(state.undo_log)
            replies = self._run_requests(transaction, requests)
            self._run_timers(transaction)
            if state.index.suspended_holders.size:
                self._search_deadlocks(transaction)
            if state.chores:
                writes = len(state.undo_log) - before
                self._run_chores(transaction, CHORE_WRITES_PER_WRITE * writes)
            needs_plan = state.index.sched_classes or not self.planner.is_idle or self.planner.remembers_leases
            if needs_plan and self.is_granting and _PLANNER not in self._paused_until_ms:
                self._plan(transaction)
            if state.index.prefetched:
                transaction.run(prefetch_succession.follow_writes)
                if state.clock.now_ms >= self._next_recall_ms:
                    has_more = transaction.run(prefetch_recalls.take_back_slow).value
                    self._next_recall_ms = 0 if has_more else state.clock.now_ms + prefetch_recalls.SEARCH_EVERY_MS
            if state.index.cleanups:
                transaction.run(grace.follow_writes)
            is_measuring = state.starts or state.index.cleanups
            is_needed = bool(replies or state.undo_log or (is_measuring and idle_ms >= IDLE_MS_MAX))
        finally:
            entry = transaction.finish()
        return Proposal(entry if is_needed else None, replies, transaction.bugs)

    def _archive(self, transaction: Transaction) -> None:
        if not self._may_archive():
            self._next_archive_ms = self._state.clock.now_ms + ARCHIVE_PAUSE_MS
            return
        has_more = transaction.run(archive.archive_batch, self._conditions.is_entry_late).value
        self._next_archive_ms = 0 if has_more else self._state.clock.now_ms + ARCHIVE_EVERY_MS

    def _run_requests(self, transaction: Transaction, requests: Iterable[Action]) -> list[Reply]:
        state = self._state
        writes_max = len(state.undo_log) + REQUEST_WRITES_MAX
        bytes_max = state.index.grown_bytes + REQUEST_BYTES_MAX
        replies = []
        for request in islice(requests, REQUEST_WRITES_MAX):
            reply = transaction.run(request)
            if isinstance(reply.error, EntryFull):
                break
            replies.append(reply)
            if len(state.undo_log) >= writes_max or state.index.grown_bytes >= bytes_max:
                break
            if len(replies) >= ROUNDS_MIN and self._conditions.is_entry_late():
                break
        return replies

    def _run_timers(self, transaction: Transaction) -> None:
        state = self._state
        for rounds in range(TIMERS_MAX):
            if rounds >= ROUNDS_MIN and self._conditions.is_entry_late():
                return
            alarm, wait_ms = self._next_alarm(state.clock)
            if alarm is None or wait_ms > 0:
                return
            _, timer, key = alarm
            if not self._run_duty(transaction, alarm, timers_and_chores.TIMER_HANDLERS[timer], key):
                return

    def _run_duty(self, transaction: Transaction, name: Hashable, action: Callable[..., object], key: Any) -> bool:
        """Handle a timer or do a chore, and pause it if it fails. Return whether it has succeeded."""
        error = transaction.run(action, key).error
        if error is None:
            return True
        if isinstance(error, EntryFull):
            return False
        self._paused_until_ms[name] = self._state.clock.now_ms + BUG_PAUSE_MS
        if not isinstance(error, Internal | QuotaExceeded):  # the first is listed already, and the second is no bug
            transaction.bugs.append(error)
        return False

    def _next_alarm(self, clock: Clock) -> tuple[Alarm | None, Millis]:
        """Return the timer that is due first, and the time until then."""
        index = self._state.index
        first, first_wait_ms = None, 0
        for alarms, now_ms in (
            (index.timers, clock.now_ms),
            (index.wall_timers, clock.wall_ms),
            (index.receipts, clock.now_ms),
        ):
            if not alarms.size:
                continue
            alarm: Alarm | None = alarms.first
            if alarm in self._paused_until_ms:
                alarm = next((other for other in alarms if other not in self._paused_until_ms), None)
            if alarm is None:
                continue
            wait_ms = alarm[0] - now_ms
            if wait_ms <= 0 and alarms is index.wall_timers and not self._trusts_wall_clock():
                wait_ms = DISTRUST_PAUSE_MS
            if first is None or wait_ms < first_wait_ms:
                first, first_wait_ms = alarm, wait_ms
        return first, first_wait_ms

    def _search_deadlocks(self, transaction: Transaction) -> None:
        state = self._state
        if state.clock.now_ms < self._next_deadlock_slice_ms or not self._may_have_deadlock():
            return
        if not self._deadlock_cursor:
            self._searched_revision = state.revision
        self._deadlock_cursor = transaction.run(deadlocks.search_slice, self._deadlock_cursor).value or ()
        self._next_deadlock_slice_ms = state.clock.now_ms + DEADLOCK_SLICE_EVERY_MS

    def _may_have_deadlock(self) -> bool:
        """Whether to search for deadlocks: some calls wait, and the state has changed or a search is unfinished."""
        state = self._state
        has_news = self._deadlock_cursor or self._searched_revision != state.revision
        return bool(has_news and (state.index.sched_classes or state.places))

    def _run_chores(self, transaction: Transaction, writes: int) -> None:
        """Run pending chores until the log entry has used up its budget of rows, bytes or time.

        The time limit applies only after the chores have written `writes` rows. Otherwise, a busy leader could create
        chores faster than it finishes them.
        """
        state = self._state
        writes_min = len(state.undo_log) + writes
        writes_max = writes_min + CHORE_WRITES_MIN
        bytes_max = state.index.grown_bytes + REQUEST_BYTES_MAX
        while state.chores and len(state.undo_log) < writes_max and state.index.grown_bytes < bytes_max:
            key = self._next_chore()
            if key is None or not self._run_duty(transaction, key, timers_and_chores.do_chore, key):
                return
            if len(state.undo_log) >= writes_min + ROUNDS_MIN and self._conditions.is_entry_late():
                return

    def _next_chore(self) -> Any:
        for key in self._state.index.chores:
            if key not in self._paused_until_ms:
                return key
        return None

    def _plan(self, transaction: Transaction) -> None:
        try:
            self.planner.plan(transaction)
        except Exception as bug:  # noqa: BLE001  users must still be able to cancel the call that causes the bug
            transaction.bugs.append(bug)
            self._paused_until_ms[_PLANNER] = self._state.clock.now_ms + BUG_PAUSE_MS

    def idle_ms(self, clock: Clock) -> Millis | None:
        """Return how long the leader may wait for a request before it calls `next_entry`; None means forever."""
        state = self._state
        is_planning = self.is_granting and _PLANNER not in self._paused_until_ms
        if (is_planning and self.planner.is_behind) or (state.chores and self._next_chore() is not None):
            return 0
        times_ms = list(self._paused_until_ms.values())
        alarm, wait_ms = self._next_alarm(clock)
        if alarm is not None:
            times_ms.append(clock.now_ms + wait_ms)
        if is_planning and self.planner.next_alarm_ms is not None:
            times_ms.append(self.planner.next_alarm_ms)
        if state.index.ended.size:
            times_ms.append(self._next_archive_ms)
        if state.index.suspended_holders.size and self._may_have_deadlock():
            times_ms.append(self._next_deadlock_slice_ms)
        if state.starts or state.index.cleanups:
            times_ms.append(state.clock.now_ms + IDLE_MS_MAX)
        if not times_ms:
            return None
        return max(0, min(times_ms) - clock.now_ms)
