"""Moves workers to executors that have joined or were undrained, one at a time. See `sched.plan.rebalance`."""

import asyncio
from typing import NoReturn

import structlog

from tiflow.daemon.eventloop import next_round
from tiflow.framework.port import MOVED
from tiflow.master.leader.dispatch import Dispatcher
from tiflow.master.leader.placement import Placer
from tiflow.master.replica.proposer import Proposer
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.rebalance import members_per_executor, search_worker_to_move
from tiflow.sched.state.model import Placement
from tiflow.spec.model import Millis

ROUND_S = 1.0  #: minimum time between two moves
SETTLE_MS = 10_000  #: how long an executor must be available before workers move to it; it may crash again
WINDOW_MS = 3_600_000  #: how long workers keep moving to an executor after it has settled
STOP_ROUNDS_MAX = 60  #: how long the next move waits for a worker to stop

log = structlog.get_logger()


class Rebalancing:
    """Moves workers during one term."""

    def __init__(self, machine: Machine, proposer: Proposer, placer: Placer, dispatcher: Dispatcher) -> None:
        self._machine = machine
        self._proposer = proposer
        self._placer = placer
        self._dispatcher = dispatcher
        self._drained_at_ms: dict[str, Millis] = {}  #: by name: when the executor was last seen drained

    def note_undrain(self, name: str) -> None:
        """Record the drain now, because the last round may predate the drain or the move of the workers."""
        self._drained_at_ms[name] = self._proposer.wall_ms()

    async def run(self) -> NoReturn:
        """Move workers until canceled."""
        while True:
            await next_round(ROUND_S)
            try:
                placement = await self._find()
            except Exception:  # an uneven distribution must not end the term
                log.exception("rebalancing_failed", throttle="rebalancing")
                continue
            if placement is not None:
                await self._move(placement)

    async def _find(self) -> Placement | None:
        state = self._machine.state
        if not state.framework:
            return None
        arrivals = self._arrivals()
        if not arrivals:
            return None
        members, targets = members_per_executor(state), self._placer.targets()
        for uid in list(state.framework):
            job = state.job_of(uid)
            if job:
                for found in search_worker_to_move(state, job, targets, arrivals, members):
                    if found is not None:
                        return found
                    await asyncio.sleep(0)
            await asyncio.sleep(0)
        return None

    def _arrivals(self) -> dict[str, Millis]:
        state, wall_ms = self._machine.state, self._proposer.wall_ms()
        drained = self._drained_at_ms | dict.fromkeys(state.drains, wall_ms)
        self._drained_at_ms = {name: at_ms for name, at_ms in drained.items() if name in state.names}
        since = {
            uid: max(state.executors[uid].registered_at_ms, drained.get(name, 0)) for name, uid in state.names.items()
        }
        return {uid: at_ms for uid, at_ms in since.items() if 0 <= wall_ms - at_ms - SETTLE_MS < WINDOW_MS}

    async def _move(self, placement: Placement) -> None:
        log.info("worker_moved", job=placement.job_id, worker=placement.group)
        self._dispatcher.restart([placement], MOVED)
        for _ in range(STOP_ROUNDS_MAX):
            if placement.id not in self._machine.state.placements:
                return
            await asyncio.sleep(ROUND_S)
