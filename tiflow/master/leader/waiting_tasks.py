"""Tracks tasks that wait for other jobs or for room. The leader keeps this in memory and uses monotonic time.

A client that runs in a task sends the identity of the task when it follows a job or submits calls. While it does so
and the job has unfinished tasks, the waiting task is blocked: it holds no slot, so that the tasks it waits for can
run. Only the result is logged (`Lease.blocked`). A new leader keeps tasks blocked until clients have had time to
contact it.

A task may also wait for jobs that it cannot name, as a Celery task does at its result backend. Its client then
follows UNKNOWN_JOB, and only the client's silence shows that the wait is over.

A task is *stalled* while it holds a value for which there is no room. It is blocked, too, so that other projects can
use its slot.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from math import inf
from typing import NamedTuple, NoReturn

import structlog
from msgspec import Struct

from tiflow.errors import NoSpace, ResourceExhausted
from tiflow.master.executors.term import NO_SPACE_PAUSE_S, Term
from tiflow.master.leader.gpu_deadlocks import GpuDeadlocks, queued_calls
from tiflow.master.translation.locations import location_of, running_call
from tiflow.rpc.api.jobs import UNKNOWN_JOB
from tiflow.rpc.api.request import CallingTask
from tiflow.sched.actions import attempts, limits
from tiflow.sched.actions.busy import held_workflows
from tiflow.sched.actions.lookup import call_with_fence, options_of
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.state import State

#: a client that is silent for this time no longer waits, in seconds; while it waits, it sends something every 5 s
WAIT_TTL_S = 7.0
STALL_TTL_S = 15.0  #: the same for a stalled task, from the end of its pause
UNKNOWN_TTL_S = 0.5  #: the same for a wait for UNKNOWN_JOB, from the end of its request
STALL_PAUSE_S_MIN, STALL_PAUSE_S_MAX = 1.0, 10.0  #: the pause between two tries of a stalled task
BLOCK_DELAY_S = 0.05  #: a task must wait this long before it is blocked, in seconds
BLOCK_INTERVAL_S = 0.025  #: interval at which waiting tasks are blocked and unblocked, in seconds
#: How long all slots must be held by tasks that cannot be blocked before a wait for UNKNOWN_JOB fails, in seconds.
#: A blocked task whose result has arrived needs some time to notice that, and to make room.
DEADLOCK_S = 15.0

log = structlog.get_logger()


class _Wait(Struct):
    fence: int
    bit: int  #: the task among the items of its lease
    until_s: float
    idle_s: float  #: when the awaited job was last seen without unfinished tasks
    renewed_s: float = -inf  #: when the client last repeated its request
    is_refused: bool = False  #: whether the task cannot give up its slot, although the job may need that slot


class _Stall(Struct):
    job_uid: int
    bit: int
    reason: str
    since_s: float
    until_s: float
    frees_slot: bool


class Blocking(NamedTuple):
    """Which tasks of a lease wait and hold no slot. These are the arguments of `attempts.set_blocked`."""

    uid: int
    fence: int
    items: int
    is_stalled: bool


class Waits:
    """The tasks that wait for other jobs. `clock` returns monotonic seconds."""

    def __init__(self, term: Term, clock: Callable[[], float] = time.monotonic) -> None:
        self._term = term
        self._clock = clock
        self._gpus = GpuDeadlocks()
        self._began_s = clock()
        self._waits: dict[tuple[CallingTask, int], _Wait] = {}  #: by the task and the uid of the awaited job
        self._stalls: dict[tuple[int, int], _Stall] = {}  #: by fence and index
        self._added = asyncio.Event()
        self._deadlock_at_s = inf  #: see `_is_deadlocked`
        self._blocked: set[int] = set()  #: the fences of all leases that may have blocked items
        for fence, uid in term.state.index.fences.items():
            lease = term.state.calls[uid].lease
            if lease is not None and lease.blocked:
                self._blocked.add(fence)

    # ---- tasks that wait for room

    def record_stall(self, call: Call, index: int, reason: str, *, frees_slot: bool = True) -> float:
        """Record that a task waits for room in a quota or on a disk. Return the seconds until its next try, which
        grow the longer it waits."""
        assert call.lease is not None
        now_s, known = self._clock(), self._stalls.get((call.lease.fence, index))
        since_s = now_s if known is None else known.since_s
        pause_s = min(max(STALL_PAUSE_S_MIN, (now_s - since_s) / 4), STALL_PAUSE_S_MAX)
        location = location_of(self._term.state, call)
        job, first = location.job, location.index
        if first <= index < first + call.count:
            until_s = now_s + pause_s + STALL_TTL_S
            stall = _Stall(job.uid, 1 << (index - first), reason, since_s, until_s, frees_slot)
            self._stalls[call.lease.fence, index] = stall
            self._added.set()
        return pause_s

    def end_stall(self, fence: int, index: int) -> None:
        self._stalls.pop((fence, index), None)

    def stalled_jobs(self) -> set[int]:
        """Return the uids of the jobs that have a task which waits for room in a quota or on a disk."""
        return {stall.job_uid for stall in self._stalls.values()}

    def stall_reason(self, job_uid: int) -> str:
        """Return why a task of this job waits for room in a quota or on a disk; "" if no task does."""
        for (fence, _), stall in self._stalls.items():
            if stall.job_uid == job_uid and fence in self._term.state.index.fences:
                return stall.reason
        return ""

    # ---- tasks that wait for jobs

    def caller_of(self, task: CallingTask) -> Call | None:
        """Return the call in which a client runs; None if that attempt has ended, or runs in another cluster."""
        if task.cluster_id != self._term.raft.cluster_id:
            return None
        call = running_call(self._term.state, task.job_uid, task.index)
        if call is None or call.attempt != task.attempt:
            return None
        return call

    def record_wait(self, task: CallingTask, job_uid: int, ttl_s: float = WAIT_TTL_S) -> None:
        """Record that a client in `task` follows a job.

        Raises:
            ResourceExhausted: Too many tasks already wait.
            FailedPrecondition: The job waits for a limit or a GPU that the task holds.
        """
        state, now_s, caller = self._term.state, self._clock(), self.caller_of(task)
        if caller is None or caller.lease is None:
            return
        wait = self._waits.get((task, job_uid))
        if wait is None or wait.fence != caller.lease.fence:
            bit = 1 << (task.index - location_of(state, caller).index)
            self._waits[task, job_uid] = _Wait(caller.lease.fence, bit, now_s + ttl_s, now_s)
            self._added.set()
            return

        wait.renewed_s, wait.until_s = now_s, now_s + ttl_s
        if job_uid != task.job_uid:
            _check_limits(state, caller, job_uid)
        if wait.is_refused:
            raise ResourceExhausted(
                f"task {task.index} cannot wait for other tasks: the limit of waiting tasks on "
                "its executor (100 plus one per slot) is reached, and no slot is free; let fewer tasks wait at a time"
            )
        if caller.lease.seat.devices:
            self._gpus.check(state, caller, self._awaited(), now_s)

    def record_unknown_wait(self, task: CallingTask, request_s: float) -> None:
        """Record that a task waits for an unidentified job, during a request of `request_s` seconds."""
        self.record_wait(task, UNKNOWN_JOB, request_s + UNKNOWN_TTL_S)

    def _awaited(self) -> dict[int, set[int]]:
        """Return the uids of the jobs that tasks wait for, by the fence of the task."""
        found: defaultdict[int, set[int]] = defaultdict(set)
        for (_, job_uid), wait in self._waits.items():
            found[wait.fence].add(job_uid)
        return found

    # ---- blocking

    async def run(self) -> NoReturn:
        """Block tasks while they wait, so that they hold no slot."""
        while True:
            if not (self._waits or self._stalls or self._blocked):
                self._added.clear()
                await self._added.wait()
            await asyncio.sleep(BLOCK_INTERVAL_S)
            await self._commit(self.changes())

    async def _commit(self, changes: list[Blocking]) -> None:
        actions = [partial(attempts.set_blocked, **one._asdict()) for one in changes]
        actions += [partial(held_workflows.mark_awaited, uid=uid) for uid in self._unmarked_jobs()]
        replies = [self._term.proposer.enqueue(action) for action in actions]
        errors = await asyncio.gather(*replies, return_exceptions=True)
        for error in errors:
            if isinstance(error, NoSpace):
                log.warning("tasks_not_blocked", throttle="blocking", reason=str(error))
                await asyncio.sleep(NO_SPACE_PAUSE_S)
                return

    def _unmarked_jobs(self) -> set[int]:
        """Return the uids of the jobs that running tasks wait for, and that still need the mark `Hold.AWAITED`. The
        mark keeps them from being held back when their project is short of memory."""
        return {uid for _, uid in self._waits if held_workflows.needs_mark(self._term.state, uid)}

    def changes(self) -> list[Blocking]:
        """Return which tasks must give up their slots to wait, as far as executors have room, or take them back."""
        state, now_s = self._term.state, self._clock()
        wanted, stalled = self._waiting_items(now_s)
        changes, refused = [], set()
        self._blocked = set()
        for fence, items in wanted.items():
            call = call_with_fence(state, fence)
            if call is None or call.lease is None:
                continue
            lease, is_stalled = call.lease, fence in stalled
            if now_s < self._began_s + WAIT_TTL_S:
                items, is_stalled = items | lease.blocked, is_stalled or lease.is_stalled
            if not attempts.may_block(state, lease, items):
                refused.add(fence)
                items, is_stalled = items & lease.blocked, lease.is_stalled
            if items or lease.blocked:
                self._blocked.add(fence)
            if (items, is_stalled) != (lease.blocked, lease.is_stalled):
                changes.append(Blocking(call.uid, fence, items, is_stalled))

        is_deadlocked = self._is_deadlocked(len(refused), now_s)
        for (_, job_uid), wait in self._waits.items():
            if job_uid == UNKNOWN_JOB:
                wait.is_refused = wait.fence in refused and is_deadlocked
            else:  # a job whose tasks are all running will end anyway
                wait.is_refused = wait.fence in refused and _has_tasks_without_lease(state, job_uid)
        return changes

    def _is_deadlocked(self, refused: int, now_s: float) -> bool:
        """Whether `refused` tasks, which wait but cannot be blocked, have held all slots for DEADLOCK_S.

        An unknown job may be running in any other slot, so no smaller number shows that a wait cannot end.
        """
        if not refused or refused < _total_slots(self._term.state):
            self._deadlock_at_s = inf
        else:
            self._deadlock_at_s = min(self._deadlock_at_s, now_s + DEADLOCK_S)
        return now_s >= self._deadlock_at_s

    def _waiting_items(self, now_s: float) -> tuple[dict[int, int], set[int]]:
        """Forget the waits that are over. Return the tasks that should give up their slots, as bit sets by fence, and
        the fences whose tasks do so because they lack room to store a value."""
        state = self._term.state
        wanted = dict.fromkeys(self._blocked, 0)
        stalled = set()
        for (fence, index), stall in list(self._stalls.items()):
            if now_s >= stall.until_s or not _is_running(state, fence, stall.bit):
                del self._stalls[fence, index]
            elif stall.frees_slot:
                wanted[fence] = wanted.get(fence, 0) | stall.bit
                stalled.add(fence)
        for (task, job_uid), wait in list(self._waits.items()):
            if now_s >= wait.until_s or not _is_running(state, wait.fence, wait.bit):
                del self._waits[task, job_uid]
            elif job_uid == UNKNOWN_JOB:  # the wait is known to have lasted only until the newest request
                if wait.renewed_s >= wait.idle_s + BLOCK_DELAY_S:
                    wanted[wait.fence] = wanted.get(wait.fence, 0) | wait.bit
            elif not _has_unfinished_tasks(state, job_uid):
                wait.idle_s = now_s
            elif now_s >= wait.idle_s + BLOCK_DELAY_S:
                wanted[wait.fence] = wanted.get(wait.fence, 0) | wait.bit
        return wanted, stalled


def _is_running(state: State, fence: int, bit: int) -> bool:
    call = call_with_fence(state, fence)
    return call is not None and call.lease is not None and bool(call.lease.left & bit)


def _total_slots(state: State) -> int:
    return sum(state.executors[uid].slots for uid in state.index.executors.values())


def _has_unfinished_tasks(state: State, uid: int) -> bool:
    """Whether a job has unfinished tasks. The submissions of a client may have none for a while."""
    job = state.calls.get(uid)
    if job is None or job.outcome is not None:
        return False
    return job.kind is not Kind.SUBMISSIONS or job.is_paused or state.maps[uid].unfinished > 0


def _has_tasks_without_lease(state: State, uid: int) -> bool:
    job = state.calls.get(uid)
    if job is None or job.outcome is not None:
        return False
    if job.kind is Kind.MAP:
        return state.maps[uid].unfinished > state.index.owned_running[uid]
    if job.kind is Kind.CALL:
        return job.lease is None
    return bool(queued_calls(state, job))


def _check_limits(state: State, caller: Call, job_uid: int) -> None:
    """Raise FailedPrecondition if a job waits for a limit that the caller, or its workflow, holds."""
    if not state.index.held or job_uid not in state.calls:
        return
    if job_uid in state.places:
        limits.check_not_held(state, caller, state.places[job_uid].buckets)
    for call in queued_calls(state, state.calls[job_uid]):
        if not call.holds:
            limits.check_not_held(state, caller, limits.buckets_of(options_of(state, call), call.keys))
