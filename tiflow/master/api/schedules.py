"""Request handlers for schedules. The leader fires schedules in `master.leader.schedules`."""

from contextlib import AsyncExitStack
from itertools import islice, pairwise

from msgspec.structs import replace

from tiflow.base.bitsets import merged
from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition, InvalidArgument, Unavailable
from tiflow.master.api.calls import scheduled_call
from tiflow.master.api.jobs import JobService
from tiflow.master.api.schedule_grid import Grids
from tiflow.master.context import Context
from tiflow.master.replica.retry_defaults import with_retry_policy
from tiflow.master.views.schedules import orphaned_runs, schedule_info
from tiflow.rpc import api
from tiflow.sched.apply.schedules import active_runs, find_schedule, put_schedule, start_backfill, state_at, time_of
from tiflow.sched.state.commands import (
    DeleteSchedule,
    PauseSchedule,
    PutSchedule,
    StartBackfill,
    StopBackfill,
    TriggerSchedule,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Schedule
from tiflow.security.principal import Caller
from tiflow.spec.cron import fire_times, iso_local, next_fire_ms, normalize, parse_period, run_id, show_local
from tiflow.spec.rules import check_fields
from tiflow.views.records import (
    JobInfo,
    ScheduleInfo,
)
from tiflow.views.schedule_grid import ScheduleGrid

TIMES_MAX, DRY_RUN_TIMES = 100, 5
BACKFILL_TIMES_MAX = 10_000


class ScheduleService:
    def __init__(self, context: Context, jobs: JobService) -> None:
        self._context = context
        self._proposer = context.proposer
        self._jobs = jobs
        self._grids = Grids(context.machine)

    async def create_schedule(self, request: api.CreateSchedule, caller: Caller) -> ScheduleInfo:
        leader = self._context.leader
        cron = normalize(request.cron)
        if request.function:
            request = replace(request, spec=await scheduled_call(await self._context.read(), request))
        command = PutSchedule(
            request.name,
            replace(with_retry_policy(request.spec), id=request.name),  # each run gets its own id
            cron,
            request.timezone,
            request.token,
            request.overlap,
            request.missed,
            next_fire_ms(cron, request.timezone, self._proposer.wall_ms()),
            request.paused,
            replaces=request.replaces,
            runs=await orphaned_runs(self._context.state, request.name, request.spec.project),
        )
        if request.dry_run:
            command = await self._proposer.admit(command)
            schedule = put_schedule(Draft(await self._context.read()), command)
            return schedule_info(
                self._context.state, schedule, await _times(schedule, command.next_at_ms, DRY_RUN_TIMES)
            )
        schedule = await self._proposer.propose(command)
        leader.wake()
        return schedule_info(self._context.state, schedule)

    async def get_schedule(self, request: api.GetSchedule, caller: Caller) -> ScheduleInfo:
        """Return a schedule with its next run times, at most TIMES_MAX."""
        state = await self._context.read()
        schedule = find_schedule(state, request.name)
        if schedule.paused or not schedule.next_at_ms:
            return schedule_info(state, schedule)
        return schedule_info(state, schedule, await _times(schedule, schedule.next_at_ms, request.times))

    async def get_schedule_grid(self, request: api.GetScheduleGrid, caller: Caller) -> ScheduleGrid:
        schedule = find_schedule(await self._context.read(), request.name)
        return await self._grids.page(schedule, self._context.archive, request.before_ms, request.columns)

    async def list_schedules(self, request: api.ListSchedules, caller: Caller) -> list[ScheduleInfo]:
        """Return all schedules, ordered by name."""
        state = await self._context.read()
        own = (one for _, one in sorted(state.schedules.items()) if caller.principal.sees(one.spec.project))
        return [schedule_info(state, replace(one, history=())) async for one in in_slices(own)]

    async def pause_schedule(self, request: api.PauseSchedule, caller: Caller) -> ScheduleInfo:
        return await self._set_paused(request.name, paused=True)

    async def resume_schedule(self, request: api.ResumeSchedule, caller: Caller) -> ScheduleInfo:
        """Resume a schedule. Its next run is the first one after now."""
        return await self._set_paused(request.name, paused=False)

    async def _set_paused(self, name: str, *, paused: bool) -> ScheduleInfo:
        leader = self._context.leader
        schedule = find_schedule(self._context.state, name)
        next_ms = 0
        if not paused:
            next_ms = next_fire_ms(schedule.cron, schedule.timezone, self._proposer.wall_ms())
        schedule = await self._proposer.propose(PauseSchedule(name, paused, next_ms))
        leader.wake()
        return schedule_info(self._context.state, schedule)

    async def delete_schedule(self, request: api.DeleteSchedule, caller: Caller) -> None:
        await self._proposer.propose(DeleteSchedule(request.name))

    async def trigger_schedule(self, request: api.TriggerSchedule, caller: Caller) -> JobInfo:
        leader, name = self._context.leader, request.name
        schedule = find_schedule(self._context.state, name)
        local_time = iso_local(self._proposer.wall_ms(), schedule.timezone)
        async with AsyncExitStack() as stack:
            try:
                items = await stack.enter_async_context(leader.items.read(schedule.spec))
            except Unavailable as error:
                raise FailedPrecondition(f"schedule {name}: cannot read its items: {error}") from None
            job_id = run_id(name, request.token_at_ms)
            token_at_ms = self._proposer.log_time_ms(request.token_at_ms)
            command = TriggerSchedule(
                name, job_id, request.token, token_at_ms, items, caller.name, local_time=local_time
            )
            job = await self._proposer.propose(command)
        leader.wake()
        return await self._jobs.submitted_info(job)

    async def start_backfill(self, request: api.StartBackfill, caller: Caller) -> ScheduleInfo:
        leader, state = self._context.leader, await self._context.read()
        schedule = find_schedule(state, request.name)
        active = set(map(time_of, active_runs(state, schedule)))
        wall_ms = self._proposer.wall_ms()
        times = await offload(lambda: backfill_times(schedule, request, wall_ms))
        if request.only:
            times = {at_ms: next_ms for at_ms, next_ms in times.items() if at_ms not in active}
        periods = tuple(merged(times.items()))
        command = StartBackfill(
            schedule.name, schedule.uid, request.token, periods, len(times), request.concurrency, bool(request.only)
        )
        check_fields(command)
        if request.dry_run:
            schedule = start_backfill(Draft(self._context.state), command)
        else:
            schedule = await self._proposer.propose(command)
            leader.wake()
        return schedule_info(self._context.state, schedule, times)

    async def stop_backfill(self, request: api.StopBackfill, caller: Caller) -> ScheduleInfo:
        schedule = await self._proposer.propose(StopBackfill(request.name))
        return schedule_info(self._context.state, schedule)


def backfill_times(schedule: Schedule, request: api.StartBackfill, wall_ms: int) -> dict[int, int]:
    """Map each past time that a request selects to the following time of the schedule. Raises Rejected."""
    if not set(request.only) <= {"failed", "missing"}:
        raise InvalidArgument("only: must be failed, missing or both")
    start_ms, _ = parse_period(request.start, schedule.timezone)
    _, stop_ms = parse_period(request.end, schedule.timezone)
    stop_ms = min(stop_ms, wall_ms)
    if schedule.next_at_ms and not schedule.paused:  # that time is about to get its regular run
        stop_ms = min(stop_ms, schedule.next_at_ms)
    times: dict[int, int] = {}
    for at_ms, next_ms in pairwise(fire_times(schedule.cron, schedule.timezone, start_ms - 1)):
        if at_ms >= stop_ms:
            break
        if len(times) == BACKFILL_TIMES_MAX:
            raise InvalidArgument(
                f"a backfill can cover at most {BACKFILL_TIMES_MAX:,} times; choose a shorter range"
            )
        times[at_ms] = next_ms
    if not times:
        raise InvalidArgument(f"schedule {schedule.name} has no past time from {request.start} to {request.end}")
    if not request.only:
        return times
    if min(times) < schedule.cron_since_ms:
        since = show_local(schedule.cron_since_ms, schedule.timezone)
        raise FailedPrecondition(
            f"only: the schedule was changed or recreated at {since}, so tiflow cannot tell which earlier times have "
            "run; retry the failed runs with `tiflow job retry`, or backfill the dates that you need without --only"
        )
    states = {at_ms: state_at(schedule, at_ms) for at_ms in times}
    unknown = [at_ms for at_ms in times if states[at_ms] == "unknown"]
    if unknown:
        raise FailedPrecondition(
            f"only: the outcomes of the runs up to {show_local(unknown[-1], schedule.timezone)} are no longer known; "
            "choose a later start, or run all times"
        )
    return {at_ms: next_ms for at_ms, next_ms in times.items() if states[at_ms] in request.only}


async def _times(schedule: Schedule, from_ms: int, count: int) -> list[int]:
    coming = fire_times(schedule.cron, schedule.timezone, from_ms - 1)
    # the search for a rare date takes milliseconds
    return await offload(lambda: list(islice(coming, min(count, TIMES_MAX))))
