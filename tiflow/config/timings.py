"""The durations in a master's settings that elections and leases depend on, and the constraints between them."""

from msgspec import Struct

from tiflow.base.toml import Where
from tiflow.base.values import show_duration
from tiflow.config.units import Duration
from tiflow.errors import InvalidArgument

VOTE_RETRY_MS = 300
TTL_PER_STRETCH = 4  #: see `tiflow.master.sessions.leases`; part of the session protocol


class Timings(Struct, frozen=True, kw_only=True):
    """The settings with the same names."""

    heartbeat: Duration
    election_timeout_min: Duration
    election_timeout_max: Duration
    leader_fallback: Duration
    keepalive_ttl: Duration
    keepalive_interval: Duration
    keepalive_stretch_max: Duration

    @property
    def worst_election_ms(self) -> int:
        """How long the cluster may be without a leader after the leader has failed."""
        return self.election_timeout_max.ms + VOTE_RETRY_MS

    def table(self) -> list[tuple[str, int, str]]:
        """Return (name, milliseconds, meaning) of all durations, for `tiflow master --print-timings`."""
        ttl_ms = self.keepalive_ttl.ms
        interval_ms = self.keepalive_interval.ms
        stretch_ms = self.keepalive_stretch_max.ms
        return [
            ("raft.heartbeat", self.heartbeat.ms, "the leader contacts its followers"),
            (
                "raft.election-timeout-min",
                self.election_timeout_min.ms,
                "a follower without heartbeats starts an election, at the earliest",
            ),
            ("raft.election-timeout-max", self.election_timeout_max.ms, "... and at the latest"),
            ("worst election", self.worst_election_ms, "election-timeout-max plus a second round of votes"),
            ("raft.leader-fallback", self.leader_fallback.ms, "a leader without answers from a majority steps down"),
            ("keepalive-interval", interval_ms, "an executor sends a heartbeat to the leader"),
            ("keepalive-interval, stretched", interval_ms + stretch_ms, "... at most, with many executors"),
            ("keepalive-ttl", ttl_ms, "an executor without an answer kills its tasks"),
            ("keepalive-ttl, stretched", ttl_ms + TTL_PER_STRETCH * stretch_ms, "... at most, with many executors"),
            (
                "lease as the leader sees it",
                ttl_ms * 11 // 10 + 500,
                "TTL + 10 % + 500 ms: the tasks are placed elsewhere",
            ),
        ]

    def check(self, where: Where) -> None:
        """Raise InvalidArgument unless the durations fit together."""
        if 3 * self.heartbeat.ms > self.election_timeout_min.ms:
            raise InvalidArgument(
                f"{where('raft.heartbeat')} = {self.heartbeat}: must be at most a third of raft.election-timeout-min "
                f"= {self.election_timeout_min}; otherwise one lost heartbeat deposes the leader"
            )
        if self.election_timeout_min.ms >= self.election_timeout_max.ms:
            raise InvalidArgument(
                f"{where('raft.election-timeout-min')} = {self.election_timeout_min}: must be less than "
                f"raft.election-timeout-max = {self.election_timeout_max}; otherwise all masters start an election "
                "at the same time"
            )
        if self.leader_fallback.ms < 3 * self.heartbeat.ms:
            raise InvalidArgument(
                f"{where('raft.leader-fallback')} = {self.leader_fallback}: must be at least three times "
                f"raft.heartbeat = {self.heartbeat}; otherwise one lost answer deposes the leader"
            )
        if 4 * self.keepalive_interval.ms > self.keepalive_ttl.ms:
            raise InvalidArgument(
                f"{where('keepalive-interval')} = {self.keepalive_interval}: must be at most a quarter of "
                f"keepalive-ttl = {self.keepalive_ttl}; otherwise a few lost messages end the executor's lease"
            )
        if self.keepalive_ttl.ms <= 2 * self.worst_election_ms:
            raise InvalidArgument(
                f"{where('keepalive-ttl')} = {self.keepalive_ttl}: must be more than "
                f"{show_duration(2 * self.worst_election_ms)}, which is twice the worst election, and that takes "
                f"{VOTE_RETRY_MS}ms longer than raft.election-timeout-max = {self.election_timeout_max}; otherwise "
                "an election restarts tasks; increase keepalive-ttl or decrease raft.election-timeout-max"
            )
