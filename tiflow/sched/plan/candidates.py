"""Filters and scores executors: finds the executors that can take a task, and picks the best of them.

Candidates are cached by constraint: a plan checks each executor once per constraint, and each value of a label once
per selector, however many jobs share them.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from heapq import heapify, heappop, heappush, heapreplace
from typing import NamedTuple, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Group, Job, group_spec
from tiflow.sched.state.room import UNLIMITED, Needs, Room, capacity_of
from tiflow.spec.model import PlacementPolicy, Selector
from tiflow.spec.selectors import Steps, matching, selects

ZONES_MAX = 100  #: tasks are not spread over a label with more values, for example a host name
EXHAUSTED_MAX = 20  #: remembered sets of needs that fit nowhere
#: (job uid, group name) → maximum backlog per slot
Depth: TypeAlias = Callable[[int, str], int]
_Entry: TypeAlias = tuple[int, int, int]  #: two sort keys, lower for better rooms, and the index of the room


class Constraint(Struct, frozen=True):
    """The requirements that decide which executors fit and which is the best. Jobs with equal constraints share their
    candidates."""

    selectors: tuple[Selector, ...]
    needs: Needs
    depth: int  #: maximum backlog per slot
    pack: bool  #: whether executors with the fewest free slots are preferred


class Spread:
    """Counts the tasks of a group by executor and by zone, so that they can be spread."""

    def __init__(self, state: State, per_executor: dict[str, int]) -> None:
        self._state = state
        self.per_executor = per_executor  #: by uid
        self._per_zone: dict[str, dict[str | None, int]] = {}

    def per_zone(self, label: str) -> dict[str | None, int]:
        """Return the number of tasks by value of a label."""
        if label not in self._per_zone:
            counts = self._per_zone[label] = {}
            for uid, count in self.per_executor.items():
                zone = self._state.executors[uid].labels.get(label)
                counts[zone] = counts.get(zone, 0) + count
        return self._per_zone[label]

    def add(self, executor: Executor, count: int) -> None:
        self.per_executor[executor.uid] = self.per_executor.get(executor.uid, 0) + count
        for label, counts in self._per_zone.items():
            zone = executor.labels.get(label)
            counts[zone] = counts.get(zone, 0) + count


class Cap(NamedTuple):
    """An executor that is avoided only in part: it takes at most this many members of a gang."""

    executor: str
    tasks: int


class Demand:
    """The requirements of a group: its constraint, and how its tasks are spread over executors."""

    def __init__(self, state: State, job: Job, group: Group, depth: int, *, long_running: bool = False) -> None:
        spec = group_spec(job, group)
        #: if set, these tasks are never put in a backlog, and no backlog is put behind them
        self.long_running = long_running
        self.policy: PlacementPolicy = spec.placement
        self.constraint = Constraint(
            spec.selectors, tuple(spec.resources.items()), depth, spec.placement.strategy == "binpack"
        )
        #: whether placement depends on `spread`
        self.tracks_tasks = bool(spec.placement.max_per_executor or spec.placement.spread_over)
        if self.tracks_tasks:
            self.spread = Spread(state, state.tasks_per_executor(group.uid, group.name))
        else:
            self.spread = Spread(state, {})
        self.is_alone = False  #: see `Retry.is_alone`
        self.avoided: tuple[str | Cap, ...] = ()  #: uids of executors that get no tasks, and caps
        #: uids of executors with a suspect; None: the tasks of this demand are not suspects
        self.suspects: dict[str, None] | None = None

    def for_lost_tasks(
        self, avoided: tuple[str, ...], suspects: dict[str, None] | None, *, is_alone: bool
    ) -> "Demand":
        """Return the demand of the lost tasks of the group, see `lost_tasks`. Both share their task counts."""
        demand = copy(self)
        demand.tracks_tasks, demand.avoided, demand.suspects = True, self.avoided + avoided, suspects
        demand.is_alone = is_alone
        return demand

    def allowed_on(self, executor: Executor) -> int:
        """Return how many more tasks the rules for spreading allow on an executor."""
        if executor.uid in self.avoided or (self.suspects is not None and executor.uid in self.suspects):
            return 0
        most = UNLIMITED
        for cap in self.avoided:
            if isinstance(cap, Cap) and cap.executor == executor.uid:
                most = min(most, cap.tasks)
        more = min(self.policy.max_per_executor or most, most) - self.spread.per_executor.get(executor.uid, 0)
        return more if self.suspects is None else min(more, 1)

    def record(self, executor: Executor, count: int) -> None:
        """Record that an executor gets `count` tasks of the group."""
        if self.tracks_tasks:
            self.spread.add(executor, count)
        if self.suspects is not None:
            self.suspects[executor.uid] = None


def rooms(state: State, targets: Mapping[str, int], ending: Mapping[str, int]) -> list[Room]:
    """Return the rooms of the executors that can get tasks. `ending`: see `plan`."""
    found = []
    for uid in sorted(targets):
        executor = state.executors.get(uid)
        if executor is None or not executor.alive or executor.name in state.drains:
            continue
        room = Room.of(state, executor, targets[uid], ending.get(uid, 0))
        if room.free > 0:
            found.append(room)
    return found


def allowed_depth(state: State, depth: Depth) -> Depth:
    """Return `depth`, but with 0 for groups that must not use a backlog.

    These are gangs and groups with limits, which must start at once, and calls that share a process, which use the
    room in that process instead.
    """
    limited, joiners = state.limit_index.groups, state.joiner_keys
    if not (limited or joiners or state.constrained):
        return depth

    def allowed(uid: int, group: str) -> int:
        if (uid, group) in limited or (uid, group) in joiners:
            return 0
        if (uid, group) in state.constrained and state.spec_of(state.groups[uid, group]).gang:
            return 0
        return depth(uid, group)

    return allowed


def hold_slots(state: State, rooms: Iterable[Room], depth: Depth) -> None:
    """Let running tasks without backlog hold their slots, see `Room.hold`. O(running jobs + their groups + placements
    of such tasks)."""
    by_uid = {room.executor.uid: room for room in rooms}
    for executor, workers in state.workers.items():
        if executor in by_uid:
            by_uid[executor].hold(sum(worker.slots for worker in workers.values()))
    groups = state.groups
    for uid, ids in state.of_job.items():
        long_running = [name for name in state.group_names[uid] if groups[uid, name].running and not depth(uid, name)]
        if not long_running:
            continue
        for id in ids:
            placement = state.placements[id]
            if placement.group not in long_running or placement.worker:
                continue
            room = by_uid.get(placement.executor)
            if room is not None:
                room.hold((placement.left & ~placement.blocked).bit_count())


class Candidates:
    """All rooms of a plan, with the candidates for each constraint.

    Attributes:
        tested: Number of labels and capacities that were compared with requirements so far.
    """

    def __init__(self, rooms: list[Room], steps: int = UNLIMITED) -> None:
        """`steps` limits the work on regular expressions whose results are not cached. A constraint that exceeds the
        limit has no candidates in this plan, but the results cached so far help the next plan."""
        self.tested = 0
        self._steps = Steps(steps)
        self._rooms = rooms
        self._heaps: dict[Constraint, _RoomHeap] = {}
        self._zones: dict[tuple[Constraint, str], dict[str | None, _RoomHeap]] = {}
        self._by_label: dict[str, dict[str | None, list[int]]] = {}
        self._matched: dict[tuple[Selector, ...], list[int]] = {}
        self._matched_uids: dict[tuple[Selector, ...], dict[str, int]] = {}

    @property
    def finished(self) -> bool:
        """Whether the limit of `steps` has sufficed so far."""
        return self._steps.left > 0

    def fits(self, demand: Demand) -> bool:
        """Whether there may be room for another task. False is definite, but True may be a false positive."""
        if zones := self._zones_of(demand):
            return any(zone.heap for zone in zones.values())
        return bool(self._heap_for(demand.constraint).heap)

    def free_for(self, demand: Demand, most: int) -> int:
        """Return how many tasks would get a free slot now, at most `most`."""
        count = 0
        for *_, i in self._heap_for(demand.constraint).heap:
            self.tested += 1
            count += free_for(self._rooms[i], demand)
            if count >= most:
                return most
        return count

    def has_room(self, depth: int) -> bool:
        """Like `fits`, for a task that has this maximum backlog and no other requirements."""
        return bool(self._heap_for(Constraint((), (), depth, pack=False)).heap)

    def allocate(self, demand: Demand, count: int) -> list[tuple[Executor, int]]:
        """Allocate room for up to `count` tasks. Return the executors, each once, with their numbers of tasks."""
        shares: dict[int, int] = {}
        if zones := self._zones_of(demand):
            _spread(demand, count, zones, shares)
        else:
            self._heap_for(demand.constraint).allocate(demand, count, shares)
        return [(self._rooms[i].executor, share) for i, share in shares.items()]

    def allocate_among(self, uids: Iterable[str], demand: Demand, count: int) -> list[tuple[Executor, int]]:
        """Like `allocate`, but only on the given executors. Tasks are not spread over zones."""
        constraint, shares = demand.constraint, dict[int, int]()
        known = self._matched_uids.get(constraint.selectors)
        if known is None:
            known = {self._rooms[i].executor.uid: i for i in self._matching(constraint)}
            self._matched_uids[constraint.selectors] = known
        positions = (known[uid] for uid in uids if uid in known)
        _RoomHeap.among(self._rooms, positions, constraint).allocate(demand, count, shares)
        return [(self._rooms[i].executor, share) for i, share in shares.items()]

    def stop_backlogs(self, demand: Demand, count: int, preferred: set[str]) -> None:
        """Stop refilling the backlogs of enough suitable executors to free `count` slots. Executors in `preferred`
        are chosen first, then the executors with the least work. Slots held by long tasks do not count."""
        rooms = [self._rooms[i] for i in self._matching(demand.constraint)]
        found = [room for room in rooms if _is_suitable(room, demand)]
        found.sort(key=lambda room: (room.running - room.executor.slots, room.executor.uid))
        found.sort(key=lambda room: room.executor.uid not in preferred)
        for room in found:
            if count <= 0:
                return
            room.free = min(room.free, room.slots)
            count -= room.backlog_slots

    def has_another(self, constraint: Constraint, uids: tuple[str, ...]) -> bool:
        """Whether any executor outside `uids` would fit if it had a free slot."""
        rooms = (self._rooms[i] for i in self._matching(constraint))
        return any(room.executor.uid not in uids and _has_capacity(room.executor, constraint.needs) for room in rooms)

    def suitable(self, selectors: tuple[Selector, ...], needs: Needs) -> frozenset[str]:
        """Return the uids of the executors that would fit if they were idle."""
        executors = [self._rooms[i].executor for i in self._matching(Constraint(selectors, needs, 0, pack=False))]
        self.tested += len(executors)
        return frozenset(executor.uid for executor in executors if _has_capacity(executor, needs))

    def _heap_for(self, constraint: Constraint) -> "_RoomHeap":
        found = self._heaps.get(constraint)
        if found is None:
            if constraint.needs:
                found = self._heap_for(replace(constraint, needs=())).narrowed(constraint)
            else:
                found = _RoomHeap.among(self._rooms, self._matching(constraint), constraint)
            self._heaps[constraint] = found
        return found

    def _zones_of(self, demand: Demand) -> "dict[str | None, _RoomHeap]":
        """Return the candidates by value of the label over which tasks are spread. Empty if tasks are not spread, or
        the label has too many values."""
        key = demand.policy.spread_over
        if not key or len(self._values(key)) > ZONES_MAX:
            return {}
        return self._zones_by(demand.constraint, key)

    def _zones_by(self, constraint: Constraint, key: str) -> "dict[str | None, _RoomHeap]":
        found = self._zones.get((constraint, key))
        if found is None:
            if constraint.needs:
                bare = self._zones_by(replace(constraint, needs=()), key)
                found = {zone: rooms.narrowed(constraint) for zone, rooms in bare.items()}
            else:
                by_zone: dict[str | None, list[int]] = {}
                for i in sorted(self._matching(constraint)):
                    by_zone.setdefault(self._rooms[i].executor.labels.get(key), []).append(i)
                found = {
                    zone: _RoomHeap.among(self._rooms, positions, constraint) for zone, positions in by_zone.items()
                }
            self._zones[constraint, key] = found
        return found

    def _matching(self, constraint: Constraint) -> Iterable[int]:
        """Return the indexes of the rooms whose labels match the selectors."""
        if not constraint.selectors:
            return range(len(self._rooms))
        known = self._matched.get(constraint.selectors)
        if known is None:
            known = self._matched[constraint.selectors] = self._match(constraint.selectors)
        return known

    def _match(self, selectors: tuple[Selector, ...]) -> list[int]:
        found: list[int] | None = None
        for selector in sorted(selectors, key=lambda selector: selector.op not in ("eq", "in")):
            by_value = self._values(selector.key)
            values = self._selected(selector, by_value)
            if found is None:
                found = [i for value in values for i in by_value[value]]
            else:
                found = [i for i in found if self._rooms[i].executor.labels.get(selector.key) in values]
        return found or []

    def _selected(self, selector: Selector, by_value: Mapping[str | None, list[int]]) -> Mapping[str | None, None]:
        """Return the values that match a selector."""
        if selector.op in ("eq", "in"):
            return {value: None for value in selector.values if value in by_value}
        self.tested += len(by_value)
        if selector.op == "regex":
            return dict.fromkeys(matching(selector.values[0], by_value, self._steps) or ())
        return {value: None for value in by_value if selects(selector, value)}

    def _values(self, key: str) -> dict[str | None, list[int]]:
        """Return the indexes of the rooms by value of a label; None: the label is missing."""
        found = self._by_label.get(key)
        if found is None:
            found = self._by_label[key] = {}
            for i, room in enumerate(self._rooms):
                found.setdefault(room.executor.labels.get(key), []).append(i)
        return found


def free_for(room: Room, demand: Demand) -> int:
    """Return how many tasks would get a free slot in a room whose executor has the right labels."""
    return max(0, min(room.slots, room.addable(demand.constraint.needs), demand.allowed_on(room.executor)))


def _is_suitable(room: Room, demand: Demand) -> bool:
    return _has_capacity(room.executor, demand.constraint.needs) and demand.allowed_on(room.executor) > 0


def _has_capacity(executor: Executor, needs: Needs) -> bool:
    return all(capacity_of(executor, name) >= need for name, need in needs)


class _RoomHeap:
    """A heap of the rooms that fit a constraint, with the best one on top.

    A room can be in several heaps, so its entry may be stale. A stale entry is corrected or removed when it reaches
    the top. Rooms only shrink during a plan, so a removed room never needs to be added back.
    """

    def __init__(
        self, rooms: list[Room], heap: list[_Entry], constraint: Constraint, exhausted: list[dict[str, int]]
    ) -> None:
        self._rooms = rooms
        self.heap = heap
        self._constraint = constraint
        self._needs = dict(constraint.needs)
        self._depth, self._pack = constraint.depth, constraint.pack
        self._exhausted = exhausted  #: needs for which there is no room left; shared with narrowed heaps

    @classmethod
    def among(cls, rooms: list[Room], positions: Iterable[int], constraint: Constraint) -> "_RoomHeap":
        found = cls(rooms, [], constraint, [])
        found.heap = [entry for i in positions if (entry := found._entry(i)) is not None]
        heapify(found.heap)
        return found

    def narrowed(self, constraint: Constraint) -> "_RoomHeap":
        """Return a copy for tasks that also need resources. Entries are checked only when they reach the top, so a
        thousand jobs with different needs do not each check every room."""
        while self.heap and self._correct(self.heap[0]):
            pass
        return _RoomHeap(self._rooms, self.heap.copy(), constraint, self._exhausted)

    def allocate(self, demand: Demand, count: int, shares: dict[int, int]) -> int:
        """Allocate up to `count` tasks and add them to `shares`, by index of the room. Return their number."""
        if self._exhausted and any(_at_least(self._needs, less) for less in self._exhausted):
            self.heap.clear()
        heap, needs, pack = self.heap, self._constraint.needs, self._pack
        left, share_max, picks = count, 0, 0
        aside: list[_Entry] = []  #: rooms that may get no more tasks of this group
        while left and heap:
            if picks <= 0:  # start a new round, in which each room gets at most an even share
                picks = len(heap)
                share_max = left if pack else -(-left // picks)
            top = heap[0]
            if self._correct(top):
                picks = min(picks, len(heap))
                continue
            room = self._rooms[top[2]]
            share = min(_slots_or_backlog(top, pack), share_max, left)
            if needs:
                share = min(share, room.addable(needs))
            if demand.tracks_tasks:
                share = min(share, demand.allowed_on(room.executor))
                if share <= 0:
                    aside.append(heappop(heap))
                    picks = min(picks, len(heap))
                    continue
            room.take(share, needs)
            if demand.long_running:
                room.hold(share)
            demand.record(room.executor, share)
            shares[top[2]] = shares.get(top[2], 0) + share
            left -= share
            picks -= 1
            self._correct(top)
        for entry in aside:
            heappush(heap, entry)
        if not heap and needs and len(self._exhausted) < EXHAUSTED_MAX:
            self._exhausted.append(self._needs)
        return count - left

    def _correct(self, top: _Entry) -> bool:
        """Correct or remove the top entry if it is stale. Return whether it was stale."""
        entry = self._entry(top[2])
        if entry == top:
            return False
        if entry is None:
            heappop(self.heap)
        else:
            heapreplace(self.heap, entry)
        return True

    def _entry(self, i: int) -> _Entry | None:
        room = self._rooms[i]
        free = room.free_for(self._depth)
        if free <= 0 or (self._needs and not room.takes(self._constraint.needs)):
            return None
        slots = room.slots if room.slots < free else free
        if self._pack:  # a backlog comes after all slots
            return (slots or _LAST, free, i)
        return (-slots, -free, i)


def _slots_or_backlog(entry: _Entry, pack: bool) -> int:
    """Return the number of free slots in a room, or its free backlog if no slot is free."""
    if pack:
        return entry[1] if entry[0] == _LAST else entry[0]
    return -(entry[0] or entry[1])


def _at_least(needs: Mapping[str, int], less: Mapping[str, int]) -> bool:
    """Whether the needs are at least as large as `less` for each resource."""
    return all(needs.get(resource, 0) >= need for resource, need in less.items())


_LAST = 1 << 30  #: sort key of rooms without free slots


def _spread(demand: Demand, count: int, zones: "Mapping[str | None, _RoomHeap]", shares: dict[int, int]) -> None:
    """Distribute tasks evenly over zones, the values of a label. A full zone gets no more tasks."""
    per_zone = demand.spread.per_zone(demand.policy.spread_over)
    totals = {zone: per_zone.get(zone, 0) for zone, rooms in zones.items() if rooms.heap}
    while count and totals:
        for zone, wanted in zip(list(totals), distribute_evenly(list(totals.values()), count), strict=True):
            got = zones[zone].allocate(demand, wanted, shares) if wanted else 0
            count -= got
            totals[zone] += got
            if got < wanted:
                del totals[zone]


def distribute_evenly(totals: Sequence[int], count: int) -> list[int]:
    """Distribute `count` units so that the totals become as even as possible. Return the units for each total."""
    order = sorted(range(len(totals)), key=lambda i: (totals[i], i))
    added = [0] * len(totals)
    below = 0
    for filled, i in enumerate(order, start=1):
        below += totals[i]
        level, rest = divmod(below + count, filled)
        if filled == len(order) or level <= totals[order[filled]]:
            for rank, j in enumerate(order[:filled]):
                added[j] = level - totals[j] + (rank < rest)
            break
    return added
