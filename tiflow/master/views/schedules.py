"""Schedules on the leader: when they fire, and how they are shown."""

from collections.abc import Collection, Iterable
from itertools import chain

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.errors import InvalidArgument, NotFound
from tiflow.rpc.api import CreateSchedule, UpdateSchedule
from tiflow.sched.apply.schedules import first_unhandled, runs_of
from tiflow.sched.state.commands import FireSchedule, RewindSchedule
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import JOB_TERMINAL, ArchivedJob, JobState, Schedule
from tiflow.spec.cron import last_fire_ms, next_fire_ms, run_id, schedule_of
from tiflow.spec.model import DEFAULT_PROJECT, Millis
from tiflow.spec.notifications import kind_of
from tiflow.spec.views import RunInfo, ScheduleInfo

MISSED_AFTER_MS = 60_000  #: a run that is late by more than this was missed; an election takes less time
FIRES_MAX = 100  #: maximum number of schedules that fire in one log entry


def due_fires(state: State, wall_ms: Millis, exclude: Collection[str] = ()) -> list[FireSchedule]:
    """Return the commands for schedules that are due by the leader's wall clock, except those in `exclude`. This
    function is pure."""
    due: list[FireSchedule] = []
    for at_ms, name in state.fires:
        if at_ms > wall_ms or len(due) == FIRES_MAX:
            break
        if name not in exclude:
            due.append(_fire(state.schedules[name], wall_ms))
    return due


def rewind(schedule: Schedule, wall_ms: Millis) -> RewindSchedule | None:
    """Return the command for a schedule that has skipped times which are still to come; None: it has not."""
    if schedule.paused or schedule.next_at_ms <= wall_ms or not schedule.handled_ms:
        return None
    try:
        next_ms = first_unhandled(schedule, next_fire_ms(schedule.cron, schedule.timezone, wall_ms))
    except InvalidArgument:  # see `_fire`
        return None
    return RewindSchedule(schedule.name, schedule.next_at_ms, next_ms) if next_ms < schedule.next_at_ms else None


def next_fire_in_ms(state: State, wall_ms: Millis, exclude: Collection[str] = ()) -> Millis | None:
    """Return the time until the next schedule fires; None if there is none. See `due_fires` for `exclude`."""
    return next((max(0, at_ms - wall_ms) for at_ms, name in state.fires if name not in exclude), None)


def schedule_info(state: State, schedule: Schedule, times_ms: Iterable[Millis] = ()) -> ScheduleInfo:
    """Return the view of a schedule, with its newest runs first. `times_ms` are its next run times."""
    return ScheduleInfo(
        project=schedule.spec.project,
        name=schedule.name,
        cron=schedule.cron,
        timezone=schedule.timezone,
        overlap=schedule.overlap,
        missed=schedule.missed,
        keep=schedule.keep,
        paused=schedule.paused,
        next_at_ms=None if schedule.paused else schedule.next_at_ms or None,
        last_at_ms=schedule.last_at_ms or None,
        note=schedule.note,
        outcome=schedule.outcome.kind if schedule.outcome else "",
        created_at_ms=schedule.created_at_ms,
        runs=tuple(
            RunInfo(
                run.id,
                run.state if isinstance(run, ArchivedJob) else state.summary.states[run.uid],
                run.submitted_at_ms,
                run.ended_at_ms or None,
            )
            for run in reversed(runs_of(state, schedule))
        ),
        times_ms=tuple(times_ms),
        on_failure=kind_of(schedule.spec.on_failure),
        on_success=kind_of(schedule.spec.on_success),
        follow_up=schedule.follow_up.id if schedule.follow_up else "",
        function=getattr(schedule.spec.groups[0].work, "function", "") if schedule.spec.durable else "",
        version=schedule.spec.labels.get("version", "") if schedule.spec.durable else "",
    )


def find_schedule(state: State, name: str) -> Schedule:
    """Return the schedule. Raises NotFound."""
    schedule = state.schedules.get(name)
    if schedule is None:
        raise NotFound(f"schedule {name[:140]} not found; `tiflow schedule list` lists the schedules")
    return schedule


def updated(schedule: Schedule, request: UpdateSchedule) -> CreateSchedule:
    """Return the request that replaces a schedule with its changed copy."""
    spec = request.job or schedule.spec
    if spec.project == DEFAULT_PROJECT:
        spec = replace(spec, project=schedule.spec.project)
    # an alarm that was given as an option must not vanish with the next version of the job file
    old = spec if spec.durable else schedule.spec
    spec = replace(spec, on_failure=spec.on_failure or old.on_failure, on_success=spec.on_success or old.on_success)
    settings = {
        key: getattr(schedule if getattr(request, key) is None else request, key)
        for key in ("cron", "timezone", "overlap", "missed", "keep")
    }
    return CreateSchedule(
        schedule.name,
        spec,
        **settings,
        token=request.token,
        paused=schedule.paused,
        replaces=True,
        dry_run=request.dry_run,
    )


async def orphaned_runs(state: State, name: str, project: str) -> tuple[int, ...]:
    """Return the uids of the active runs of a deleted schedule. `overlap` of its successor must see them."""
    if name in state.schedules or project not in state.summary_of:
        return ()
    lists = [uids for key, uids in state.summary_of[project].uids.items() if JobState(key) not in JOB_TERMINAL]
    jobs = (state.job_of(uid) async for uid in in_slices(list(chain(*lists))))
    found = sorted([job.uid async for job in jobs if job and schedule_of(job.id) == name])
    return tuple(found[-state.limits.schedule_runs_max :])


def _fire(schedule: Schedule, wall_ms: Millis) -> FireSchedule:
    due_ms = at_ms = schedule.next_at_ms
    from_ms, job_id = at_ms, run_id(schedule.name, at_ms)
    try:
        if wall_ms - due_ms > MISSED_AFTER_MS and schedule.missed == "run-once":
            from_ms = at_ms = max(due_ms, last_fire_ms(schedule.cron, schedule.timezone, wall_ms) or 0)
            job_id = run_id(schedule.name, at_ms)
        elif wall_ms - due_ms > MISSED_AFTER_MS:
            from_ms, job_id = wall_ms - MISSED_AFTER_MS, ""
        next_ms = next_fire_ms(schedule.cron, schedule.timezone, from_ms)
    except InvalidArgument:  # there are no more run times, or this master does not know the time zone
        next_ms = 0
    return FireSchedule(schedule.name, schedule.uid, due_ms, at_ms, job_id, next_ms)
