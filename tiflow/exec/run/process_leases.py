"""Tells the supervisor when the executor's lease ends, and which processes have long leases that outlast it.

Only the supervisor decides that the lease of a process has ended. The agent learns of the decision through
`LeaseExpired`, and merely checks that the supervisor is still able to make it.
"""

import asyncio
import math
from collections.abc import Iterator, Mapping, Sequence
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
        self._ends: dict[int, tuple[str, float]] = {}  #: by slot, the token and the end that the supervisor knows
        self._executor_until = -math.inf  #: as last told to the supervisor
        self._last_end = -math.inf  #: as last told to the supervisor
        self._sent_at = -math.inf  #: the time from which `_ends` count
        self._timer: asyncio.TimerHandle | None = None

    def add(self, ttls_ms: Mapping[int, int]) -> None:
        """Record long leases by fence. Their attempts may have ended meanwhile."""
        agent = self._agent
        current = {fence: ttl_ms for fence, ttl_ms in ttls_ms.items() if agent.leases.has(fence)}
        agent.executor_lease.long.add(current)
        agent.slots.unreviewed |= agent.slots.slots_of(current)

    def before_actions(self) -> None:
        """Tell the supervisor the current leases, before any task starts and before any process is reused."""
        lease = self._agent.executor_lease
        if self._executor_until != lease.until:
            self._executor_until = lease.until
            self._context.supervisor.renew(lease.until)
        if lease.long.ttls_s:
            self._update()

    def after_actions(self, started: set[int]) -> None:
        """Tell the supervisor which processes just `started` in these slots may outlast the executor's lease."""
        if self._agent.executor_lease.long.ttls_s:
            self._agent.slots.unreviewed |= started
            self._update()
        self._agent.slots.unreviewed.clear()

    def _update(self) -> None:
        """Tell the supervisor which long leases have changed.

        When an attempt has ended, this method must be called before its process receives another call, and before
        the leader receives the report. Otherwise an agent that froze would leave other calls under that lease.
        """
        agent, leases = self._agent, self._agent.executor_lease.long
        leases.drop(agent.leases.ended)
        slots = agent.slots.unreviewed | agent.slots.changed
        agent.slots.unreviewed.clear()
        if self._sent_at != leases.sent_at or not leases.ttls_s:  # all leases were renewed, or all are over
            self._sent_at = leases.sent_at
            slots |= self._ends.keys() | agent.slots.slots_of(leases.ttls_s)
        changes = self._review(slots)
        if not changes and leases.until == self._last_end:
            return
        self._last_end = leases.until
        self._context.supervisor.set_long_leases(changes, leases.until)
        self._watch_supervisor()

    def _review(self, slots: set[int]) -> dict[str, float]:
        """Recompute when the long leases in these slots end. Return the changed times by process token.

        A process may have changed its slot."""
        old: dict[str, float] = {}
        new: dict[str, float] = {}
        for slot in slots:
            if slot in self._ends:
                token, end = self._ends.pop(slot)
                old[token] = end
            end = self._agent.executor_lease.long.end_of(self._agent.slots.fences_in(slot))
            for driver in self._drivers:
                if slot in driver.busy and end > -math.inf:
                    self._ends[slot] = driver.busy[slot].token, end
                    new[driver.busy[slot].token] = end
        ended = dict.fromkeys(old.keys() - new.keys(), -math.inf)
        return ended | dict(new.items() - old.items())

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
        loop = asyncio.get_running_loop()
        if now_s < lease_until:  # no process must end before the executor's lease
            self._timer = loop.call_later(lease_until - now_s, self._watch_supervisor)
            return
        ends = dict(self._ends.values())
        if any(ends.get(token, lease_until) <= now_s for _, token in self._busy()):
            self._context.tasks.spawn(self._context.supervisor.kill_if_hung())
        later = [end for end in ends.values() if end > now_s]
        if later:
            self._timer = loop.call_later(min(later) - now_s, self._watch_supervisor)
