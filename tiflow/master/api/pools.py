"""The handlers for pools: open jobs, to which a client adds groups of tasks for as long as it renews its lease."""

import asyncio
from collections.abc import AsyncIterator, Sequence

from msgspec.structs import replace

from tiflow.errors import NotFound
from tiflow.master.api.watch import CallsWatch
from tiflow.master.context import Context
from tiflow.master.leader.leader import Leader
from tiflow.master.sessions.session import preparations
from tiflow.rpc import api
from tiflow.sched.apply.pools import revoked_ranges
from tiflow.sched.state.commands import (
    AddGroup,
    AppendCalls,
    CancelTasks,
    CloseGroups,
)
from tiflow.sched.state.model import Group, Job, job_state
from tiflow.security.principal import Caller
from tiflow.spec.data.blocks import items_in
from tiflow.spec.model import DEFAULT_RETRY, GroupSpec
from tiflow.views.records import (
    JobUpdate,
    PoolInfo,
)


class PoolService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._proposer = context.proposer

    async def add_groups(self, request: api.AddGroups, caller: Caller) -> PoolInfo:
        """The commands are proposed together, so that groups with different options share one log entry."""
        uid, drop = request.uid, request.drop
        self._context.record_wait(request.waiter, uid)
        commands = []
        for number, group in enumerate(request.groups, request.number):
            spec = replace(group, retry=group.retry.with_defaults(DEFAULT_RETRY))
            commands.append(await self._proposer.admit(AddGroup(uid, number, spec, drop)))
            if spec.limits and request.waiter is not None:
                self._context.leader.waits.check_calls(self._context.state, request.waiter, uid, spec)
            drop = ()
        leader = self._context.leader
        if len(commands) == 1:
            spec = commands[0].group
            leader.placer.place_new(
                self._context.state.job_of(uid), [Group(uid, spec.name, 0, spec.count, spec=spec)]
            )
            job = await self._proposer.propose(commands[0])
        else:
            job = (await asyncio.gather(*map(self._proposer.propose, commands)))[-1]
        return self._after_addition(leader, job, request.groups, request.drop)

    async def append_calls(self, request: api.AppendCalls, caller: Caller) -> PoolInfo:
        uid, state, leader = request.uid, self._context.state, self._context.leader
        self._context.record_wait(request.waiter, uid)
        group, specs = state.groups.get((uid, request.group)), []
        if group is not None and group.spec is not None and group.spec.can_grow:
            specs.append(group.spec)
            if not group.fresh:
                grown = replace(group, count=group.count + items_in(request.items))
                leader.placer.place_new(state.job_of(uid), [grown])
        job = await self._proposer.propose(
            AppendCalls(uid, request.number, request.group, request.items, request.drop)
        )
        return self._after_addition(leader, job, specs, request.drop)

    def _after_addition(
        self, leader: Leader, job: Job, specs: Sequence[GroupSpec], drop: tuple[str, ...]
    ) -> PoolInfo:
        leader.pool_leases.renew(job.uid)
        kept = self._remove_data(leader, job.uid, drop)
        if self._context.state.has_waiting():
            leader.wake()
        info = self._pool_info(job, kept)
        if all(spec.packages is None for spec in specs):
            return info
        # a busy client sends no `RenewClient`
        return replace(info, preparing=tuple(preparations(leader.sessions.values(), job.uid)))

    async def close_groups(self, request: api.CloseGroups, caller: Caller) -> PoolInfo:
        leader = self._context.leader
        await self._proposer.propose(CloseGroups(request.uid, drop=request.drop))
        self._remove_data(leader, request.uid, request.drop)
        return await self._renewed(leader, request.uid)

    def _remove_data(self, leader: Leader, uid: int, names: tuple[str, ...]) -> tuple[str, ...]:
        """Tell the executors to remove the data of the groups that were dropped, and return the other groups."""
        groups = self._context.state.groups
        gone = [name for name in names if (uid, name) not in groups]
        if gone and self._context.state.job_of(uid) is not None:
            leader.dispatcher.drop_groups(uid, gone)
        return tuple(name for name in names if (uid, name) in groups)

    async def cancel_tasks(self, request: api.CancelTasks, caller: Caller) -> tuple[tuple[int, int], ...]:
        leader = self._context.leader
        command = CancelTasks(request.uid, request.group, request.start, request.stop, request.force)
        await self._proposer.propose(command)
        if request.force:
            leader.dispatcher.revoke_tasks(request.uid, request.group)
        # read this from the state, so that a repeated request receives the same reply
        return revoked_ranges(self._context.state, (request.uid, request.group), request.start, request.stop)

    async def watch_calls(self, request: api.WatchCalls, caller: Caller) -> AsyncIterator[JobUpdate]:
        async for update in CallsWatch(self._context, request, caller).updates():
            yield update

    async def renew_client(self, request: api.RenewClient, caller: Caller) -> PoolInfo:
        leader = self._context.leader
        for other in filter(None, map(self._context.state.job_of, request.others)):
            if caller.principal.sees(other.spec.project):
                leader.pool_leases.renew(other.uid)
        return await self._renewed(leader, request.uid)

    async def _renewed(self, leader: Leader, uid: int) -> PoolInfo:
        leader.pool_leases.renew(uid)
        job = self._context.state.job_of(uid)
        if job is not None:
            return replace(self._pool_info(job), preparing=tuple(preparations(leader.sessions.values(), uid)))
        archived = await self._context.archived("", uid)
        if archived is None:
            raise NotFound(f"job with uid {uid} not found: it was deleted")
        (job,) = archived.jobs.values()
        return PoolInfo(archived.job_states[uid], job.failure, ())

    def _pool_info(self, job: Job, kept: tuple[str, ...] = ()) -> PoolInfo:
        state = self._context.state
        job = state.job_of(job.uid) or job
        return PoolInfo(job_state(job, state.groups_of(job)), job.failure, kept, added=job.added)
