"""Handlers for schedules, which start a job periodically, exactly once for each time.

The leader computes the times (`tiflow.spec.cron`) and sends them in its commands. The handlers compare them with the
time that the schedule waits for, so each time is handled once, even if the leader changes or repeats a command.
"""

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound, Rejected, ResourceExhausted
from tiflow.sched.apply.follow_ups import follow_schedule
from tiflow.sched.apply.jobs import Submitted, cancel, start_job, submit_once
from tiflow.sched.apply.projects import check_not_deleted
from tiflow.sched.state.bitsets import merged
from tiflow.sched.state.commands import (
    DeleteSchedule,
    FireSchedule,
    PauseSchedule,
    PutSchedule,
    RewindSchedule,
    TriggerSchedule,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent, RunOutcome
from tiflow.sched.state.model import ArchivedJob, Job, Schedule
from tiflow.sched.state.quota import JOB_BYTES, Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec import names
from tiflow.spec.keys import derive_key
from tiflow.spec.model import JobSpec, Millis
from tiflow.spec.steps import Need

PERIODS_MAX = 20  #: in `Schedule.handled_ms`; a part of the format


def put_schedule(draft: Draft, command: PutSchedule) -> Schedule:
    """Create a schedule. Return it, or the one that was created before with the same token."""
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
        # the last period ends with the next time of the old cron line, which may be much later than that of the new
        handled_ms = ((0, min(known.last_at_ms, state.wall_ms) + 1),)
        fields = ("created_at_ms", "last_at_ms", "outcome", "runs", "archived_runs", "follow_up")
        kept = {name: getattr(known, name) for name in fields}
        is_same = (known.cron, known.timezone, known.paused) == (command.cron, command.timezone, paused)
        schedule = replace(schedule, handled_ms=handled_ms, **kept)
        if is_same:
            schedule = replace(schedule, next_at_ms=known.next_at_ms, handled_ms=known.handled_ms)
    draft.schedules[command.name] = schedule
    return schedule


def delete_schedule(draft: Draft, command: DeleteSchedule) -> None:
    schedule = find_schedule(draft.state, command.name)
    _check_not_of_app(schedule)
    draft.schedules[schedule.name] = None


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
    spec = spec_of_run(schedule, command)
    known = state.jobs.get(command.job_id)
    if known is None and len(active_runs(state, schedule)) >= state.bounds.schedule_runs_max:
        raise ResourceExhausted(
            f"schedule {schedule.name} can have at most {state.bounds.schedule_runs_max} active runs; cancel some"
        )
    job = submit_once(draft, spec, command)
    if isinstance(job, Job) and job.uid == state.revision:
        _warn_of_empty_groups(draft, schedule, job, command)
        draft.schedules[schedule.name] = _with_run(draft, schedule, job)
    return job


def fire_schedule(draft: Draft, command: FireSchedule) -> Job | None:
    """Start the run of a schedule that is due. Return its job; None: no run was started for this time."""
    state, schedule = draft.state, draft.state.schedules.get(command.name)
    if schedule is None or schedule.uid != command.uid or schedule.paused or not schedule.next_at_ms:
        return None
    if command.due_at_ms != schedule.next_at_ms or not schedule.next_at_ms <= command.at_ms <= state.wall_ms:
        return None
    if 0 < command.next_at_ms <= command.at_ms:
        return None
    job, outcome = _run(draft, schedule, command)
    schedule = replace(
        schedule,
        last_at_ms=command.at_ms,
        next_at_ms=first_unhandled(schedule, command.next_at_ms),
        outcome=outcome,
        handled_ms=_handled_after(schedule, command),
    )
    if outcome.is_blocked or outcome.kind == "missed":
        schedule = follow_schedule(draft, schedule)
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
    """Return the first time of the schedule from `at_ms` on that has not had its run; 0 for 0."""
    if not at_ms:
        return 0
    for start_ms, stop_ms in schedule.handled_ms:
        if start_ms <= at_ms < stop_ms:
            at_ms = stop_ms
    return at_ms


def _handled_after(schedule: Schedule, command: FireSchedule) -> tuple[tuple[Millis, Millis], ...]:
    new = [(command.at_ms, command.next_at_ms or command.at_ms + 1)] if command.job_id else []
    periods = merged([*schedule.handled_ms, *new])
    if len(periods) > PERIODS_MAX:  # the oldest gap can no longer run
        periods[:2] = [(periods[0][0], periods[1][1])]
    return tuple(periods)


def runs_of(state: Tables, schedule: Schedule) -> list[Job | ArchivedJob]:
    """Return the runs that a schedule lists, oldest first."""
    archived = {run.uid: run for run in schedule.archived_runs}
    return [run for uid in schedule.runs if (run := state.job_of(uid) or archived.get(uid)) is not None]


def set_archived_run(draft: Draft, uid: int, run: ArchivedJob | None) -> None:
    """Record that a job was archived or (None) deleted, if it is a run of a schedule."""
    if name := draft.state.schedule_of.get(uid):
        schedule = draft.schedules.get(name) or draft.state.schedules[name]
        runs = tuple(one for one in schedule.archived_runs if one.uid != uid) + ((run,) if run else ())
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
    if live and schedule.overlap == "skip":
        return None, RunOutcome("skipped", live[-1].id)
    if len(live) >= draft.state.bounds.schedule_runs_max:
        return None, RunOutcome("skipped", active_runs=len(live))
    if command.failure:
        return None, RunOutcome("failed", detail=command.failure)
    try:
        spec, token = spec_of_run(schedule, command), f"{schedule.uid}/{command.at_ms}"
        key = derive_key(draft.state.origin, spec.project, "run", schedule.name, command.at_ms)
        job = start_job(draft, spec, command.spec_bytes, token, draft.state.now_ms, key)
    except Rejected as refusal:
        return None, RunOutcome("rejected", detail=str(refusal))
    if schedule.overlap == "replace":
        for run in live:
            cancel(draft, run)
    return job, RunOutcome("started", job.id, detail=_warn_of_empty_groups(draft, schedule, job, command))


def _warn_of_empty_groups(draft: Draft, schedule: Schedule, run: Job, command: FireSchedule | TriggerSchedule) -> str:
    """Add a warning to a new run if no items were found for some of its groups. Return the warning, or ""."""
    warnings = []
    for group in schedule.spec.groups:
        if group.name not in command.items or command.items[group.name][0]:
            continue
        why = f"no file matches {group.items_glob}" if group.items_glob else f"{group.items_file} is empty"
        warnings.append(f"group {group.name} has no tasks: {why}")
    warning = "; ".join(warnings)[: draft.state.bounds.error_chars_max]
    if warning:
        draft.add_event(run.uid, JobEvent("warning", warning))
    return warning


def spec_of_run(schedule: Schedule, command: FireSchedule | TriggerSchedule) -> JobSpec:
    """Return the spec of a run, with the items that the command contains."""
    groups = list(schedule.spec.groups)
    for at, group in enumerate(groups):
        if group.items_from and group.name in command.items:
            count, items = command.items[group.name]
            group = replace(group, keys_by_item=group.name in command.distinct)
            groups[at] = replace(group, count=count, items=items, items_glob="", items_file="")
    return replace(schedule.spec, id=command.job_id, groups=tuple(groups))


def _with_run(draft: Draft, schedule: Schedule, job: Job) -> Schedule:
    """Return the schedule with the new run. It forgets its oldest ended runs, which stay like any other job."""
    runs = runs_of(draft.state, schedule)
    ended = [run.uid for run in runs if run.ended_at_ms]
    forgotten = set(ended[: -draft.state.bounds.schedule_ended_runs])
    listed = [run.uid for run in runs if run.uid not in forgotten]
    archived = tuple(run for run in schedule.archived_runs if run.uid not in forgotten)
    return replace(schedule, runs=(*listed, job.uid), archived_runs=archived)


def find_schedule(state: Tables, name: str) -> Schedule:
    """Return a schedule. Raises NotFound."""
    schedule = state.schedules.get(name)
    if schedule is None:
        raise NotFound(f"schedule {name[:140]} not found; `tiflow schedule list` lists the schedules")
    return schedule
