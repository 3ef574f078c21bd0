"""The handlers that list and drain executors."""

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.master.context import Context
from tiflow.master.leader.leader import Leader
from tiflow.master.monitoring.activity import Activity
from tiflow.master.views.jobs import executor_info
from tiflow.master.views.placed import reserved_rooms
from tiflow.rpc import api
from tiflow.sched.apply.executors import find_executor
from tiflow.sched.state.commands import (
    DrainExecutor,
    JoinGang,
    UndrainExecutor,
)
from tiflow.security.principal import Caller
from tiflow.views.records import (
    ExecutorInfo,
)


class ExecutorService:
    def __init__(self, context: Context, activity: Activity) -> None:
        self._context = context
        self._proposer = context.proposer
        self._activity = activity

    async def list_executors(self, request: api.ListExecutors, caller: Caller) -> list[ExecutorInfo]:
        """Return all executors, ordered by name."""
        state = await self._context.read()
        leader = self._context.reading_leader
        failed = self._activity.failures(self._context.clocks.own.now_ms())
        if leader:
            sessions, now_ms = leader.sessions, self._proposer.now_ms()
            ages_ms, census = leader.leases.ages_ms(), leader.blobs.census
            reserved = reserved_rooms(state, leader.placer.reservations, caller.principal, now_ms)
        else:
            sessions, now_ms = {}, state.now_ms
            ages_ms, census, reserved = {}, None, {}
        return [
            replace(
                _with_blobs(executor_info(state, executor, sessions.get(executor.uid), now_ms), leader),
                lease_age_ms=ages_ms.get(executor.uid),
                failed_last_hour=failed[executor.uid],
                data_bytes=census.holder_bytes(executor.uid) if census and executor.uid in sessions else None,
                reservations=tuple(reserved.get(executor.uid, ())) if leader else None,
            )
            async for executor in in_slices(sorted(state.executors.values(), key=lambda executor: executor.name))
        ]

    async def join_gang(self, request: api.JoinGang, caller: Caller) -> tuple[str, int] | None:
        watchers = self._context.leader.watchers
        placement = self._context.own_placement(request.placement, caller)
        if placement is None:
            return None
        key = (placement.uid, placement.group)

        def address() -> tuple[str, int] | None:
            round = self._context.state.rounds.get(key)
            if round is None or round.attempt != placement.attempt or round.unready or round.is_broken:
                return None
            return round.host, round.port

        round = self._context.state.rounds.get(key)
        if round is not None and placement.id in round.unready:
            await self._proposer.propose(JoinGang(placement.id, request.port))
        await watchers.until(placement.uid, address, api.WAIT_MS_MAX / 1_000)
        return address()

    async def drain_executor(self, request: api.DrainExecutor, caller: Caller) -> ExecutorInfo:
        return await self._order(DrainExecutor(request.name, request.deadline_ms))

    async def undrain_executor(self, request: api.UndrainExecutor, caller: Caller) -> ExecutorInfo:
        return await self._order(UndrainExecutor(request.name))

    async def _order(self, command: DrainExecutor | UndrainExecutor) -> ExecutorInfo:
        """Apply a command to an executor. Return the current or most recent executor with that name."""
        leader = self._context.leader
        await self._proposer.propose(command)
        leader.wake()
        state = self._context.state
        executor = find_executor(state, command.name)
        info = executor_info(state, executor, leader.sessions.get(executor.uid), self._proposer.now_ms())
        return _with_blobs(info, leader)


def _with_blobs(info: ExecutorInfo, leader: Leader | None) -> ExecutorInfo:
    """An executor is drained only when its blobs are safe without it."""
    if leader is None or info.state not in ("draining", "drained"):
        return info
    blobs_left = leader.blobs.awaited_copies(info.uid)
    if not blobs_left:
        return info
    return replace(info, state="draining", blobs_left=blobs_left)
