"""Reads the independent record that the tasks write, and checks it against docs/concepts/guarantees.md.

Each line of the record proves that an attempt was alive at one moment. The checks use nothing that the cluster says
about its attempts' times. Each check returns its problems as sentences.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise, permutations
from pathlib import Path
from typing import Any, NamedTuple

MOMENT_S = 2.0  #: how long the old attempts of an executor may still run after the executor was frozen
LEASE_S = 3.0  #: the cluster's lease
LATE_S = 0.5  #: how long a busy machine may take from the beginning of a function to its first line
LONG_LEASE_S = 20.0  #: of the tasks that ask for a lease
RENEWAL_S = 3.0  #: the part of a lease that may have passed before an outage, or that its renewal may take afterwards
FILE = "records/record"  #: in the directory of the cluster; tasks may write only to its parent


class Outage(NamedTuple):
    """A time without any master. No other fault affects the jobs that were running at its beginning."""

    begin_s: float
    end_s: float  #: when all executors were connected again


class Freeze(NamedTuple):
    """A time in which all processes of an executor were stopped, as in a suspended virtual machine."""

    host: str
    begin_s: float
    end_s: float

    def excuses(self, host: str, at_s: float) -> bool:
        return host == self.host and self.begin_s <= at_s <= self.end_s + MOMENT_S


@dataclass
class Attempt:
    kind: str  #: name of the function
    job: str
    key: str  #: the idempotency key, which identifies the task
    number: int
    fence: int
    #: the position of a step, the number of a call, the time of a run, or the checkpoint that the attempt has read
    detail: int
    host: str  #: the network namespace of the executor
    begin_s: float  #: the first sign of life
    end_s: float  #: the last sign of life
    saved: int = 0  #: the newest checkpoint whose `save` has returned

    def __str__(self) -> str:
        return f"attempt {self.number} of {self.kind} in job {self.job} ({self.begin_s:.3f} to {self.end_s:.3f})"


def read_attempts(lines: Iterable[str], freezes: Sequence[Freeze] = ()) -> list[Attempt]:
    """Return the attempts in the order in which they began.

    A frozen executor cannot kill its tasks in time, so its signs of life are ignored until a moment after the freeze.
    An attempt that is still alive after that moment counts as alive during the whole freeze.
    """
    attempts: dict[Hashable, Attempt] = {}
    for _, at_s, fields in _decoded(lines):
        if any(freeze.excuses(fields["host"], at_s) for freeze in freezes):
            continue
        saved = fields.pop("saved", 0)
        identity = tuple(fields.values())
        if identity not in attempts:
            attempts[identity] = Attempt(**fields, begin_s=at_s, end_s=at_s)
        attempts[identity].end_s = at_s
        attempts[identity].saved = saved
    return sorted(attempts.values(), key=lambda attempt: attempt.begin_s)


def sift(file: Path, calls: int) -> tuple[list[int], list[str]]:
    """Reduce a large record, whose `detail` numbers the calls from 0, without holding it in memory.

    Return the numbers that have no line, and the lines of the numbers that have several. A call with a single line
    has had a single attempt, so no further check can fail for that call.
    """
    counts = [0] * calls
    with file.open() as lines:
        for _, _, fields in _decoded(lines):
            counts[fields["detail"]] += 1
    with file.open() as lines:
        several = [line for line, _, fields in _decoded(lines) if counts[fields["detail"]] > 1]
    return [number for number, count in enumerate(counts) if not count], several


def of_kind(attempts: Iterable[Attempt], kind: str) -> list[Attempt]:
    return [attempt for attempt in attempts if attempt.kind == kind]


def never_run(attempts: Iterable[Attempt], accepted: Iterable[str]) -> list[str]:
    """An accepted job is not lost."""
    missing = set(accepted) - {attempt.job for attempt in attempts}
    return [f"job {id} was accepted, but never ran" for id in sorted(missing)]


def wrong_counts(attempts: Iterable[Attempt], jobs: Iterable[str], expected: int) -> list[str]:
    """Each job has run this many tasks, each with any number of attempts. A job `a.b` counts as a part of job `a`."""
    tasks = {(attempt.job.partition(".")[0], attempt.key) for attempt in attempts}
    counts = Counter(job for job, _ in tasks)
    return [
        f"job {id} ran {counts[id]} tasks of a kind, but must run {expected}" for id in jobs if counts[id] != expected
    ]


def stale_results(attempts: Iterable[Attempt], fences: Mapping[str, int]) -> list[str]:
    """The result of an old attempt is ignored, and a call with a result is not repeated.

    `fences` maps the key of a task to the fencing token of the attempt whose result the client received.
    """
    return [
        f"{attempt} is newer than the attempt whose result was returned"
        for attempt in attempts
        if attempt.fence > fences.get(attempt.key, attempt.fence)
    ]


def unknown_results(attempts: Iterable[Attempt], fences: Mapping[str, int]) -> list[str]:
    """A result comes from an attempt of its own task. See `stale_results` for `fences`."""
    known = {(attempt.key, attempt.fence) for attempt in attempts}
    return [
        f"task {key} has the result of no attempt of its own" for key in fences if (key, fences[key]) not in known
    ]


def overlaps(attempts: Iterable[Attempt]) -> list[str]:
    """Two attempts of a task do not overlap, and the later attempt has the higher fencing token."""
    problems = []
    for group in _grouped(attempts, lambda attempt: attempt.key):
        for earlier, later in combinations(group, 2):
            if earlier.end_s >= later.begin_s:
                problems.append(f"{earlier} overlaps {later}")
            elif earlier.fence >= later.fence:
                problems.append(f"{later} has no higher fencing token than {earlier}")
    return problems


def second_attempts(attempts: Iterable[Attempt]) -> list[str]:
    """A task with `at_most_once` and without retries begins only once."""
    groups = _grouped(attempts, lambda attempt: attempt.job)
    return [f"{later} repeats {first}" for first, *others in groups for later in others]


def protected(attempts: Iterable[Attempt], outages: Iterable[Outage]) -> list[Attempt]:
    """Return the attempts that were running at the beginning of an outage that a long lease outlasts."""
    times_s = [outage.begin_s for outage in outages if outage.end_s - outage.begin_s < LONG_LEASE_S - RENEWAL_S]
    return [attempt for attempt in attempts if any(attempt.begin_s < at_s < attempt.end_s for at_s in times_s)]


def lost_results(attempts: Iterable[Attempt], fences: Mapping[str, int]) -> list[str]:
    """An attempt that its lease protects runs to its end, and its result counts. See `stale_results` for `fences`."""
    return [
        f"{attempt} did not survive an outage that was shorter than its lease"
        for attempt in attempts
        if fences.get(attempt.key) != attempt.fence
    ]


def repeated_steps(steps: Iterable[Attempt]) -> list[str]:
    """A step does not run again once its result is recorded, which it is before the next step begins."""
    problems = []
    for group in _grouped(steps, lambda attempt: attempt.job):
        for step, later in permutations(group, 2):
            if step.detail < later.detail and step.end_s >= later.begin_s:
                problems.append(f"step {step.detail}, {step}, ran after step {later.detail} had begun: {later}")
    return problems


def old_checkpoints(attempts: Iterable[Attempt]) -> list[str]:
    """No attempt reads a checkpoint that is older than a checkpoint which an earlier attempt has read or saved."""
    problems = []
    for group in _grouped(attempts, lambda attempt: attempt.key):
        for earlier, later in permutations(group, 2):
            known = max(earlier.detail, earlier.saved)
            if earlier.fence < later.fence and later.detail < known:
                problems.append(f"{later} has read the checkpoint {later.detail}, but {earlier} had {known}")
    return problems


def out_of_order(attempts: Sequence[Attempt]) -> list[str]:
    """The calls with one key of an ordered limit begin in the order of their numbers, and so do their retries."""
    return [
        f"{later} began after {earlier}, which was accepted later"
        for earlier, later in pairwise(attempts)
        if later.detail < earlier.detail
    ]


def above_concurrency(attempts: Sequence[Attempt], concurrency: int) -> list[str]:
    problems = []
    alive: list[Attempt] = []
    for attempt in attempts:
        alive = [other for other in alive if other.end_s >= attempt.begin_s]
        alive.append(attempt)
        if len(alive) > concurrency:
            problems.append(f"{len(alive)} attempts ran at once, but the limit is {concurrency}: {attempt}")
    return problems


def above_rate(attempts: Sequence[Attempt], starts: int, window_s: float) -> list[str]:
    """A rate counts the times at which functions begin, and not the times at which the leader has granted them."""
    return [
        f"more than {starts} attempts began within {window_s:g} s, from {first} to {last}"
        for first, last in zip(attempts, attempts[starts:], strict=False)
        if last.begin_s - first.begin_s < window_s
    ]


def double_runs(ticks: Iterable[Attempt]) -> list[str]:
    """Each scheduled time, and each numbered call, has at most one run. That run may have several attempts.

    A second run could have the same id and key as the first run, but it would number its attempts from 1 again.
    """
    problems = []
    for group in _grouped(ticks, lambda attempt: attempt.detail):
        group.sort(key=lambda attempt: attempt.fence)
        for earlier, later in pairwise(group):
            if (earlier.job, earlier.key) != (later.job, later.key) or earlier.number >= later.number:
                problems.append(f"the time or call {later.detail} had two runs: {earlier} and {later}")
    return problems


def _decoded(lines: Iterable[str]) -> Iterator[tuple[str, float, dict[str, Any]]]:
    for line in lines:
        try:
            at_s, fields = json.loads(line)
        except ValueError:
            continue  # the task was killed while it wrote the line
        yield line, at_s, fields


def _grouped(attempts: Iterable[Attempt], by: Callable[[Attempt], Hashable]) -> Iterable[list[Attempt]]:
    groups = defaultdict(list)
    for attempt in attempts:
        groups[by(attempt)].append(attempt)
    return groups.values()
