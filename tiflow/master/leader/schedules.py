"""Fires the schedules that are due. `schedules` decides which these are."""

import asyncio
from contextlib import AsyncExitStack

import structlog
from msgspec.structs import replace

from tiflow.errors import Rejected, TiflowError, Unavailable
from tiflow.master.leader.items import ItemReader
from tiflow.master.leader.term import Term
from tiflow.master.replica.proposer import is_expensive
from tiflow.master.views.schedules import due_fires, next_fire_in_ms, rewind
from tiflow.sched.query.project_share import check_share_without_caller
from tiflow.sched.state.commands import FireSchedule
from tiflow.spec.failures import describe
from tiflow.spec.model import ERROR_CHARS_MAX, JobSpec, Millis

STEP_MS = 1_000  #: a wall clock that loses more than this against log time was set back
UNTRUSTED_WAIT_MS = 100
READ_ITEMS_TIMEOUT_S = 30.0  #: time after which reading the items of a scheduled run fails, in seconds
READ_ITEMS_PAUSE_S = 1.0

log = structlog.get_logger()


class ScheduleRunner:
    """Fires schedules during one term, as long as the leader trusts its clock."""

    def __init__(self, term: Term, items: ItemReader) -> None:
        self._term = term
        self._machine = term.machine
        self._proposer = term.proposer
        self._items = items
        self._project_share = term.config.security.project_share
        self._reading: set[str] = set()  #: names of due schedules whose items are being read
        self._lead_ms = float("inf")  #: wall clock minus log time; that of an earlier leader may have been anything

    def next_in_ms(self) -> Millis | None:
        """Return the time until `fire_due` should be called again; None: there is no schedule."""
        wait_ms = next_fire_in_ms(self._machine.state, self._proposer.wall_ms(), self._reading)
        return UNTRUSTED_WAIT_MS if wait_ms == 0 and not self._term.clocks.is_trusted() else wait_ms

    async def fire_due(self) -> None:
        """Fire due schedules in one log entry, except those whose items must be read, or checked in a thread."""
        if not self._machine.state.schedules or not self._term.clocks.is_trusted():
            return
        lead_ms = self._proposer.wall_ms() - self._proposer.now_ms()
        if lead_ms < self._lead_ms - STEP_MS:
            self._term.spawn(self._rewind_all())
        self._lead_ms = lead_ms
        state, ready = self._machine.state, []
        for command in due_fires(state, self._proposer.wall_ms(), self._reading):
            spec = state.schedules[command.name].spec
            if command.job_id and (any(group.items_from for group in spec.groups) or is_expensive(spec)):
                self._reading.add(command.name)
                self._term.spawn(self._read_and_fire(command, spec))
            else:
                ready.append(self._fire(command))
        await asyncio.gather(*ready)

    async def _fire(self, command: FireSchedule) -> None:
        state = self._machine.state
        if command.job_id and (schedule := state.schedules.get(command.name)):
            try:
                check_share_without_caller(state, schedule.spec.project, self._project_share, is_job=True)
            except Rejected as error:
                command = replace(command, items={}, failure=str(error))
        job = await self._proposer.propose_internal(command)
        if job is not None:
            log.info("schedule_started", schedule=command.name, job=job.id)

    async def _read_and_fire(self, command: FireSchedule, spec: JobSpec) -> None:
        """Read the items of a schedule and fire it. After READ_ITEMS_TIMEOUT_S the schedule records the error
        instead. A new leader starts over."""
        give_up_s = asyncio.get_running_loop().time() + READ_ITEMS_TIMEOUT_S
        try:
            while not await self._try_to_fire(command, spec, give_up_s):  # noqa: ASYNC110 - no event tells of files
                await asyncio.sleep(READ_ITEMS_PAUSE_S)
        except TiflowError as error:
            log.info("schedule_delayed", schedule=command.name, reason=str(error))
        finally:
            self._reading.discard(command.name)
            self._term.wake()

    async def _try_to_fire(self, command: FireSchedule, spec: JobSpec, give_up_s: float) -> bool:
        """Fire a schedule with its items, or with the reason why it has none. Return False to try again."""
        async with AsyncExitStack() as stack:
            try:
                command = replace(command, items=await stack.enter_async_context(self._items.read(spec)))
            except (Unavailable, Rejected) as error:
                if isinstance(error, Unavailable) and asyncio.get_running_loop().time() < give_up_s:
                    return False
                command = replace(command, failure=str(error)[:ERROR_CHARS_MAX])
            except Exception as bug:  # the file of one user must not stop each leader in turn
                log.exception("schedule_items_failed", schedule=command.name)
                command = replace(command, failure=describe(bug)[:ERROR_CHARS_MAX])
            await self._fire(command)
        return True

    async def _rewind_all(self) -> None:
        """Continue the schedules that a clock which was ahead has moved into the future."""
        try:
            for schedule in list(self._machine.state.schedules.values()):
                command = rewind(schedule, self._proposer.wall_ms())
                if command is not None and await self._proposer.propose_internal(command):
                    log.warning("schedule_rewound", schedule=schedule.name, reason="a clock was ahead")
                    self._term.wake()
                await asyncio.sleep(0)
        except TiflowError:
            self._lead_ms = float("inf")  # try again
