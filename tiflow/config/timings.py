"""The durations in a master's settings: what follows from them, and the constraints between them."""

from typing import TYPE_CHECKING

from tiflow.base.toml import Where
from tiflow.base.values import parse_duration_ms, show_duration
from tiflow.errors import InvalidArgument

if TYPE_CHECKING:
    from tiflow.config.master import MasterConfig, RaftSettings

VOTE_RETRY_MS = 300
TTL_PER_STRETCH = 4  #: see `tiflow.master.leader.leases`; part of the session protocol


def timings(config: "MasterConfig") -> list[tuple[str, int, str]]:
    """Return (name, milliseconds, meaning) of all durations, for `tiflow master --print-timings`."""
    raft = config.raft
    ttl_ms, stretch_ms = config.keepalive_ttl_ms, config.keepalive_stretch_max_ms
    return [
        ("raft.heartbeat", raft.heartbeat_ms, "the leader contacts its followers"),
        (
            "raft.election-timeout-min",
            raft.election_timeout_min_ms,
            "a follower without heartbeats starts an election, at the earliest",
        ),
        ("raft.election-timeout-max", raft.election_timeout_max_ms, "... and at the latest"),
        (
            "worst election",
            worst_election_ms(raft),
            "election-timeout-max plus a second round of votes",
        ),
        ("raft.leader-fallback", raft.leader_fallback_ms, "a leader without answers from a majority steps down"),
        ("keepalive-interval", config.keepalive_interval_ms, "an executor sends a heartbeat to the leader"),
        (
            "keepalive-interval, stretched",
            config.keepalive_interval_ms + stretch_ms,
            "... at most, with many executors",
        ),
        ("keepalive-ttl", ttl_ms, "an executor without an answer kills its tasks"),
        ("keepalive-ttl, stretched", ttl_ms + TTL_PER_STRETCH * stretch_ms, "... at most, with many executors"),
        (
            "lease as the leader sees it",
            ttl_ms * 11 // 10 + 500,
            "TTL + 10 % + 500 ms: the tasks are placed elsewhere",
        ),
    ]


def worst_election_ms(raft: "RaftSettings") -> int:
    """Return how long the cluster may be without a leader after the leader has failed."""
    return raft.election_timeout_max_ms + VOTE_RETRY_MS


def check_timings(config: "MasterConfig", where: Where) -> None:
    """Check the range of each duration, and the relations between them that leases and elections depend on."""
    raft = config.raft
    limits = {
        "raft.heartbeat": (raft.heartbeat, 10, 10_000),
        "raft.election-timeout-min": (raft.election_timeout_min, 50, 60_000),
        "raft.election-timeout-max": (raft.election_timeout_max, 50, 120_000),
        "raft.leader-fallback": (raft.leader_fallback, 50, 120_000),
        "keepalive-ttl": (config.keepalive_ttl, 500, 3_600_000),
        "keepalive-interval": (config.keepalive_interval, 10, 600_000),
        "keepalive-stretch-max": (config.keepalive_stretch_max, 0, 30_000),
    }
    ms = {key: parse_duration_ms(text, where(key), low, high) for key, (text, low, high) in limits.items()}

    def require(holds: bool, small: str, relation: str, large: str, remedy: str) -> None:
        if not holds:
            raise InvalidArgument(
                f"{where(small)} = {show_duration(ms[small])}: must be {relation} {large} = "
                f"{show_duration(ms[large])}; {remedy}"
            )

    require(
        ms["raft.heartbeat"] * 3 <= ms["raft.election-timeout-min"],
        "raft.heartbeat",
        "at most a third of",
        "raft.election-timeout-min",
        "otherwise one lost heartbeat deposes the leader",
    )
    require(
        ms["raft.election-timeout-min"] < ms["raft.election-timeout-max"],
        "raft.election-timeout-min",
        "less than",
        "raft.election-timeout-max",
        "otherwise all masters start an election at the same time",
    )
    require(
        ms["raft.leader-fallback"] >= 3 * ms["raft.heartbeat"],
        "raft.leader-fallback",
        "at least three times",
        "raft.heartbeat",
        "otherwise one lost answer deposes the leader",
    )
    require(
        ms["keepalive-interval"] * 4 <= ms["keepalive-ttl"],
        "keepalive-interval",
        "at most a quarter of",
        "keepalive-ttl",
        "otherwise a few lost messages end the executor's lease",
    )
    require(
        ms["keepalive-ttl"] > 2 * worst_election_ms(raft),
        "keepalive-ttl",
        f"more than {show_duration(2 * worst_election_ms(raft))}, which is twice the worst election, and that takes "
        f"{VOTE_RETRY_MS}ms longer than",
        "raft.election-timeout-max",
        "otherwise an election restarts tasks; increase keepalive-ttl or decrease raft.election-timeout-max",
    )
