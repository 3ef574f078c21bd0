"""Keeps tasks away from executors whose GPUs have no room for them, even though enough capacity seems to be free.

This happens if the free fractions are on different devices, or if blocked tasks hold the devices, because the planner
does not count their resources. The executor reports the tasks that are in the way, and is avoided until one ends.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.plan.candidates import Cap
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Placement
from tiflow.sched.state.room import Room, capacity_of, room_when_idle, show_amount
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import GroupSpec
from tiflow.spec.selectors import matches
from tiflow.views.records import Explanation

Task: TypeAlias = tuple[int, int]  #: placement and index
#: How long a cycle through other jobs must last, in seconds. Reading a job once counts as a wait of 7 s.
INDIRECT_DEADLOCK_S = 15.0


class Refusal(NamedTuple):
    holders: tuple[Task, ...]
    is_blocked: bool  #: whether all the tasks in the way were waiting for other jobs
    room: int = 0  #: how many members of a gang fit beside these blocked tasks


class GpuRefusals:
    def __init__(self) -> None:
        self._refusals: dict[GroupKey, dict[str, Refusal]] = {}  #: by group and executor uid
        self._in_cycle_since_s: dict[Task, float] = {}

    def __bool__(self) -> bool:
        return bool(self._refusals)

    def add(self, state: State, row: Placement, refusal: Refusal, targets: Collection[str]) -> bool:
        """Return whether a placement's tasks should leave their executor, and avoid the executor if so. Unless the
        tasks
        must leave, they do so only if `targets` have room now. Otherwise they keep their place in the queue."""
        self._prune(state)
        key, spec = (row.uid, row.group), state.placed_spec(row)
        refused, needs = {row.executor, *self._refusals.get(key, ())}, tuple(spec.resources.items())
        others = (one for one in _able(state, spec) if one.uid in targets and one.uid not in refused)
        rooms = (Room.of(state, one, one.slots) for one in others)
        leaving = 1
        if spec.gang:
            leaving = state.tasks_per_executor(*key)[row.executor]
        if not refusal.is_blocked and sum(min(room.slots, room.addable(needs)) for room in rooms) < leaving:
            return False
        self._refusals.setdefault(key, {})[row.executor] = refusal
        return True

    def avoided(self, state: State) -> dict[GroupKey, tuple[str | Cap, ...]]:
        """Return the uids of the avoided executors, and the executors that take only a part of a gang."""
        self._prune(state)
        found = {}
        for key, refusals in self._refusals.items():
            found[key] = tuple(Cap(uid, refusal.room) if refusal.room else uid for uid, refusal in refusals.items())
        return found

    def explained(self, state: State, uid: int, explanations: Iterable[Explanation]) -> Iterator[Explanation]:
        """Correct the explanations of the groups of a job for which only avoided executors seem to have room."""
        avoided = self.avoided(state)
        for one in explanations:
            key = (uid, one.group)
            if one.cause == "placement" and (one.candidates <= len(avoided.get(key, ())) or self._in_way(state, key)):
                reason = "no GPU has room; tasks keep their devices while they wait for other jobs"
                summary = f"{one.group}: {one.waiting} of {one.total} tasks wait: {reason}"
                one = replace(one, candidates=0, cause="executors", reason=reason, summary=summary, waits_for="a GPU")
            yield one

    def check_deadlock(self, state: State, task: Task, awaited: Mapping[Task, set[int]], now_s: float) -> None:
        """Raise FailedPrecondition if `task` is the youngest task in a GPU deadlock.

        Tasks are deadlocked if they wait, directly or through other jobs, for jobs that can only run on the devices
        that these tasks hold. `awaited` maps each blocked task to the uids of the jobs that it waits for, and `now_s`
        is monotonic time."""
        self._prune(state)
        since_s = self._in_cycle_since_s.pop(task, now_s)
        stuck = {key: holders for key in self._refusals if (holders := self._in_way(state, key))}
        if not any(task in holders for holders in stuck.values()):
            return
        needed = _needed_jobs(state, set[Task]().union(*stuck.values()), awaited)
        while True:
            uids = {uid for uid, _ in stuck}
            freed = [key for key in stuck if any(uids.isdisjoint(needed[one]) for one in stuck[key])]
            if not freed:
                break
            for key in freed:
                del stuck[key]
        if stuck and task == max(set[Task]().union(*stuck.values())):
            is_direct = all(uids == awaited.get(one) for one, uids in needed.items())
            if not is_direct and now_s - since_s < INDIRECT_DEADLOCK_S:
                self._in_cycle_since_s[task] = since_s
                return
            key = next(key for key in stuck if key[0] in needed[task])
            need = show_amount("gpu", state.spec_of(state.groups[key]).resources["gpu"])
            raise FailedPrecondition(
                f"deadlock: this task keeps its GPU while it waits for job {state.job_ids[key[0]]} with gpu={need}, "
                "and no other GPU can become free for that job; let this task return first, and start both from a "
                "workflow or from a task without gpu"
            )

    def _in_way(self, state: State, key: GroupKey) -> set[Task]:
        """Return the blocked tasks that are in a waiting group's way. One must end before the group can start."""
        blocked = {uid: one for uid, one in self._refusals.get(key, {}).items() if one.is_blocked}
        if not (blocked and state.groups[key].waiting):
            return set()
        spec, holders = state.spec_of(state.groups[key]), set[Task]()
        room = room_without_holders = 0
        for executor in _able(state, spec):
            fitting = room_when_idle(executor, tuple(spec.resources.items()))
            fitting = min(fitting, spec.placement.max_per_executor or fitting)
            room_without_holders += fitting
            refusal = blocked.get(executor.uid)
            if refusal is not None:
                fitting = min(fitting, refusal.room)
                holders.update(refusal.holders)
            room += fitting
        together = spec.count if spec.gang else 1
        if room < together <= room_without_holders:
            return holders
        return set()

    def _prune(self, state: State) -> None:
        for task in [task for task in self._in_cycle_since_s if not _is_placed(state, task)]:
            del self._in_cycle_since_s[task]
        for key, refusals in list(self._refusals.items()):
            for executor, refusal in list(refusals.items()):
                if not (refusal.holders and all(_is_placed(state, task) for task in refusal.holders)):
                    del refusals[executor]
            if not refusals or key not in state.groups:
                del self._refusals[key]


def _needed_jobs(state: State, tasks: set[Task], awaited: Mapping[Task, set[int]]) -> dict[Task, set[int]]:
    """Return the uids of the jobs that each task waits for, directly or through those jobs' tasks and children.
    A job with an active task is not followed further, because that task may produce everything that is awaited."""
    by_job: dict[int, set[int]] = {}
    for task, uids in awaited.items():
        if _is_placed(state, task):
            by_job.setdefault(state.placements[task[0]].uid, set()).update(uids)
    needed = {task: set(awaited.get(task, ())) for task in tasks}
    for found in needed.values():
        unvisited = list(found)
        while unvisited:
            uid = unvisited.pop()
            if any(row.left & ~row.blocked for row in state.placements_of(uid)):
                continue
            children = {step.child_uid for step in state.steps.of(uid).open_steps() if step.child_uid}
            further = children.union(by_job.get(uid, ())) - found
            found.update(further)
            unvisited += further
    return needed


def _is_placed(state: State, task: Task) -> bool:
    row = state.placements.get(task[0])
    return row is not None and row.start <= task[1] < row.stop and row.has(task[1])


def _able(state: State, spec: GroupSpec) -> Iterator[Executor]:
    """Yield the executors that could run a task if they were idle."""
    for one in state.executors.values():
        fits = all(capacity_of(one, name) >= need for name, need in spec.resources.items())
        if fits and one.alive and matches(spec.selectors, one.labels):
            yield one
