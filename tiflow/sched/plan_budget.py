"""Limits the time that a plan spends on jobs for which it cannot place anything.

Such a job, for which no executor is suitable or no retry is due, costs a *look*. A hundred thousand of them would
block the leader for seconds in each plan. So a plan looks at some of them, and the next plan continues where it
stopped. Jobs with the same requirements as one that got no slot are skipped, which costs almost nothing.
"""

from collections.abc import Sequence
from typing import TypeAlias

from msgspec import Struct

LOOKS_MAX = 60  #: looks per plan that lead to no placement, over all queues: about 3 ms
PASSED_PER_LOOK = 20  #: skipped jobs that cost as much as one look
TESTS_PER_LOOK = 50  #: tests of a label against a selector that cost as much as one look
STEPS_MAX = 500_000  #: steps per plan for regular expressions whose result is not cached, see `selectors`: 10 ms
UNFINISHED_MAX = 200  #: successive plans that used all these steps; more mean that the cache is too small

QueueKey: TypeAlias = tuple[int, str]  #: priority, project


class Walk(Struct):
    """The scan of a queue in a plan."""

    key: QueueKey
    uids: Sequence[int]
    left: int  #: remaining cost that the scan may have, in skipped jobs
    seen: int = 0  #: number of scanned jobs

    @property
    def exhausted(self) -> bool:
        return self.left <= 0

    def add_skip(self) -> None:
        self.left -= 1

    def add_look(self, tested: int) -> None:
        """Count a look that led to no placement. `tested`: number of label tests."""
        self.left -= PASSED_PER_LOOK + tested * PASSED_PER_LOOK // TESTS_PER_LOOK


class Looks:
    """The positions at which the next plan continues. The caller keeps the object between plans.

    Attributes:
        cut: Whether there are jobs that the last plans did not reach: plan again, even if nothing was placed.
    """

    def __init__(self, cost_max: int = LOOKS_MAX * PASSED_PER_LOOK) -> None:
        self.cut = False
        self._cost_max = cost_max
        self._unfinished = 0  #: successive unfinished plans
        self._positions: dict[QueueKey, int] = {}  #: uid of the job to continue with
        self._seen: dict[QueueKey, int] = {}  #: jobs that were scanned since the last complete round

    def begin(self, queues: int) -> int:
        """Begin a plan over this many queues. Return the maximum cost of each scan."""
        self.cut = False
        return max(PASSED_PER_LOOK, self._cost_max // max(1, queues))

    def position(self, key: QueueKey) -> int | None:
        """Return the uid of the job to continue with; None: start as usual."""
        return self._positions.get(key)

    def end_plan(self, *, finished: bool) -> None:
        """End a plan. `finished`: all regular expressions were evaluated."""
        self._unfinished = 0 if finished else self._unfinished + 1
        self.cut = self.cut or 0 < self._unfinished <= UNFINISHED_MAX

    def end(self, walk: Walk) -> None:
        """End the scan of a queue, and store where to continue."""
        key = walk.key
        if walk.seen == len(walk.uids):
            self._positions.pop(key, None)
            self._seen.pop(key, None)
        elif walk.exhausted or key in self._positions:
            self._positions[key] = walk.uids[walk.seen]
            seen = self._seen.get(key, 0) + walk.seen
            complete = seen >= len(walk.uids)
            self._seen[key] = 0 if complete else seen
            self.cut = self.cut or (walk.exhausted and not complete)
