"""What an executor may do while the masters are silent. Decision 108 has the safety argument."""

import math
from collections.abc import Callable, Iterable, Mapping

LEASE_ENDED = "its lease ended while the executor had no contact with the masters"


class LongLeases:
    """The leases of single attempts, which may outlast the executor's lease.

    Attributes:
        ttls_s: The committed duration of each long lease, by placement.
        until: When the last long lease ends.
    """

    def __init__(self) -> None:
        self.ttls_s: dict[int, float] = {}
        self.until = -math.inf
        self._sent_at = -math.inf

    def renew(self, sent_at: float) -> None:
        """Count all leases from the time at which an acknowledged heartbeat was sent."""
        self._sent_at = sent_at
        self.until = self.end_of(self.ttls_s)

    def add(self, ttls_ms: Mapping[int, int]) -> None:
        for placement, ttl_ms in ttls_ms.items():
            self.ttls_s[placement] = ttl_ms / 1_000
        self.until = self.end_of(self.ttls_s)

    def drop_unless(self, is_needed: Callable[[int], bool]) -> None:
        if all(map(is_needed, self.ttls_s)):
            return
        self.ttls_s = {placement: ttl_s for placement, ttl_s in self.ttls_s.items() if is_needed(placement)}
        self.until = self.end_of(self.ttls_s)

    def end_of(self, placements: Iterable[int]) -> float:
        """Return when the last long lease of these placements ends; -inf if they have none."""
        ttls_s = filter(None, map(self.ttls_s.get, placements))
        return self._sent_at + max(ttls_s, default=-math.inf)
