"""The timing of a session. In a large cluster, the leader stretches it: see `master.executors.lease_deadlines`."""

from msgspec import Struct

from tiflow.config.settings import TTL_PER_STRETCH
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.leader_search import Backoff

BACKOFF = Backoff(first_s=0.1, max_s=0.2)  #: long enough for many executors, since each attempt opens a connection
CONNECT_S_MAX = 1.0
WELCOME_S_MAX = 3.0  #: a new leader replies only after the first entry of its term is applied
WELCOME_S_MIN = 0.5
GUESS_S, GUESS_S_MAX = 2.0, 10.0  #: see `SessionTiming.take_timeout`


class SessionTiming(Struct):
    """The intervals and timeouts of an executor's session, as the leader last sent them, or else the defaults."""

    ttl_s: float = 5.0
    keepalive_s: float = 0.5
    stretch_s: float = 0.0
    from_leader: bool = False

    @classmethod
    def of(cls, welcome: pb.Welcome) -> "SessionTiming":
        return cls(welcome.ttl_ms / 1_000, welcome.keepalive_ms / 1_000, welcome.stretch_ms / 1_000, from_leader=True)

    def take_grant(self, grant: pb.LeaseGrant) -> float:
        """Adopt the extra delay between heartbeats that the leader sends when it renews the executor's lease.

        Return the duration of the renewed lease in seconds, which grows with that delay."""
        self.stretch_s = grant.stretch_ms / 1_000
        return self.ttl_s + TTL_PER_STRETCH * self.stretch_s

    def take_timeout(self) -> None:
        """Wait longer for masters after a timeout, as they may just be busy, unless a leader has set the timeouts."""
        if not self.from_leader:
            self.stretch_s = min(self.stretch_s + GUESS_S, GUESS_S_MAX)

    @property
    def connect_s_max(self) -> float:
        return CONNECT_S_MAX + self.stretch_s / 4

    @property
    def welcome_s_max(self) -> float:
        return WELCOME_S_MAX + self.stretch_s / 2

    def welcome_within_s(self, lease_left_s: float) -> float:
        """Return how long to wait for a master's welcome. Near the end of the lease, this leaves time for another
        attempt, because the next address may lead to the same hanging master."""
        if 0 < lease_left_s <= self.ttl_s - self.patience_s:
            return max(lease_left_s / 2, WELCOME_S_MIN)
        return self.welcome_s_max

    @property
    def interval_s(self) -> float:
        """The time between two heartbeats."""
        return self.keepalive_s + self.stretch_s

    @property
    def silence_s_max(self) -> float:
        """The time without a message after which the executor looks for another leader."""
        return max(2.5 * self.keepalive_s, self.ttl_s / 4) + 1.5 * self.stretch_s

    @property
    def patience_s(self) -> float:
        """How long to wait for a silent leader that answers pings. The rest of the lease suffices to find another."""
        return max(self.silence_s_max, 0.6 * self.ttl_s + 1.5 * self.stretch_s)

    def spread_s(self, lease_left_s: float) -> float:
        """Return the time over which the executors of a large cluster spread their attempts to find the leader. It
        leaves room for several attempts before the lease ends."""
        if lease_left_s > 0:
            return min(self.stretch_s / 2, lease_left_s / 4)
        return self.stretch_s / 2
