"""Counts the time that has passed between the last entry of one leader and the first entry of the next.

Within a term, log time follows the leader's monotonic clock. Only wall clocks run through a power failure, so each
master's wall clock serves as a stopwatch for the gap between two terms. The log records the **offset** of each wall
clock from log time, and the growth of an offset is that master's measurement of the gap. A clock that is constantly
wrong therefore measures correctly, and no gap is counted twice.

A new leader advances log time by the longest gap that a majority of the masters confirms. If the only two masters
that answer disagree, the outage is **disputed**: the shorter gap counts at once, and the rest counts if a second
clock confirms it later. Log time must not jump then, because newer timers would end early. A chore shortens the older
deadlines instead.

All errors of measurement make a gap shorter, so a timer may end a moment late, but never early.
"""

from collections.abc import Mapping
from statistics import median_high

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.actions import jobs
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import DisputedOutage
from tiflow.sched.state.index import Timer
from tiflow.sched.state.parts import Chore, Work
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

AGREEMENT_MS = 2_000  #: two measurements agree if they differ by no more than the error of two slow readings
DRIFT_MS = 50  #: is added to each recorded offset, so that a drifting clock seldom needs a log entry
SETBACK_MS = 250  #: an offset that has fallen by this much is recorded again


class Offset(Struct, frozen=True):
    """By how much a wall clock is ahead of log time. Reading a clock takes time, so only bounds are known."""

    least_ms: int
    most_ms: int


class Readings(Struct, frozen=True):
    """What the leader knows about the wall clocks of the masters."""

    masters: tuple[str, ...]  #: the addresses of all masters
    offsets: dict[str, Offset]  #: by address, for the masters that have answered
    #: How much time has passed at most, if this master has read the log time of an earlier leader since it started.
    #: It exposes clocks that were set so recently that the log lacks their new offsets.
    elapsed_ms_max: int | None = None

    @property
    def majority(self) -> int:
        return len(self.masters) // 2 + 1


class Gap(Struct, frozen=True):
    """The time without a leader since the newest log entry, as far as the masters' clocks confirm it."""

    confirmed_ms: Millis = 0
    dispute: DisputedOutage | None = None  #: is set if further masters may confirm a longer time


def measure_gap(state: State, readings: Readings) -> Gap:
    """Return the outage that a new leader adds to log time. The readings must be relative to the newest entry."""
    clock, recorded_ms = state.clock, state.cluster_row.clock_offsets_ms
    # A master has no offset if it is new, if it was down during a dispute, or if the stored clock has none.
    usual_ms = median_high(recorded_ms.values() or [clock.wall_ms - clock.now_ms])
    earlier_ms = {master: recorded_ms.get(master, usual_ms) for master in readings.masters}
    confirmed_ms, is_final = _confirmed_growth(earlier_ms, readings)
    if state.cluster_row.disputed_outage is not None:  # `usual_ms` may be the offset of the wrong clock
        _, is_final = _confirmed_growth(recorded_ms, readings)
    most_ms = readings.elapsed_ms_max
    if most_ms is not None and 0 <= most_ms <= confirmed_ms + AGREEMENT_MS:
        return Gap(min(confirmed_ms, most_ms))
    if is_final:
        return Gap(confirmed_ms)
    return Gap(confirmed_ms, DisputedOutage(clock.now_ms, state.next_uid, earlier_ms))


def _confirmed_growth(earlier_ms: Mapping[str, int], readings: Readings) -> tuple[Millis, bool]:
    """Return the length of an outage that a majority of the masters' clocks confirm, and whether it is final."""
    known = readings.offsets.keys() & earlier_ms.keys()
    growths_ms = sorted(max(0, readings.offsets[master].least_ms - earlier_ms[master]) for master in known)
    if len(growths_ms) < readings.majority:
        return 0, False
    confirmed_ms = growths_ms[-readings.majority]
    agreeing = sum(abs(growth_ms - confirmed_ms) <= AGREEMENT_MS for growth_ms in growths_ms)
    return confirmed_ms, agreeing >= readings.majority or len(known) == len(readings.masters)


def begin_term(state: State, gap: Gap, readings: Readings) -> None:
    """Record that a new leader has added an outage to log time. This must precede any action that sets a timer."""
    cluster = state.cluster_row
    older = cluster.disputed_outage
    if older is None or older.offsets_ms.keys() != set(readings.masters):
        cluster = replace(cluster, disputed_outage=gap.dispute)
    if gap.dispute is not None:  # the old offset of a missing master would count the rest of the outage at any time
        cluster = replace(cluster, clock_offsets_ms={})
    state.cluster.put(cluster)
    record_clocks(state, readings)


def needs_record(state: State, readings: Readings) -> bool:
    """Whether the masters' clocks must be recorded again: a clock has moved, or they now agree on an outage."""
    recorded_ms = state.cluster_row.clock_offsets_ms
    for master, offset in readings.offsets.items():
        if master not in recorded_ms or not offset.least_ms <= recorded_ms[master] <= offset.most_ms + SETBACK_MS:
            return True
    return uncounted_ms_of(state, readings) is not None


def record_clocks(state: State, readings: Readings) -> None:
    """Record how far each master's clock is ahead of log time, and count a disputed outage that they now confirm."""
    offsets_ms = _new_offsets_ms(state.cluster_row.clock_offsets_ms, readings)
    outage, uncounted_ms = state.cluster_row.disputed_outage, uncounted_ms_of(state, readings)
    if outage is not None and uncounted_ms:
        outage = replace(outage, uncounted_ms=uncounted_ms)
        state.chores.put(Chore(0, Work.COUNT_OUTAGE))
    elif uncounted_ms == 0:
        outage = None
    state.cluster.put(replace(state.cluster_row, clock_offsets_ms=offsets_ms, disputed_outage=outage))


def _new_offsets_ms(recorded_ms: Mapping[str, int], readings: Readings) -> dict[str, int]:
    """Return how far each master's wall clock is ahead of log time, so that the next outage can be measured.

    For a master that is down, the value is estimated from its recorded offset and the drift of the other clocks.
    """
    offsets_ms = {master: offset.most_ms + DRIFT_MS for master, offset in readings.offsets.items()}
    growths_ms = [offsets_ms[master] - recorded_ms[master] for master in offsets_ms.keys() & recorded_ms.keys()]
    lost_ms = min(max([0, *growths_ms]), AGREEMENT_MS)
    for master in readings.masters:
        if master in recorded_ms:
            offsets_ms.setdefault(master, recorded_ms[master] + lost_ms)
    return offsets_ms


def uncounted_ms_of(state: State, readings: Readings) -> Millis | None:
    """Return how much longer an outage was than the leader first assumed, when the masters' clocks disagreed.

    Return None if no such disagreement is open, or if these clock readings do not settle it.
    """
    outage = state.cluster_row.disputed_outage
    if outage is None or outage.uncounted_ms:
        return None
    uncounted_ms, is_final = _confirmed_growth(outage.offsets_ms, readings)
    if not is_final:
        return None
    return uncounted_ms


def count_outage_slice(state: State, chore: Chore) -> None:
    """Shorten some of the deadlines that were running during an outage, now that its length is known.

    The timers are visited in order, and a shortened timer moves behind the cursor, so none is shortened twice.
    """
    outage, cursor = state.cluster_row.disputed_outage, chore.cursor
    if outage is None or not outage.uncounted_ms:  # the cluster has moved to other masters
        return
    for _ in range(state.bounds.slice_rows):
        alarms = state.index.timers.with_prefix((), 1, cursor)
        if not alarms:
            state.cluster.put(replace(state.cluster_row, disputed_outage=None))
            return
        at_ms, timer, key = alarms[0]
        if timer in (Timer.DEADLINE, Timer.EXPIRY):
            _shorten(state, state.calls[key], timer, outage)
            cursor = (at_ms, timer, key + 1)
        else:
            cursor = (at_ms, timer + 1)
    state.chores.put(replace(chore, cursor=cursor))


def _shorten(state: State, job: Call, timer: int, outage: DisputedOutage) -> None:
    if job.uid >= outage.next_uid or job.cleanup_from:
        return
    options = options_of(state, job)
    if timer == Timer.DEADLINE:
        job = replace(job, deadline_at_ms=_shortened_ms(state, job, job.deadline_at_ms, options.deadline_ms, outage))
    else:
        job = replace(job, expires_at_ms=_shortened_ms(state, job, job.expires_at_ms, options.expires_ms, outage))
    state.calls.put(job)


def _shortened_ms(state: State, job: Call, at_ms: Millis, duration_ms: Millis, outage: DisputedOutage) -> Millis:
    """Return the corrected log time of a job's deadline `at_ms`, after an outage has proved longer than assumed."""
    if at_ms - duration_ms > outage.began_at_ms:  # the period has begun again since, as after a retry
        return at_ms
    # A period that follows a delay is dated back by the wall clock, so it may include the outage already.
    earliest_ms = jobs.end_of_delay(job) + duration_ms + state.clock.now_ms - state.clock.wall_ms
    return min(at_ms, max(1, earliest_ms, at_ms - outage.uncounted_ms))
