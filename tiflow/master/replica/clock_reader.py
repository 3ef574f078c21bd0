"""Reads the masters' clocks for `tiflow.sched.actions.recovery.outages`, which explains how outages are counted."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import NoReturn

import structlog

from tiflow.daemon.eventloop import next_round
from tiflow.errors import TiflowError
from tiflow.master.replica.clock_skew import Clocks
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import Proposer
from tiflow.sched.actions.recovery import outages
from tiflow.sched.actions.recovery.outages import Gap

#: How long a new leader waits for the clocks of a majority. These masters have just elected it, so they will answer.
MAJORITY_S_MAX = 10.0
#: How long a new leader waits for further clocks if the majority disagrees. Executors' leases outlast this wait.
AGREEMENT_S_MAX = 1.0
RETRY_PAUSE_S = 0.05
CHECK_S = 1.0

log = structlog.get_logger()


class ClockReader:
    """Measures the time between leaders. In each term, call `measure_gap`, `begin_term` and `run`, in order."""

    def __init__(self, machine: ReplicaMachine, proposer: Proposer, clocks: Clocks) -> None:
        self._machine = machine
        self._proposer = proposer
        self._clocks = clocks
        clocks.before_resigning = self._record_clocks

    async def measure_gap(self) -> Gap:
        """Return the time since the newest log entry. After an ordinary election, this asks no other master."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        if not self._clocks.is_confirmed():
            await self._clocks.read_others()
        if not self._machine.state.revision:
            return Gap()
        while True:
            state = self._machine.state
            readings = self._clocks.readings(state.clock.now_ms)
            gap = outages.measure_gap(state, readings)
            if gap.dispute is None:
                return gap
            has_majority = len(readings.offsets) >= readings.majority
            if loop.time() - began_s >= (AGREEMENT_S_MAX if has_majority else MAJORITY_S_MAX):
                remedy = "synchronize the masters' clocks with NTP, or start the missing master"
                log.warning("outage_length_disputed", counted_ms=gap.confirmed_ms, remedy=remedy)
                return gap
            await asyncio.sleep(RETRY_PAUSE_S)
            await self._clocks.read_others()

    def begin_term(self, gap: Gap) -> None:
        """Queue the action that records the time without a leader. No later action can overtake it."""
        log.info("time_gap_counted", since_last_entry_ms=gap.confirmed_ms)
        readings = self._clocks.readings(self._proposer.now_ms())
        self._proposer.enqueue(partial(outages.begin_term, gap=gap, readings=readings))
        _log_decision(outages.uncounted_ms_of(self._machine.state, readings))

    async def run(self) -> NoReturn:
        """Record each clock that is set during the term, so that the next leader does not take that for an outage."""
        while True:
            await next_round(CHECK_S)
            await self._record_clocks()

    async def _record_clocks(self) -> None:
        state, readings = self._machine.state, self._clocks.readings(self._proposer.now_ms())
        if not state.revision or not outages.needs_record(state, readings):  # the first entry must set the format
            return
        _log_decision(outages.uncounted_ms_of(state, readings))
        with suppress(TiflowError):  # the next round tries again
            await self._proposer.propose_internal(outages.record_clocks, readings)


def _log_decision(uncounted_ms: int | None) -> None:
    if uncounted_ms is not None:
        log.info("outage_length_confirmed", added_ms=uncounted_ms)
