"""The results of a chaos run. Times are `time.monotonic()`."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from rich.table import Table

from packages.replicate.tests.system.faults import FAULTS, Hit
from packages.replicate.tests.system.lag import LOW_S, Sample

GOAL_S = 10.0


@dataclass(frozen=True)
class Recovery:
    kind: str
    copying: bool  #: whether the fault happened during the copy
    hit: Hit
    restarted_s: float  #: when the victim ran again
    recovered_s: float  #: when the lag was low again

    @property
    def took_s(self) -> float:
        return self.recovered_s - self.hit.at_s

    def __str__(self) -> str:
        down = f", of which {self.hit.accepts_s - self.hit.at_s:.1f} s down" if self.hit.accepts_s else ""
        name = f"{self.kind} {self.hit.victim}".strip()
        return f"{name}{' during the copy' * self.copying}: {self.took_s:.1f} s{down}"


class Claim(NamedTuple):
    """What a user saw as the job's `lag_s`."""

    at_s: float
    lag_s: float | None


def recovery_table(recoveries: Sequence[Recovery]) -> Table:
    since_start = "since it answers: median", "max"
    table = Table("fault", "count", "in copy", "median", "max", *since_start, "victim runs again: max", box=None)
    table.title = f"Seconds from the fault until the lag is below {LOW_S:g} s (goal: {GOAL_S:g})"
    for kind in FAULTS:
        own = [one for one in recoveries if one.kind == kind]
        table.add_row(
            kind,
            str(len(own)),
            str(sum(one.copying for one in own)),
            *_median_and_max([one.took_s for one in own]),
            *_median_and_max([one.recovered_s - one.hit.accepts_s for one in own if one.hit.accepts_s]),
            _median_and_max([one.restarted_s - one.hit.at_s for one in own])[1],
        )
    return table


def lag_between_faults(samples: Sequence[Sample], recoveries: Sequence[Recovery]) -> str:
    lags = [sample.lag_s for sample in samples if not _is_during(sample.at_s, recoveries)]
    high = sum(lag_s >= LOW_S for lag_s in lags) / len(lags)
    return f"lag between faults: median {median(lags):.2f} s, max {max(lags):.1f} s, {high:.0%} of the time high"


def claimed_lag(claims: Sequence[Claim], samples: Sequence[Sample], recoveries: Sequence[Recovery]) -> str:
    """Compare the job's lag with the measured one, except while a source is down and has no heartbeats."""
    outages = [one for one in recoveries if one.kind == "source"]
    pairs = [
        (claim, samples[min(bisect_left(samples, (claim.at_s,)), len(samples) - 1)].lag_s)
        for claim in claims
        if not _is_during(claim.at_s, outages)
    ]
    known = [(claim.lag_s - real_s, claim.at_s, real_s) for claim, real_s in pairs if claim.lag_s is not None]
    lines = [f"the job's lag_s: unknown in {len(pairs) - len(known)} of {len(pairs)} samples"]
    if known:
        lines[0] += f", else wrong by {median(abs(error_s) for error_s, _, _ in known):.2f} s (median)"
        for name, (error_s, at_s, real_s) in ("lowest", min(known)), ("highest", max(known)):
            faults = [one.kind for one in recoveries if one.hit.at_s <= at_s]
            after = f", after the fault {faults[-1]}" if faults else ""
            lines.append(f"  {name}: {real_s + error_s:.1f} s instead of {real_s:.1f} s{after}")
    return "\n".join(lines)


def _is_during(at_s: float, recoveries: Sequence[Recovery]) -> bool:
    return any(one.hit.at_s <= at_s <= one.recovered_s for one in recoveries)


def _median_and_max(values: Sequence[float]) -> tuple[str, str]:
    return (f"{median(values):.1f}", f"{max(values):.1f}") if values else ("", "")
