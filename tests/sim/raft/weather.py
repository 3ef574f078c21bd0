"""The weather of a schedule: the kinds of faults and their probabilities, chosen by the seed (swarm testing).

A schedule with all kinds of faults makes no progress, and most bugs need only two or three kinds.
"""

import dataclasses
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from tiflow.raft.consensus.library import RaftLimits

#: range of the probability of a fault in one step, if the seed enables this kind
RATES: Final[dict[str, tuple[float, float]]] = {
    "cut": (0.002, 0.02),  # disconnect two members; both see their session end
    "isolate": (0.002, 0.01),  # disconnect one member from all others; often the leader
    "split": (0.001, 0.01),  # partition the members into two groups
    "stall": (0.002, 0.03),  # delay all messages from one member to another for some time
    "kill": (0.002, 0.01),
    "power": (0.002, 0.01),  # a member loses power, and data that was not synced
    "blackout": (0.0005, 0.002),  # all members lose power at the same time
    "pause": (0.002, 0.01),
    "jump": (0.001, 0.01),  # a clock jumps forward
    "wipe": (0.002, 0.01),
    "transfer": (0.002, 0.01),
    "snapshot": (0.002, 0.01),
    "flip": (0.001, 0.005),
    "full": (0.001, 0.004),
    "broken": (0.001, 0.004),
    "slow": (0.002, 0.01),
}
_SMALL = RaftLimits(snapshot_entries=6, kept_entries=0, append_bytes=6)
#: limits that are small enough to be reached in a short schedule, and the size of snapshot chunks
LIMITS: Final = (
    (RaftLimits(snapshot_entries=10**9), 1 << 18),
    (RaftLimits(snapshot_entries=10**9, append_bytes=6), 1 << 18),
    (RaftLimits(snapshot_entries=6, kept_entries=2), 64),
    (_SMALL, 16),
    (_SMALL, 1 << 18),
    (RaftLimits(snapshot_entries=20, kept_entries=5, append_bytes=20), 64),
)


@dataclass(frozen=True)
class Weather:
    """The parameters of a schedule. `rates` contains the probability in one step of each enabled fault."""

    members: int
    limits: RaftLimits
    chunk_bytes: int
    pace_s: float  # average advance of the clock when it is moved
    clients: float  # probability of a client request in one step
    healing: float  # probability in one step that a fault ends
    drop: float = 0.0
    double: float = 0.0
    shuffle: float = 0.0
    late: float = 0.0
    preallocate_bytes: int = 0  # preallocation of write-ahead log segments; not chosen by the seed
    #: whether timeouts grow with delays, and a start waits for peers. Both prevent elections, which find most bugs
    long_timeouts: bool = False
    rates: tuple[tuple[str, float], ...] = ()

    def replace(self, **changes: Any) -> "Weather":
        """Return a copy with changed fields or rates."""
        rates = dict(self.rates) | {name: changes.pop(name) for name in list(changes) if name in RATES}
        return dataclasses.replace(self, rates=tuple(sorted(rates.items())), **changes)


def draw(rng: Random) -> Weather:
    limits, chunk_bytes = rng.choice(LIMITS)
    wild = rng.random() < 0.3
    rates = [(name, low * (high / low) ** rng.random()) for name, (low, high) in RATES.items() if rng.random() < 0.35]
    return Weather(
        members=rng.choice((3, 3, 5)),
        limits=limits,
        chunk_bytes=chunk_bytes,
        pace_s=rng.choice((0.05, 0.2, 0.2, 0.4)),
        clients=rng.choice((0.05, 0.1, 0.1, 0.2)),
        healing=rng.uniform(0.02, 0.06),
        drop=rng.choice((0.0, 0.02, 0.1)) if wild else 0.0,
        double=rng.choice((0.0, 0.05, 0.2)) if wild else 0.0,
        shuffle=rng.choice((0.0, 0.1, 0.5)) if wild else 0.0,
        late=rng.choice((0.0, 0.05, 0.2)) if wild else 0.0,
        rates=tuple(rates),
    )
