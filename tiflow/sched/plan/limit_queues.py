"""Orders the tasks that wait for limits, so that a plan looks only at those that may start.

Tasks that differ only in their keys form one *line*: they have the same project, priority, limits and needs. If the
first task of a line finds no executor, or a limit without keys is used up, the whole line is blocked. Within a line,
the tasks with the same keys form a *lane*, ordered by age. A lane is either ready, or parked at a bucket that has no
room. So a hot key costs nothing while it waits, and does not delay other keys.

When a bucket gets room, only its oldest parked lane becomes ready. That lane wakes the next one when its turn comes,
if the bucket still has room then.

All of this is a cache on the leader, which is updated from `LimitIndex.changes`. It may contain tasks that are no
longer waiting, so each task is checked against the state when it reaches the front of its lane.
"""

from collections import deque
from collections.abc import Hashable, Iterator
from heapq import heappop, heappush
from itertools import groupby, islice
from typing import NamedTuple, TypeAlias

from tiflow.base import bitsets
from tiflow.sched.apply.tasks import revoked_bits
from tiflow.sched.state.commit import State
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.limit_index import Freed, Queued
from tiflow.sched.state.model import CHUNK_TASKS, Bucket, Ended, Group, Retry
from tiflow.sched.state.tables import GroupKey, QueueKey
from tiflow.spec.model import GroupSpec, Millis

STEPS_MAX = 1_000  #: ranges of tasks that one plan inserts, drops or parks: about 5 ms
SLICE_TASKS = 500  #: tasks of a group whose keys are read in one go
STALE_MAX = 1_000  #: stale ranges, beyond the number of waiting tasks, after which the cache is built again
WARM_MAX = 10_000
WARM_WAIT_MS = 2_000  #: time for which a call waits for its warm executor while another executor has a free slot

_Keys: TypeAlias = tuple[str, ...]  #: one for each limit of a line that has keys


class Waiting(NamedTuple):
    """Tasks [start, stop) of a group that have the same keys. Older ones sort first."""

    uid: int
    position: int
    start: int
    stop: int
    group: str
    ticket: int


class Lane:
    __slots__ = ("keys", "listed", "parked_at", "tasks", "woken_by")

    def __init__(self, keys: _Keys) -> None:
        self.keys = keys
        self.tasks: list[Waiting] = []  #: a heap
        #: the entry under which the lane is listed in a heap of its line; other entries are stale
        self.listed: Waiting | None = None
        self.parked_at: Bucket | None = None
        self.woken_by: Bucket | None = None


class Line:
    def __init__(self, likeness: Hashable, queue: QueueKey, ids: tuple[str, ...], spec: GroupSpec) -> None:
        self.likeness = likeness
        self.queue = queue
        self.shared = [(id, "") for id, use in zip(ids, spec.limits, strict=True) if not use.keys]
        self.keyed = [id for id, use in zip(ids, spec.limits, strict=True) if use.keys]
        self.lanes: dict[_Keys, Lane] = {}
        self.ready: list[tuple[Waiting, _Keys]] = []  #: a heap
        self.parked: dict[Bucket, list[tuple[Waiting, _Keys]]] = {}  #: heaps

    def buckets(self, lane: Lane) -> list[Bucket]:
        return [*self.shared, *zip(self.keyed, lane.keys, strict=True)]


class Head(NamedTuple):
    """The oldest tasks of a line that their limits allow to start. They have the same history."""

    tasks: Waiting
    retry: Retry | None  #: None for tasks after the cursor, which were never placed
    line: Line
    lane: Lane


class LimitQueues:
    """The lines of all limits. The caller keeps the object between plans, and calls `update` before each of them.

    Attributes:
        grants: What the current plan has taken.
        open: By priority and project: the lines that may have a head.
        warm: The executor that has run the last task of a bucket with a concurrency of 1.
    """

    def __init__(self, steps_max: int = STEPS_MAX) -> None:
        self.warm: dict[Bucket, str] = {}
        self._warm_until_ms: dict[Bucket, Millis] = {}  #: for the buckets whose next call waits for that executor
        self._state = State()
        self._now_ms = 0
        self.grants = Grants(self._state, 0)
        self._steps_max = steps_max
        self._steps = steps_max  #: steps left for the current plan
        self._log: object = None  #: `LimitIndex.changes` itself
        self._changes = 0  #: `LimitIndex.changes_total` at the last update
        self._revision = 0  #: revision of the state at the last update
        self._turns = 0  #: calls of `move_to_end` that have moved a line, since the state has changed
        #: whether the current plan has left out lines that have had no turn since the state changed
        self._has_unseen = False
        self._clear()

    def _clear(self) -> None:
        self.open: dict[QueueKey, dict[Line, None]] = {}
        self._lines: dict[Hashable, Line] = {}
        self._size = 0  #: number of `Waiting` in all lanes
        self._unsorted: deque[Queued] = deque()
        self._to_rebuild: list[GroupKey] = []
        self._later: list[tuple[Millis, Queued]] = []  #: heap of the retries that are not due
        self._blocked: dict[str, dict[str, dict[Line, None]]] = {}  #: by limit and key: the lines that wait for room
        self._freed: deque[Bucket] = deque()
        self._alarms: list[tuple[Millis, Bucket]] = []  #: heap of the times at which rates allow the next start
        self._alarm_of: dict[Bucket, Millis] = {}
        #: the tasks that the last plan removed from the lanes. They are kept because `apply` may have rejected that
        #: plan
        self._removed: dict[GroupKey, list[Waiting]] = {}

    @property
    def is_behind(self) -> bool:
        """Whether the last plan ran out of steps. If so, plan again even if nothing was placed."""
        return self._steps <= 0 or self._has_unseen or bool(self._unsorted or self._to_rebuild or self._freed)

    def next_ms(self) -> Millis | None:
        """Return the log time at which a rate next allows a waiting task to start; None: there is no such time."""
        return self._alarms[0][0] if self._alarms else None

    def update(self, state: State, now_ms: Millis) -> None:
        """Catch up with the changes to the state, and begin a plan."""
        index = state.limit_index
        taken = list(self.grants.taken) if self._removed else []
        self.grants = Grants(state, now_ms)
        self._state, self._now_ms, self._steps = state, now_ms, self._steps_max
        changes, self._changes = index.changes_total - self._changes, index.changes_total
        log, self._log = self._log, index.changes
        self._has_unseen = False
        if state.revision != self._revision:
            self._revision, self._turns = state.revision, 0
        if not index.queued:
            if self._lines or self._later or self._unsorted or self._to_rebuild or self._blocked:
                self._clear()
            return
        if log is not index.changes or changes > len(index.changes) or self._is_mostly_stale():
            self._clear()
            self._to_rebuild = list(index.queued)
        else:
            self._freed.extend(taken)
            self._follow(list(islice(reversed(index.changes), changes))[::-1])
        self._catch_up()

    def head(self, line: Line) -> Head | None:
        """Return the oldest tasks of a line that may start. None: there are none, or the plan has no steps left."""
        if self._to_rebuild:  # older tasks may still be missing
            return None
        full = self._first_full(line.shared)
        if full is not None:
            self._block(line, full)
        while full is None and line.ready:
            if self._steps <= 0:
                return None
            if head := self._first_of(line):
                return head
            self._steps -= 1
        self._close(line)
        return None

    def remove(self, head: Head, count: int) -> None:
        """Remove the first tasks of a head from its lane until the next plan."""
        tasks, lane = head.tasks, head.lane
        self._advance(lane, tasks.start + count)
        self._removed.setdefault((tasks.uid, tasks.group), []).append(tasks._replace(stop=tasks.start + count))

    def move_to_end(self, line: Line, seen_max: int) -> None:
        """Move a line to the end, so that other lines get a turn if there are more lines than one plan looks at."""
        lines = self.open.get(line.queue, {})
        if line in lines and len(lines) > seen_max:
            lines[line] = lines.pop(line)
            self._turns += 1
            self._has_unseen |= self._turns < sum(map(len, self.open.values()))

    def remember_executor(self, bucket: Bucket, executor: str) -> None:
        self.warm.pop(bucket, None)
        self._warm_until_ms.pop(bucket, None)
        self.warm[bucket] = executor
        if len(self.warm) > WARM_MAX:
            oldest = next(iter(self.warm))
            del self.warm[oldest]
            self._warm_until_ms.pop(oldest, None)

    def waits_for_warm(self, bucket: Bucket) -> bool:
        """Return whether the next call of a bucket may still wait for its warm executor. The first check starts the
        timer."""
        return self._now_ms < self._warm_until_ms.setdefault(bucket, self._now_ms + WARM_WAIT_MS)

    # ---- following the state

    def _is_mostly_stale(self) -> bool:
        size = self._size + len(self._later)
        if size <= STALE_MAX:
            return False
        return size > STALE_MAX + 2 * sum(usage.waiting for usage in self._state.usage.values())

    def _follow(self, changes: list[Queued | Freed]) -> None:
        removed, self._removed = self._removed, {}
        for key, ranges in removed.items():
            self._unsorted.extendleft(Queued(key, one.ticket, one.start, one.stop) for one in ranges)
        for change in changes:
            if isinstance(change, Queued):
                self._unsorted.append(change)
            elif change.key is None:
                self._freed.extend((change.limit, key) for key in self._blocked.get(change.limit, ()))
            elif change.key in self._blocked.get(change.limit, ()):
                self._freed.append((change.limit, change.key))
        while self._later and self._later[0][0] <= self._now_ms:
            self._unsorted.append(heappop(self._later)[1])

    def _catch_up(self) -> None:
        """Insert new tasks and wake lanes. Waking may use only half of the steps, so that both make progress."""
        half = self._steps_max // 2
        while self._alarms and self._alarms[0][0] <= self._now_ms and self._steps > half:
            at_ms, bucket = heappop(self._alarms)
            self._steps -= 1
            if self._alarm_of.get(bucket) == at_ms:
                del self._alarm_of[bucket]
                self._wake_all(bucket)
        while self._freed and self._steps > half:
            self._steps -= 1
            self._wake_all(self._freed.popleft())
        while self._steps > 0 and (self._unsorted or self._to_rebuild):
            self._steps -= 1
            if self._unsorted:
                self._sort_in(self._unsorted.popleft())
            elif (key := self._to_rebuild.pop()) in self._state.limit_index.queued:
                self._sort_in(Queued(key, self._state.limit_index.queued[key], 0, self._state.groups[key].count))
        self._steps = self._steps_max

    def _sort_in(self, queued: Queued) -> None:
        """Add the waiting tasks of a range to their lanes. A part of the range may be left for the next step."""
        state, key = self._state, queued.group
        if state.limit_index.queued.get(key) != queued.ticket:
            return
        group = state.groups[key]
        run = next(waiting_runs(state, group, queued.start, queued.stop), None)
        if run is None:
            return
        start, stop, retry = run
        if retry is not None and retry.due_at_ms > self._now_ms:
            heappush(self._later, (retry.due_at_ms, queued._replace(start=start, stop=stop)))
        else:
            stop = self._add_tasks(group, queued.ticket, start, stop)
        if stop < queued.stop:
            self._unsorted.appendleft(queued._replace(start=stop))

    def _add_tasks(self, group: Group, ticket: int, start: int, stop: int) -> int:
        """Add the first tasks of a range to their lanes. Return the index after the last of them."""
        line, spec = self._line_of(group), self._state.spec_of(group)
        for keys, count in key_runs(spec, start, stop):
            lane = line.lanes.get(keys) or line.lanes.setdefault(keys, Lane(keys))
            heappush(lane.tasks, Waiting(group.uid, group.position, start, start + count, group.name, ticket))
            if lane.listed is None or lane.tasks[0] < lane.listed:
                self._list(line, lane)
            self._size += 1
            self._steps -= 1
            start += count
        return start

    def _line_of(self, group: Group) -> Line:
        state, key = self._state, (group.uid, group.name)
        limited, job = state.limit_index.groups[key], state.jobs[state.job_ids[group.uid]]
        spec, queue = limited.spec, (job.spec.priority, job.spec.project)
        needs = (spec.selectors, tuple(spec.resources.items()), tuple(spec.secrets.values()))
        has_keys = tuple([bool(use.keys) for use in spec.limits])
        likeness = (queue, limited.ids, has_keys, needs, key if spec.placement.max_per_executor else None)
        if likeness not in self._lines:
            self._lines[likeness] = Line(likeness, queue, limited.ids, spec)
        return self._lines[likeness]

    # ---- lanes

    def _list(self, line: Line, lane: Lane) -> None:
        """Put a lane with tasks into the heap in which it belongs."""
        lane.listed = lane.tasks[0]
        if lane.parked_at is None:
            heappush(line.ready, (lane.listed, lane.keys))
            self._open(line)
        else:
            heappush(line.parked.setdefault(lane.parked_at, []), (lane.listed, lane.keys))

    def _first_of(self, line: Line) -> Head | None:
        """Return the head of the first ready lane. If that lane has no head, take one step towards correcting the
        line."""
        listed, keys = line.ready[0]
        lane = line.lanes.get(keys)
        if lane is None or lane.parked_at is not None or lane.listed != listed:
            heappop(line.ready)
            return None
        if lane.woken_by is not None:
            bucket, lane.woken_by = lane.woken_by, None
            self._wake(line, bucket)
            return None
        if not lane.tasks:
            heappop(line.ready)
            del line.lanes[keys]
            return None
        if lane.tasks[0] != listed:
            heappop(line.ready)
            self._list(line, lane)
            return None
        head = self._checked(line, lane)
        if head is None:
            return None
        lane.parked_at = self._first_full(list(zip(line.keyed, keys, strict=True)))
        if lane.parked_at is None:
            return head
        heappop(line.ready)
        self._list(line, lane)
        self._block(line, lane.parked_at)
        return None

    def _checked(self, line: Line, lane: Lane) -> Head | None:
        """Return the first tasks of a lane if they are still waiting. Otherwise drop the tasks that no longer
        wait."""
        state, tasks = self._state, lane.tasks[0]
        key = (tasks.uid, tasks.group)
        run = None
        if state.limit_index.queued.get(key) == tasks.ticket:
            run = next(waiting_runs(state, state.groups[key], tasks.start, tasks.stop), None)
        start, stop, retry = run or (tasks.stop, tasks.stop, None)
        if retry is not None and retry.due_at_ms > self._now_ms:
            start = stop  # they are in `_later`
        for other in self._removed.get(key, ()):  # a task can be in its lane twice
            if other.start <= start < other.stop:
                start = other.stop
            elif start < other.start:
                stop = min(stop, other.start)
        if start > tasks.start:
            self._advance(lane, start)
            return None
        return Head(tasks._replace(stop=stop), retry, line, lane)

    def _advance(self, lane: Lane, start: int) -> None:
        """Drop the tasks before this index from the first range of a lane."""
        tasks = heappop(lane.tasks)
        if start < tasks.stop:
            heappush(lane.tasks, tasks._replace(start=start))
        else:
            self._size -= 1

    # ---- buckets

    def _first_full(self, buckets: list[Bucket]) -> Bucket | None:
        return next((bucket for bucket in buckets if not self.grants.room(bucket)), None)

    def _block(self, line: Line, bucket: Bucket) -> None:
        self._blocked.setdefault(bucket[0], {}).setdefault(bucket[1], {})[line] = None
        self._set_alarm(bucket)

    def _set_alarm(self, bucket: Bucket) -> None:
        at_ms = self.grants.next_start_ms(bucket)
        if at_ms is not None and self._alarm_of.get(bucket) != at_ms:
            self._alarm_of[bucket] = at_ms
            heappush(self._alarms, (at_ms, bucket))

    def _wake_all(self, bucket: Bucket) -> None:
        for line in list(self._blocked.get(bucket[0], {}).get(bucket[1], ())):
            self._wake(line, bucket)

    def _wake(self, line: Line, bucket: Bucket) -> None:
        """If a bucket has room, open a line that waits for it, and make its oldest parked lane ready."""
        if not self.grants.room(bucket):
            self._set_alarm(bucket)
            return
        self._open(line)
        parked = line.parked.get(bucket, [])
        while parked:
            listed, keys = heappop(parked)
            lane = line.lanes.get(keys)
            if lane is not None and lane.parked_at == bucket and lane.listed == listed:
                lane.parked_at, lane.woken_by = None, bucket
                self._list(line, lane)
                break
        if not parked:
            line.parked.pop(bucket, None)
            self._unblock(line, bucket)

    def _unblock(self, line: Line, bucket: Bucket) -> None:
        by_key = self._blocked.get(bucket[0], {})
        lines = by_key.get(bucket[1], {})
        lines.pop(line, None)
        if not lines:
            by_key.pop(bucket[1], None)
        if not by_key:
            self._blocked.pop(bucket[0], None)

    def _open(self, line: Line) -> None:
        self.open.setdefault(line.queue, {})[line] = None

    def _close(self, line: Line) -> None:
        lines = self.open.get(line.queue, {})
        lines.pop(line, None)
        if not lines:
            self.open.pop(line.queue, None)
        if not line.lanes and self._lines.get(line.likeness) is line:
            del self._lines[line.likeness]


def waiting_runs(state: State, group: Group, start: int, stop: int) -> Iterator[tuple[int, int, Retry | None]]:
    """Yield the ranges of the waiting tasks among [start, stop) of a group with limits, in order, each with its
    retry. The retry may not be due yet."""
    key = (group.uid, group.name)
    for retry in state.retries_in(key, start, stop):
        yield max(start, retry.index), min(stop, retry.stop), retry
    start = max(start, group.cursor)
    if start < stop and not group.revoked:
        yield start, stop, None
        return
    for first in range(start, stop, CHUNK_TASKS):
        last = min(stop, first + CHUNK_TASKS)
        gone = revoked_bits(lambda chunk: state.ended.get(chunk, Ended()), key, first, last)
        for run_start, run_stop in bitsets.runs(bitsets.full(last - first) & ~gone, first):
            yield run_start, run_stop, None


def startable(state: State, group: Group, grants: Grants, now_ms: Millis) -> tuple[int, Bucket | None]:
    """Count the tasks of a group that its limits allow to start by this time, and take their room from `grants`.

    Return their number, and the first bucket that has held a task back. Only the first STEPS_MAX ranges of
    tasks with the same keys are read."""
    limited = state.limit_index.groups[group.uid, group.name]
    shared = [(id, "") for id, use in zip(limited.ids, limited.spec.limits, strict=True) if not use.keys]
    keyed = [id for id, use in zip(limited.ids, limited.spec.limits, strict=True) if use.keys]
    count, first_full = 0, None
    for keys, tasks in islice(_due_key_runs(state, group, now_ms), STEPS_MAX):
        buckets = [*shared, *zip(keyed, keys, strict=True)]
        room = min(tasks, grants.room_in_all(buckets))
        grants.take(buckets, room)
        count += room
        if room < tasks:
            full = next(bucket for bucket in buckets if not grants.room(bucket))
            first_full = first_full or full
            if full in shared:
                break
    return count, first_full


def _due_key_runs(state: State, group: Group, now_ms: Millis) -> Iterator[tuple[_Keys, int]]:
    spec = state.spec_of(group)
    for start, stop, retry in waiting_runs(state, group, 0, group.count):
        while start < stop and (retry is None or retry.due_at_ms <= now_ms):
            for keys, count in key_runs(spec, start, stop):
                yield keys, count
                start += count


def key_runs(spec: GroupSpec, start: int, stop: int) -> Iterator[tuple[_Keys, int]]:
    """Yield the keys of the tasks from `start` on, each with the number of tasks in a row that have them. If the
    tasks have keys of their own, only the first SLICE_TASKS are read. The first task is always included, so the
    loops of the callers always advance."""
    keyed = [use for use in spec.limits if use.keys]
    if all(len(use.keys) == 1 for use in keyed):
        yield tuple([use.keys[0] for use in keyed]), stop - start
        return
    stop = min(stop, start + SLICE_TASKS)
    columns = [map(use.key_of, range(start, stop)) for use in keyed]
    for keys, tasks in groupby(zip(*columns, strict=True)):
        yield keys, len(list(tasks))
