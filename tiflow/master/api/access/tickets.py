"""Issues the tickets that clients and members need to call executors."""

from tiflow.errors import NotFound, Unavailable
from tiflow.master.context import Context
from tiflow.master.sessions.tickets import ticket_for
from tiflow.master.views.jobs import check_task
from tiflow.rpc import api
from tiflow.security.principal import Caller
from tiflow.spec.model import MASTER_GROUP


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

    async def find_member(self, request: api.FindMember, caller: Caller) -> tuple[str, bytes]:
        holder = request.holder
        state, job = await self._context.find(await self._context.read(), holder.job_id, holder.uid)
        check_task(state, job, request.group, 0)
        member = "the job master" if request.group == MASTER_GROUP else f"worker {request.group}"
        if state.groups[job.uid, request.group].ended:
            raise NotFound(f"{member} has ended")
        sender = holder.name.partition("/")[0]
        for placement in state.placements_of(job.uid):
            if placement.group == request.group:
                ticket = self._sign(placement.executor, job.uid, caller, (sender, holder.attempt))
                return state.executors[placement.executor].address, ticket
        raise Unavailable(f"{member} is waiting: it has no executor")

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
