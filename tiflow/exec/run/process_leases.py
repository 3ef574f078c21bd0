"""Tells the supervisor which processes may outlive the executor's lease, because their attempts have long leases.

Only the supervisor decides that the lease of a process has ended. The agent learns of the decision through
`LeaseExpired`, and merely checks that the supervisor is still able to make it.
"""

import asyncio
import math
from collections.abc import Iterator, Sequence
from typing import Any

import structlog

from tiflow.exec.agent.actions import Action
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.run.driver import Driver

log = structlog.get_logger()


class ProcessLeases:
    def __init__(self, context: ExecutorContext, drivers: Sequence[Driver[Any]]) -> None:
        self._context = context
        self._agent = context.agent
        self._drivers = drivers
        self._ends: dict[str, float] = {}  #: by token, as last told to the supervisor, like the next field
        self._last_end = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    def update(self) -> None:
        """Tell the supervisor about any change.

        When an attempt has ended, this method must be called before its process receives another call, and before
        the leader receives the report. Otherwise an agent that froze would leave other calls under that lease.
        """
        agent, leases = self._agent, self._agent.executor_lease.long
        leases.drop_unless(agent.leases.has)
        ends = {}
        for slot, fences in agent.slots.locate(leases.ttls_s).items():
            for driver in self._drivers:
                if slot in driver.busy:
                    ends[driver.busy[slot].token] = leases.end_of(fences)
        if (ends, leases.until) == (self._ends, self._last_end):
            return
        self._ends, self._last_end = ends, leases.until
        self._context.supervisor.set_long_leases(ends, leases.until)
        self._watch_supervisor()

    def take_expiry(self, tokens: Sequence[str]) -> list[Action]:
        """Tell the agent that the supervisor is killing these processes, or all processes if there are no tokens."""
        agent = self._agent
        if not agent.slots.busy:
            return []
        if not tokens or now() >= agent.executor_lease.long.until:
            return agent.expire()
        slots = [slot for slot, token in self._busy() if token in tokens]
        if slots:
            log.warning("lease_ended", processes=len(slots), continuing=agent.slots.busy - len(slots))
        return [action for slot in slots for action in agent.lose(slot, now())]

    def _busy(self) -> Iterator[tuple[int, str]]:
        for driver in self._drivers:
            for slot, process in driver.busy.items():
                yield slot, process.token

    def _watch_supervisor(self) -> None:
        """Check the supervisor whenever the lease of a running process has ended."""
        if self._timer is not None:
            self._timer.cancel()
        if not self._agent.executor_lease.long.ttls_s:
            return  # the agent itself kills everything when the executor's lease ends
        now_s, lease_until = now(), self._agent.executor_lease.until
        if any(max(lease_until, self._ends.get(token, lease_until)) <= now_s for _, token in self._busy()):
            self._context.tasks.spawn(self._context.supervisor.kill_if_hung())
        later = [end for end in (lease_until, *self._ends.values()) if end > now_s]
        if later:
            self._timer = asyncio.get_running_loop().call_later(min(later) - now_s, self._watch_supervisor)
