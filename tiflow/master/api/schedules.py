"""The handlers of the requests about schedules. The leader fires them in `master.leader.schedules`."""

from contextlib import AsyncExitStack
from itertools import islice

from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.master.api.jobs import JobService
from tiflow.master.context import Context
from tiflow.master.replica.retry_defaults import with_retry_policy
from tiflow.master.views.schedules import orphaned_runs, schedule_info
from tiflow.rpc import api
from tiflow.sched.apply.schedules import find_schedule, put_schedule
from tiflow.sched.state.commands import (
    DeleteSchedule,
    PauseSchedule,
    PutSchedule,
    TriggerSchedule,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Schedule
from tiflow.security.principal import Caller
from tiflow.spec.cron import fire_times, next_fire_ms, normalize, run_id
from tiflow.views.records import (
    JobInfo,
    ScheduleInfo,
)

TIMES_MAX, DRY_RUN_TIMES = 100, 5


class ScheduleService:
    def __init__(self, context: Context, jobs: JobService) -> None:
        self._context = context
        self._proposer = context.proposer
        self._jobs = jobs

    async def create_schedule(self, request: api.CreateSchedule, caller: Caller) -> ScheduleInfo:
        leader = self._context.leader
        cron = normalize(request.cron)
        command = PutSchedule(
            request.name,
            replace(
                with_retry_policy(request.spec, self._context.retry), id=request.name
            ),  # each run gets its own id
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

    async def list_schedules(self, request: api.ListSchedules, caller: Caller) -> list[ScheduleInfo]:
        """Return all schedules, ordered by name."""
        state = await self._context.read()
        own = (one for _, one in sorted(state.schedules.items()) if caller.principal.sees(one.spec.project))
        return [schedule_info(state, one) async for one in in_slices(own)]

    async def pause_schedule(self, request: api.PauseSchedule, caller: Caller) -> ScheduleInfo:
        return await self._set_paused(request.name, paused=True)

    async def resume_schedule(self, request: api.ResumeSchedule, caller: Caller) -> ScheduleInfo:
        """Resume a schedule. Its next run is the first one after now."""
        return await self._set_paused(request.name, paused=False)

    async def _set_paused(self, name: str, *, paused: bool) -> ScheduleInfo:
        leader = self._context.leader
        schedule = find_schedule(self._context.state, name)
        next_ms = 0 if paused else next_fire_ms(schedule.cron, schedule.timezone, self._proposer.wall_ms())
        schedule = await self._proposer.propose(PauseSchedule(name, paused, next_ms))
        leader.wake()
        return schedule_info(self._context.state, schedule)

    async def delete_schedule(self, request: api.DeleteSchedule, caller: Caller) -> None:
        await self._proposer.propose(DeleteSchedule(request.name))

    async def trigger_schedule(self, request: api.TriggerSchedule, caller: Caller) -> JobInfo:
        leader, name = self._context.leader, request.name
        spec = find_schedule(self._context.state, name).spec
        async with AsyncExitStack() as stack:
            try:
                items = await stack.enter_async_context(leader.items.read(spec))
            except Unavailable as error:
                raise FailedPrecondition(f"schedule {name}: its items cannot be read: {error}") from None
            job_id = run_id(name, request.token_at_ms)
            token_at_ms = self._proposer.log_time_ms(request.token_at_ms)
            command = TriggerSchedule(name, job_id, request.token, token_at_ms, items, caller.name)
            job = await self._proposer.propose(command)
        leader.wake()
        return await self._jobs.submitted_info(job)


async def _times(schedule: Schedule, from_ms: int, count: int) -> list[int]:
    coming = fire_times(schedule.cron, schedule.timezone, from_ms - 1)
    # the search for a rare date takes milliseconds
    return await offload(lambda: list(islice(coming, min(count, TIMES_MAX))))
