"""The service for tickets, with which clients and members call executors."""

import asyncio

from tiflow.framework.port import MASTER, name_of
from tiflow.master.api.outputs import find_outputs, reruns
from tiflow.master.context import Context
from tiflow.master.sessions.tickets import ticket_for
from tiflow.master.views.tasks import list_tasks
from tiflow.rpc import api
from tiflow.rpc.executor_calls import address_of
from tiflow.security.principal import Caller


class TicketService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._proposer = context.proposer
        self._authenticator = context.authenticator

    def key_of(self, executor: str) -> bytes:
        """See `Authenticator.key_of`."""
        session = self._context.leader.sessions.get(executor)
        return session.key if session else b""

    async def get_ticket(self, request: api.GetTicket, caller: Caller) -> bytes:
        return self._sign(request.executor, request.uid, caller)

    async def find_outputs(self, request: api.FindOutputs, caller: Caller) -> api.FoundOutputs:
        state = await self._context.read()
        if commands := await reruns(state, request):
            await asyncio.gather(*map(self._proposer.propose, commands))
            self._context.leader.wake()
        return await find_outputs(state, request, lambda executor: self._sign(executor, request.uid, caller))

    async def find_member(self, request: api.FindMember, caller: Caller) -> tuple[str, bytes]:
        holder = request.holder
        state, job = await self._context.find(await self._context.read(), holder.job_id, holder.uid)
        tasks = await list_tasks(state, job, api.ListTasks(job.id, request.group, request.index, 1), state.executors)
        address = address_of(request.group, tasks)
        group, _, index = holder.name.partition("/")
        own = state.groups.get((job.uid, group))
        sender = name_of(group, int(index), own.count) if own and index.isdecimal() else MASTER
        executor = state.names.get(tasks[0].executor, "")
        return address, self._sign(executor, job.uid, caller, (sender, holder.attempt))

    def for_blobs(self, executor: str, project: str, caller: Caller) -> bytes:
        return self._sign(executor, 0, caller, project=project)

    def _sign(
        self, executor: str, job_uid: int, caller: Caller, member: tuple[str, int] | None = None, project: str = ""
    ) -> bytes:
        principal = self._authenticator.check(caller.principal)  # it may have been revoked in the meantime
        session = self._context.leader.sessions.get(executor)
        return ticket_for(
            self._context.replica,
            session,
            job_uid=job_uid,
            member=member,
            project=project,
            expires_at_ms=principal.expires_at_ms,
        )
