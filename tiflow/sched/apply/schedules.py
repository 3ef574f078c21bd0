"""Handlers for schedules, which start a job exactly once for each scheduled time.

The leader computes the times (`tiflow.spec.cron`) and sends them in its commands. The handlers compare them with the
time that the schedule is waiting for, so each time is handled once, even if the leader changes or repeats a command.
"""

from msgspec.structs import replace

from tiflow.base.bitsets import merged
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, Rejected, ResourceExhausted
from tiflow.sched.apply.follow_ups import follow_schedule
from tiflow.sched.apply.jobs import Submitted, cancel, start_job, submit_once
from tiflow.sched.apply.projects import check_not_deleted
from tiflow.sched.state.commands import (
    DeleteSchedule,
    FireSchedule,
    PauseSchedule,
    PutSchedule,
    RewindSchedule,
    StartBackfill,
    StopBackfill,
    TriggerSchedule,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent, RunOutcome
from tiflow.sched.state.model import (
    AFTER_REPLACED_RUN,
    ArchivedJob,
    Backfill,
    DeletedSchedule,
    Job,
    JobState,
    Schedule,
    job_state,
)
from tiflow.sched.state.quota import JOB_BYTES, Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec import names
from tiflow.spec.keys import derive_key
from tiflow.spec.model import JobSpec, Millis, ScheduledTime
from tiflow.spec.steps import Need

# These numbers are a part of the format.
PERIODS_MAX = 20  #: in `Schedule.handled_ms`
HISTORY_MAX = 200  #: periods in `Schedule.history`
#: a run counts as stuck once it has blocked this many scheduled times, or all times in this span
STUCK_TIMES, STUCK_MS = 10, 3_600_000
BACKFILL_RETRY_MS = 10_000
POSTPONED_MAX = 2_000  #: regular times that wait for a backfill; `overlap` decides about further times


def put_schedule(draft: Draft, command: PutSchedule) -> Schedule:
    """Create a schedule. Return the new schedule, or the schedule that was created earlier with the same token."""
    state = draft.state
    check_not_deleted(state, command.spec.project)
    known = state.schedules.get(command.name)
    if known is not None and known.token == command.token:
        return known
    if known is not None:
        _check_not_of_app(known)
    if known is not None and not command.replaces:
        raise AlreadyExists(f"schedule {command.name} already exists; use another name, or --replace (replace=True)")
    project, most = command.spec.project, state.bounds.schedules_max
    more_bytes = JOB_BYTES + command.spec_bytes
    if known is not None and known.spec.project == project:
        more_bytes = command.spec_bytes - known.spec_bytes
    elif (
        len(state.schedules) >= most and sum(one.spec.project == project for one in state.schedules.values()) >= most
    ):
        raise ResourceExhausted(f"project {project} can have at most {most} schedules; delete some")
    check_quota(state, project, Need(more_bytes), Level.SUBMITTED)
    return write_schedule(draft, command)


def write_schedule(draft: Draft, command: PutSchedule, app: str = "") -> Schedule:
    """Create a schedule, or replace one and keep its runs. `app`: see `Schedule.app`."""
    state = draft.state
    known = state.schedules.get(command.name)
    paused = command.paused
    if paused is None:
        paused = known is not None and known.paused
    schedule = Schedule(
        command.name,
        state.revision,
        command.spec,
        command.cron,
        command.timezone,
        command.token,
        command.overlap,
        command.missed,
        command.next_at_ms,
        created_at_ms=state.wall_ms,
        paused=paused,
        runs=command.runs,
        mod_revision=state.revision,
        spec_bytes=command.spec_bytes,
        app=app,
    )
    if known is not None:
        # the last period ends at the next time of the old cron line, which may be much later than the new line's
        handled_ms = ((0, min(known.last_at_ms, state.wall_ms) + 1),)
        fields = (
            "created_at_ms",
            "last_at_ms",
            "outcome",
            "outcome_revision",
            "cron_since_ms",
            "runs",
            "archived_runs",
            "follow_up",
            "backfill",
            "history",
        )
        kept = {name: getattr(known, name) for name in fields}
        is_same = (known.cron, known.timezone, known.paused) == (command.cron, command.timezone, paused)
        schedule = replace(schedule, handled_ms=handled_ms, **kept)
        if is_same:
            schedule = replace(schedule, next_at_ms=known.next_at_ms, handled_ms=known.handled_ms)
        if (known.cron, known.timezone) != (command.cron, command.timezone):
            schedule = _with_stopped_backfill(schedule, "the times of the schedule were changed")
            # the period of the last run would otherwise cover times of the new cron line
            history = tuple(
                (start, min(stop, state.wall_ms), old) for start, stop, old in known.history if start < state.wall_ms
            )
            schedule = replace(schedule, cron_since_ms=state.wall_ms, history=history)
    elif deleted := state.deleted_schedules.get(command.name):
        schedule = replace(schedule, cron_since_ms=state.wall_ms)
        if app in state.apps:  # for example, a rollback must not resume a paused schedule
            schedule = replace(schedule, paused=deleted.paused)
        draft.deleted_schedules[command.name] = None
    draft.schedules[command.name] = schedule
    return schedule


def delete_schedule(draft: Draft, command: DeleteSchedule) -> None:
    schedule = find_schedule(draft.state, command.name)
    _check_not_of_app(schedule)
    remove_schedule(draft, schedule.name)


def remove_schedule(draft: Draft, name: str) -> None:
    draft.deleted_schedules[name] = DeletedSchedule(name, draft.state.schedules[name].paused)
    draft.schedules[name] = None


def _check_not_of_app(schedule: Schedule) -> None:
    if schedule.app:
        name = names.bare(schedule.name)
        raise FailedPrecondition(
            f"schedule {name} belongs to the app {names.bare(schedule.app)}; change or remove `cron` in its code and "
            f"run `tiflow deploy`, or stop it with `tiflow schedule pause {name}`"
        )


def pause_schedule(draft: Draft, command: PauseSchedule) -> Schedule:
    """Pause or resume a schedule, and return it."""
    schedule = find_schedule(draft.state, command.name)
    if schedule.paused is not command.paused:
        schedule = replace(schedule, paused=command.paused, next_at_ms=first_unhandled(schedule, command.next_at_ms))
        draft.schedules[schedule.name] = schedule
    return schedule


def trigger_schedule(draft: Draft, command: TriggerSchedule) -> Submitted:
    """Start a run of a schedule now. Return its job."""
    state, schedule = draft.state, find_schedule(draft.state, command.name)
    known = state.jobs.get(command.job_id)
    if known is not None and known.token != command.token:  # two requests were made in the same millisecond
        command = replace(command, job_id=_free_id(state, command.job_id))
    job = submit_once(draft, spec_of_run(schedule, command), command)
    if isinstance(job, Job) and job.uid == state.revision:
        job = _make_room(draft, schedule, job)
        _warn_of_no_items(draft, schedule, job, command)
        draft.schedules[schedule.name] = _with_run(draft, schedule, job)
    return job


def resume_run(draft: Draft, job: Job) -> None:
    """Apply `overlap` when an ended run is retried, and add the run to its schedule's list again."""
    schedule = _schedule_of_run(draft, job)
    if schedule is not None:
        _check_retry(draft.state, schedule, job)
        draft.schedules[schedule.name] = _with_run(draft, schedule, job)


def check_may_resume(state: Tables, job: Job) -> None:
    """Raise the error that `resume_run` would raise."""
    schedule = state.schedules.get(_schedule_name(job))
    if schedule is not None and job.ended_at_ms:
        _check_retry(state, schedule, job)


def _check_retry(state: Tables, schedule: Schedule, job: Job) -> None:
    # such a job is rejected elsewhere, with a better error
    has_succeeded = job_state(job, state.groups_of(job)) is JobState.SUCCEEDED
    other = other_run_for(state, schedule, time_of(job))
    if other and not has_succeeded:
        raise FailedPrecondition(
            f"job {job.id} cannot be retried, because {other}; to repeat that time on purpose, use `tiflow backfill`"
        )
    _check_overlap(state, schedule, is_retry=True)


def other_run_for(state: Tables, schedule: Schedule, at_ms: Millis) -> str:
    """Describe the run that has handled a scheduled time, or is handling it. Return "" if there is none, or if the
    time is 0."""
    if not at_ms:
        return ""
    for run in active_runs(state, schedule):
        if time_of(run) == at_ms:
            return f"run {run.id} is for the same time, and has not ended"
    if state_at(schedule, at_ms) == "succeeded":
        return "another run for the same time has succeeded"
    return ""


def _check_overlap(state: Tables, schedule: Schedule, *, is_retry: bool = False) -> None:
    """Raise an error if a run must not start. The retry of an old run never replaces another run."""
    active, most = active_runs(state, schedule), state.bounds.schedule_runs_max
    if active and (schedule.overlap == "skip" or (is_retry and schedule.overlap == "replace")):
        raise FailedPrecondition(
            f'schedule {schedule.name} has overlap = "{schedule.overlap}", and its run {active[-1].id} has not '
            "ended; wait for that run, or cancel it"
        )
    if len(active) >= most:
        raise ResourceExhausted(f"schedule {schedule.name} can have at most {most} active runs; cancel some")


def _make_room(draft: Draft, schedule: Schedule, job: Job) -> Job:
    """Apply `overlap` for a new run, and return the run. A run that replaces another run is delayed until that run
    has ended, because its last writes or its cleanup could undo the new run's work."""
    state = draft.state
    _check_overlap(state, schedule)
    if schedule.overlap == "replace":
        for run in active_runs(state, schedule):
            cancel(draft, run)
        if _has_stopping_run(draft, schedule):  # `release_jobs` sets the deadlines again
            job = draft.jobs[job.id] = replace(
                job, start_at_ms=AFTER_REPLACED_RUN, deadline_at_ms=0, queue_deadline_at_ms=0
            )
    return job


def _has_stopping_run(draft: Draft, schedule: Schedule) -> bool:
    runs = filter(None, map(draft.job, schedule.runs))
    return any(job_state(run, draft.groups_of(run)) is JobState.CANCELING for run in runs)


def _replacements(draft: Draft, schedule: Schedule) -> list[Job]:
    """Return the runs that `_make_room` has delayed. `draft.job` alone would miss deferred jobs."""
    runs = (draft.job(uid) or draft.state.job_of(uid) for uid in schedule.runs)
    return [run for run in runs if run is not None and run.start_at_ms == AFTER_REPLACED_RUN]


def start_replacement(draft: Draft, ended: Job) -> None:
    """If a job that has ended is a run, start the run that has been waiting to replace it."""
    name = draft.state.schedule_of.get(ended.uid, "")
    schedule = draft.schedules.get(name, draft.state.schedules.get(name))
    if schedule is None or not (ended.closed or ended.cancel_order) or _has_stopping_run(draft, schedule):
        return
    for run in _replacements(draft, schedule):
        draft.jobs[run.id] = replace(run, start_at_ms=draft.state.wall_ms)


def cancel_orphaned_replacements(draft: Draft) -> None:
    """Cancel the waiting runs of the schedules that a command deletes, because nothing would start these runs."""
    for name, schedule in draft.schedules.items():
        if schedule is None and name in draft.state.schedules:
            for run in _replacements(draft, draft.state.schedules[name]):
                cancel(draft, run, "its schedule was deleted before it could start")


def fire_schedule(draft: Draft, command: FireSchedule) -> Job | None:
    """Start the run of a schedule that is due. Return its job; None: no run was started for this time."""
    state, schedule = draft.state, draft.state.schedules.get(command.name)
    if schedule is not None and command.backfill:
        return _fire_backfill(draft, schedule, command)
    if schedule is None or schedule.uid != command.uid or schedule.paused or not schedule.next_at_ms:
        return None
    if command.due_at_ms != schedule.next_at_ms or not schedule.next_at_ms <= command.at_ms <= state.wall_ms:
        return None
    if 0 < command.next_at_ms <= command.at_ms:
        return None
    job, outcome = _run(draft, schedule, command)
    was_reported = outcome.is_stuck and outcome.times_blocked > 1 and schedule.is_blocked
    if outcome.kind == "postponed":
        schedule = _with_postponed(schedule, command)
    schedule = replace(
        schedule,
        last_at_ms=command.at_ms,
        next_at_ms=first_unhandled(schedule, command.next_at_ms),
        outcome=outcome,
        outcome_revision=state.revision,
        handled_ms=_handled_after(schedule, command),
    )
    if (outcome.is_blocked and not was_reported) or outcome.kind == "missed":
        schedule = follow_schedule(draft, schedule, _scheduled_time(schedule, command))
    draft.schedules[schedule.name] = _with_run(draft, schedule, job) if job else schedule
    return job


def rewind_schedule(draft: Draft, command: RewindSchedule) -> bool:
    """Continue a schedule at an earlier time. Return whether it has changed."""
    schedule = draft.state.schedules.get(command.name)
    if schedule is None or schedule.next_at_ms != command.due_at_ms:
        return False
    draft.schedules[schedule.name] = replace(schedule, next_at_ms=first_unhandled(schedule, command.next_at_ms))
    return True


def first_unhandled(schedule: Schedule, at_ms: Millis) -> Millis:
    """Return the first scheduled time at or after `at_ms` that has not been handled yet, or 0 if `at_ms` is 0."""
    if not at_ms:
        return 0
    for start_ms, stop_ms in schedule.handled_ms:
        if start_ms <= at_ms < stop_ms:
            at_ms = stop_ms
    return at_ms


def _period_of(command: FireSchedule) -> tuple[Millis, Millis]:
    """Return the period from the time of a run to the following time, so that the periods of runs are adjacent."""
    return command.at_ms, command.next_at_ms or command.at_ms + 1


def _handled_after(schedule: Schedule, command: FireSchedule) -> tuple[tuple[Millis, Millis], ...]:
    new = [_period_of(command)] if command.job_id else []
    periods = merged([*schedule.handled_ms, *new])
    if len(periods) > PERIODS_MAX:  # close the oldest gap, whose times can then no longer run
        periods[:2] = [(periods[0][0], periods[1][1])]
    return tuple(periods)


def runs_of(state: Tables, schedule: Schedule) -> list[Job | ArchivedJob]:
    """Return the runs that a schedule lists, oldest first."""
    archived = {run.uid: run for run in schedule.archived_runs}
    runs = (state.job_of(uid) or archived.get(uid) for uid in schedule.runs)
    return [run for run in runs if run is not None]


def state_of_run(state: Tables, run: Job | ArchivedJob) -> str:
    if isinstance(run, ArchivedJob):
        return run.state
    return state.job_states[run.uid]


def set_archived_run(draft: Draft, uid: int, run: ArchivedJob | None) -> None:
    """If the job is a run of a schedule, record that it was archived, or deleted if `run` is None."""
    if name := draft.state.schedule_of.get(uid):
        schedule = draft.schedules.get(name) or draft.state.schedules[name]
        runs = tuple(one for one in schedule.archived_runs if one.uid != uid)
        if run:
            runs += (run,)
        if runs != schedule.archived_runs:
            draft.schedules[name] = replace(schedule, archived_runs=runs)


def active_runs(state: Tables, schedule: Schedule) -> list[Job]:
    """Return the runs that have not ended, oldest first."""
    runs = (state.job_of(uid) for uid in schedule.runs)
    return [run for run in runs if run is not None and not run.ended_at_ms]


def _run(draft: Draft, schedule: Schedule, command: FireSchedule) -> tuple[Job | None, RunOutcome]:
    live = active_runs(draft.state, schedule)
    if not command.job_id:
        return None, RunOutcome("missed")
    if first_unhandled(schedule, command.at_ms) != command.at_ms:
        return None, RunOutcome("skipped")
    if _is_busy_with_backfill(draft.state, schedule):
        return None, _count_blocked(schedule, command, RunOutcome("postponed", live[-1].id))
    if live and schedule.overlap == "skip":
        return None, _count_blocked(schedule, command, RunOutcome("skipped", live[-1].id))
    if len(live) >= draft.state.bounds.schedule_runs_max:
        return None, RunOutcome("skipped", active_runs=len(live))
    key = derive_key(draft.state.origin, schedule.spec.project, "run", schedule.name, command.at_ms)
    return _start_run(draft, schedule, command, key)


def _count_blocked(schedule: Schedule, command: FireSchedule, outcome: RunOutcome) -> RunOutcome:
    """Count a time that an earlier run has blocked, and decide whether that run is stuck."""
    times, was_stuck = 1, False
    if schedule.outcome is not None and schedule.outcome.job_id == outcome.job_id:
        times, was_stuck = schedule.outcome.times_blocked + 1, schedule.outcome.is_stuck
    is_stuck = was_stuck or times >= STUCK_TIMES or times * (command.next_at_ms - command.at_ms) >= STUCK_MS
    if outcome.kind == "postponed" and times == 1:  # the run of the backfill may have only just begun
        is_stuck = False
    return replace(outcome, times_blocked=times, is_stuck=is_stuck)


def _start_run(draft: Draft, schedule: Schedule, command: FireSchedule, key: str) -> tuple[Job | None, RunOutcome]:
    """Start a run for which the caller has checked `overlap`."""
    if command.failure:
        return None, RunOutcome("failed", detail=command.failure)
    try:
        spec, token = spec_of_run(schedule, command), f"{schedule.uid}/{command.at_ms}"
        job = start_job(draft, spec, command.spec_bytes, token, draft.state.now_ms, key)
    except Rejected as refusal:
        return None, RunOutcome("rejected", detail=str(refusal))
    job = _make_room(draft, schedule, job)
    return job, RunOutcome("started", job.id, detail=_warn_of_no_items(draft, schedule, job, command))


def _warn_of_no_items(draft: Draft, schedule: Schedule, run: Job, command: FireSchedule | TriggerSchedule) -> str:
    """Add a warning to a new run if no items were found. Return the warning, or ""."""
    if not command.items or any(count for count, _ in command.items.values()):
        return ""
    (group,) = schedule.spec.groups
    why = f"no file matches {group.items_glob}" if group.items_glob else f"{group.items_file} is empty"
    warning = f"the job has no tasks: {why}"[: draft.state.bounds.error_chars_max]
    draft.add_event(run.uid, JobEvent("warning", warning))
    return warning


def spec_of_run(schedule: Schedule, command: FireSchedule | TriggerSchedule) -> JobSpec:
    """Return the spec of a run, with the time and the items that the command contains."""
    groups = list(schedule.spec.groups)
    for at, group in enumerate(groups):
        if group.items_from and group.name in command.items:
            count, items = command.items[group.name]
            group = replace(group, keys_by_item=group.name in command.distinct)
            groups[at] = replace(group, count=count, items=items, items_glob="", items_file="")
    if scheduled := _scheduled_time(schedule, command):
        groups = [replace(group, scheduled=scheduled) for group in groups]
    return replace(schedule.spec, id=command.job_id, groups=tuple(groups))


def _scheduled_time(schedule: Schedule, command: FireSchedule | TriggerSchedule) -> ScheduledTime | None:
    if not command.local_time:
        return None
    period = _period_of(command) if isinstance(command, FireSchedule) else (0, 0)
    return ScheduledTime(command.local_time, schedule.timezone, command.job_id, *period)


def _with_run(draft: Draft, schedule: Schedule, job: Job) -> Schedule:
    """Return the schedule with the new run added. The oldest ended runs drop off the list, but remain as ordinary
    jobs. Succeeded runs are counted separately, so that they never displace a failed run."""
    runs = runs_of(draft.state, schedule)
    succeeded = [run.uid for run in runs if state_of_run(draft.state, run) == JobState.SUCCEEDED]
    failed = [run.uid for run in runs if run.ended_at_ms and run.uid not in succeeded]
    most = draft.state.bounds.schedule_ended_runs
    forgotten = {*succeeded[:-most], *failed[:-most]}
    listed = [run.uid for run in runs if run.uid not in forgotten]
    archived = tuple(run for run in schedule.archived_runs if run.uid not in forgotten)
    return replace(schedule, runs=tuple(sorted({*listed, job.uid})), archived_runs=archived)


def find_schedule(state: Tables, name: str) -> Schedule:
    """Return a schedule. Raises NotFound."""
    schedule = state.schedules.get(name)
    if schedule is None:
        raise NotFound(f"schedule {name[:140]} not found; `tiflow schedule list` lists the schedules")
    return schedule


def _free_id(state: Tables, run_id: str) -> str:
    """Return the id of a run, with a number at its end if the same time already has a run."""
    free, number = run_id, 1
    while free in state.jobs or free in state.archived_jobs.uids:
        number += 1
        free = f"{run_id}_{number}"
    return free


# ---- how the runs have ended


def _schedule_name(job: Job) -> str:
    """Return the name of the job's schedule, or "" if the job is not a run.

    A client can set `scheduled` too, so the name is always in the project of the job.
    """
    time = job.spec.scheduled
    if time is None or time.run_id != job.id:
        return ""
    return names.key_of(job.spec.project, names.bare(job.id).rpartition("-")[0])


def _schedule_of_run(draft: Draft, job: Job) -> Schedule | None:
    """Return the schedule of a job that is a run. The schedule need not list the run anymore."""
    name = _schedule_name(job)
    return draft.schedules.get(name, draft.state.schedules.get(name))


def end_run(draft: Draft, job: Job) -> None:
    """Record the end of a job in its schedule, if the job is a run."""
    schedule, time = _schedule_of_run(draft, job), job.spec.scheduled
    if schedule is None or time is None:
        return
    if schedule.outcome is not None and schedule.outcome.job_id == job.id:
        schedule = replace(schedule, outcome=replace(schedule.outcome, is_stuck=False))
    if time.at_ms < schedule.cron_since_ms:  # its period must not cover times of the new cron line
        time = replace(time, until_ms=min(time.until_ms, schedule.cron_since_ms))
    if time.at_ms < time.until_ms:
        state = "succeeded" if job_state(job, draft.groups_of(job)) is JobState.SUCCEEDED else "failed"
        schedule = _with_history(schedule, time, state)
    draft.schedules[schedule.name] = schedule


def _with_history(schedule: Schedule, time: ScheduledTime, state: str) -> Schedule:
    before = [(start, min(stop, time.at_ms), old) for start, stop, old in schedule.history if start < time.at_ms]
    after = [(max(start, time.until_ms), stop, old) for start, stop, old in schedule.history if stop > time.until_ms]
    history: list[tuple[Millis, Millis, str]] = []
    for start_ms, stop_ms, its_state in (*before, (time.at_ms, time.until_ms, state), *after):
        if history and history[-1][1:] == (start_ms, its_state):
            start_ms = history.pop()[0]
        history.append((start_ms, stop_ms, its_state))
    while len(history) > HISTORY_MAX:
        history[:2] = [(history[0][0], history[1][1], "unknown")]
    return replace(schedule, history=tuple(history))


def state_at(schedule: Schedule, at_ms: Millis) -> str:
    """Return the state of a time in `Schedule.history`; "missing" if no run for that time has ended."""
    return next((state for start_ms, stop_ms, state in schedule.history if start_ms <= at_ms < stop_ms), "missing")


def time_of(run: Job) -> Millis:
    """Return the time of the schedule that a run is for; 0 if the run was started by hand."""
    return run.spec.scheduled.at_ms if run.spec.scheduled else 0


# ---- backfills


def start_backfill(draft: Draft, command: StartBackfill) -> Schedule:
    state, schedule = draft.state, find_schedule(draft.state, command.name)
    if schedule.backfill and schedule.backfill.token == command.token:
        return schedule
    if schedule.backfill and schedule.backfill.pending:
        raise FailedPrecondition(
            f"schedule {schedule.name} already has a backfill; wait for it, or run `tiflow backfill {schedule.name} "
            "--stop`. To also drop the regular runs that it has postponed, pause the schedule first"
        )
    if schedule.uid != command.uid:
        raise FailedPrecondition(f"schedule {schedule.name} was changed in the meantime; run the command again")
    most = state.bounds.schedule_runs_max // 2  # regular runs need room, too
    if not 1 <= command.concurrency <= most:
        raise InvalidArgument(f"concurrency = {command.concurrency}: must be between 1 and {most}")
    if command.concurrency > 1 and schedule.overlap != "allow":
        raise FailedPrecondition(
            f'concurrency = {command.concurrency}: schedule {schedule.name} has overlap = "{schedule.overlap}", so '
            'only one run can be active; deploy it with overlap = "allow", or remove concurrency'
        )
    until_ms = max((stop_ms for _, stop_ms in command.periods), default=0)
    backfill = Backfill(
        state.revision,
        command.token,
        command.periods,
        until_ms,
        command.total,
        command.concurrency,
        command.skips_succeeded,
    )
    schedule = draft.schedules[schedule.name] = replace(schedule, backfill=backfill)
    return schedule


def stop_backfill(draft: Draft, command: StopBackfill) -> Schedule:
    schedule = find_schedule(draft.state, command.name)
    if schedule.paused and schedule.backfill:  # the only way to drop the postponed times
        schedule = replace(schedule, backfill=replace(schedule.backfill, postponed=0))
    schedule = draft.schedules[command.name] = _with_stopped_backfill(schedule, "")
    return schedule


def _with_stopped_backfill(schedule: Schedule, reason: str) -> Schedule:
    """Drop the requested times that have not started. The regular times that the backfill has postponed still run."""
    backfill = schedule.backfill
    if backfill is None or not backfill.pending:
        return schedule
    postponed = backfill.pending[len(backfill.pending) - backfill.postponed :]
    return replace(schedule, backfill=replace(backfill, pending=postponed, is_stopped=True, error=reason))


def backfill_runs(state: Tables, schedule: Schedule) -> list[Job]:
    """Return the active runs for the times that the schedule's backfill covers."""
    backfill = schedule.backfill
    if backfill is None:
        return []
    return [
        run for run in active_runs(state, schedule) if run.uid > backfill.uid and 0 < time_of(run) < backfill.until_ms
    ]


def next_backfill_ms(state: Tables, schedule: Schedule) -> Millis | None:
    """Return the time whose run the backfill may start now; None if it must wait, or has no times left."""
    backfill, active = schedule.backfill, active_runs(state, schedule)
    if backfill is None or not backfill.pending or (active and schedule.overlap != "allow"):
        return None
    if len(backfill_runs(state, schedule)) >= backfill.concurrency or len(active) >= state.bounds.schedule_runs_max:
        return None
    at_ms = backfill.pending[0][0]
    if at_ms in map(time_of, active):
        return None
    return at_ms


def problem_of(state: Tables, schedule: Schedule, wall_ms: Millis) -> str:
    """Return `Schedule.problem`, or describe the stuck run that blocks the backfill of a paused schedule. A paused
    schedule has no blocked times to count, so its run counts as stuck after an hour without an event, or
    after its period if that is longer."""
    if schedule.problem or not (schedule.paused and schedule.backfill and schedule.backfill.pending):
        return schedule.problem
    if next_backfill_ms(state, schedule) is not None:
        return ""
    for run in active_runs(state, schedule):
        limit_ms = STUCK_MS
        if time := run.spec.scheduled:
            limit_ms = max(limit_ms, time.until_ms - time.at_ms)
        if all(wall_ms - event.at_ms >= limit_ms for event in state.events[run.uid].events):
            return f"backfill: {run.id} has not ended and seems stuck"
    return ""


def _fire_backfill(draft: Draft, schedule: Schedule, command: FireSchedule) -> Job | None:
    state, backfill = draft.state, schedule.backfill
    if backfill is None or (schedule.uid, backfill.uid) != (command.uid, command.backfill):
        return None
    if command.at_ms != next_backfill_ms(state, schedule):
        return None
    (_, stop_ms), *pending = backfill.pending
    is_postponed = len(backfill.pending) == backfill.postponed
    if is_postponed:  # the cron line may have changed since this time was postponed
        command = replace(command, next_at_ms=stop_ms)
    elif command.at_ms < command.next_at_ms < stop_ms:
        pending.insert(0, (command.next_at_ms, stop_ms))
    advanced = replace(backfill, pending=tuple(pending), postponed=min(backfill.postponed, len(pending)), error="")
    # A postponed time has had no run, even if the period of a run of an earlier cron line covers it.
    if backfill.skips_succeeded and not is_postponed and state_at(schedule, command.at_ms) == "succeeded":
        draft.schedules[schedule.name] = replace(schedule, backfill=replace(advanced, total=backfill.total - 1))
        return None
    key = derive_key(state.origin, schedule.spec.project, "backfill", schedule.name, backfill.token, command.at_ms)
    job, outcome = _start_run(draft, schedule, replace(command, job_id=_free_id(state, command.job_id)), key)
    if job is None:
        backfill = replace(backfill, error=outcome.detail, retry_at_ms=state.now_ms + BACKFILL_RETRY_MS)
    else:
        backfill = replace(advanced, started=backfill.started + 1)
        schedule = _with_run(draft, schedule, job)
    draft.schedules[schedule.name] = replace(schedule, backfill=backfill)
    return job


def _is_busy_with_backfill(state: Tables, schedule: Schedule) -> bool:
    """Whether a regular time must wait for the backfill, so that filling old gaps does not leave a new one.

    Runs for postponed times do not postpone later times. Otherwise a backfill with slow runs would never end.
    """
    backfill = schedule.backfill
    if backfill is None or backfill.is_stopped or schedule.overlap == "allow":
        return False
    return backfill.postponed < POSTPONED_MAX and bool(backfill_runs(state, schedule))


def _with_postponed(schedule: Schedule, command: FireSchedule) -> Schedule:
    backfill = schedule.backfill
    assert backfill is not None
    pending = (*backfill.pending, _period_of(command))
    backfill = replace(backfill, pending=pending, postponed=backfill.postponed + 1, total=backfill.total + 1)
    return replace(schedule, backfill=backfill)
