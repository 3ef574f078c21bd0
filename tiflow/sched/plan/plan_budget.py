"""Limits the time that a plan spends on jobs for which it cannot place anything.

Such a job, for which no executor is suitable or no retry is due, costs a *look*. A hundred thousand of them would
block the leader for seconds in each plan. So a plan looks at some of them, and the next plan continues where it
stopped. Most such jobs are parked without a look, which costs much less, and later plans do not scan them; see
`parking`.
"""

from collections.abc import Container, Iterator

from msgspec import Struct

from tiflow.sched.plan.parking import Parking
from tiflow.sched.state.commit import State
from tiflow.sched.state.tables import QueueKey
from tiflow.spec.model import Millis

LOOKS_MAX = 60  #: looks per plan that lead to no placement, over all queues: about 3 ms
PASSED_PER_LOOK = 4  #: parked jobs that cost as much as one look
TESTS_PER_LOOK = 50  #: tests of a label against a selector that cost as much as one look
STEPS_MAX = 500_000  #: steps per plan for regular expressions whose result is not cached, see `selectors`: 10 ms
UNFINISHED_MAX = 200  #: successive plans that used all these steps; more mean that the cache is too small


class Walk(Struct):
    """The scan of a queue in a plan."""

    key: QueueKey
    uids: Iterator[int]
    count: int  #: number of jobs to scan, or more
    left: int  #: remaining cost that the scan may have, in parked jobs
    seen: int = 0  #: number of scanned jobs
    parked: int = 0  #: number of these that were parked

    @property
    def exhausted(self) -> bool:
        return self.left <= 0

    def add_cost(self, cost: int, tested: int) -> None:
        """Count a job that got no slot. `tested`: number of tests of labels."""
        self.left -= cost + tested * PASSED_PER_LOOK // TESTS_PER_LOOK


class Looks:
    """The parked jobs, and the positions at which the next plan continues. The caller keeps the object between plans.

    Attributes:
        cut: Whether there are jobs that the last plans did not reach: plan again, even if nothing was placed.
    """

    def __init__(self, cost_max: int = LOOKS_MAX * PASSED_PER_LOOK) -> None:
        self.cut = False
        self.parking = Parking()
        self._cost_max = cost_max
        self._unfinished = 0  #: successive unfinished plans
        self._positions: dict[QueueKey, int] = {}  #: uid of the job to continue with
        self._seen: dict[QueueKey, int] = {}  #: jobs that were scanned and not parked since the last complete round

    def begin(self, state: State, now_ms: Millis, keys: Container[str] | None) -> int:
        """Begin a plan. Return the maximum cost of each scan."""
        self.cut = False
        if self.parking.update(state, now_ms, keys):
            self._seen.clear()
        queues = sum(map(len, state.queues.values()))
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
        if not (walk.exhausted or key in self._positions):
            return
        if (following := next(walk.uids, None)) is None:
            self._positions.pop(key, None)
            self._seen.pop(key, None)
            return
        self._positions[key] = following
        seen = self._seen.get(key, 0) + walk.seen - walk.parked
        complete = seen >= walk.count - walk.parked
        self._seen[key] = 0 if complete else seen
        self.cut = self.cut or (walk.exhausted and not complete)
