"""Decides which schedules are due, and starts their runs."""

import asyncio
from collections.abc import Collection
from contextlib import AsyncExitStack, suppress

import structlog
from msgspec.structs import replace

from tiflow.errors import InvalidArgument, Rejected, TiflowError, Unavailable
from tiflow.master.leader.items import ItemReader
from tiflow.master.leader.term import Term
from tiflow.master.replica.proposer import is_expensive
from tiflow.sched.apply.schedules import first_unhandled, next_backfill_ms
from tiflow.sched.state.commands import FireSchedule, RewindSchedule
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Schedule
from tiflow.spec.cron import fire_times, iso_local, last_fire_ms, next_fire_ms, run_id
from tiflow.spec.failures import describe
from tiflow.spec.model import ERROR_CHARS_MAX, JobSpec, Millis

STEP_MS = 1_000  #: a wall clock that loses more than this against log time was set back
UNTRUSTED_WAIT_MS = 100
READ_ITEMS_TIMEOUT_S = 30.0  #: time after which reading the items of a scheduled run fails, in seconds
READ_ITEMS_PAUSE_S = 1.0
MISSED_AFTER_MS = 60_000  #: a run that is late by more than this was missed; an election takes less time
FIRES_MAX = 100  #: maximum number of schedules that fire in one log entry

log = structlog.get_logger()


class ScheduleRunner:
    """Fires schedules during one term, as long as the leader trusts its clock."""

    def __init__(self, term: Term, items: ItemReader) -> None:
        self._term = term
        self._machine = term.machine
        self._proposer = term.proposer
        self._items = items
        self._reading: set[str] = set()  #: names of due schedules whose items are being read
        self._lead_ms = float("inf")  #: wall clock minus log time; the value under an earlier leader is unknown

    def next_in_ms(self) -> Millis | None:
        """Return the time until `fire_due` should be called again; None: there is no schedule."""
        wait_ms = next_fire_in_ms(self._machine.state, self._proposer.wall_ms(), self._reading)
        if wait_ms == 0 and not self._term.clocks.is_trusted():
            return UNTRUSTED_WAIT_MS
        return wait_ms

    async def fire_due(self) -> None:
        """Fire due schedules in one log entry, except those whose items must be read, or checked in a thread."""
        if not self._machine.state.schedules or not self._term.clocks.is_trusted():
            return
        lead_ms = self._proposer.wall_ms() - self._proposer.now_ms()
        if lead_ms < self._lead_ms - STEP_MS:
            self._term.spawn(self._rewind_all())
        self._lead_ms = lead_ms
        state, ready = self._machine.state, []
        commands = due_fires(state, self._proposer.wall_ms(), self._reading)
        busy = self._reading | {command.name for command in commands}
        commands += due_backfills(state, self._proposer.now_ms(), busy)
        for command in commands:
            spec = state.schedules[command.name].spec
            if command.job_id and (any(group.items_from for group in spec.groups) or is_expensive(spec)):
                self._reading.add(command.name)
                self._term.spawn(self._read_and_fire(command, spec))
            else:
                ready.append(self._fire(command))
        await asyncio.gather(*ready)

    async def _fire(self, command: FireSchedule) -> None:
        job = await self._proposer.propose_internal(command)
        if job is not None:
            log.info("schedule_started", schedule=command.name, job=job.id)
        if job is not None and command.backfill:
            self._term.wake()  # there may be room for the next run

    async def _read_and_fire(self, command: FireSchedule, spec: JobSpec) -> None:
        """Read the items of a schedule and fire it. After READ_ITEMS_TIMEOUT_S the schedule records the error
        instead. A new leader starts over."""
        give_up_s = asyncio.get_running_loop().time() + READ_ITEMS_TIMEOUT_S
        try:
            while not await self._try_to_fire(command, spec, give_up_s):  # noqa: ASYNC110 - files must be polled
                await asyncio.sleep(READ_ITEMS_PAUSE_S)
        except TiflowError as error:
            log.info("schedule_delayed", schedule=command.name, reason=str(error))
        finally:
            self._reading.discard(command.name)
            self._term.wake()

    async def _try_to_fire(self, command: FireSchedule, spec: JobSpec, give_up_s: float) -> bool:
        """Fire a schedule with its items, or with the error from reading them. Return False to try again."""
        async with AsyncExitStack() as stack:
            try:
                command = replace(command, items=await stack.enter_async_context(self._items.read(spec)))
            except (Unavailable, Rejected) as error:
                if isinstance(error, Unavailable) and asyncio.get_running_loop().time() < give_up_s:
                    return False
                command = replace(command, failure=str(error)[:ERROR_CHARS_MAX])
            except Exception as bug:  # one user's file must not crash each leader in turn
                log.exception("schedule_items_failed", schedule=command.name)
                command = replace(command, failure=describe(bug)[:ERROR_CHARS_MAX])
            await self._fire(command)
        return True

    async def _rewind_all(self) -> None:
        """Rewind the schedules that were moved into the future by a clock that was ahead."""
        try:
            for schedule in list(self._machine.state.schedules.values()):
                command = rewind(schedule, self._proposer.wall_ms())
                if command is not None and await self._proposer.propose_internal(command):
                    log.warning("schedule_rewound", schedule=schedule.name, reason="a clock was ahead")
                    self._term.wake()
                await asyncio.sleep(0)
        except TiflowError:
            self._lead_ms = float("inf")  # try again


def due_fires(state: State, wall_ms: Millis, exclude: Collection[str] = ()) -> list[FireSchedule]:
    """Return the commands for schedules that are due by the leader's wall clock, except those in `exclude`. This
    function is pure."""
    due: list[FireSchedule] = []
    for at_ms, name in state.fires:
        if at_ms > wall_ms or len(due) == FIRES_MAX:
            break
        if name not in exclude:
            due.append(_fire_command(state.schedules[name], wall_ms))
    return due


def due_backfills(state: State, now_ms: Millis, exclude: Collection[str] = ()) -> list[FireSchedule]:
    """Return a command for each backfill that can start its next run. `now_ms` is log time."""
    due = []
    for name in sorted(state.backfills.difference(exclude)):
        schedule = state.schedules[name]
        assert schedule.backfill is not None
        at_ms = next_backfill_ms(state, schedule)
        if at_ms is None or now_ms < schedule.backfill.retry_at_ms:
            continue
        command = FireSchedule(
            name, schedule.uid, at_ms, at_ms, run_id(name, at_ms), 0, backfill=schedule.backfill.uid
        )
        due.append(_with_times(command, schedule, at_ms))
        if len(due) == FIRES_MAX:
            break
    return due


def rewind(schedule: Schedule, wall_ms: Millis) -> RewindSchedule | None:
    """Return the command that rewinds a schedule if it has skipped future times, or None otherwise."""
    if schedule.paused or schedule.next_at_ms <= wall_ms or not schedule.handled_ms:
        return None
    try:
        next_ms = first_unhandled(schedule, next_fire_ms(schedule.cron, schedule.timezone, wall_ms))
    except InvalidArgument:  # see `_with_times`
        return None
    if next_ms < schedule.next_at_ms:
        return RewindSchedule(schedule.name, schedule.next_at_ms, next_ms)
    return None


def next_fire_in_ms(state: State, wall_ms: Millis, exclude: Collection[str] = ()) -> Millis | None:
    """Return the time until the next schedule fires; None if there is none. See `due_fires` for `exclude`."""
    return next((max(0, at_ms - wall_ms) for at_ms, name in state.fires if name not in exclude), None)


def _fire_command(schedule: Schedule, wall_ms: Millis) -> FireSchedule:
    due_ms = at_ms = schedule.next_at_ms
    from_ms, job_id = at_ms, run_id(schedule.name, at_ms)
    with suppress(InvalidArgument):  # `_with_times` reports it
        if wall_ms - due_ms > MISSED_AFTER_MS and schedule.missed == "run-once":
            from_ms = at_ms = max(due_ms, last_fire_ms(schedule.cron, schedule.timezone, wall_ms) or 0)
            job_id = run_id(schedule.name, at_ms)
        elif wall_ms - due_ms > MISSED_AFTER_MS:
            from_ms, job_id = wall_ms - MISSED_AFTER_MS, ""
    return _with_times(FireSchedule(schedule.name, schedule.uid, due_ms, at_ms, job_id, 0), schedule, from_ms)


def _with_times(command: FireSchedule, schedule: Schedule, after_ms: Millis) -> FireSchedule:
    """Add the local time of the run, and the first time of the schedule after `after_ms`."""
    try:
        next_ms = next(fire_times(schedule.cron, schedule.timezone, after_ms), 0)
        return replace(command, next_at_ms=next_ms, local_time=iso_local(command.at_ms, schedule.timezone))
    except InvalidArgument as error:  # this master does not know the time zone
        return replace(command, failure=str(error))
