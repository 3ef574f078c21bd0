"""Converts schedules to the values that clients see."""

from collections.abc import Iterable

from tiflow.daemon.pacing import in_slices
from tiflow.sched.apply.schedules import backfill_runs, runs_of, state_of_run
from tiflow.sched.query.tasks import job_function
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Schedule
from tiflow.spec.cron import schedule_of
from tiflow.spec.model import Millis
from tiflow.spec.notifications import kind_of
from tiflow.views.records import BackfillInfo, PeriodInfo, RunInfo, ScheduleInfo


def schedule_info(state: State, schedule: Schedule, times_ms: Iterable[Millis] = ()) -> ScheduleInfo:
    """Return the view of a schedule, with its newest runs first. `times_ms` are its next run times."""
    return ScheduleInfo(
        project=schedule.spec.project,
        name=schedule.name,
        cron=schedule.cron,
        timezone=schedule.timezone,
        overlap=schedule.overlap,
        missed=schedule.missed,
        paused=schedule.paused,
        next_at_ms=None if schedule.paused else schedule.next_at_ms or None,
        last_at_ms=schedule.last_at_ms or None,
        note=schedule.note,
        outcome=schedule.outcome.kind if schedule.outcome else "",
        created_at_ms=schedule.created_at_ms,
        runs=tuple(
            RunInfo(
                run.id,
                state_of_run(state, run),
                run.submitted_at_ms,
                run.ended_at_ms or None,
            )
            for run in reversed(runs_of(state, schedule))
        ),
        times_ms=tuple(times_ms),
        on_failure=kind_of(schedule.spec.on_failure),
        on_success=kind_of(schedule.spec.on_success),
        follow_up=schedule.follow_up.id if schedule.follow_up else "",
        app=schedule.app,
        function=job_function(schedule.spec),
        backfill=_backfill_info(state, schedule),
        history=tuple(PeriodInfo(*period) for period in schedule.history),
    )


def _backfill_info(state: State, schedule: Schedule) -> BackfillInfo | None:
    backfill = schedule.backfill
    if backfill is None:
        return None
    running = len(backfill_runs(state, schedule))
    status = "ended"
    if backfill.is_stopped:
        status = "stopped"
    elif backfill.pending or running:
        status = "running"
    next_at_ms = backfill.pending[0][0] if backfill.pending else None
    return BackfillInfo(
        status, backfill.total, backfill.started, running, backfill.concurrency, next_at_ms, backfill.error
    )


async def orphaned_runs(state: State, name: str, project: str) -> tuple[int, ...]:
    """Return the uids of a deleted schedule's active runs, which count for the `overlap` of its successor."""
    if name in state.schedules or project not in state.summary_of:
        return ()
    jobs = in_slices(list(state.jobs.values()))  # runs are not deferred
    found = sorted([job.uid async for job in jobs if not job.ended_at_ms and schedule_of(job.id) == name])
    return tuple(found[-state.bounds.schedule_runs_max :])
