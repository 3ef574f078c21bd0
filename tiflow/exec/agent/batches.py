"""A batch: consecutive tasks of one lease, which a process runs one after another without asking the agent.

A task begins with its function. Until then, its start is not reported and its timeout does not run; see `Stage`.
"""

import math

from msgspec import Struct

from tiflow.exec.agent import loading
from tiflow.exec.agent.actions import Action, Skip, Stage
from tiflow.exec.agent.calls_per_worker import STARTED_AFTER_S
from tiflow.exec.agent.leases import Lease

TRUNCATE_AFTER_S = 0.002  #: time after which a worker process has certainly seen a Skip
YIELDED_S_MAX = 0.5  #: this much of a workflow's time without its slot does not count toward STARTED_AFTER_S


class Timeout(Struct, frozen=True):
    """A time limit that a task has exceeded."""

    index: int
    error: str
    step: int = 0  #: the step of the workflow, if the limit was that step's


class SlotBatch(Struct):
    """Tasks [start, stop) in a slot. `start <= next <= stop` always holds, and `stop` can only shrink.

    For example, with start=20, next=23 and stop=40, tasks 20 to 22 have ended, and task 23 is probably running.
    """

    slot: int
    number: int
    lease: Lease
    start: int
    next: int  #: first task that is not known to have ended
    stop: int
    current: int  #: running task, as far as is known
    since: float  #: start time of `current`
    check_at: float  #: when to check whether `current` must be reported as started
    devices: tuple[str, ...]
    prefetched: list["SlotBatch"] = []  #: the calls that the process runs next; only the batch in the slot has them

    # Progress
    seen: bool = False  #: whether the worker has reported `current`; else it is inferred from the ended tasks
    stage: Stage = Stage.RUNNING  #: of `current`, if it was seen
    slow_index: int = -1  #: last task that has occupied the slot for STARTED_AFTER_S; -1: none
    reported_index: int = -1  #: last task that was reported as started; -1: none
    run_us: int = 0  #: total run time of the ended tasks
    yielded_s: float = 0.0  #: how long its workflow has been without the slot, apart from the present wait
    truncate_at: float | None = None  #: when the tasks after `current` can no longer start, and can be taken back

    # Time limits
    has_time_limit: bool = True  #: see `Agent.end_time_limit`
    #: when a transfer, a debugger or a wait for disk space ended, and restarted the time limit; infinite in that wait
    resumed_at: float = 0.0
    beat_at: float = 0.0  #: the newest heartbeat that is known; see `Probes.read_beats`
    step_check_at: float | None = None  #: when to look for an overdue step; None before a workflow's first tick
    timeout: Timeout | None = None  #: set if and only if `reason` is "timeout"

    # The stop, which only `termination` writes
    reason: str = ""  #: why it is being stopped: timeout, lost, or the `ending` of its lease; "" if it is not
    #: The first task that had not ended when the agent decided to stop the batch; infinite without a stop. A signal
    #: reaches whichever task runs when it arrives, and that task may handle the signal and return half a result. So
    #: the outcomes of this task and all later ones do not count. Earlier tasks cannot have noticed the stop, and
    #: must not run again, even if their outcomes arrive later.
    stopped_from: float = math.inf
    kill_at: float | None = None

    @classmethod
    def begin(
        cls, slot: int, number: int, lease: Lease, start: int, stop: int, devices: tuple[str, ...], now: float
    ) -> "SlotBatch":
        return cls(slot, number, lease, start, start, stop, start, now, now + STARTED_AFTER_S, devices)

    @property
    def is_slow(self) -> bool:
        return self.slow_index == self.current

    @property
    def is_stalled(self) -> bool:
        """Whether the running task waits for storage space."""
        return self.resumed_at == math.inf

    @property
    def timeout_s(self) -> float:
        spec = self.lease.assignment.spec
        return loading.limit_s(spec) if self.stage is Stage.LOADING else spec.timeout_ms / 1_000

    @property
    def timeout_at(self) -> float:
        if not self.has_time_limit:
            return math.inf
        return max(self.since, self.resumed_at) + self.timeout_s

    @property
    def silent_at(self) -> float:
        """When the current task, which has the option `heartbeat`, will have been silent for too long."""
        if self.reason or not (self.has_time_limit and self.seen and self.stage is Stage.RUNNING):
            return math.inf
        return max(self.since, self.resumed_at, self.beat_at) + self.lease.assignment.spec.heartbeat_ms / 1_000

    @property
    def due_at(self) -> float:
        """When the agent must look at this batch next. Every deadline that `Timeouts` enforces must be here."""
        times = [math.inf]
        if self.kill_at is not None:
            times.append(self.kill_at)
        if self.truncate_at is not None and self.current + 1 < self.stop:
            times.append(self.truncate_at)
        if self.reason:
            return min(times)
        if self.reported_index != self.current:
            times.append(self.check_at)
        if self.seen and self.timeout_s:
            times.append(self.timeout_at)
        if self.lease.assignment.spec.heartbeat_ms:
            times.append(self.silent_at)
        if self.step_check_at is not None:
            times.append(self.step_check_at)
        return min(times)

    def observe(self, current: int, since: float, stage: Stage, now: float) -> None:
        """Record the position that the worker process shows."""
        self.current, self.since, self.seen = current, since, True
        self.stage = stage
        if stage is Stage.TRANSFERRING:
            self.stage = Stage.RUNNING
            self.resumed_at = max(self.resumed_at, now)

    def advance(self, tasks: int, run_us: int, now: float) -> None:
        """Record that the next tasks have ended."""
        self.next += tasks
        self.run_us += run_us
        assert self.next <= self.stop, f"batch {self.number} ended more tasks than it has"
        if self.current < self.next:
            self.current, self.since, self.seen = self.next, now, False
            self.check_at = now + STARTED_AFTER_S

    def truncate(self, now: float) -> list[Action]:
        """End the batch after its running task. A tick takes the later tasks back once they can no longer start."""
        if self.truncate_at is not None:
            return []
        self.truncate_at = now + TRUNCATE_AFTER_S
        return [Skip(self.slot, self.number)]

    def check_start(self, now: float, yielded_at: float | None) -> bool:
        """Return True, once for each task, when its function has run long enough to be reported as started."""
        if self.reported_index == self.current or now < self.check_at:
            return False
        yielded_s = self.yielded_s
        if yielded_at is not None:
            yielded_s = yielded_s + now - yielded_at
        due_at = self.since + STARTED_AFTER_S + min(yielded_s, YIELDED_S_MAX)
        if not self.seen or (now < due_at and yielded_at is not None):
            self.check_at = now + STARTED_AFTER_S
        elif now < due_at:
            self.check_at = due_at
        elif self.stage is not Stage.RUNNING:
            self.slow_index = self.current
            self.check_at = now + STARTED_AFTER_S
        else:
            self.slow_index = self.reported_index = self.current
        return self.reported_index == self.current
