"""The leader's main loop.

The loop is level-triggered: it reads the state, proposes the commands that are due, and dispatches the tasks whose
placement was committed. A lost wake-up only causes a delay.
"""

import asyncio
from typing import NoReturn

import structlog
from msgspec.structs import replace

from tiflow.config.master import MasterConfig
from tiflow.daemon.eventloop import until_round_s
from tiflow.errors import (
    Internal,
    NoSpace,
)
from tiflow.master.leader.dispatch import Dispatcher
from tiflow.master.leader.executors.executor_leases import ExecutorLeases
from tiflow.master.leader.placement import Placer
from tiflow.master.leader.pool_leases import PoolLeases
from tiflow.master.leader.releaser import Releaser
from tiflow.master.leader.schedules import ScheduleRunner
from tiflow.master.leader.term import Term
from tiflow.sched.apply.admission import BOUNDS
from tiflow.sched.plan.deadlocks import deadlock_victim
from tiflow.sched.plan.duties import due, due_sweep, due_timers, due_wakes, next_due_ms
from tiflow.sched.state.bounds import Bounds
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    CloseGroups,
    ExpireExecutor,
    ExpireJob,
    MarkState,
    SetBounds,
)
from tiflow.sched.state.commit import State

WAIT_MIN_S = 0.005
NO_SPACE_PAUSE_S = 1.0
WAKE_EVERY_S = 0.5  #: how often the jobs that wait for room are checked, in seconds
LIMITS_EVERY_S = 2.0  #: interval at which limits are checked for idle keys and for deadlocks, in seconds
MARK_EVERY_S = 10.0  #: interval between marks at which masters compare their states, in seconds

log = structlog.get_logger()


class SchedulingLoop:
    def __init__(
        self,
        term: Term,
        leases: ExecutorLeases,
        pool_leases: PoolLeases,
        schedules: ScheduleRunner,
        placer: Placer,
        dispatcher: Dispatcher,
        releaser: Releaser,
    ) -> None:
        self._term = term
        self._machine = term.machine
        self._proposer = term.proposer
        self._leases = leases
        self._pool_leases = pool_leases
        self._schedules = schedules
        self._placer = placer
        self._dispatcher = dispatcher
        self._releaser = releaser
        self._mark_s = asyncio.get_running_loop().time() + MARK_EVERY_S
        self._wake_s = 0.0
        self._limits_s = 0.0
        self._bounds = bounds_of(term.config)

    async def run(self) -> NoReturn:
        """Run the loop, and retry if the disk is full. Leases are still renewed in the meantime."""
        while True:
            try:
                await self._schedule()
            except NoSpace as error:
                log.warning("scheduling_paused", reason=str(error))
                await self._placer.revoke()  # cancel and drain still work
                self._dispatcher.send_ended_jobs()
                self._dispatcher.send_access()
                await asyncio.sleep(NO_SPACE_PAUSE_S)

    async def _schedule(self) -> NoReturn:
        loop = asyncio.get_running_loop()
        while True:
            progress = self._leases.hold.progress(self._machine.state, loop.time())
            if progress:
                await self._proposer.propose_internal(progress)
            state = self._machine.state
            now_ms = self._proposer.now_ms()
            duties = due(state, self._leases.expired(), now_ms, self._pool_leases.expired(state))
            expired = [command for command in duties if isinstance(command, ExpireJob)]
            if expired:
                await asyncio.gather(*map(self._try_duty, expired))  # they share a log entry
            for command in duties[len(expired) :]:
                await self._try_duty(command)
            await self._schedules.fire_due()
            if (
                state.steps.timers
                and self._term.clocks.is_trusted()
                and (timers := due_timers(state, self._proposer.wall_ms()))
            ):
                await self._proposer.propose_internal(timers)
            await self._set_bounds(state)
            await self._wake_jobs(loop.time())
            await self._tend_limits(loop.time())
            await self._mark_state(loop.time())
            self._dispatcher.send_ended_jobs()
            self._dispatcher.send_access()
            self._dispatcher.send_superseded()
            self._placer.times.prune(state)
            self._releaser.wake()
            has_rebound = await self._placer.rebind()
            if await self._placer.place(now_ms) or has_rebound:
                await asyncio.sleep(0)
            else:
                await self._wait_for_work(loop)

    async def _set_bounds(self, state: State) -> None:
        """Apply the bounds of this release and of this leader's settings once the upgrade is finalized."""
        if state.bounds != self._bounds and state.format == FORMAT:
            await self._proposer.propose_internal(SetBounds(self._bounds))
            log.info("bounds_set", bounds=self._bounds)

    async def _wake_jobs(self, now_s: float) -> None:
        if self._machine.state.in_need and now_s >= self._wake_s:
            self._wake_s = now_s + WAKE_EVERY_S
            if command := due_wakes(self._machine.state):
                await self._proposer.propose_internal(command)

    async def _tend_limits(self, now_s: float) -> None:
        if not self._machine.state.limits or now_s < self._limits_s:
            return
        self._limits_s = now_s + LIMITS_EVERY_S
        if failure := deadlock_victim(self._machine.state):
            await self._propose_duty(failure)
            self._limits_s = now_s  # there may be further deadlocks
        sweep = due_sweep(self._machine.state, self._proposer.now_ms())
        if sweep is not None and await self._proposer.propose_internal(sweep):
            self._limits_s = now_s

    async def _mark_state(self, now_s: float) -> None:
        """Mark the log so that the masters compare their states, if anything has changed."""
        marks, revision = self._machine.state.marks, self._machine.state.revision
        if (
            len(self._term.config.raft.peers) > 1
            and now_s >= self._mark_s
            and (not marks or marks[-1].revision < revision)
        ):
            self._mark_s = now_s + MARK_EVERY_S
            await self._proposer.propose_internal(MarkState())

    async def _wait_for_work(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wait until woken, or until the next lease, retry, deadline or schedule is due."""
        waits = [until_round_s(1.0)]
        leases_s = (self._leases.table.next_s(), self._pool_leases.next_s())
        waits += [lease_s - loop.time() for lease_s in leases_s if lease_s is not None]
        now_ms = self._proposer.now_ms()
        times_ms = (next_due_ms(self._machine.state, now_ms), self._placer.next_start_ms())
        waits += [(at_ms - now_ms) / 1_000 for at_ms in times_ms if at_ms is not None]
        fire_ms = self._schedules.next_in_ms()
        if fire_ms is not None:
            waits.append(fire_ms / 1_000)
        if (timers := self._machine.state.steps.timers) and self._term.clocks.is_trusted():
            waits.append((timers[0][0] - self._proposer.wall_ms()) / 1_000)
        if self._machine.state.orphans or any(self._machine.state.deadlines.between((), (now_ms + 1,))):
            waits.append(0.0)
        delay_ms = restore_delay_ms(self._machine.state, self._leases, now_ms)
        if delay_ms > 0:
            waits.append(delay_ms / 1_000)
        await self._term.wakeup.wait(max(min(waits), WAIT_MIN_S))

    async def _try_duty(self, command: object) -> None:
        try:
            await self._propose_duty(command)
        except Internal as error:  # the next round retries it; continue with the others
            log.error("command_failed", command=command, reason=str(error))

    async def _propose_duty(self, command: object) -> None:
        if isinstance(command, ExpireExecutor):
            await self._leases.expire(command)
        elif isinstance(command, CloseGroups):
            if await self._proposer.propose_internal(command):
                log.info("job_failed", uid=command.uid, reason=command.failure)
        elif isinstance(command, ExpireJob):
            if reason := await self._proposer.propose_internal(command):
                log.info("job_failed", uid=command.uid, reason=reason)
        elif isinstance(command, CancelJob):
            await self._proposer.propose_internal(command)
        else:
            raise AssertionError(f"unknown duty {command!r}")


def bounds_of(config: MasterConfig) -> Bounds:
    memory_bytes = config.metadata.memory_max.bytes
    return replace(
        BOUNDS,
        memory_bytes_max=memory_bytes,
        project_memory_bytes=int(memory_bytes * config.security.project_share),
        project_data_bytes=config.data.quota.bytes,
    )


def restore_delay_ms(state: State, leases: ExecutorLeases, now_ms: int) -> int:
    """Return how long placement must still wait after a restore. An unknown number of executors of the lost cluster
    may still run the restored jobs, until their leases have ended."""
    if not state.restored_from:
        return 0
    return state.restored_at_ms + int(leases.table.duration_s_max * 1_000) - now_ms
