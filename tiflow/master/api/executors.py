"""The handlers that list and drain executors, and that answer executors about their leases."""

from functools import cache, partial

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.errors import PermissionDenied, Unavailable
from tiflow.master.context import Context
from tiflow.master.leader.leader import Leader
from tiflow.master.monitoring.activity import Activity
from tiflow.master.views.executors import executor_info
from tiflow.master.views.placed import drain_outcome, placed_tasks, reserved_rooms
from tiflow.rpc.api.executors import (
    DrainExecutor,
    GetTrial,
    JoinGang,
    ListExecutors,
    PreviewDrain,
    RefuseLease,
    UndrainExecutor,
)
from tiflow.rpc.api.request import WAIT_MS_MAX
from tiflow.sched.actions import executors, gangs
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.security.principal import EXECUTOR, Caller
from tiflow.spec.model import DEFAULT_PROJECT, TIMEOUT_MS_MAX
from tiflow.spec.names import shown
from tiflow.spec.rules import Between
from tiflow.views.attempts import DrainPreview
from tiflow.views.records import ExecutorInfo

SILENT_BEATS = 4  #: see `ExecutorInfo.silent`. Health checks read it, so one late heartbeat must not count


class ExecutorService:
    def __init__(self, context: Context, activity: Activity) -> None:
        self._context = context
        self._proposer = context.proposer
        self._activity = activity

    async def list_executors(self, request: ListExecutors, caller: Caller) -> list[ExecutorInfo]:
        """Return all executors, ordered by name."""
        state = await self._context.read()
        leader = self._context.reading_leader
        failed = self._activity.failures(self._context.clocks.own.now_ms())
        if leader:
            sessions, now_ms = leader.sessions, self._proposer.now_ms()
            ages_ms, census = leader.leases.ages_ms(), leader.blobs.census
            silent_ms = SILENT_BEATS * (1_000 * leader.leases.keepalive_s + leader.leases.stretch_ms)
            reserved = reserved_rooms(
                state, leader.conditions.reservations, caller.principal, self._proposer.wall_ms()
            )
        else:
            sessions, now_ms = {}, state.clock.now_ms
            ages_ms, silent_ms, census, reserved = {}, 0, None, {}
        return [
            replace(
                _with_blobs(
                    executor_info(state, executor, sessions.get(executor.uid), now_ms, caller.principal), leader
                ),
                lease_age_ms=ages_ms.get(executor.uid),
                silent=ages_ms.get(executor.uid, 0) > silent_ms,
                failed_last_hour=failed[executor.uid],
                data_bytes=census.holder_bytes(executor.uid) if census and executor.uid in sessions else None,
                reservations=tuple(reserved.get(executor.uid, ())) if leader else None,
            )
            async for executor in in_slices(sorted(state.executors.values(), key=lambda executor: executor.name))
        ]

    async def join_gang(self, request: JoinGang, caller: Caller) -> tuple[str, int] | None:
        context = self._context
        watchers = context.leader.watchers
        member = context.own_call(request.fence, caller)
        if member is None or member.lease is None:
            return None
        owner = member.owner

        def address() -> tuple[str, int] | None:
            progress = context.state.maps.get(owner)
            if progress is None or progress.gang is None or call_with_fence(context.state, request.fence) is None:
                return None
            if progress.gang.unready or progress.gang.breaker is not None:
                return None
            return progress.gang.host, progress.gang.port

        if not member.lease.is_ready:
            await self._proposer.propose(gangs.join, member.uid, request.fence, request.port)
        await watchers.until(owner, address, WAIT_MS_MAX / 1_000)
        return address()

    async def refuse_lease(self, request: RefuseLease, caller: Caller) -> bool:
        refusals = self._context.leader.refusals
        call = self._context.own_call(request.fence, caller)
        return call is not None and refusals.refuse(call, request.reason)

    async def get_trial(self, request: GetTrial, caller: Caller) -> bytes | None:
        context = self._context
        session = context.leader.sessions.get(request.executor)
        if session is None:
            raise Unavailable(f"executor {request.executor[:128]} has no session with the leader")
        if caller.principal.kind == EXECUTOR and caller.principal.name != session.name:
            raise PermissionDenied(f"executor {session.name} is not {caller.principal}")
        return context.leader.trials.describe(session, request, context.own_call(request.fence, caller))

    async def drain_executor(self, request: DrainExecutor, caller: Caller) -> ExecutorInfo:
        leader = self._context.leader
        if request.deadline_ms is not None:
            Between(0, TIMEOUT_MS_MAX).check("deadline_ms", request.deadline_ms)
        await self._proposer.propose(executors.drain, request.name, request.deadline_ms)
        return self._info(leader, request.name, caller)

    async def preview_drain(self, request: PreviewDrain, caller: Caller) -> DrainPreview:
        state, conditions = await self._context.read(), self._context.leader.conditions
        uid = executors.find_executor(state, request.name).uid
        leaving = {uid, *(state.index.executors.get(name, "") for name in request.along_with)}
        outcome_of = cache(partial(drain_outcome, state, conditions, leaving))
        found: dict[str, list[str]] = {"fail": [], "wait": [], "move": []}
        async for task in in_slices(placed_tasks(state, None, uid, caller.principal, (0, 0))):
            if outcome := outcome_of(task.placement):
                found[outcome].append(f"{shown(task.job_id, caller.current_project)}/{task.index}")
        tasks = {outcome: tuple(some[:10]) for outcome, some in found.items()}
        others = {uid for name, uid in state.index.executors.items() if name not in state.drains} - leaving
        counts = {outcome: len(some) for outcome, some in found.items()}
        bindings = [state.executors[other].binding for other in others if other in conditions.connected]
        projects = state.executors[uid].binding or (DEFAULT_PROJECT, *state.projects)
        serving = (sum(not binding or project in binding for binding in bindings) for project in projects)
        return DrainPreview(counts, tasks, min(serving))

    async def undrain_executor(self, request: UndrainExecutor, caller: Caller) -> ExecutorInfo:
        leader = self._context.leader
        await self._proposer.propose(executors.undrain, request.name)
        return self._info(leader, request.name, caller)

    def _info(self, leader: Leader, name: str, caller: Caller) -> ExecutorInfo:
        """Describe the current or most recent executor with this name."""
        state = self._context.state
        executor = executors.find_executor(state, name)
        info = executor_info(
            state, executor, leader.sessions.get(executor.uid), self._proposer.now_ms(), caller.principal
        )
        return _with_blobs(info, leader)


def _with_blobs(info: ExecutorInfo, leader: Leader | None) -> ExecutorInfo:
    """Show a drained executor as still draining while its blobs need more copies elsewhere."""
    if leader is None or info.state not in ("draining", "drained"):
        return info
    blobs_left = leader.blobs.awaited_copies(info.uid)
    if not blobs_left:
        return info
    return replace(info, state="draining", blobs_left=blobs_left)
