"""Limits the time that a plan spends on jobs for which it cannot place anything.

To find out that no executor suits a job, or that none of its retries is due, a plan must evaluate the job. A hundred
thousand evaluations would block the leader for seconds in each plan. So a plan scans only a part of each queue, and
the next plan continues where the scan has stopped. Most such jobs are parked without an evaluation, which costs much
less, and later plans skip them; see `parking`.
"""

from collections.abc import Container, Iterator

from msgspec import Struct

from tiflow.sched.plan.limit_queues import STEPS_MAX as LIMIT_STEPS_MAX
from tiflow.sched.plan.limit_queues import LimitQueues
from tiflow.sched.plan.parking import Parking
from tiflow.sched.state.commit import State
from tiflow.sched.state.tables import QueueKey
from tiflow.spec.model import Millis

EVALUATIONS_MAX = 60  #: evaluations per plan that lead to no placement, over all queues: about 3 ms
PARKED_PER_EVALUATION = 4  #: parked jobs that cost as much as one evaluation
TESTS_PER_EVALUATION = 50  #: tests of a label against a selector that cost as much as one evaluation
STEPS_MAX = 500_000  #: steps per plan for regular expressions whose result is not cached, see `selectors`: 10 ms
UNFINISHED_MAX = 200  #: consecutive plans that may use up STEPS_MAX; beyond that, the cache is too small


class Scan(Struct):
    """The scan of a queue in a plan."""

    key: QueueKey
    uids: Iterator[int]
    count: int  #: number of jobs to scan, or more
    left: int  #: remaining budget of the scan, where parking one job costs 1
    seen: int = 0  #: number of scanned jobs
    parked: int = 0  #: number of these that were parked

    @property
    def exhausted(self) -> bool:
        return self.left <= 0

    def add_cost(self, cost: int, tested: int) -> None:
        """Add the cost of a job that got no slot. `tested` is the number of label tests that it needed."""
        self.left -= cost + tested * PARKED_PER_EVALUATION // TESTS_PER_EVALUATION


class ScanBudget:
    """What the planner remembers between plans: the parked jobs, the tasks that wait for limits, and the positions at
    which the next plan continues. The caller keeps this object.

    Attributes:
        cut: Whether the last plans did not reach all jobs. If set, plan again even if nothing was placed.
    """

    def __init__(
        self, cost_max: int = EVALUATIONS_MAX * PARKED_PER_EVALUATION, limit_steps: int = LIMIT_STEPS_MAX
    ) -> None:
        self.cut = False
        self.parking = Parking()
        self.limits = LimitQueues(limit_steps)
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
        return max(PARKED_PER_EVALUATION, self._cost_max // max(1, queues))

    def position(self, key: QueueKey) -> int | None:
        """Return the uid of the job to continue with; None: start as usual."""
        return self._positions.get(key)

    def end_plan(self, *, finished: bool) -> None:
        """End a plan. `finished` says whether all regular expressions were evaluated."""
        self._unfinished = 0 if finished else self._unfinished + 1
        self.cut = self.cut or self.limits.is_behind or 0 < self._unfinished <= UNFINISHED_MAX

    def end(self, scan: Scan) -> None:
        """End the scan of a queue, and store where to continue."""
        key = scan.key
        if not (scan.exhausted or key in self._positions):
            return
        following = next(scan.uids, None)
        if following is None:
            self._positions.pop(key, None)
            self._seen.pop(key, None)
            return
        self._positions[key] = following
        seen = self._seen.get(key, 0) + scan.seen - scan.parked
        complete = seen >= scan.count - scan.parked
        self._seen[key] = 0 if complete else seen
        self.cut = self.cut or (scan.exhausted and not complete)
