"""Releases deferred jobs when they are due and will soon be able to run."""

import asyncio
from contextlib import aclosing
from time import thread_time
from typing import NoReturn

import structlog

from tiflow.daemon.eventloop import Wakeup
from tiflow.daemon.pacing import in_slices
from tiflow.errors import Internal, NoSpace
from tiflow.master.leader.term import Term
from tiflow.sched.plan.release import RELEASE_MAX, Cursors, releases
from tiflow.sched.state.commands import ReleaseJobs

CHECK_S = 0.5  #: longest time between two checks; the wall clock may be corrected meanwhile
IDLE_S = 60.0  #: the longest time without deferred jobs; each round of the scheduling loop calls `wake`
#: A search that finds nothing is followed by a pause of this many times its duration. It visits each lane that is
#: due, and there may be thousands.
PAUSE_FACTOR, PAUSE_S_MIN, PAUSE_S_MAX = 9, 0.005, 1.0

log = structlog.get_logger()


class Releaser:
    """Runs beside the scheduling loop, so that a long search does not delay placement."""

    def __init__(self, term: Term) -> None:
        self._term = term
        self._wakeup = Wakeup()
        self._cursors: Cursors = {}
        self._searched_ms = 0  #: the time of the last search; 0: the clock was not trusted

    def wake(self) -> None:
        """Check again, because jobs may have been deferred or have started."""
        if self._term.machine.state.deferred:
            self._wakeup.set()

    async def run(self) -> NoReturn:
        while True:
            while not self._term.machine.state.deferred:
                await self._wakeup.wait(IDLE_S)
            began_s = thread_time()
            cursors = self._cursors.copy()
            if await self._search():
                continue
            pause_s = PAUSE_FACTOR * (thread_time() - began_s)
            await asyncio.sleep(min(max(pause_s, PAUSE_S_MIN), PAUSE_S_MAX))
            if self._cursors.items() <= cursors.items():  # otherwise some keys still wait for their turn
                await self._wakeup.wait(self._wait_s())

    async def _search(self) -> bool:
        """Give each lane one turn, so that a busy lane cannot delay the others. Return whether any job was found."""
        state = self._term.machine.state
        # no delay ends while the other masters disagree with this master's clock
        self._searched_ms = self._term.proposer.wall_ms() if self._term.clocks.is_trusted() else 0
        search = releases(state, self._term.proposer.now_ms(), self._searched_ms, self._cursors)
        uids, has_found = [], False
        async with aclosing(in_slices(search)) as found:
            async for uid in found:
                if uid:
                    uids.append(uid)
                    has_found = True
                if len(uids) == RELEASE_MAX:
                    await self._release(tuple(uids))
                    uids.clear()
        if uids:
            await self._release(tuple(uids))
        return has_found

    async def _release(self, uids: tuple[int, ...]) -> None:
        try:
            await self._term.proposer.propose_internal(ReleaseJobs(uids))
        except (Internal, NoSpace) as error:
            log.warning("jobs_not_released", throttle="jobs_not_released", reason=str(error))
            await asyncio.sleep(CHECK_S)
        self._term.wake()

    def _wait_s(self) -> float:
        # a job that has become due during the pause must not be overlooked
        due_ms = self._term.machine.state.deferred.next_due_ms(self._searched_ms)
        if due_ms is None or not self._searched_ms:
            return CHECK_S
        return min(max(0, due_ms - self._term.proposer.wall_ms()) / 1_000, CHECK_S)
