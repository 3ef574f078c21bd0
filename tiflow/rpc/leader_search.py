"""The search for the leader: which master to try next, and how long to pause before that.

Clients, executors and the reporter of a dead executor all search in this way. The search does no I/O and reads no
clock, so threads and event loops can both use it. The caller makes the attempts, sleeps, and decides when to give up.
"""

from collections.abc import Sequence
from random import Random
from typing import NamedTuple

#: Maximum number of consecutive redirects. The limit keeps masters that redirect to each other from hiding the real
#: leader.
REDIRECTS_MAX = 2
REDIRECT_PAUSE_S_MAX = 0.05

_RNG = Random()


class Backoff(NamedTuple):
    """The pause before a master is tried again. It doubles with each round of attempts, from `first_s` to `max_s`."""

    first_s: float
    max_s: float


class LeaderSearch:
    """Try `address`. If the attempt fails, call `failed`, sleep for the time that it returns, and repeat.

    If a master names the leader, the leader is tried next, even if it is not one of `masters`. Otherwise the masters
    take turns, beginning with the first. The first attempt at each address needs no pause, so a dead master costs no
    time. Every repeated attempt follows a pause, so a search is never a busy loop.
    """

    def __init__(self, masters: Sequence[str], backoff: Backoff, rng: Random = _RNG) -> None:
        self.masters = masters  #: the caller may replace the list during a search
        self.address = masters[0]  #: the master to try next
        self.failures = 0
        self._backoff = backoff
        self._rng = rng
        self._last_failure: dict[str, int] = {}  #: by address: the value of `failures` after its last attempt
        self._redirects = 0  #: number of consecutive redirects that were followed

    def failed(self, address: str, leader: str = "", *, spread_s: float = 0.0) -> float:
        """Choose the next address, and return the pause before the next attempt, in seconds.

        Args:
            address: The master that did not answer, or is not the leader.
            leader: The address of the leader according to that master, if it has named one.
            spread_s: Maximum random jitter that is added while the leader is unknown. It keeps the executors of a
                large cluster from overloading the masters during an election.
        """
        self.failures += 1
        self._last_failure[address] = self.failures
        if leader and self._redirects < REDIRECTS_MAX:
            self._redirects += 1
            self.address = leader
            return min(self._pause_s(), REDIRECT_PAUSE_S_MAX)
        self._redirects = 0
        self.address = min(self.masters, key=lambda master: self._last_failure.get(master, 0))
        return self._pause_s() + self._rng.uniform(0, spread_s)

    def reset(self) -> None:
        """Forget the failures, after the leader was found. The next search then begins without pauses."""
        self.failures = 0
        self._last_failure.clear()
        self._redirects = 0

    def _pause_s(self) -> float:
        if self.address not in self._last_failure:
            return 0.0
        rounds = self.failures // len(self.masters)
        doublings = min(max(rounds - 1, 0), 32)
        longest_s = min(self._backoff.first_s * 2**doublings, self._backoff.max_s)
        return self._rng.uniform(longest_s / 2, longest_s)
