"""The view of limits: their use, their queues and their busiest keys.

The state has no counter of waiting calls by key, because only this view would need one. So the keys are read from
the first calls of each queue, in short slices and up to a fixed number.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from heapq import nlargest
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from tiflow.base.masking import is_secret_name, masked_text
from tiflow.base.values import show_duration
from tiflow.daemon.pacing import in_slices
from tiflow.errors import MASK
from tiflow.master.views.values import work_text
from tiflow.sched.plan.limit_queues import SLICE_TASKS, waiting_runs
from tiflow.sched.state.commit import State
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.limit_index import ids_of
from tiflow.sched.state.model import Group, Job, Limit, Retry
from tiflow.spec.limits import LimitUse, Rate
from tiflow.spec.model import GroupSpec, Millis
from tiflow.views.records import LimitCaller, LimitInfo, LimitKey

READS_MAX = 2_000  #: ranges of calls and deferred jobs whose keys one answer reads; its limits share them
READS_MIN = 20  #: for each limit
CALLS_PER_READ = 10
RECENT_KEYS_MAX = 1_000  #: keys whose starts are counted
ROWS_MAX = 10  #: keys and callers of one limit


class _Waiting(NamedTuple):
    """Calls of one function or command that wait for nothing but limits and executors."""

    job: Job  #: the job of the first call
    spec: GroupSpec
    calls: int
    since_ms: Millis | None
    group: Group | None  #: None: the calls are deferred jobs
    lane: int = 0


class _Queue:
    """What is known about the queue of one limit."""

    def __init__(self, reads: int) -> None:
        self.reads = reads  #: how many more reads are allowed
        self.by_key = Counter[str]()
        self.callers: dict[str, LimitCaller] = {}

    def add_caller(self, waiting: _Waiting) -> None:
        name = work_text(waiting.spec.work, words=1)
        first = new = LimitCaller(name, waiting.calls, waiting.job.id, waiting.since_ms)
        old = self.callers.get(name)
        if old is not None:
            first = min(old, new, key=lambda one: one.since_ms or float("inf"))
            first = replace(first, queued=old.queued + new.queued)
        self.callers[name] = first


class LimitViews:
    """Describes limits at one point in time, which is `now_ms` in log time and `wall_ms` by the wall clock."""

    def __init__(self, state: State, now_ms: Millis, wall_ms: Millis) -> None:
        self._state = state
        self._now_ms = now_ms
        self._wall_ms = wall_ms
        self._grants = Grants(state, now_ms)

    async def of(self, limits: Collection[Limit]) -> list[LimitInfo]:
        busy = {limit.id for limit in limits if self._state.limit_index.usage_of(limit.id).waiting}
        reads = max(READS_MIN, READS_MAX // max(1, len(busy)))
        queues: dict[str, _Queue] = defaultdict(lambda: _Queue(reads))
        if busy:
            async for _ in in_slices(self._survey(busy, queues)):
                pass
        return [self._info(limit, queues[limit.id]) async for limit in in_slices(limits)]

    # ---- queues. The state may change at each `yield`

    def _survey(self, ids: set[str], queues: dict[str, _Queue]) -> Iterator[None]:
        for waiting in self._all_waiting(ids):
            yield
            if waiting is None:
                continue
            for position, id in enumerate(ids_of(waiting.job, waiting.spec)):
                if id not in ids:
                    continue
                queue = queues[id]
                queue.add_caller(waiting)
                if not waiting.spec.limits[position].keys:
                    queue.by_key[""] += waiting.calls
                    continue
                for keys in islice(self._keys_of(waiting, position), queue.reads):
                    queue.reads -= 1
                    queue.by_key.update(keys)
                    yield

    def _all_waiting(self, ids: set[str]) -> Iterator[_Waiting | None]:
        """Yield the calls that may need one of these limits. Yield None for each entry that is skipped."""
        state = self._state
        for key in list(state.limit_index.queued):
            limited = state.limit_index.groups.get(key)
            if limited is None or not limited.waiting or ids.isdisjoint(limited.ids):
                yield None
                continue
            job, group = state.jobs[state.job_ids[key[0]]], state.groups[key]
            start, _, retry = next(waiting_runs(state, group, 0, group.count), (0, 0, None))
            yield _Waiting(job, limited.spec, limited.waiting, self._since_ms(job, group, start, retry), group)
        for lane in list(state.deferred.due_lanes(self._wall_ms)):
            first = state.deferred.job(next(state.deferred.due_in(lane, self._wall_ms), 0))
            if first is None or not first.spec.groups[0].limits:
                yield None
                continue
            spec, since_ms = first.spec.groups[0], max(first.submitted_at_ms, first.start_at_ms)
            calls = spec.count * state.deferred.count_due(lane, self._wall_ms)
            yield _Waiting(first, spec, calls, since_ms, None, lane)

    def _since_ms(self, job: Job, group: Group, index: int, retry: Retry | None) -> Millis | None:
        """Return when a task has begun to wait, by the wall clock; None if the state does not record that."""
        steps = self._state.steps.of(job.uid).steps
        step = steps.get(group.steps[index]) if group.steps else None
        if retry is not None and retry.attempt > (step.attempt if step else 1):
            return self._wall_ms - max(0, self._now_ms - retry.due_at_ms)
        if step is not None:
            return max([step.began_at_ms, *(steps[one].ended_at_ms for one in step.spec.needs if one in steps)])
        if group.spec is None:
            return max(job.submitted_at_ms, job.start_at_ms)
        return None

    def _keys_of(self, waiting: _Waiting, position: int) -> Iterator[dict[str, int]]:
        """Yield the number of calls by key, in parts that take about the same time. `position` selects the limit."""
        state, use = self._state, waiting.spec.limits[position]
        if waiting.group is None:
            for job in map(state.deferred.job, state.deferred.due_in(waiting.lane, self._wall_ms)):
                if job is not None:
                    spec = job.spec.groups[0]
                    yield _count_keys(spec.limits[position], 0, min(spec.count, SLICE_TASKS))
        elif len(use.keys) == 1:
            yield {use.keys[0]: waiting.calls}
        else:
            key, start = (waiting.group.uid, waiting.group.name), 0
            while key in state.limit_index.queued:
                run = next(waiting_runs(state, state.groups[key], start, len(use.keys)), None)
                if run is None:
                    return
                start = min(run[1], run[0] + CALLS_PER_READ)
                yield _count_keys(use, run[0], start)

    # ---- records

    def _info(self, limit: Limit, queue: _Queue) -> LimitInfo:
        used = self._state.limit_index.usage_of(limit.id)
        recent = {*islice(reversed(used.recent), RECENT_KEYS_MAX), *used.unstarted}
        starts = {key: self._starts(limit, key) for key in recent}
        longest = nlargest(ROWS_MAX, queue.by_key, key=queue.by_key.__getitem__)
        fullest = nlargest(ROWS_MAX, used.held, key=used.held.__getitem__)
        fullest += nlargest(ROWS_MAX, starts, key=starts.__getitem__)
        keys = [self._key(limit, key, queue.by_key[key]) for key in dict.fromkeys([*longest, *fullest])]
        keys = nlargest(ROWS_MAX, keys, key=lambda one: (one.queued, one.running, one.recent_starts))
        callers = sorted(queue.callers.values(), key=lambda one: -one.queued)
        held_by = next((one.held_by for one in keys if one.held_by), "")
        clears_in_ms = None
        if held_by == "rate" and queue.reads > 0:
            clears_in_ms = self._clears_in_ms(limit, longest[0], queue.by_key[longest[0]])
        keys = [one for one in keys if limit.declared.key and (one.queued or one.running or one.recent_starts)]
        return LimitInfo(
            name=limit.name,
            project=limit.project,
            concurrency=limit.concurrency,
            rate=_rate_text(limit.rate),
            key=limit.declared.key,
            paused=limit.paused,
            declared_concurrency=limit.declared.concurrency,
            declared_rate=_rate_text(limit.declared.rate),
            running=sum(used.held.values()),
            waiting=used.waiting,
            recent_starts=sum(starts.values()),
            queued=sum(one.queued for one in callers),
            held_by=held_by,
            oldest_at_ms=min((one.since_ms for one in callers if one.since_ms), default=None),
            clears_in_ms=clears_in_ms,
            callers=tuple(callers[:ROWS_MAX]),
            keys=tuple(keys),
            keys_read=queue.by_key.total(),
            is_overridden=limit.set_concurrency is not None or limit.set_rate is not None,
        )

    def _starts(self, limit: Limit, key: str) -> int:
        if limit.rate is None:
            return 0
        return self._grants.in_window((limit.id, key), limit.rate.window_ms)

    def _key(self, limit: Limit, key: str, queued: int) -> LimitKey:
        running, starts = self._grants.held((limit.id, key)), self._starts(limit, key)
        if not queued:
            held_by = ""
        elif limit.paused:
            held_by = "pause"
        elif 0 < limit.concurrency <= running:
            held_by = "concurrency"
        elif limit.rate is not None and limit.rate.count <= starts:
            held_by = "rate"
        else:
            held_by = ""
        return LimitKey(_shown_key(limit, key), running, starts, queued, held_by)

    def _clears_in_ms(self, limit: Limit, key: str, queued: int) -> Millis:
        """Each window lets `count` calls start, beginning with the next free place."""
        assert limit.rate is not None
        next_ms = self._grants.next_start_ms((limit.id, key)) or self._now_ms
        return next_ms - self._now_ms + (queued - 1) // limit.rate.count * limit.rate.window_ms


def _shown_key(limit: Limit, key: str) -> str:
    """Return a key as submitters may see it. `redaction.shown_limit` hides it from viewers."""
    if limit.hides_keys or any(map(is_secret_name, limit.key_names)):
        return MASK
    return masked_text(key)


def _count_keys(use: LimitUse, start: int, stop: int) -> dict[str, int]:
    if len(use.keys) > 1:
        return Counter(use.keys[start:stop])
    return {use.key_of(0): stop - start}


def _rate_text(rate: Rate | None) -> str:
    if rate is None:
        return ""
    return f"{rate.count}/{show_duration(rate.window_ms)}"
