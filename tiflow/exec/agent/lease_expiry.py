"""How long tasks may begin and run while the masters are silent. See decisions/leases.md for the proof.

Each answered heartbeat lets the tasks run for a further time, such as 5 s. If no answer arrives in that time, the
agent kills its tasks, so that the leader can start them on other executors shortly afterwards. Only tasks with a
longer lease of their own, such as `lease="30m"`, continue. The supervisor enforces the same times, in case the agent
hangs.

Source: Gray & Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed file cache
consistency" (1989).
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping

from tiflow.exec.agent.actions import Action, KillAll
from tiflow.spec.causes import Cause

LEASE_ENDED = "its lease ended while the executor had no contact with the masters"


def outcome_of_stop(reason: str) -> tuple[Cause, str]:
    """Return the cause and the error to report for a task that the agent has stopped for `reason`.

    Unless the task was canceled, it is returned to the leader. The reason "lost" means that its lease has expired."""
    if reason == "canceled":
        return Cause.CANCELED, ""
    return Cause.RELEASED, LEASE_ENDED if reason == "lost" else ""


class ExecutorLease:
    """The lease of the executor as a whole. Its times only move forward, until the executor registers again."""

    def __init__(self) -> None:
        self.until = -math.inf  #: only the tasks with `long` leases run after this time
        self.begins_until = -math.inf  #: no task begins after this time, which is at most `until`
        self.long = LongLeases()
        self.has_lapsed = False  #: whether the incarnation is over, so that the executor must register again
        self.is_killing = False  #: whether a KillAll is in progress; no task and no incarnation begins meanwhile

    def extend(self, until: float, long_until: float) -> None:
        if self.is_killing or self.has_lapsed:
            return  # the grant is for an incarnation that is over
        self.begins_until = max(self.begins_until, until)
        self.until = max(self.until, until, long_until)

    def is_over(self, now: float) -> bool:
        """Whether even the long leases have ended, so that the leader may run every task on another executor."""
        return now >= self.until and now >= self.long.until

    def expire(self) -> list[Action]:
        self.has_lapsed = True
        self.until = self.begins_until = -math.inf
        self.long.renew(-math.inf)
        if self.is_killing:
            return []
        self.is_killing = True
        return [KillAll()]

    def note_all_killed(self) -> None:
        self.is_killing = False

    def begin_incarnation(self) -> None:
        """Start a new incarnation after `expire`, once everything is killed."""
        assert not self.is_killing, "registering proves to the leader that no task runs here"
        self.has_lapsed = False


class LongLeases:
    """The leases of single attempts, which may outlast the executor's lease.

    Attributes:
        ttls_s: The committed duration of each long lease, by fence.
        until: When the last long lease ends.
        sent_at: The time from which all leases count.
    """

    def __init__(self) -> None:
        self.ttls_s: dict[int, float] = {}
        self.until = -math.inf
        self.sent_at = -math.inf
        self._counts = Counter[float]()  #: how many leases have each duration; only a few durations are in use

    def renew(self, sent_at: float) -> None:
        """Extend the leases of single attempts, as the leader has acknowledged the heartbeat sent at `sent_at`."""
        self.sent_at = sent_at
        self.until = sent_at + max(self._counts, default=-math.inf)

    def add(self, ttls_ms: Mapping[int, int]) -> None:
        self.drop(ttls_ms)
        for fence, ttl_ms in ttls_ms.items():
            self.ttls_s[fence] = ttl_ms / 1_000
            self._counts[ttl_ms / 1_000] += 1
        self.renew(self.sent_at)

    def drop(self, fences: Iterable[int]) -> None:
        for fence in fences:
            ttl_s = self.ttls_s.pop(fence, None)
            if ttl_s is None:
                continue
            self._counts[ttl_s] -= 1
            if not self._counts[ttl_s]:
                del self._counts[ttl_s]
                self.renew(self.sent_at)

    def end_of(self, fences: Iterable[int]) -> float:
        """Return until when any of these attempts may outlast the executor's lease; -inf if none of them may."""
        ttls_s = filter(None, map(self.ttls_s.get, fences))
        return self.sent_at + max(ttls_s, default=-math.inf)
