"""The handlers of the requests about limits."""

from tiflow.base.values import show_duration
from tiflow.master.context import Context
from tiflow.rpc import api
from tiflow.sched.query.limits import usage
from tiflow.sched.state.commands import SetLimit
from tiflow.sched.state.model import Limit
from tiflow.security.principal import Caller
from tiflow.spec.limit_option import parse_rate
from tiflow.spec.limits import NO_RATE, Rate
from tiflow.views.records import LimitInfo


class LimitService:
    def __init__(self, context: Context) -> None:
        self._context = context

    async def list_limits(self, request: api.ListLimits, caller: Caller) -> list[LimitInfo]:
        state = await self._context.read()
        limits = (state.limits[id] for id in sorted(state.limits))
        return [self._info(limit) for limit in limits if caller.principal.sees(limit.project)]

    async def set_limit(self, request: api.SetLimit, caller: Caller) -> LimitInfo:
        leader = self._context.leader
        rate = None
        if request.rate is not None:
            rate = parse_rate(request.rate, "rate") if request.rate else NO_RATE
        command = SetLimit(request.project, request.name, request.concurrency, rate, request.paused, request.reset)
        limit = await self._context.proposer.propose(command)
        leader.wake()
        return self._info(limit)

    def _info(self, limit: Limit) -> LimitInfo:
        state = self._context.state
        numbers = usage(state, limit, max(state.now_ms, self._context.proposer.now_ms()))
        return LimitInfo(
            name=limit.name,
            project=limit.project,
            concurrency=limit.concurrency,
            rate=_rate_text(limit.rate),
            key=limit.declared.key,
            paused=limit.paused,
            declared_concurrency=limit.declared.concurrency,
            declared_rate=_rate_text(limit.declared.rate),
            running=numbers.running,
            waiting=numbers.waiting,
            recent_starts=numbers.starts,
        )


def _rate_text(rate: Rate | None) -> str:
    if rate is None:
        return ""
    return f"{rate.count}/{show_duration(rate.window_ms)}"
