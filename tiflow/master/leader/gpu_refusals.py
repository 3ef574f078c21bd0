"""Keeps tasks away from executors whose GPUs have no room for them, although the amounts add up.

That happens if the free parts are on different devices, or if blocked tasks have the devices: the planner does not
count their resources. The executor names the tasks that are in the way, and is avoided until one of them has ended.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Placement
from tiflow.sched.state.room import Room, capacity_of, show_amount
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import GroupSpec
from tiflow.spec.selectors import matches
from tiflow.views.records import Explanation

Task: TypeAlias = tuple[int, int]  #: placement and index


class _Refusal(NamedTuple):
    holders: tuple[Task, ...]
    is_blocked: bool  #: whether all of them were waiting for other jobs


class GpuRefusals:
    def __init__(self) -> None:
        self._refusals: dict[GroupKey, dict[str, _Refusal]] = {}  #: by group and executor uid

    def __bool__(self) -> bool:
        return bool(self._refusals)

    def add(
        self, state: State, row: Placement, holders: tuple[Task, ...], targets: Collection[str], *, must_leave: bool
    ) -> bool:
        """Return whether the tasks of a placement should leave their executor, and avoid it if so. Unless they must,
        they leave only for one of `targets` that has room now. Otherwise they keep their turn where they are."""
        self._prune(state)
        key, spec = (row.uid, row.group), state.placed_spec(row)
        refused, needs = {row.executor, *self._refusals.get(key, ())}, tuple(spec.resources.items())
        others = (one for one in _able(state, spec) if one.uid in targets and one.uid not in refused)
        rooms = (Room.of(state, one, one.slots) for one in others)
        if not must_leave and not any(room.slots and room.takes(needs) for room in rooms):
            return False
        self._refusals.setdefault(key, {})[row.executor] = _Refusal(holders, must_leave)
        return True

    def avoided(self, state: State) -> dict[GroupKey, tuple[str, ...]]:
        """Return the uids of the avoided executors."""
        self._prune(state)
        return {key: tuple(refusals) for key, refusals in self._refusals.items()}

    def explained(self, state: State, uid: int, explanations: Iterable[Explanation]) -> Iterator[Explanation]:
        """Correct the explanations of the groups of a job for which only avoided executors seem to have room."""
        avoided = self.avoided(state)
        for one in explanations:
            if one.cause == "placement" and one.candidates <= len(avoided.get((uid, one.group), ())):
                reason = "no GPU has room; tasks keep their devices while they wait for other jobs"
                summary = f"{one.group}: {one.waiting} of {one.total} tasks wait: {reason}"
                one = replace(one, candidates=0, cause="executors", reason=reason, summary=summary, waits_for="a GPU")
            yield one

    def check_deadlock(self, state: State, task: Task, awaited: Mapping[Task, set[int]]) -> None:
        """Raise FailedPrecondition if tasks wait for jobs that can only run on the devices of these tasks, and if
        `task` is the youngest of them. `awaited` has the uids of the jobs that each blocked task waits for."""
        self._prune(state)
        stuck: dict[GroupKey, set[Task]] = {}  #: the groups that can run nowhere, and the tasks in their way
        for key, refusals in self._refusals.items():
            able = [refusals.get(one.uid) for one in _able(state, state.spec_of(state.groups[key]))]
            if state.groups[key].waiting and able and all(one and one.is_blocked for one in able):
                stuck[key] = {holder for one in able if one for holder in one.holders}
        while True:
            uids = {uid for uid, _ in stuck}
            freed = [key for key in stuck if any(uids.isdisjoint(awaited.get(one, ())) for one in stuck[key])]
            if not freed:
                break
            for key in freed:
                del stuck[key]
        if stuck and task == max(set[Task]().union(*stuck.values())):
            key = next(key for key in stuck if key[0] in awaited[task])
            need = show_amount("gpu", state.spec_of(state.groups[key]).resources["gpu"])
            raise FailedPrecondition(
                f"deadlock: this task keeps its GPU while it waits for tasks with gpu={need}, and no other GPU can "
                "become free for them; submit them from a workflow, or from a task without gpu"
            )

    def _prune(self, state: State) -> None:
        for key, refusals in list(self._refusals.items()):
            for executor, refusal in list(refusals.items()):
                if not (refusal.holders and all(_is_placed(state, task) for task in refusal.holders)):
                    del refusals[executor]
            if not refusals or key not in state.groups:
                del self._refusals[key]


def _is_placed(state: State, task: Task) -> bool:
    row = state.placements.get(task[0])
    return row is not None and row.start <= task[1] < row.stop and row.has(task[1])


def _able(state: State, spec: GroupSpec) -> Iterator[Executor]:
    """Yield the executors that could run a task if they were idle."""
    for one in state.executors.values():
        fits = all(capacity_of(one, name) >= need for name, need in spec.resources.items())
        if fits and one.alive and matches(spec.selectors, one.labels):
            yield one
