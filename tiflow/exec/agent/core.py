"""The executor's decisions, as a pure state machine: each method takes an event and returns the actions to perform.

The leader assigns placements (ranges of tasks of one job); the agent splits them into batches for its slots and
reports how the tasks end. An agent that gets no lease grant from the leader for one TTL kills its tasks, so that
the leader can start them on other executors shortly afterwards. Attempts with long leases continue; see `leases`.

    waiting ──fill──▶ in a slot ──succeeded, failed──▶ reported ──acknowledged──▶ forgotten
       │                  └──skipped, worker died──▶ waiting again (not started)
       └──revoked──▶ canceled        └──drained──▶ released

A task that takes longer than expected ends its batch. The tasks behind it wait again, for another slot or executor.
Tasks begin in the order of their arrival, except that prefetched (`tentative`) tasks let a higher priority pass.

Short calls of one template go to a worker process together, even if they belong to different jobs. Each is a batch of
its own, which *follows* the batch in the slot and takes its place when the process moves on. The agent learns of that
move late, so it never sends a signal to such a process without `_cut`, which settles the last call that may begin.

A task begins with its function. Until then, its start is not reported and its timeout does not run; see `Stage`.

Async calls that share a process are not split into batches. They all run at once in the process that the leader has
named, and that process occupies one slot as long as it runs any call; see `shared`.

The members of a gang *claim* their slots and devices, all at once, before they tell their peers that they are ready.
A claim counts like a running batch, so nothing can keep a member from starting with its peers.

A workflow *yields* its slot while its step is committed, so that another task can use the slot meanwhile. It receives
the leader's reply only when it has a slot again.

One *spare* batch may run beside the slots. The leader uses it for woken workflows, and limits their time there.

A task whose result must be durable leaves its slot, but is reported only when that result is on two machines.

A task that the agent has decided to stop has the outcome of that stop, whatever it returns or raises afterwards. Only
the tasks that had ended before the decision keep their own outcomes; see `_Batch.stopped_from`.

Invariants: all slots are empty once all leases have ended; at most `slots` batches run, plus one for each batch whose
task is blocked, waiting for other jobs, or has yielded, plus the spare batch; each task of a placement is reported as
ended once.

`now` is in seconds of a monotonic clock that includes the time during which the machine was suspended.

Source: Gray & Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed file cache
consistency" (1989).
"""

import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Unpack

from msgspec import Struct
from msgspec.structs import replace

from tiflow.exec.agent.actions import (
    Action,
    Assignment,
    CallEnd,
    EndedAttempt,
    Kill,
    KillAll,
    Replicate,
    Resume,
    Run,
    Skip,
    Stage,
    Terminate,
    is_only_here,
)
from tiflow.exec.agent.batch_size import Key, Paces
from tiflow.exec.agent.contact import Contact
from tiflow.exec.agent.devices import DeviceHolder, Share, Warm, choose
from tiflow.exec.agent.expiries import Expiries
from tiflow.exec.agent.leases import LEASE_ENDED, LongLeases
from tiflow.exec.agent.local_steps import STEP_CHECK_S, STEP_GRACE_S, TimedStep
from tiflow.exec.agent.report_queue import ReportQueue, Used
from tiflow.exec.agent.shared import (
    LOAD_S_MAX,
    STARTED_AFTER_S,
    Beats,
    Death,
    ForcedOutcome,
    SentCall,
    SharedProcess,
    silence_error,
)
from tiflow.spec.data.logs import LogEnd
from tiflow.spec.failures import cut
from tiflow.spec.gangs import GANG_BROKEN
from tiflow.spec.model import (
    EXECUTOR_FAULT,
    HUNG,
    NOT_STARTED,
    STOPPED_WITH_GANG,
    TIMED_OUT,
    Command,
    Python,
    Result,
)

#: A backlog should last 0.1 s. After STALE_S, the backlog is released if it holds more than LARGE_BACKLOG tasks per
#: slot, or if it would take more than another STALE_S.
LARGE_BACKLOG, STALE_S = 512, 3.0
TRUNCATE_AFTER_S = 0.002  #: time after which a worker process has certainly seen a Skip
#: how many worker processes of a placement may die in a row while no task runs, before the next task is failed
DEATHS_BETWEEN_TASKS_MAX = 3
FOLLOWERS_MAX = 64
SEAT_WAIT_S = 0.3  #: once a task has run this long, even the medium tasks that wait for its seat are released
#: No task starts while more workflows than this have yielded, for each slot and in all, because each has a process.
YIELDED_PER_SLOT, YIELDED_MAX = 4, 16
RESUME_S_MAX = 1.0  #: a workflow that has waited this long to get a slot back is released between its two steps
YIELDED_S_MAX = 0.5  #: this much of the time without its slot does not count toward STARTED_AFTER_S


class _Unreported(Struct):
    run_us: int
    used: Used
    error: str = ""  #: "": the task has succeeded
    final: bool = False
    retry_after_ms: int = 0
    log_ends: Sequence[LogEnd] = ()
    step: int = 0


class _Placement(Struct):
    assignment: Assignment
    waiting: deque[tuple[int, int]]  #: ranges of tasks that are in no slot, ascending
    assigned_at: float
    ending: str = ""  #: canceled, released or forgotten: no further task starts; "": active
    stop_reason: str = ""  #: the reason for `ending` that its tasks are told; see `Terminate`
    revoked: frozenset[int] = frozenset()  #: individually canceled tasks; the others continue
    unreported: "_Unreported | None" = None  #: the task whose result or exception is being replicated
    is_outdated: bool = False  #: whether it was recalled or has expired, so that only its running tasks stay here
    calls: int = 0  #: number of its tasks that run in shared processes
    batches: int = 0  #: number of its batches in slots

    @property
    def waiting_indexes(self) -> list[int]:
        return [index for start, stop in self.waiting for index in range(start, stop)]

    def code_of(self, kind: str) -> int:
        """Return the exit code that tells the leader why tasks were stopped, or 0 if the leader does not need it."""
        if kind == "canceled" and self.stop_reason == GANG_BROKEN:
            return STOPPED_WITH_GANG
        return 0


class _Batch(Struct):
    """A batch in a slot."""

    number: int
    placement: _Placement
    start: int
    next: int  #: first task that is not known to have ended
    stop: int
    current: int  #: running task, as far as is known
    since: float  #: start time of `current`
    check_at: float  #: when to check whether `current` must be reported as started
    seen: bool = False  #: whether the worker has reported `current`; else it is inferred from the ended tasks
    stage: Stage = Stage.RUNNING  #: of `current`, if it was seen
    slow_index: int = -1  #: last task that has occupied the slot for STARTED_AFTER_S; -1: none
    reported_index: int = -1  #: last task that was reported as started; -1: none
    reason: str = ""  #: why it is being stopped: timeout, lost, or the `ending` of its placement; "" if it is not
    timed_out: int = -1  #: the task that has exceeded its time limit
    timeout_error: str = ""
    timed_out_step: int = 0  #: the step of its workflow that has exceeded its time limit
    step_check_at: float | None = None  #: when to look for such a step; None before the first tick, and for a task
    #: The first task that had not ended when the agent decided to stop the batch; infinite without a stop. A signal
    #: reaches whichever task runs when it arrives, and that task may handle the signal and return half a result. So
    #: the outcomes of this task and all later ones do not count. Earlier tasks cannot have noticed the stop, and
    #: must not run again, even if their outcomes arrive later.
    stopped_from: float = math.inf
    kill_at: float | None = None
    run_us: int = 0  #: total run time of the ended tasks
    truncate_at: float | None = None  #: when the tasks after `current` can no longer start, and can be taken back
    #: when a transfer, a debugger or a wait for disk space ended, and restarted the time limit; infinite in that wait
    resumed_at: float = 0.0
    beat_at: float = 0.0  #: the newest heartbeat that is known; see `Agent.read_beats`
    has_time_limit: bool = True  #: see `end_time_limit`
    devices: tuple[str, ...] = ()
    yielded_s: float = 0.0  #: how long its workflow has been without the slot, apart from the present wait
    followers: list["_Batch"] = []  #: see `Run.followers`; only the batch in the slot has them

    @property
    def timeout_s(self) -> float:
        timeout_s = self.placement.assignment.spec.timeout_ms / 1_000
        if timeout_s and self.stage is Stage.LOADING:
            return max(timeout_s, LOAD_S_MAX)
        return timeout_s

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
        return max(self.since, self.resumed_at, self.beat_at) + self.placement.assignment.spec.heartbeat_ms / 1_000


class Agent:
    def __init__(self, slots: int, devices: tuple[str, ...] = ()) -> None:
        self.report_queue = ReportQueue()
        self.ended: list[EndedAttempt] = []  #: for `exec.data.attempts`; the caller empties it
        self.lease_until = float("-inf")  #: end of the lease; only the tasks in `long_leases` run after it
        self.begins_until = float("-inf")  #: no task begins after this time, which is at most `lease_until`
        self.long_leases = LongLeases()
        self.lapsed = False  #: whether the incarnation is over, so that the executor must register again
        self.draining = False
        self.unhealthy = ""  #: why no task may start now, for example a full disk; "": healthy
        self.warm_for: Callable[[Assignment], Warm] = lambda _: Warm()  #: asks the pool of worker processes
        #: Asks how many tasks of a batch (slot, number) have ended, including those whose outcomes are on their way.
        self.count_ended: Callable[[int, int], int] = lambda _slot, _number: 0
        #: Lets the process in a slot begin no further follower. Returns the number of the last batch that may begin.
        self.hold_followers: Callable[[int], int] = lambda _slot: 0
        #: Asks when the tasks in a slot have last shown that they are alive. It is used once a task seems silent.
        self.read_beats: Callable[[int], Beats] = lambda _slot: {}
        self.contact = Contact()
        #: Asks which step with a timeout the workflow in a slot is running.
        self.read_step: Callable[[int], TimedStep | None] = lambda _slot: None
        #: Asks for the end of the log of a task that has failed or was canceled. There is none without output.
        self.read_log_end: Callable[[Assignment, int], Sequence[LogEnd]] = lambda _task, _index: ()
        self.slots = slots
        self._devices = devices
        self._killing = False  #: whether a KillAll is in progress
        self._batches: list[_Batch | None] = [None] * slots  #: by slot; longer than `slots` once tasks were blocked
        self._shared: dict[int, SharedProcess] = {}  #: by slot, which is negative
        self._yielded: dict[int, float] = {}  #: by slot, when its workflow has yielded
        self._answered: dict[int, float] = {}  #: by yielded slot, when its reply has arrived; oldest first
        self._blocked: dict[int, set[int]] = {}  #: placement → tasks that wait for other jobs
        self._placements: dict[int, _Placement] = {}
        #: The placements for the spare process. Only the first one runs; the leader sends the next one when it has
        #: suspended a workflow, whose process may still be leaving.
        self._spares: deque[_Placement] = deque()
        #: The devices claimed for each waiting member of a gang, by placement. `_fill` removes obsolete claims.
        self._claims: dict[int, list[tuple[str, ...]]] = {}
        self._lowest_priority = math.inf  #: no tentative placement has a lower priority
        self._seat_check_at: float | None = None  #: when `_release_stuck` may have something to release
        self._paces = Paces()
        self._expiries = Expiries()
        self._deaths: dict[int, int] = {}  #: placement → worker processes that died in a row while no task ran
        self._number = 0

    # ---- messages from the leader

    def grant(self, until: float, now: float, long_until: float = -math.inf) -> list[Action]:
        """Extend the lease to `until`: one TTL after the acknowledged heartbeat was sent. The tasks that have begun
        by then may continue to `long_until`."""
        actions = self._check_lease(now)
        if not (self._killing or self.lapsed):  # else the grant is for an incarnation that is over
            self.begins_until = max(self.begins_until, until)
            self.lease_until = max(self.lease_until, until, long_until)
        return actions + self._fill(now)

    def assign(self, assignments: Iterable[Assignment], now: float) -> list[Action]:
        """Accept placements, ignoring any that are already known."""
        actions = self._check_lease(now)
        if self.lapsed:
            return actions
        reported = self.report_queue.placements()
        urgent: list[_Placement] = []
        has_seats = False
        for assignment in assignments:
            if assignment.placement not in self._placements and assignment.placement not in reported:
                waiting = deque(_left(assignment) if assignment.left else [(assignment.start, assignment.stop)])
                if waiting:
                    placement = self._placements[assignment.placement] = _Placement(assignment, waiting, now)
                    if assignment.expires_in_s and (assignment.is_ready or assignment.tentative):
                        self._expiries.add(assignment.placement, now + assignment.expires_in_s)
                    if assignment.is_spare:
                        self._spares.append(placement)
                    elif assignment.priority > self._lowest_priority:
                        urgent.append(placement)
                    elif assignment.tentative:
                        self._lowest_priority = assignment.priority
                    has_seats |= bool(assignment.seat)
                    if self.draining or self.unhealthy:  # the leader did not know this yet when it placed the tasks
                        self._end_waiting(placement, "released")
        if has_seats:
            self._release_stuck(now)
        if urgent:
            return actions + self._fill_by_priority(urgent, now)
        return actions + self._fill(now)

    def _fill_by_priority(self, urgent: list[_Placement], now: float) -> list[Action]:
        """Let new placements pass the prefetched tasks of lower priorities, even those that a worker already has."""
        highest = max(placement.assignment.priority for placement in urgent)
        prefetched = [one.assignment for one in self._placements.values() if one.assignment.tentative]
        self._lowest_priority = math.inf
        for assignment in sorted(prefetched, key=attrgetter("priority"), reverse=True):
            self._lowest_priority = assignment.priority
            if assignment.priority < highest:
                self._placements[assignment.placement] = self._placements.pop(assignment.placement)
        if self._free_slots() >= len(urgent):
            return self._fill(now)
        actions: list[Action] = []
        for slot, batch in enumerate(self._batches):
            if batch is not None and batch.placement.assignment.priority < highest:
                self._cut(slot, batch)
                if batch.next + 1 < batch.stop:
                    actions.append(Skip(slot, batch.number))
        return actions + self._fill(now)

    def refuse(self, placement_id: int, start: int, stop: int, error: str) -> None:
        """Fail tasks whose assignment cannot be decoded; they can be retried on a newer executor."""
        if not self.lapsed:
            self.report_queue.ended(placement_id, start, stop, "failed", error=error, exit_code=EXECUTOR_FAULT)

    def revoke(self, placement_ids: Iterable[int], now: float, why: str = "canceled") -> list[Action]:
        """Cancel the waiting tasks and stop the running ones.

        `why` is the reason that the tasks are told."""
        actions = self._check_lease(now)
        for placement_id in placement_ids:
            placement = self._placements.get(placement_id)
            if placement is not None:
                placement.ending, placement.stop_reason = placement.ending or "canceled", placement.stop_reason or why
                self._end_waiting(placement, "canceled")
                actions += self._stop(placement, now)
        return actions + self._fill(now)

    def release_outdated(self, placement_ids: Iterable[int], now: float) -> list[Action]:
        """Release the tasks that have not started, so that they run the new version of their app."""
        actions = self._check_lease(now)
        actions += [Skip(slot, batch.number) for slot, batch in self._release_slotless(placement_ids)]
        return actions + self._fill(now)

    def _release_slotless(self, placement_ids: Iterable[int]) -> list[tuple[int, _Batch]]:
        """Release the tasks that have no slot, now or later. Return the slots and the batches of the others."""
        in_slots = []
        for placement_id in placement_ids:
            placement = self._placements.get(placement_id)
            if placement is not None:
                placement.is_outdated = True
                self._end_waiting(placement, "released")
                in_slots += self._isolate(placement)
        return in_slots

    def revoke_tasks(
        self, placement_id: int, indexes: Iterable[int], now: float, why: str = "canceled"
    ) -> list[Action]:
        """Cancel some tasks of a placement; the others continue. If the next task of the batch runs by the time the
        signal arrives, it is reported as canceled, too, and the leader places it again."""
        actions = self._check_lease(now)
        placement = self._placements.get(placement_id)
        if placement is None:
            return actions + self._fill(now)
        placement.revoked |= frozenset(indexes)
        self._cancel_revoked(placement)
        grace_s = placement.assignment.spec.grace_ms / 1_000
        for process in self._processes_of(placement):
            calls = [call for call in process.calls_of(placement_id) if call.index in placement.revoked]
            actions += process.stop(calls, "canceled", why, now)
        for slot, batch in self._isolate(placement):
            if placement.revoked.isdisjoint(range(batch.next, batch.stop)):
                continue
            running = max(batch.current, self._first_unended(slot, batch))
            if min(running, batch.stop - 1) in placement.revoked:
                actions += self._stop_slot(slot, batch, "canceled", grace_s, now, why)
            else:
                actions.append(Skip(slot, batch.number))  # revoked tasks are canceled when the batch has ended
        return actions + self._fill(now)

    def forget(self, placement_ids: Sequence[int], now: float) -> list[Action]:
        """Kill and forget placements that the leader does not know, without reporting their tasks."""
        actions = self._check_lease(now)
        self.report_queue.forget(placement_ids)
        for placement_id in placement_ids:
            placement = self._placements.pop(placement_id, None)
            if placement is not None:
                placement.ending = "forgotten"
                placement.waiting.clear()
                actions += self._stop(placement, now, at_once=True)
        return actions + self._fill(now)

    def block(self, tasks: Iterable[tuple[int, int]], now: float, stalled: Container[int] = ()) -> list[Action]:
        """Set the blocked tasks, which wait for other jobs, as (placement, index) pairs.

        Each blocked task lets one more batch run. The tasks after it in its batch are taken back and run in another
        slot. When a blocked task continues, no batch is stopped, but no new batch starts until a slot is free.

        Tasks of the `stalled` placements are waiting for storage space for their values instead. This wait does not
        count toward their time limits. The waiting tasks of the same projects are released, because they would soon
        occupy all slots."""
        actions = self._check_lease(now)
        self._blocked.clear()
        for placement_id, index in tasks:
            self._blocked.setdefault(placement_id, set()).add(index)
        for slot, batch in enumerate(self._batches):
            if batch is not None and batch.next + 1 < batch.stop and self._is_blocked(batch):
                actions += self._truncate(slot, batch, now)
            elif batch is not None and self._is_blocked(batch):
                self._cut(slot, batch)
        for batch in filter(None, self._batches):
            is_stalled = batch.placement.assignment.placement in stalled and self._is_blocked(batch)
            batch.resumed_at = math.inf if is_stalled else min(batch.resumed_at, now)
        without_room = {(id, index) for id, indexes in self._blocked.items() if id in stalled for index in indexes}
        for process in self._shared.values():
            process.pause_time_limits(without_room, now)
        self._release_stuck(now)
        projects = self._stalled_projects()
        if projects:
            for placement in [one for one in self._placements.values() if one.assignment.project in projects]:
                self._end_waiting(placement, "released")
        return actions + self._fill(now)

    def _truncate(self, slot: int, batch: _Batch, now: float) -> list[Action]:
        """End a batch after its running task. `tick` takes the later tasks back once they can no longer start."""
        if batch.truncate_at is not None:
            return []
        batch.truncate_at = now + TRUNCATE_AFTER_S
        return [Skip(slot, batch.number)]

    def _stalled_projects(self) -> set[str]:
        return {one.placement.assignment.project for one in self._batches if one and one.resumed_at == math.inf}

    def begin_incarnation(self) -> None:
        """Start a new incarnation after `expire`, once everything is killed."""
        assert not self._killing, "registering proves to the leader that no task runs here"
        self.lapsed = False

    def expire(self) -> list[Action]:
        """End the incarnation: kill and forget all tasks."""
        self.lapsed = True
        self.lease_until = self.begins_until = float("-inf")
        self.long_leases.renew(float("-inf"))
        self._placements.clear()
        self._spares.clear()
        self._claims.clear()
        self._shared.clear()
        self._yielded.clear()
        self._answered.clear()
        self._blocked.clear()
        self._deaths.clear()
        self._expiries = Expiries()
        self.report_queue.clear()
        self._batches = [None] * len(self._batches)
        if self._killing:
            return []
        self._killing = True
        return [KillAll()]

    def lose(self, slot: int, now: float) -> list[Action]:
        """Note that the process in a slot is being killed because its lease has ended, while other tasks continue."""
        if slot in self._shared:
            process = self._shared[slot]
            return process.stop(process.calls.values(), "lost", "", now, at_once=True)
        batch = self._batches[slot] if slot >= 0 else None
        if batch is None:
            return []
        return self._stop_slot(slot, self._cut(slot, batch), "lost", 0.0, now, "")

    def set_health(self, problem: str, now: float) -> list[Action]:
        """While there is a `problem`, start no tasks and release the waiting ones. An empty string means healthy."""
        actions = self._check_lease(now)
        is_new = bool(problem and not self.unhealthy)
        self.unhealthy = problem
        if is_new:
            return actions + self._release_waiting()
        return actions + self._fill(now)

    # ---- preparation of assignments that are not ready

    def prepared(self, assignment: Assignment, now: float) -> list[Action]:
        """Replace an assignment with its prepared version."""
        actions = self._check_lease(now)
        placement = self._placements.get(assignment.placement)
        if placement is not None:
            placement.assignment, placement.assigned_at = assignment, now
            if assignment.expires_in_s and not assignment.tentative:  # it has had its slot during the preparation
                self._expiries.add(assignment.placement, now + assignment.expires_in_s)
        return actions + self._fill(now)

    def not_prepared(self, placement_id: int, error: str, *, final: bool) -> None:
        """Fail the tasks of an assignment that cannot become ready or, without an `error`, release them."""
        placement = self._placements.pop(placement_id, None)
        if placement is not None:
            kind, code = ("failed", NOT_STARTED) if error else ("released", 0)
            for start, stop in placement.waiting:
                self.report_queue.ended(placement_id, start, stop, kind, error=error, exit_code=code, final=final)

    # ---- events from the slots. `used` holds the total cpu_us of the tasks, and memory_bytes of the largest task

    def succeeded(
        self, slot: int, number: int, results: Sequence[Result], run_us: int, now: float, **used: Unpack[Used]
    ) -> list[Action]:
        """Record that the next `len(results)` tasks of the batch succeeded, in `run_us` together."""
        actions = self._check_lease(now)
        batch = self._batch_in(slot, number)
        if batch is None:
            return actions
        stopped = 0
        if batch.next + len(results) > batch.stopped_from:
            count = max(0, int(batch.stopped_from) - batch.next)
            results, stopped = results[:count], len(results) - count
        if results:
            actions += self._report_success(batch, results, run_us, used)
            self._record(batch, len(results), "succeeded", run_us, used)
            self._advance(batch, len(results), run_us, now)
            run_us, used = 0, Used()
        for _ in range(stopped):
            actions += self.stopped(slot, number, run_us, now, **used)
            run_us, used = 0, Used()  # the totals are counted once
        return actions

    def failed(
        self,
        slot: int,
        number: int,
        error: str,
        final: bool,
        run_us: int,
        now: float,
        *,
        exception: Result | None = None,
        exit_code: int = 0,
        retry_after_ms: int = 0,
        step: int = 0,
        **used: Unpack[Used],
    ) -> list[Action]:
        """Record that the next task of the batch failed. `exception` is what the task, or its `step`, raised."""
        actions = self._check_lease(now)
        batch = self._batch_in(slot, number)
        if batch is None:
            return actions
        if batch.next >= batch.stopped_from:
            return actions + self.stopped(slot, number, run_us, now, **used)
        failure = _Unreported(run_us, used, error, final, retry_after_ms, step=step)
        actions += self._report_failure(batch, failure, exception, exit_code)
        self._record(batch, 1, "failed", run_us, used, error)
        self._advance(batch, 1, run_us, now)
        return actions

    def stopped(
        self,
        slot: int,
        number: int,
        run_us: int,
        now: float,
        *,
        leaves: bool = False,
        cleanup: tuple[str, Result | None] = ("", None),
        **used: Unpack[Used],
    ) -> list[Action]:
        """Record that the next task of the batch was stopped. Its worker process exits, too.

        `leaves` means that the task stopped itself, in order to continue in another attempt. `cleanup` has the error
        and the exception of a canceled task whose cleanup has failed."""
        actions = self._check_lease(now)
        batch = self._batch_in(slot, number)
        if batch is not None:
            run_us = max(1, run_us)  # as in `worker_died`
            if leaves and not batch.reason:
                kind, error = "released", ""
            else:
                kind, error = _outcome(batch, "stopped")
            exception = None
            if kind == "canceled":
                error, exception = cleanup
            self._report(
                batch, batch.next, batch.next + 1, kind, error=error, exception=exception, run_us=run_us, **used
            )
            self._record(batch, 1, kind, run_us, used, error)
            self._advance(batch, 1, run_us, now)
        return actions

    def batch_ended(self, slot: int, number: int, now: float) -> list[Action]:
        """Free the slot of a worker process that has completed its batch, or skipped the rest of it."""
        actions = self._check_lease(now)
        batch = self._batch_in(slot, number)
        if batch is not None:
            assignment = batch.placement.assignment
            if not assignment.is_whole_job:  # such jobs would only push the measurements of maps out
                self._paces.measure(pace_key(assignment), batch.next - batch.start, batch.run_us)
            self._free_slot(slot, batch)
        return actions + self._fill(now)

    def yield_slot(self, slot: int, number: int, now: float) -> list[Action]:
        """Let other tasks use the slot of a workflow until `answered`.

        A workflow keeps its slot if it holds resources. So does one that has run for a while, because it would have
        to replay much if it did not get a slot back.
        """
        batch = self._batches[slot]
        if batch is None or batch.number != number or batch.reason or batch.slow_index == batch.current:
            return []
        assignment = batch.placement.assignment
        if assignment.seat or assignment.spec.resources or assignment.is_spare:
            return []
        self._yielded[slot] = now
        return self._fill(now) if len(self._placements) > 1 else []

    def answered(self, slot: int, now: float) -> bool:
        """Return whether a workflow may receive its reply now. Otherwise a later action is its `Resume`."""
        if slot not in self._yielded:
            return True
        if self._answered or self._free_slots() <= 0:
            self._answered[slot] = now
            return False
        self._end_yield(slot, now)
        return True

    def _end_yield(self, slot: int, now: float) -> None:
        batch = self._batches[slot]
        assert batch is not None
        batch.yielded_s += now - self._yielded.pop(slot)

    def _resume(self, now: float) -> list[Action]:
        """Give the free slots to the workflows that wait for them, and release those that have waited too long."""
        actions: list[Action] = []
        free = self._free_slots()
        for slot, answered_at in list(self._answered.items()):
            if free <= 0 and now < answered_at + RESUME_S_MAX:
                break
            del self._answered[slot]
            self._end_yield(slot, now)
            actions.append(Resume(slot, must_exit=free <= 0))
            free -= 1
        return actions

    def moved_on(self, slot: int, number: int) -> None:
        """Give the slot of a completed batch to its first follower, which the worker process has reached."""
        batch = self._batch_in(slot, number)
        if batch is not None:
            follower = self._batches[slot] = batch.followers.pop(0)
            follower.followers = batch.followers
            self._close(batch)

    def worker_died(
        self,
        slot: int,
        number: int,
        running: int | None,
        error: str,
        now: float,
        step: int = 0,
        *,
        is_shared: bool = False,
        final: bool = False,
        **used: Unpack[Used],
    ) -> list[Action]:
        """Free the slot of a worker process that died. The rest of its batch had not started.

        `running` is the task that was running, or None if the process died between two tasks. `step` is the step
        that a workflow was running in this process. `final` means that a retry cannot help.

        `is_shared` means that threads of earlier tasks were also running. The cause of the crash is then unknown, so
        it is reported as a fault of the executor, which the leader does not count as a failure."""
        actions = self._check_lease(now)
        batch = self._batch_in(slot, number)
        if batch is not None:
            placement_id, exit_code = batch.placement.assignment.placement, 0
            if is_shared and not batch.reason:
                exit_code = EXECUTOR_FAULT
            if running is None and not batch.reason:
                self._deaths[placement_id] = self._deaths.get(placement_id, 0) + 1
                if self._deaths[placement_id] >= DEATHS_BETWEEN_TASKS_MAX:
                    running, exit_code = batch.next, NOT_STARTED
            else:
                self._deaths.pop(placement_id, None)
            if running is not None and running == batch.next < batch.stop:
                kind, text = _outcome(batch, error)
                ran_s = now - batch.since if batch.seen and batch.current == batch.next else 0.0
                run_us = max(1, int(ran_s * 1e6))  # the leader takes 0 to mean that the task has not begun
                self._record(batch, 1, kind, run_us, used, text)
                self._report(
                    batch,
                    batch.next,
                    batch.next + 1,
                    kind,
                    error=text,
                    exit_code=exit_code,
                    final=final and not batch.reason,
                    step=step,
                    run_us=run_us,
                    has_died=True,
                    **used,
                )
                batch.next += 1
            self._free_slot(slot, batch)
        return actions + self._fill(now)

    def command_ended(
        self,
        slot: int,
        number: int,
        exit_code: int,
        error: str,
        final: bool,
        run_us: int,
        now: float,
        *,
        result: Result | None = None,
        last_line: str = "",
        **used: Unpack[Used],
    ) -> list[Action]:
        """Report the end of a command and free its slot.

        An empty `error` means success. `last_line` is the last line of its stderr."""
        actions = self._check_lease(now)
        batch = self._batch_in(slot, number)
        if batch is not None:
            kind, text = "succeeded", ""
            if error or batch.next >= batch.stopped_from:
                kind, text = _outcome(batch, error)
            text = cut(f"{text}: {last_line}") if text and last_line else text
            has_code = exit_code < NOT_STARTED and isinstance(batch.placement.assignment.spec.work, Command)
            self._record(batch, 1, kind, run_us, used, text, exit_code if has_code else None)
            if kind == "succeeded" and result is not None:
                actions += self._report_success(batch, [result], run_us, used)
            else:
                self._report(
                    batch,
                    batch.next,
                    batch.next + 1,
                    kind,
                    error=text,
                    exit_code=exit_code,
                    final=final,
                    run_us=run_us,
                    **used,
                )
            batch.next += 1
            self._free_slot(slot, batch)
        return actions + self._fill(now)

    def restart_time_limits(self, slot: int, at: float) -> None:
        """Let `timeout` and `heartbeat` count from this time for the tasks in a slot that have begun earlier."""
        if slot in self._shared:
            self._shared[slot].restart_time_limits(at)
        elif slot >= 0 and (batch := self._batches[slot]) is not None:
            batch.resumed_at = max(batch.resumed_at, at)

    def mark_transfer(self, slot: int, id: int, *, is_active: bool) -> None:
        """Record whether a call in a shared process is in `Stage.TRANSFERRING`."""
        process = self._shared.get(slot)
        if process is not None and id in process.calls:
            process.calls[id].is_transferring = is_active

    def end_time_limit(self, slot: int, number: int) -> None:
        """Record that a batch's only task has finished, and that its durable result is waiting for disk space."""
        batch = self._batch_in(slot, number)
        if batch is not None and batch.placement.assignment.spec.has_durable_result:
            batch.has_time_limit = False

    def replicated(self, placement_id: int, result: Result | None, error: str = "") -> None:
        """Report a task after `Replicate`. Without a result, the task fails with `error`, or is released."""
        placement = self._placements.get(placement_id)
        if placement is None or placement.unreported is None:
            return
        task, placement.unreported = placement.unreported, None
        index = placement.assignment.start
        end = partial(self.report_queue.ended, placement_id, index, index + 1, run_us=task.run_us, **task.used)
        if task.error:
            end = partial(end, log_ends=task.log_ends)
            end("failed", error=task.error, final=task.final, retry_after_ms=task.retry_after_ms, exception=result)
        elif result is not None:
            self.report_queue.succeeded(placement_id, index, [result], task.run_us, **task.used)
        elif error and placement.assignment.spec.at_most_once:  # the task has succeeded, so `retries` must not apply
            end("failed", error=error, exit_code=EXECUTOR_FAULT)
        else:
            end("failed" if error else "released", error=error)
        self._drop_if_done(placement_id)

    def all_killed(self, now: float) -> list[Action]:
        """Note that a KillAll is complete."""
        self._killing = False
        return self._fill(now)

    # ---- events of shared processes

    def calls_ended(
        self,
        slot: int,
        ends: Iterable[CallEnd],
        now: float,
        *,
        refused: Sequence[int] = (),
        failures: Sequence[CallEnd] = (),
        is_closed: bool = False,
    ) -> list[Action]:
        """Record the outcomes of calls. The slot of the process becomes free once it runs no calls.

        `refused` lists the calls that did not start because they need a new process. `failures` has the outcomes of
        failed calls whose threads still work. `is_closed` means that the process cannot accept more calls."""
        actions = self._check_lease(now)
        process = self._shared.get(slot)
        if process is None:
            return actions
        process.is_closed |= is_closed or bool(refused)
        process.note_failures(failures, now)
        for end in ends:
            call = process.calls.pop(end.call, None)
            if call is not None:
                actions += self._end_call(process, call, end, process.verdict_of(call, end))
        for id in reversed(refused):
            call = process.calls.pop(id, None)
            if call is None:
                continue
            batch = self._take_call(call)
            if batch is not None:
                self._put_back(batch, call.index)
                self._drop_if_done(call.assignment.placement)
        if process.calls and not refused:
            return actions
        if not process.calls:
            del self._shared[slot]
        return actions + self._fill(now)

    def shared_worker_died(self, slot: int, death: Death, now: float) -> list[Action]:
        """Free the slot of a shared process that has died, and report its calls."""
        actions = self._check_lease(now)
        process = self._shared.pop(slot, None)
        if process is not None:
            for call in process.calls.values():
                end = call.failure or CallEnd(call.id, None, int((now - call.since) * 1e6))
                actions += self._end_call(process, call, end, process.verdict_after(death, call))
        return actions + self._fill(now)

    def _end_call(
        self, process: SharedProcess, call: SentCall, end: CallEnd, verdict: ForcedOutcome | None
    ) -> list[Action]:
        batch = self._take_call(call)
        if batch is None:
            return []
        batch.devices = process.devices
        actions: list[Action] = []
        used = Used(cpu_us=end.cpu_us, memory_bytes=end.memory_bytes)
        if verdict is not None:
            kind, error, code = verdict
            exception = None
            if kind == "canceled" and end.stopped:  # its cleanup may have failed
                error, exception = end.error, end.exception
            self._report(
                batch,
                call.index,
                batch.stop,
                kind,
                error=error,
                exit_code=code,
                exception=exception,
                run_us=end.run_us,
                **used,
            )
        elif end.result is not None:
            kind, error = "succeeded", ""
            actions = self._report_success(batch, [end.result], end.run_us, used)
        else:
            kind, error = "failed", end.error
            failure = _Unreported(end.run_us, used, end.error, end.final, end.retry_after_ms)
            actions = self._report_failure(batch, failure, end.exception, end.exit_code)
        self._record(batch, 1, kind, end.run_us, used, error)
        self._drop_if_done(call.assignment.placement)
        return actions

    def _take_call(self, call: SentCall) -> _Batch | None:
        """Remove a call from its placement. Return it as a batch of one task; None if it was forgotten."""
        placement = self._placements.get(call.assignment.placement)
        if placement is None or placement.assignment is not call.assignment:
            return None
        placement.calls -= 1
        return _Batch(0, placement, call.index, call.index, call.index + 1, call.index, call.since, math.inf)

    def _processes_of(self, placement: _Placement) -> list[SharedProcess]:
        return [process for process in self._shared.values() if process.name == placement.assignment.worker]

    def _open_process(self, placement: _Placement) -> SharedProcess | None:
        """Return the running process that the waiting calls of a placement can join."""
        return next((process for process in self._processes_of(placement) if not process.is_closed), None)

    def _start_calls(self, placement: _Placement, devices: tuple[str, ...], now: float) -> list[Action]:
        """Start all waiting calls of a placement. They need a free slot unless their process is already running."""
        assignment, process = placement.assignment, self._open_process(placement)
        if process is None:
            process = SharedProcess(-self._number - 1, assignment.worker, devices)
            self._shared[process.slot] = process
        runs: list[Action] = []
        while placement.waiting:
            run = self._run(process.slot, assignment, *placement.waiting.popleft(), process.devices)
            process.add(run, now)
            placement.calls += run.stop - run.start
            runs.append(run)
        return runs

    def _has_slot(self, process: SharedProcess) -> bool:
        """Whether a process has a call that does not wait for other jobs."""
        return any(
            call.index not in self._blocked.get(call.assignment.placement, ()) for call in process.calls.values()
        )

    # ---- time

    def tick(
        self, positions: Mapping[int, tuple[int, int, float]], now: float, stages: Mapping[int, Stage] | None = None
    ) -> list[Action]:
        """Handle timeouts and slow tasks.

        Args:
            positions: By slot, the number of the batch, its current task, and when that task entered its stage.
            stages: By slot. The default is RUNNING.
        """
        stages = stages or {}
        actions = self._check_lease(now)
        for slot, (number, current, since) in positions.items():
            batch = self._batch_in(slot, number)
            if batch is not None and batch.next <= current < batch.stop:
                batch.current, batch.since, batch.seen = current, since, True
                batch.stage = stages.get(slot, Stage.RUNNING)
                if batch.stage is Stage.TRANSFERRING:
                    batch.stage, batch.resumed_at = Stage.RUNNING, max(batch.resumed_at, now)
                if batch.truncate_at is not None and now >= batch.truncate_at and current + 1 < batch.stop:
                    self._put_back(batch, current + 1)
                    batch.stop = current + 1
        for slot, batch in enumerate(self._batches):
            if batch is not None:
                actions += self._check_times(slot, batch, now)
        for slot, process in self._shared.items():
            is_loading = stages.get(slot, Stage.RUNNING) is not Stage.RUNNING
            actions += process.tick(self.report_queue, now, self.read_beats, self.contact, is_loading=is_loading)
        self._release_stuck(now)
        return actions + self._fill(now)

    def next_tick(self) -> float | None:
        """Return when `tick` must be called next, if no other event comes first; None: never."""
        times = []
        leases_until = max(self.lease_until, self.long_leases.until)
        if self._shared:
            times = [leases_until, *(process.tick_at for process in self._shared.values())]
        if self._expiries.times:
            times.append(self._expiries.next_at)
        if self._seat_check_at is not None:
            times.append(self._seat_check_at)
        if self._answered:
            times.append(min(self._answered.values()) + RESUME_S_MAX)
        for batch in self._batches:
            if batch is not None:
                times.append(leases_until)
                if batch.reported_index != batch.current and not batch.reason:
                    times.append(batch.check_at)
                if batch.seen and batch.timeout_s and not batch.reason:
                    times.append(batch.timeout_at)
                if batch.placement.assignment.spec.heartbeat_ms:
                    times.append(batch.silent_at)
                if batch.step_check_at is not None and not batch.reason:
                    times.append(batch.step_check_at)
                if batch.kill_at is not None:
                    times.append(batch.kill_at)
                if batch.truncate_at is not None and batch.current + 1 < batch.stop:
                    times.append(batch.truncate_at)
        return min(times, default=None)

    # ---- shutdown

    def drain(self, now: float) -> list[Action]:
        """Start no more tasks, and release the waiting ones."""
        actions = self._check_lease(now)
        self.draining = True
        actions += self._release_waiting()
        return actions

    def release(self, now: float, *, at_once: bool = False) -> list[Action]:
        """Drain, then stop and release the running tasks, too. With `at_once`, they get no grace period."""
        actions = self.drain(now)
        for placement in list(self._placements.values()):
            placement.ending = placement.ending or "released"
            placement.stop_reason = placement.stop_reason or "shutdown"
            actions += self._stop(placement, now, at_once=at_once)
        return actions

    def grace_left_s(self, now: float) -> float:
        """Return the time until the grace periods of all stopped tasks are over."""
        batches = [batch for first in filter(None, self._batches) for batch in (first, *first.followers)]
        times = [batch.kill_at for batch in batches if batch.kill_at is not None]
        times += [call.kill_at for process in self._shared.values() for call in process.calls.values() if call.reason]
        return max([now, *times]) - now

    # ---- state

    @property
    def busy_slots(self) -> int:
        return len(self._batches) - self._batches.count(None) + len(self._shared)

    @property
    def waiting_tasks(self) -> int:
        count = 0
        for placement in self._placements.values():
            for start, stop in placement.waiting:
                count += stop - start
        return count

    @property
    def killing(self) -> bool:
        return self._killing

    def goes_on(self, slot: int, number: int) -> bool:
        """Whether a batch is still in its slot, and is not being stopped."""
        batch = self._batch_in(slot, number)
        return batch is not None and not batch.reason

    def held(self) -> list[int]:
        """Return the placements that have unfinished tasks or reports that are not committed yet."""
        return list(dict.fromkeys([*self._placements, *self.report_queue.placements()]))

    def assignments(self) -> list[Assignment]:
        """Return the assignments that have unfinished tasks."""
        return [placement.assignment for placement in self._placements.values()]

    def running(self) -> list[Assignment]:
        """Return the assignment of each busy slot."""
        shared = [next(iter(process.calls.values())).assignment for process in self._shared.values()]
        return [batch.placement.assignment for batch in self._batches if batch is not None] + shared

    def by_slot(self, placement_ids: Container[int]) -> dict[int, list[int]]:
        """Return which of these placements run in each slot, except where the process may move on to a follower."""
        found: dict[int, list[int]] = {}
        for slot, batch in enumerate(self._batches):
            if batch is not None and not batch.followers and batch.placement.assignment.placement in placement_ids:
                found[slot] = [batch.placement.assignment.placement]
        for slot, process in self._shared.items():
            for call in process.calls.values():
                if call.assignment.placement in placement_ids:
                    found.setdefault(slot, []).append(call.assignment.placement)
        return found

    def holders(self) -> dict[int, DeviceHolder]:
        """Return the tasks that hold GPUs, by slot. A shared process is represented by one of its calls."""
        holders = {}
        for slot, batch in enumerate(self._batches):
            if batch is not None and batch.devices:
                task = batch.placement.assignment
                holders[slot] = DeviceHolder(Share.of(task, batch.devices), task.devices)
        for slot, process in self._shared.items():
            if process.devices and process.calls:
                task = next(iter(process.calls.values())).assignment
                holders[slot] = DeviceHolder(Share.of(task, process.devices), task.devices)
        return holders

    def claimed(self, placement_id: int) -> tuple[str, ...] | None:
        """Return the GPUs that the waiting members of a gang have claimed, or None if there is no claim yet."""
        if placement_id not in self._claims:
            return None
        return tuple(chain.from_iterable(self._claims[placement_id]))

    def has(self, placement_id: int) -> bool:
        """Whether a placement has unfinished tasks."""
        return placement_id in self._placements

    def unfinished_tasks(self) -> dict[int, list[range]]:
        """Return the indexes of the assignments that have unfinished tasks here, by job uid."""
        indexes: dict[int, list[range]] = {}
        for assignment in (*self.assignments(), *self.running()):
            indexes.setdefault(assignment.job_uid, []).append(range(assignment.start, assignment.stop))
        return indexes

    def runs(self, job_uid: int, index: int, attempt: int) -> bool:
        """Whether this attempt may still write to its log."""
        for call in (call for process in self._shared.values() for call in process.calls.values()):
            task = call.assignment
            if call.index == index and (task.job_uid, task.attempt) == (job_uid, attempt):
                return True
        return any(
            batch is not None
            and batch.next <= index < batch.stop
            and (batch.placement.assignment.job_uid, batch.placement.assignment.attempt) == (job_uid, attempt)
            for batch in self._batches
        )

    # ---- internals

    def _release_waiting(self) -> list[Action]:
        for placement in list(self._placements.values()):
            self._end_waiting(placement, "released")
        return [Skip(slot, batch.number) for slot, batch in enumerate(self._batches) if batch is not None]

    def _check_lease(self, now: float) -> list[Action]:
        """Expire the incarnation when all leases are over: the leader may run its tasks on other executors."""
        is_over = now >= self.lease_until and now >= self.long_leases.until
        return self.expire() if is_over and self.busy_slots else []

    def _fill(self, now: float) -> list[Action]:
        if now >= self._expiries.next_at:
            self._release_slotless(self._expiries.take_due(now))
        if self._killing:
            return []
        actions = self._resume(now) if self._answered else []
        if self.draining or self.unhealthy or now >= self.begins_until:
            return actions
        if self._claims:
            actions += self._start_members(now)
        if self._spares:
            actions += self._fill_spare(now)
        free: int | None = None
        oldest: _Placement | None = None  # the oldest placement that is left without a slot
        busy_seats: set[int] | None = None
        for placement in self._placements.values():
            if not (placement.waiting and (placement.assignment.is_ready or placement.assignment.spec.gang)):
                continue
            if placement.assignment.is_spare:
                continue
            if free is None:
                yielded_max = min(YIELDED_PER_SLOT * self.slots, YIELDED_MAX)
                free = self._free_slots() - max(0, len(self._yielded) - yielded_max)
            if placement.assignment.spec.gang:
                if placement.assignment.placement not in self._claims:
                    self._claim(placement, free)
                    # even without a claim, or later tasks would starve the gang
                    free -= len(placement.waiting_indexes)
                    actions += self._start_members(now)
                continue
            if placement.assignment.worker:
                process = self._open_process(placement)
                needs_slot = process is None or not self._has_slot(process)
                # a closed process still holds the resources that the leader has reserved for its name
                lacks_resources = (
                    process is None and placement.assignment.spec.resources and self._processes_of(placement)
                )
                if (needs_slot and free <= 0) or lacks_resources:
                    continue
                devices = self._devices_for(placement.assignment, process)
                if devices is not None:
                    actions += self._start_calls(placement, devices, now)
                    free -= needs_slot
                continue
            while placement.waiting and free > 0:
                seat = placement.assignment.seat
                if seat:
                    if busy_seats is None:
                        busy_seats = set(self._batches_by_seat())
                    if seat in busy_seats:
                        break
                    busy_seats.add(seat)
                devices = self._devices_for(placement.assignment) if placement.assignment.spec.resources else ()
                if devices is None:
                    break
                run = self._start(placement, devices, now)
                if len(self._placements) > 1 and _may_lead(run):
                    run = self._with_followers(run, now)
                actions.append(run)
                free -= 1
            if placement.waiting and free <= 0:
                oldest = oldest or placement
                if not self._shared:  # otherwise later calls may join a process
                    break
        if oldest is not None and not actions:
            self._release_backlog(oldest, now)
        return actions

    def _fill_spare(self, now: float) -> list[Action]:
        while self._spares and not self._spares[0].batches:
            placement = self._spares[0]
            if not placement.waiting or placement.assignment.placement not in self._placements:
                self._spares.popleft()
            elif placement.assignment.is_ready:
                return [self._start(placement, (), now)]
            else:
                break
        return []

    def _claim(self, placement: _Placement, free_slots: int) -> None:
        """Claim slots and devices for all waiting members of a placement, or for none of them."""
        assignment, count = placement.assignment, len(placement.waiting_indexes)
        devices = self._devices_for(assignment, count=count)
        if devices is not None and count <= free_slots:
            each = len(devices) // count
            self._claims[assignment.placement] = [devices[n * each : (n + 1) * each] for n in range(count)]

    def _start_members(self, now: float) -> list[Action]:
        """Start the members that have a claim and whose peers are ready."""
        runs: list[Action] = []
        for placement_id, claim in list(self._claims.items()):
            placement = self._placements.get(placement_id)
            if placement is not None and placement.waiting and not placement.assignment.is_ready:
                continue
            del self._claims[placement_id]
            while placement is not None and placement.waiting:
                runs.append(self._start(placement, claim.pop(0), now))
        return runs

    def _devices_for(
        self, assignment: Assignment, process: SharedProcess | None = None, count: int = 1
    ) -> tuple[str, ...] | None:
        """Return the GPUs for the next tasks of an assignment, or None if the tasks must wait.

        The tasks may join `process`, or may be `count` members of a gang. The leader has found room for them, so they
        wait only for tasks whose leases have just ended."""
        need = assignment.spec.resources.get("gpu")
        if not need:
            return ()
        if process is not None:
            return process.devices
        holders = [*self.holders().values(), *self._claimants()]
        return choose(self._devices, need * count, assignment.devices, holders, self.warm_for(assignment)) or None

    def _claimants(self) -> Iterator[DeviceHolder]:
        """Yield the members of gangs that have claimed GPUs."""
        for placement_id, claim in self._claims.items():
            assignment = self._placements[placement_id].assignment
            for devices in filter(None, claim):
                yield DeviceHolder(Share.of(assignment, devices), assignment.devices)

    def _batches_by_seat(self) -> dict[int, _Batch]:
        batches = {}
        for batch in self._batches:
            if batch is not None and batch.placement.assignment.seat:
                batches[batch.placement.assignment.seat] = batch
        return batches

    def _release_stuck(self, now: float) -> None:
        """Release the tasks that wait for the seat of a long or blocked task. The leader finds them another seat."""
        self._seat_check_at = None
        batches = self._batches_by_seat()
        if not batches:
            return
        for placement in list(self._placements.values()):
            ahead = batches.get(placement.assignment.seat)
            if ahead is None or not placement.waiting:
                continue
            due_at = ahead.since + SEAT_WAIT_S
            is_slow = ahead.slow_index == ahead.current and not placement.assignment.is_medium
            if is_slow or now >= due_at or (self._blocked and self._is_blocked(ahead)):
                self._end_waiting(placement, "released")
            elif self._seat_check_at is None or due_at < self._seat_check_at:
                self._seat_check_at = due_at

    def _free_slots(self) -> int:
        batches = len(self._batches) - self._batches.count(None) - len(self._yielded)
        if self._blocked:
            others = (batch for slot, batch in enumerate(self._batches) if slot not in self._yielded)
            batches -= sum(map(self._is_blocked, filter(None, others)))
        if self._spares and not self._blocked.get(self._spares[0].assignment.placement):
            batches -= self._spares[0].batches
        claims = sum(map(len, self._claims.values()))
        return self.slots - batches - claims - sum(map(self._has_slot, self._shared.values()))

    def _release_backlog(self, oldest: _Placement, now: float) -> None:
        """Release tasks that the leader queued here based on a wrong estimate. Another slot may be free sooner."""
        if now - oldest.assigned_at > STALE_S and self._is_backlog_large(oldest):
            for placement in [one for one in self._placements.values() if one.assignment.attempt == 1]:
                if not placement.assignment.spec.gang:  # a gang is only waiting for its peers
                    self._end_waiting(placement, "released")
        elif all(map(_frees_no_slot_soon, self._batches)):
            busy_seats = self._batches_by_seat()
            for placement in list(self._placements.values()):
                if placement.assignment.tentative and placement.assignment.seat not in busy_seats:
                    self._end_waiting(placement, "released")

    def _is_backlog_large(self, oldest: _Placement) -> bool:
        per_slot = self.waiting_tasks / self.slots
        return per_slot > LARGE_BACKLOG or per_slot * self._paces.task_s(pace_key(oldest.assignment)) > STALE_S

    def _is_blocked(self, batch: _Batch) -> bool:
        """Whether the running task waits for other jobs. Blocked tasks that have ended meanwhile do not count."""
        tasks = self._blocked.get(batch.placement.assignment.placement, ())
        return any(batch.next <= index < batch.stop for index in tasks)

    def _start(self, placement: _Placement, devices: tuple[str, ...], now: float) -> Run:
        if None not in self._batches:
            self._batches.append(None)
        slot = self._batches.index(None)
        start, end = placement.waiting.popleft()
        stop = start + 1
        if stop < end:
            stop = min(end, start + self._batch_tasks(placement.assignment))
        if stop < end:
            placement.waiting.appendleft((stop, end))
        run = self._run(slot, placement.assignment, start, stop, devices)
        placement.batches += 1
        self._batches[slot] = _Batch(
            run.number, placement, start, start, stop, start, now, now + STARTED_AFTER_S, devices=devices
        )
        return run

    def _with_followers(self, run: Run, now: float) -> Run:
        """Let waiting calls follow a call that has just got its slot. The other slots keep their share of them."""
        first, batch = run.assignment, self._batches[run.slot]
        template = first.template
        assert batch is not None
        assert template is not None
        most = template.followers_max
        if not first.seat:
            most = min(most, (len(self._placements) - 1) // self.slots)
        runs: list[Run] = []
        for placement in self._placements.values():
            if len(runs) == most:
                break
            call = placement.assignment
            if call.expires_in_s and self._expiries.is_near(call.placement, now):
                continue
            if placement.waiting and call.template is template and _may_follow(call, first):
                start, stop = placement.waiting.popleft()
                runs.append(self._run(run.slot, call, start, stop, ()))
                placement.batches += 1
                batch.followers.append(
                    _Batch(self._number, placement, start, start, stop, start, now, batch.check_at)
                )
        if len(runs) == template.followers_max:
            template.followers_max = min(2 * len(runs), FOLLOWERS_MAX)
        return replace(run, followers=tuple(runs))

    def _cut(self, slot: int, batch: _Batch) -> _Batch:
        """Take back the followers that have not begun. Return the last batch that the process of the slot runs.

        All earlier batches have ended, even if their outcomes were not read yet. So a signal can hit no other."""
        if batch.followers:
            self._take_back(batch, after=self.hold_followers(slot))
        return batch.followers[-1] if batch.followers else batch

    def _take_back(self, batch: _Batch, after: int) -> None:
        """Let the followers with a number greater than `after` wait again, or release them."""
        while batch.followers and batch.followers[-1].number > after:
            self._close(batch.followers.pop())
            template = batch.placement.assignment.template
            assert template is not None
            template.followers_max = 1

    def _isolate(self, placement: _Placement) -> list[tuple[int, _Batch]]:
        """Return the slots in which tasks of a placement may still run, and make sure that no other call follows."""
        found = []
        for slot, first in enumerate(self._batches):
            if first is not None and any(batch.placement is placement for batch in (first, *first.followers)):
                last = self._cut(slot, first)
                if last.placement is placement:
                    found.append((slot, last))
        return found

    def _run(self, slot: int, assignment: Assignment, start: int, stop: int, devices: tuple[str, ...]) -> Run:
        self._number += 1
        items = assignment.items[start - assignment.start : stop - assignment.start]
        return Run(slot, self._number, assignment, start, stop, items, devices)

    def _batch_tasks(self, assignment: Assignment) -> int:
        if isinstance(assignment.spec.work, Command) or assignment.spec.gang:
            return 1
        return self._paces.batch_tasks(pace_key(assignment))

    def _batch_in(self, slot: int, number: int) -> _Batch | None:
        batch = self._batches[slot]
        return batch if batch is not None and batch.number == number else None

    def _advance(self, batch: _Batch, tasks: int, run_us: int, now: float) -> None:
        batch.next += tasks
        batch.run_us += run_us
        assert batch.next <= batch.stop, f"batch {batch.number} ended more tasks than it has"
        if batch.current < batch.next:
            batch.current, batch.since, batch.seen = batch.next, now, False
            batch.check_at = now + STARTED_AFTER_S

    def _free_slot(self, slot: int, batch: _Batch) -> None:
        self._batches[slot] = None
        self._yielded.pop(slot, None)
        self._answered.pop(slot, None)
        if batch.followers:
            self._take_back(batch, after=batch.number)
        self._close(batch)

    def _close(self, batch: _Batch) -> None:
        """End a batch; its tasks that did not start wait again, or are released."""
        batch.placement.batches -= 1
        if batch.next < batch.stop:
            self._put_back(batch, batch.next)
        self._drop_if_done(batch.placement.assignment.placement)

    def _put_back(self, batch: _Batch, start: int) -> None:
        """Take back the tasks of a batch from `start` on. They wait again, or are released."""
        placement = batch.placement
        ending = placement.ending
        if not ending and (self.draining or self.unhealthy or placement.is_outdated or batch.resumed_at == math.inf):
            ending = "released"
        if ending:
            self._report(batch, start, batch.stop, ending)
        else:
            placement.waiting.appendleft((start, batch.stop))
            if placement.assignment.spec.gang:  # its peers are running already
                self._claims.setdefault(placement.assignment.placement, []).insert(0, batch.devices)
            self._cancel_revoked(placement)

    def _drop_if_done(self, placement_id: int) -> None:
        placement = self._placements.get(placement_id)
        if placement is None or placement.waiting or placement.unreported or placement.calls or placement.batches:
            return
        del self._placements[placement_id]
        self._expiries.times.pop(placement_id, None)
        self._deaths.pop(placement_id, None)

    def _end_waiting(self, placement: _Placement, kind: str) -> None:
        for start, stop in placement.waiting:
            self.report_queue.ended(
                placement.assignment.placement, start, stop, kind, exit_code=placement.code_of(kind)
            )
        placement.waiting.clear()
        self._drop_if_done(placement.assignment.placement)

    def _stop(self, placement: _Placement, now: float, *, at_once: bool = False) -> list[Action]:
        """Stop the running tasks of a placement, and kill them after the grace period.

        With `at_once`, even a shared process is killed without a grace period."""
        actions: list[Action] = []
        grace_s = 0.0 if at_once else placement.assignment.spec.grace_ms / 1_000
        for process in self._processes_of(placement):
            calls = process.calls_of(placement.assignment.placement)
            actions += process.stop(calls, placement.ending, placement.stop_reason, now, at_once=at_once)
        for slot, batch in self._isolate(placement):
            actions += self._stop_slot(slot, batch, placement.ending, grace_s, now, placement.stop_reason)
        return actions

    def _stop_slot(self, slot: int, batch: _Batch, reason: str, grace_s: float, now: float, why: str) -> list[Action]:
        """Stop a batch. Every stop passes through here. `reason` decides the outcome, and the task is told `why`."""
        if not batch.reason:
            batch.reason, batch.stopped_from = reason, self._first_unended(slot, batch)
        elif grace_s > 0:
            return []  # already being stopped
        if grace_s <= 0:
            return [Skip(slot, batch.number), Kill(slot)]
        if batch.placement.assignment.spec.is_workflow and self.read_step(slot) is not None:
            grace_s = min(grace_s, STEP_GRACE_S)  # a step that hangs must not use up the time for the cleanup
        batch.kill_at = now + grace_s
        return [Skip(slot, batch.number), Terminate(slot, why)]

    def _first_unended(self, slot: int, batch: _Batch) -> int:
        return max(batch.next, batch.start + self.count_ended(slot, batch.number))

    def _cancel_revoked(self, placement: _Placement) -> None:
        """Report the waiting tasks that were revoked as canceled."""
        if placement.revoked.isdisjoint(index for start, stop in placement.waiting for index in range(start, stop)):
            return
        waiting, placement.waiting = placement.waiting, deque()
        for start, stop in waiting:
            for index in range(start, stop):
                if index in placement.revoked:
                    self.report_queue.ended(placement.assignment.placement, index, index + 1, "canceled")
                elif placement.waiting and placement.waiting[-1][1] == index:
                    placement.waiting[-1] = (placement.waiting[-1][0], index + 1)
                else:
                    placement.waiting.append((index, index + 1))
        self._drop_if_done(placement.assignment.placement)

    def _check_times(self, slot: int, batch: _Batch, now: float) -> list[Action]:
        if batch.kill_at is not None and now >= batch.kill_at:
            batch.kill_at = None
            return [Kill(slot)]
        if batch.reason:
            return []
        if batch.reported_index != batch.current and now >= batch.check_at:
            self._check_start(batch, now, self._yielded.get(slot))
        # the time limit counts from the start of the task, not of its worker process
        is_overdue = batch.timeout_s and batch.seen and now >= batch.timeout_at
        spec = batch.placement.assignment.spec
        is_silent = spec.heartbeat_ms and self._is_silent(slot, batch, now)
        if (is_overdue or is_silent or batch.slow_index == batch.current) and self._cut(slot, batch) is not batch:
            return []  # it has just ended
        if is_overdue or is_silent:
            batch.timed_out = batch.current
            batch.timeout_error = f"timed out after {batch.timeout_s:g} s" if is_overdue else silence_error(spec)
            if batch.stage is Stage.LOADING:
                batch.timeout_error += " while its code was being imported"
            return self._stop_slot(slot, batch, "timeout", spec.grace_ms / 1_000, now, "timeout")
        if batch.slow_index == batch.current and batch.current + 1 < batch.stop:
            return self._truncate(slot, batch, now)
        if spec.is_workflow:
            return self._check_step(slot, batch, now)
        return []

    def _check_step(self, slot: int, batch: _Batch, now: float) -> list[Action]:
        """Stop a workflow whose step has exceeded its time limit; see `local_steps`."""
        batch.step_check_at = now + STEP_CHECK_S
        step = self.read_step(slot)
        if step is None:
            return []
        timeout_at = step.timeout_at(batch.resumed_at)
        if now < timeout_at:
            batch.step_check_at = min(batch.step_check_at, timeout_at)
            return []
        batch.timed_out, batch.timed_out_step = batch.current, step.number
        batch.timeout_error = f"timed out after {step.timeout_s:g} s"
        return self._stop_slot(slot, batch, "timeout", STEP_GRACE_S, now, "timeout")

    def _is_silent(self, slot: int, batch: _Batch, now: float) -> bool:
        if now >= batch.silent_at:
            batch.beat_at = self.read_beats(slot).get((batch.placement.assignment.placement, batch.current), 0.0)
            batch.beat_at = max(batch.beat_at, self.contact.missed_at(now))
        return now >= batch.silent_at

    def _check_start(self, batch: _Batch, now: float, yielded_at: float | None) -> None:
        """Report the current task as started once its function has run for a moment."""
        yielded_s = batch.yielded_s if yielded_at is None else batch.yielded_s + now - yielded_at
        due_at = batch.since + STARTED_AFTER_S + min(yielded_s, YIELDED_S_MAX)
        if not batch.seen or (now < due_at and yielded_at is not None):
            batch.check_at = now + STARTED_AFTER_S
        elif now < due_at:
            batch.check_at = due_at
        elif batch.stage is not Stage.RUNNING:
            batch.slow_index, batch.check_at = batch.current, now + STARTED_AFTER_S
        else:
            batch.slow_index = batch.reported_index = batch.current
            self.report_queue.started(batch.placement.assignment.placement, batch.current, batch.current + 1)

    def _record(
        self, batch: _Batch, tasks: int, kind: str, run_us: int, used: Used, error: str = "", code: int | None = None
    ) -> None:
        placement = batch.placement
        if placement.ending != "forgotten":
            assigned = placement.assignment, placement.assigned_at
            ended = EndedAttempt(
                *assigned, batch.next, tasks, kind, run_us, error, code, devices=batch.devices, **used
            )
            self.ended.append(ended)

    def _report_success(self, batch: _Batch, results: Sequence[Result], run_us: int, used: Used) -> list[Action]:
        placement = batch.placement
        if placement.ending == "forgotten":
            return []
        if is_only_here(results[0]) and placement.assignment.spec.has_durable_result:
            placement.unreported = _Unreported(run_us, used)
            return [Replicate(placement.assignment, results[0])]
        self.report_queue.succeeded(placement.assignment.placement, batch.next, results, run_us, **used)
        return []

    def _report_failure(self, batch: _Batch, task: _Unreported, exception: Result | None, code: int) -> list[Action]:
        placement = batch.placement
        if is_only_here(exception) and placement.assignment.spec.has_durable_result and not placement.ending:
            task.log_ends = self.read_log_end(placement.assignment, batch.next)
            placement.unreported = task
            return [Replicate(placement.assignment, exception)]
        self._report(
            batch,
            batch.next,
            batch.next + 1,
            "failed",
            error=task.error,
            exit_code=code,
            final=task.final,
            retry_after_ms=task.retry_after_ms,
            exception=exception,
            step=task.step,
            run_us=task.run_us,
            **task.used,
        )
        return []

    def _report(
        self,
        batch: _Batch,
        start: int,
        stop: int,
        kind: str,
        *,
        error: str = "",
        exit_code: int = 0,
        final: bool = False,
        retry_after_ms: int = 0,
        exception: Result | None = None,
        step: int = 0,
        has_died: bool = False,
        run_us: int = 0,
        **used: Unpack[Used],
    ) -> None:
        if kind == "failed" and batch.reason == "timeout":
            exit_code = HUNG if has_died else TIMED_OUT
            step = batch.timed_out_step
        log_ends: Sequence[LogEnd] = ()
        if kind in ("failed", "canceled"):
            log_ends = self.read_log_end(batch.placement.assignment, start)
        if batch.placement.ending != "forgotten":
            self.report_queue.ended(
                batch.placement.assignment.placement,
                start,
                stop,
                kind,
                error=error,
                exit_code=batch.placement.code_of(kind) or exit_code,
                final=final,
                retry_after_ms=retry_after_ms,
                exception=exception,
                step=step,
                run_us=run_us,
                log_ends=log_ends,
                **used,
            )


def pace_key(assignment: Assignment) -> Key:
    """Return a key for tasks of similar run time: those of one job, or the submitted calls of one function."""
    work = assignment.spec.work
    if not isinstance(work, Python):
        return assignment.job_uid, ""
    if work.attached:
        return assignment.job_uid, work.functions or work.function
    return assignment.job_uid, work.runs_as  # the function of a workflow says nothing about its steps


def _frees_no_slot_soon(batch: _Batch | None) -> bool:
    return batch is None or batch.slow_index == batch.current or batch.placement.assignment.is_spare


def _may_lead(run: Run) -> bool:
    """Whether other calls may follow a batch. What is excluded here needs the agent between two calls."""
    call = run.assignment
    spec, work = call.spec, call.spec.work
    if call.template is None or call.stop - call.start > 1 or run.devices:
        return False
    return type(work) is Python and work.runs_as == "task" and not (spec.recycle_after == 1 or spec.outputs)


def _may_follow(call: Assignment, first: Assignment) -> bool:
    """Whether a call may run after another one in its process. The leader sends only short calls as `tentative`."""
    if not (call.tentative and call.is_ready and call.stop - call.start == 1 and call.seat == first.seat):
        return False
    if call.priority != first.priority:
        return False
    if call.losses or call.worker:  # after a crash without a known culprit, a call chooses its process
        return False
    work = call.spec.work
    assert type(work) is Python
    return bool(work.program.id or call.job_uid == first.job_uid) and call.runs_like(first)


def _outcome(batch: _Batch, error: str) -> tuple[str, str]:
    """Return the event kind and the error of a task that did not succeed."""
    match batch.reason:
        case "canceled" | "released" | "forgotten":
            return batch.reason, ""
        case "lost":
            return "released", LEASE_ENDED
        case "timeout" if batch.next != batch.timed_out:  # that task ended just before it was stopped
            return "released", ""
        case "timeout":
            return "failed", batch.timeout_error
        case _:
            return "failed", error


def _left(assignment: Assignment) -> Iterable[tuple[int, int]]:
    """Return the ranges of tasks that have not ended."""
    mask = int.from_bytes(assignment.left, "little")
    ranges: list[tuple[int, int]] = []
    for offset in range(assignment.stop - assignment.start):
        if mask >> offset & 1:
            index = assignment.start + offset
            if ranges and ranges[-1][1] == index:
                ranges[-1] = (ranges[-1][0], index + 1)
            else:
                ranges.append((index, index + 1))
    return ranges
