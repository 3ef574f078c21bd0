"""Request handlers for limits."""

from tiflow.master.auth.redaction import shown_limit
from tiflow.master.context import Context
from tiflow.master.views.limits import LimitViews
from tiflow.rpc import api
from tiflow.sched.state.commands import SetLimit
from tiflow.sched.state.model import Limit
from tiflow.security.principal import Caller
from tiflow.spec.limit_option import parse_rate
from tiflow.spec.limits import NO_RATE
from tiflow.views.records import LimitInfo


class LimitService:
    def __init__(self, context: Context) -> None:
        self._context = context

    async def list_limits(self, request: api.ListLimits, caller: Caller) -> list[LimitInfo]:
        state = await self._context.read()
        limits = (state.limits[id] for id in sorted(state.limits))
        found = [one for one in limits if request.name in ("", one.name) and caller.principal.sees(one.project)]
        return await self._describe(found, caller)

    async def set_limit(self, request: api.SetLimit, caller: Caller) -> LimitInfo:
        leader = self._context.leader
        rate = None
        if request.rate is not None:
            rate = parse_rate(request.rate, "rate") if request.rate else NO_RATE
        command = SetLimit(request.project, request.name, request.concurrency, rate, request.paused, request.reset)
        limit = await self._context.proposer.propose(command)
        leader.wake()
        (info,) = await self._describe([limit], caller)
        return info

    async def _describe(self, limits: list[Limit], caller: Caller) -> list[LimitInfo]:
        state, proposer = self._context.state, self._context.proposer
        infos = await LimitViews(state, max(state.now_ms, proposer.now_ms()), proposer.wall_ms()).of(limits)
        return [shown_limit(info, caller.principal) for info in infos]
