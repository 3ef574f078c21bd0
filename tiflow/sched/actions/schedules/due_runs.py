"""Starts the regular runs of a schedule when they are due, and the runs that users trigger."""

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.actions import authors, cancel_and_pause, follow_ups, jobs
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.schedules import backfills, history, runs
from tiflow.sched.actions.schedules.definitions import find_schedule, planned
from tiflow.sched.actions.schedules.runs import Items
from tiflow.sched.state.calls import Call, CallRequest, Code, FollowUpCause, Kind, Outcome, Phase, Role
from tiflow.sched.state.cluster import Receipt
from tiflow.sched.state.options import CallOptions, overridden
from tiflow.sched.state.parts import Chore, Work
from tiflow.sched.state.schedules import Firing, Schedule
from tiflow.sched.state.state import State
from tiflow.spec import cron
from tiflow.spec.idempotency_keys import derive_key
from tiflow.spec.model import Millis, ScheduledTime

MISSED_AFTER_MS = 60_000  #: a run that is later than this was missed; an election takes less time
#: A run counts as stuck once it has blocked this many scheduled times, or all times in this span.
STUCK_TIMES, STUCK_MS = 10, 3_600_000
RECEIPTS_KEPT = 20  #: see `Schedule.receipts`
_UNKNOWN_ZONE = Outcome(Code.UNKNOWN_ZONE)


def fire(state: State, name: str, items: Items | None = None) -> None:
    """Start or skip the run of a schedule that is due, and let the schedule wait for its next time."""
    schedule, wall_ms = state.schedules[name], state.clock.wall_ms
    timing = schedule.timing
    if not cron.knows_zone(timing.timezone) and schedule.last_firing.refusal != _UNKNOWN_ZONE:
        _report_unknown_zone(state, schedule)
        return

    if state.index.is_paused:  # the schedule may have been paused in the lost cluster, so no runs may pile up
        state.schedules.put(planned(state, schedule, wall_ms))
        return

    due_ms, at_ms = schedule.next_at_ms, _time_to_run(schedule, wall_ms)
    is_missed = wall_ms - due_ms > MISSED_AFTER_MS and timing.missed != "run-once"
    has_gap = is_missed or (due_ms < at_ms and not _ignores_time(state, schedule))
    if has_gap and state.is_upgraded and history.state_at(schedule, due_ms) == "missing":
        until_ms = wall_ms - MISSED_AFTER_MS if is_missed else at_ms - 1
        last_ms = cron.last_fire_ms(timing.cron, timing.timezone, until_ms) or due_ms
        gap = Firing(due_ms, state.revision + 1, last_missed_ms=last_ms)
        schedule = state.schedules.put(replace(schedule, first_missed=gap))

    if history.state_at(schedule, at_ms) == "missing":  # otherwise the time had its run before the clock was set back
        refusal = Outcome(Code.MISSED) if is_missed else _refusal_by_queue(state, schedule)
        if refusal is None and schedule.reads_items and not (items and items.suit(at_ms)):
            state.schedules.put(replace(schedule, wants_items=True))
            return
        _handle_time(state, schedule, at_ms, refusal, items)
    state.schedules.put(planned(state, state.schedules[name], max(at_ms, wall_ms - MISSED_AFTER_MS)))


def _time_to_run(schedule: Schedule, wall_ms: Millis) -> Millis:
    """Return the time of a regular run that is due. After an outage, that may be the last of the missed times."""
    timing = schedule.timing
    if wall_ms - schedule.next_at_ms > MISSED_AFTER_MS and timing.missed == "run-once":
        return cron.last_fire_ms(timing.cron, timing.timezone, wall_ms) or schedule.next_at_ms
    return schedule.next_at_ms


def _handle_time(
    state: State, schedule: Schedule, at_ms: Millis, refusal: Outcome | None, items: Items | None
) -> None:
    """Start the run of a schedule that is due at `at_ms`, unless `refusal` already says why it cannot start.

    The schedule records what has happened, and a failure is reported to its `on_failure` task.
    """
    time = runs.scheduled_time(state, schedule, at_ms)
    key = derive_key(state.cluster_row.origin, schedule.project, "run", schedule.name, at_ms)
    request = replace(runs.request_of(schedule, time, items), key=key)
    if refusal is None:
        refusal = _start(state, schedule, request, items)
    firing = _firing_of(state, schedule, time, refusal)
    failure = _failure_to_report(firing, schedule.last_firing)
    schedule = state.schedules.put(replace(state.schedules[schedule.name], last_firing=firing))
    if failure is not None:
        _report(state, schedule, request, failure)


def _role_of_new_run(state: State, schedule: Schedule) -> Role:
    if schedule.timing.overlap == "allow":
        return Role.REGULAR
    backfill = state.backfills.get(schedule.name)
    if backfill is not None and backfill.pending:
        return Role.POSTPONED
    if any(runs.with_role(state, schedule.name, role, 1) for role in (Role.MANUAL, Role.BACKFILL)):
        return Role.POSTPONED
    if _is_catching_up(state, schedule):
        return Role.POSTPONED
    return Role.REGULAR


def _is_catching_up(state: State, schedule: Schedule) -> bool:
    """Whether a schedule is working off its postponed runs fast enough to accept one more.

    A postponed run postpones at most one further time, so the queue cannot grow. The run after a slow run postpones
    none, so the queue also shrinks if the runs take longer than the interval.
    """
    active = _active_postponed_run(state, schedule)
    if active is None or schedule.was_slow or _ignores_time(state, schedule):
        return False
    return schedule.last_firing.blocker != active.request.id


def _active_postponed_run(state: State, schedule: Schedule) -> Call | None:
    active = runs.first_active(state, schedule.name)
    if active is None or active.role is not Role.POSTPONED:
        return None
    return active


def _ignores_time(state: State, schedule: Schedule) -> bool:
    template = state.index.current.get(schedule.request.function)
    return template is not None and template.ignores_time


def _is_skipped(state: State, schedule: Schedule, role: Role) -> bool:
    """Whether a schedule skips a new run with this role, because earlier runs are still active or waiting."""
    if schedule.timing.overlap == "skip" and _overlapping_runs(state, schedule):
        return True
    if role is Role.REGULAR:
        # At the end of a long queue, a regular run would make the schedule skip all times until its turn.
        return schedule.timing.overlap == "skip" and _active_postponed_run(state, schedule) is not None
    if not _ignores_time(state, schedule):
        return False
    postponed = runs.with_role(state, schedule.name, Role.POSTPONED, state.bounds.schedule_runs_max)
    return any(run.phase is Phase.AWAITING_TURN for run in postponed)


def _refusal_by_queue(state: State, schedule: Schedule) -> Outcome | None:
    role = _role_of_new_run(state, schedule)
    if _is_skipped(state, schedule, role):
        return Outcome(Code.OVERLAPPED)
    most = state.bounds.postponed_runs_max if role is Role.POSTPONED else state.bounds.schedule_runs_max
    if len(runs.with_role(state, schedule.name, role, most)) == most:
        return Outcome(Code.TOO_MANY_RUNS)
    return None


def _overlapping_runs(state: State, schedule: Schedule) -> list[Call]:
    regular = runs.with_role(state, schedule.name, Role.REGULAR, state.bounds.schedule_runs_max)
    return [run for run in regular if run.outcome is None]


def _start(state: State, schedule: Schedule, request: CallRequest, items: Items | None) -> Outcome | None:
    """Create a regular run, and cancel the runs that it replaces. Return the refusal if there is no new run."""
    overlapping = _overlapping_runs(state, schedule)
    created = runs.create(state, request, _role_of_new_run(state, schedule), items)
    if isinstance(created, Outcome):
        return created
    if schedule.timing.overlap == "replace":
        for run in overlapping:
            cancel_and_pause.cancel_call(state, run, Outcome(Code.CANCELED))
    return None


# ---- runs that could not start


def _report_unknown_zone(state: State, schedule: Schedule) -> None:
    """Tell the users that this leader cannot compute the times of a schedule.

    The time stays due, so that the schedule continues once a leader knows the zone. Until then, `fire` raises an
    error, and the leader pauses the timer.
    """
    at_ms = schedule.next_at_ms
    schedule = state.schedules.put(
        replace(schedule, last_firing=Firing(at_ms, state.revision + 1, "", _UNKNOWN_ZONE))
    )
    key = derive_key(state.cluster_row.origin, schedule.project, "zone", schedule.name, at_ms)
    _report(state, schedule, replace(schedule.request, key=key), _UNKNOWN_ZONE)


def _firing_of(state: State, schedule: Schedule, time: ScheduledTime, refusal: Outcome | None) -> Firing:
    job_id = time.run_id if refusal is None else ""
    firing = Firing(time.at_ms, state.revision + 1, job_id, refusal)
    blocker, previous = runs.first_active(state, schedule.name), schedule.last_firing
    if blocker is None or blocker.outcome is not None or schedule.timing.overlap == "allow":
        return firing

    times = 1
    if previous.blocker == blocker.request.id:
        times += previous.times_blocked
    is_stuck = times >= STUCK_TIMES or times * (time.until_ms - time.at_ms) >= STUCK_MS
    if times == 1 and (refusal != Outcome(Code.OVERLAPPED) or blocker.role is not Role.REGULAR):
        is_stuck = False  # the blocker is not the previous regular run, so it may have only just begun
    elif times > 1 and previous.is_stuck:
        is_stuck = True  # the intervals of a cron line may differ
    return replace(firing, blocker=blocker.request.id, times_blocked=times, is_stuck=is_stuck)


def _failure_to_report(firing: Firing, previous: Firing) -> Outcome | None:
    """Return the failure to report for a schedule's due time: a refusal other than overlap, or a newly stuck run."""
    if firing.refusal is not None and firing.refusal.code is not Code.OVERLAPPED:
        return firing.refusal
    if firing.is_stuck and not previous.is_stuck:
        return Outcome(Code.BLOCKED, message=firing.blocker)
    return None


def _report(state: State, schedule: Schedule, run: CallRequest, failure: Outcome) -> None:
    """Start `on_failure` for a run that could not start. Only one such job runs at a time, because no quota limits
    these jobs."""
    follow_up = _options_of(state, run).on_failure
    previous = state.calls.get(state.index.jobs.get(schedule.follow_up, 0))
    if follow_up is None or (previous is not None and previous.outcome is None):
        return
    cause = FollowUpCause(outcome=failure, schedule=schedule.name, ended_at_ms=state.clock.wall_ms, reason="other")
    request = follow_ups.request_of(follow_up, run, derive_key(run.key, "not-started", 1), cause)
    request = replace(request, author=authors.author_of(state, Call(0, run, 0, kind=Kind.MAP)))
    started = follow_ups.start(state, request, f"{schedule.name}.on-failure")
    if started is not None:
        state.schedules.put(replace(schedule, follow_up=started.request.id))


def _options_of(state: State, request: CallRequest) -> CallOptions:
    template = state.index.current.get(request.function)
    options = CallOptions() if template is None else template.options
    if request.overrides is None:
        return options
    return overridden(options, request.overrides)


# ---- what the leader and users ask for


def time_of_wanted_items(state: State, schedule: Schedule) -> Millis:
    """Return the time of the run to which `supply_items` would give items now."""
    backfill, wall_ms = state.backfills.get(schedule.name), state.clock.wall_ms
    if backfill is not None and backfill.pending and not 0 < schedule.next_at_ms <= wall_ms:
        return backfill.pending[0][0]
    return _time_to_run(schedule, wall_ms)


def supply_items(state: State, name: str, token: str, items: Items) -> None:
    """Start the run that waits for the items of its schedule to be read, unless the schedule's token has changed."""
    schedule = state.schedules.get(name)
    if schedule is None or schedule.token != token or not schedule.wants_items:
        return
    state.schedules.put(replace(schedule, wants_items=False))
    if 0 < schedule.next_at_ms <= state.clock.wall_ms:
        fire(state, name, items)
        runs.wake_backfill(state, name)
    elif name in state.backfills:
        backfills.start_next_run(state, name, items)


def trigger(
    state: State, name: str, token: repeated_starts.Token, by: str = "", items: Items | None = None
) -> Receipt:
    """Start a run by hand, even if the schedule is paused. See `jobs.start` for the token and for further errors.

    Raises:
        NotFound: There is no such schedule.
        FailedPrecondition: The items could not be read, or the schedule has changed since they were read.
    """
    schedule = find_schedule(state, name)
    for receipt in schedule.receipts:
        if (receipt.client, receipt.number) == (token.client, token.number):
            return receipt
    if schedule.reads_items != (items is not None):
        raise FailedPrecondition(f"schedule {name} was changed in the meantime; run the command again")
    if items is not None and items.error:
        raise FailedPrecondition(f"schedule {name}: cannot read its items: {items.error}")
    at_ms = (items and items.at_ms) or state.clock.wall_ms
    time = replace(runs.scheduled_time(state, schedule, at_ms), at_ms=0, until_ms=0)
    receipt = jobs.start(state, replace(runs.request_of(schedule, time, items), by=by), token)
    if token.is_idempotency_key:
        receipts = (*schedule.receipts, receipt)[-RECEIPTS_KEPT:]
        state.schedules.put(replace(state.schedules[name], receipts=receipts))
    return receipt


def rewind_slice(state: State) -> None:
    """Compute the next time again for some of the schedules that computed it while the clock was ahead."""
    most, wall_ms = state.bounds.slice_rows, state.clock.wall_ms
    keys = state.index.planned_schedules.starting_at((wall_ms + 1, ""), most)
    for _, name in keys:
        schedule = state.schedules[name]
        is_due = 0 < schedule.next_at_ms <= wall_ms
        state.schedules.put(planned(state, schedule, schedule.next_at_ms - 1 if is_due else wall_ms))
    if len(keys) == most:
        state.chores.put(Chore(0, Work.REWIND_SCHEDULES))
