"""Supplies the items for which the runs of schedules wait. The scheduler does everything else with its timers."""

import asyncio
from typing import NoReturn

import structlog

from tiflow.errors import Rejected, TiflowError, Unavailable
from tiflow.master.executors.term import Term
from tiflow.master.leader.item_reader import ItemReader
from tiflow.sched.actions.schedules.due_runs import supply_items, time_of_wanted_items
from tiflow.sched.actions.schedules.runs import Items
from tiflow.sched.machine import Applied
from tiflow.sched.state.schedules import Schedule
from tiflow.spec.failures import describe

READ_TIMEOUT_S = 30.0  #: after this time, the schedule records that its items cannot be read
PAUSE_S = 1.0  #: between two attempts to read or to log items

log = structlog.get_logger()


class ItemSupplier:
    """Reads items for each schedule that `wants_items`, during one term. A new leader starts over."""

    def __init__(self, term: Term, reader: ItemReader) -> None:
        self._term = term
        self._reader = reader
        self._reading: set[str] = set()  #: the names of the schedules
        self._wakeup = asyncio.Event()

    def follow(self, applied: Applied) -> None:
        if "schedules" not in applied.changes:
            return
        for name, old, new in applied.changes["schedules"]:
            if old is None or new is None or new.last_firing.at_ms == old.last_firing.at_ms:
                continue
            if new.last_firing.job_id:
                log.info("schedule_started", schedule=name, job=new.last_firing.job_id)
        if self._term.state.index.wanting_items:
            self._wakeup.set()

    async def run(self) -> NoReturn:
        while True:
            self._wakeup.clear()
            for name in self._term.state.index.wanting_items:
                if name not in self._reading:
                    self._reading.add(name)
                    self._term.spawn(self._supply(name))
            await self._wakeup.wait()

    async def _supply(self, name: str) -> None:
        give_up_s = asyncio.get_running_loop().time() + READ_TIMEOUT_S
        try:
            while not await self._try_to_supply(name, give_up_s):  # noqa: ASYNC110 - files must be polled
                await asyncio.sleep(PAUSE_S)
        finally:
            self._reading.discard(name)
            self._wakeup.set()  # the schedule may already want the items of its next run

    async def _try_to_supply(self, name: str, give_up_s: float) -> bool:
        """Give a schedule its items, or the error from reading them. Return False to try again."""
        schedule = self._term.state.schedules.get(name)
        if schedule is None or not schedule.wants_items:
            return True
        async with self._reader.permit(schedule.project):
            items = await self._read(schedule, give_up_s)
            # The items of a backfill go to a regular run if one is due, and a wrong clock must not decide that.
            if items is None or not self._term.clocks.is_trusted():
                return False
            try:
                await self._term.proposer.propose_internal(supply_items, name, schedule.token, items)
            except TiflowError as error:
                log.info("schedule_delayed", throttle=name, schedule=name, reason=str(error))
                return False
        return True

    async def _read(self, schedule: Schedule, give_up_s: float) -> Items | None:
        try:
            return await self._reader.read(schedule, time_of_wanted_items(self._term.state, schedule))
        except Unavailable as error:
            if asyncio.get_running_loop().time() < give_up_s:
                return None
            return Items(error=str(error))
        except Rejected as error:
            return Items(error=str(error))
        except Exception as bug:  # one user's file must not stop each leader in turn
            log.exception("schedule_items_failed", schedule=schedule.name)
            return Items(error=describe(bug))
