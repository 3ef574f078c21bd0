"""Decides which requests come from running tasks, and so may use the reserve of `sched.actions.quotas`."""

from collections import OrderedDict

from tiflow.rpc.api.request import CallingTask
from tiflow.sched.actions.quotas import Level, level_of_start
from tiflow.sched.state.calls import Call
from tiflow.security.principal import TASK, UNVERIFIED, Principal

ATTEMPTS_MAX = 10_000


def is_running_task(principal: Principal, claimed: Call | None) -> bool:
    """Whether a caller is a running task.

    Any client can name a running call, so only the token of a task counts. That token is valid only in the task's
    project, and only while the attempt runs. An insecure cluster has no tokens, and believes its clients.
    """
    return principal.kind == TASK or (principal.kind == UNVERIFIED and claimed is not None)


class Reserve:
    """Counts the jobs that each attempt starts in this term. Only an attempt's first jobs may use the extra quota
    that is reserved to let running work finish."""

    def __init__(self) -> None:
        self._starts: OrderedDict[tuple[str, CallingTask | None], int] = OrderedDict()

    def count_start(self, principal: Principal, waiter: CallingTask | None) -> Level:
        """Count a job that a running task starts, and return how far that job may fill its project's quota."""
        attempt = principal.proof_id, waiter  # the items of one lease can share a token
        earlier = self._starts.pop(attempt, 0)
        self._starts[attempt] = earlier + 1
        if len(self._starts) > ATTEMPTS_MAX:
            self._starts.popitem(last=False)
        return level_of_start(earlier)
