"""How many executors each executor group needs. An autoscaler acts on this number; see docs/operate/kubernetes.md.

A task takes a share of an executor: 1/N if N such tasks fit on one executor. While tasks wait for a group, its busy
executors evidently have no room for them. The group then needs all its busy executors, plus new executors for the
waiting tasks. While nothing waits, the group needs only the sum of the shares of its running tasks. The surplus
executors drain, and new tasks go to the remaining executors.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from itertools import chain
from math import ceil
from typing import NamedTuple, TypeAlias

from tiflow.sched.plan.limit_queues import startable
from tiflow.sched.state.commit import State
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.model import Executor, Group, Job, Placement
from tiflow.sched.state.quota import free_slots, too_many_stalled
from tiflow.sched.state.room import UNLIMITED, UNLIMITED_UNLESS_GIVEN, Needs, capacity_of
from tiflow.spec.model import GROUP_LABEL, ExecutorGroup, GroupSpec, Millis, Selector, is_automatic
from tiflow.spec.selectors import selects

RETRY_LEAD_MS = 60_000  #: retries count this long before they are due, so that an executor has time to start
#: an executor starts this long before a schedule is due, because the run fails if no executor can list its items
ITEMS_LEAD_MS = 600_000

_Requirements: TypeAlias = tuple[tuple[Selector, ...], Needs]


class GroupLoad(NamedTuple):
    executors: int  #: alive executors, including those that drain
    used_slots: int
    waiting_slots: int  #: tasks that could start if the group had room
    wanted_executors: int


class _Tally:
    """The tasks of one executor group."""

    def __init__(self, group: ExecutorGroup) -> None:
        self.group = group
        self.waiting = 0.0  #: in slots; a call that can share a process needs a part of one
        self.waiting_share = 0.0
        self.apart = 0  #: new executors that `max-per-executor` requires for the waiting tasks
        self.shares: dict[str, float] = {}  #: the shares of the running tasks, by executor uid

    def wanted(self, unusable: Iterable[str]) -> int:
        """Return how many executors the group needs. `unusable` lists the uids of executors that get no tasks,
        although the autoscaler counts them."""
        if not (self.shares or self.waiting):
            return 0
        shares = self.shares | dict.fromkeys(unusable, 1.0)
        if self.waiting:
            return len(shares) + max(_round_up(self.waiting_share), self.apart)
        return _round_up(sum(min(share, 1.0) for share in shares.values()))


class Demands:
    """Adds up the tasks by executor group. Call `add` for each of `jobs()`; the state may change in between."""

    def __init__(self, state: State, groups: Sequence[ExecutorGroup], wall_ms: Millis) -> None:
        self._state = state
        self._wall_ms = wall_ms
        self._now_ms = state.now_ms + max(0, wall_ms - state.wall_ms)  # an idle log has an old time
        self._tallies = {group.name: _Tally(group) for group in groups}
        self._chosen: dict[_Requirements, _Tally | None] = {}
        self._counted = defaultdict[str, float](float)  #: slots that waiting tasks need, by project
        self._grants = Grants(state, self._now_ms)

    def jobs(self) -> list[int]:
        """Return the uids of the jobs with waiting or running tasks, in the order in which they use up quotas."""
        state = self._state
        queues = (queue for _, projects in sorted(state.queues.items(), reverse=True) for queue in projects.values())
        others = state.of_job.keys() | {uid for uid, _ in state.limit_index.queued}
        return [*chain.from_iterable(queues), *sorted(others - state.waiting.keys())]

    def add(self, uid: int) -> None:
        """Count a job. O(its placements + its groups with waiting tasks)."""
        job = self._state.job_of(uid)
        if job is not None:
            self._add_running(job)
            self._add_waiting(job)

    def add_deferred(self) -> None:
        """Count the deferred jobs that are due. O(lanes with such jobs)."""
        for job, jobs in self._state.deferred.due_counts(self._wall_ms):
            spec = job.spec.groups[0]
            if spec.limits:  # more executors do not raise a limit
                continue
            tally = self._choose(spec)
            if tally is not None:
                self._count(tally, job, spec, jobs * spec.count)

    def _count(self, tally: _Tally, job: Job, spec: GroupSpec, tasks: int) -> float:
        """Count waiting tasks as far as the quota of their project allows them to run, and return their slots."""
        count = min(tasks / spec.calls_per_worker, self._quota(job.spec.project))
        self._counted[job.spec.project] += count
        tally.waiting += count
        tally.waiting_share += count / _fit(tally.group, spec)
        return count

    def loads(self, unhealthy: Container[str] = ()) -> dict[str, GroupLoad]:
        """Return the load of each group, by name. `unhealthy` holds executor uids. O(executors + schedules)."""
        state = self._state
        members: dict[str | None, list[str]] = {}
        for uid in state.names.values():
            members.setdefault(state.executors[uid].labels.get(GROUP_LABEL), []).append(uid)
        loads, listing = {}, self._listing()
        for name, tally in self._tallies.items():
            executors = [state.executors[uid] for uid in members.get(name, ())]
            used = sum(min(state.active(one.uid), one.slots) for one in executors)
            wanted = tally.wanted(one.uid for one in executors if one.name in state.drains or one.uid in unhealthy)
            loads[name] = GroupLoad(
                len(executors), used, _round_up(tally.waiting), max(wanted, int(tally in listing))
            )
        return loads

    def _listing(self) -> set[_Tally | None]:
        """Return the groups that must soon list the items of a schedule."""
        state = self._state
        soon = state.fires[: bisect_left(state.fires, (self._wall_ms + ITEMS_LEAD_MS,))]
        specs = (spec for _, name in soon for spec in state.schedules[name].spec.groups)
        return {self._choose(spec) for spec in specs if spec.items_from}

    def _add_running(self, job: Job) -> None:
        state = self._state
        for placement in state.placements_of(job.uid):
            executor = state.executors[placement.executor]
            if (tally := self._tallies.get(executor.labels.get(GROUP_LABEL, ""))) is None:
                continue
            spec = state.spec_of(state.groups[job.uid, placement.group])
            fit = max(1, min(_fit(executor, spec), spec.placement.max_per_executor or UNLIMITED))
            share = tally.shares.get(placement.executor, 0.0)
            tally.shares[placement.executor] = share + _slots_of(state, placement) / fit

    def _add_waiting(self, job: Job) -> None:
        state = self._state
        for name in state.queued_groups(job.uid):
            group = state.groups[job.uid, name]
            spec, due = state.spec_of(group), state.due.get((job.uid, name))
            is_ready = group.fresh or (due and due[0][0] <= self._now_ms + RETRY_LEAD_MS)
            if not is_ready:
                continue
            tally = self._choose(spec)
            if tally is None:
                continue
            count = self._count(tally, job, spec, self._allowed(group))
            if most := spec.placement.max_per_executor:
                tally.apart = max(tally.apart, ceil(count / most))

    def _allowed(self, group: Group) -> int:
        """Return how many waiting tasks of a group its limits allow to start. More executors would not help the
        rest."""
        if (group.uid, group.name) not in self._state.limit_index.queued:
            return group.waiting
        return startable(self._state, group, self._grants, self._now_ms + RETRY_LEAD_MS)[0]

    def _quota(self, project: str) -> float:
        if too_many_stalled(self._state, project, self._state.bounds.stalled_max):
            return 0
        return max(0, free_slots(self._state, project) - self._counted[project])

    def _choose(self, spec: GroupSpec) -> _Tally | None:
        """Return the executor group that should grow for such tasks, or None if they fit no group."""
        key = spec.selectors, tuple(spec.resources.items())
        if key not in self._chosen:
            suitable = (tally for tally in self._tallies.values() if _suits(tally.group, spec))
            self._chosen[key] = min(suitable, key=lambda tally: _rank(tally.group, spec), default=None)
        return self._chosen[key]


def _slots_of(state: State, placement: Placement) -> float:
    """Return the slots that a placement takes. The calls of a shared worker divide its slot."""
    if placement.worker:
        return placement.left.bit_count() / state.workers[placement.executor][placement.worker].calls
    return placement.left.bit_count()


def _fit(executor: Executor | ExecutorGroup, spec: GroupSpec) -> int:
    """Return how many such tasks the slots and resources of an executor allow."""
    return min([executor.slots, *(capacity_of(executor, name) // need for name, need in spec.resources.items())])


def _is_unknown(group: ExecutorGroup, selector: Selector) -> bool:
    """Whether it takes a running executor of the group to tell if the selector matches."""
    return is_automatic(selector.key) and selector.key not in group.labels


def _suits(group: ExecutorGroup, spec: GroupSpec) -> bool:
    return _fit(group, spec) > 0 and all(
        _is_unknown(group, selector) or selects(selector, group.labels.get(selector.key))
        for selector in spec.selectors
    )


def _rank(group: ExecutorGroup, spec: GroupSpec) -> tuple[int, int]:
    """Prefer a group that is known to match, then one without special resources that the task would not use."""
    unused = group.capacity.keys() - spec.resources.keys() - set(UNLIMITED_UNLESS_GIVEN)
    return sum(_is_unknown(group, selector) for selector in spec.selectors), len(unused)


def _round_up(share: float) -> int:
    return ceil(round(share, 6))  # floating-point error must not round twenty times 1/10 up to 3
