"""Decides how long a client's request waits for the masters. This module does no I/O and reads no clock.

The first rule that applies decides:

1. A request with a time limit of its own, such as a diagnosis, keeps that limit.
2. A request that serves a `Wait`, such as `Job.result`, lasts until the deadline of that wait.
3. A request of a task lasts as long as its attempt, which the executor ends when its lease runs out.
4. Any other request lasts for the client's timeout. Its time in the client's own queue does not count. During a
   known `Outage`, a request that needs the leader is refused instead.

Rules 2 and 3 apply only if there is reason to expect the masters back, so a wrong address still causes an error.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from tiflow.python.future import ANSWER_S

#: How long a task waits for masters that it has never reached. If its attempt is still running after the longest
#: lease, then the executor reaches the masters, and the task's own network is at fault.
UNREACHED_S_MAX = 3_900.0


class Wait(NamedTuple):
    """A caller's wait for something in the cluster, which may take many requests."""

    deadline_s: float = math.inf  #: on the monotonic clock
    is_wanted: Callable[[], bool] = lambda: True  #: returns False once nobody waits any longer
    least_s: float = 2 * ANSWER_S  #: the time that a request gets even after the deadline

    def left_s(self, now_s: float) -> float:
        """Return how long a request that begins now may last."""
        return max(self.deadline_s + ANSWER_S - now_s, self.least_s)


UNLIMITED = Wait()


@dataclass
class Patience:
    """What a client knows about its situation."""

    is_in_task: bool = False
    is_own_cluster: bool = False  #: whether the addresses come from the executor that runs this process
    is_temporary: bool = False  #: whether this is a local cluster, which nobody would restart
    has_answered: bool = False  #: whether a request has ever succeeded
    wait_of_reads: Wait | None = None  #: set by a command that does nothing but wait

    def limit_s(self, began_s: float, usual_s: float, wait: Wait | None = None) -> float:
        """Return how long a request may last in total. `usual_s` is its limit according to rule 4."""
        longest_s = usual_s
        if self._outlasts_outages(wait):
            longest_s = math.inf if self.has_answered else UNREACHED_S_MAX
        if wait is None:
            return longest_s
        return min(longest_s, wait.left_s(began_s))

    def _outlasts_outages(self, wait: Wait | None) -> bool:
        if self.is_temporary or not (self.has_answered or self.is_own_cluster):
            return False
        if wait is None:
            return self.is_in_task
        return wait.is_wanted()
