"""Chooses the deferred jobs that the planner should see next; see `state.deferred`."""

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import TypeAlias

from tiflow.sched.apply.calls import in_new_lane
from tiflow.sched.state.deferred import keyed_buckets
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.model import Bucket, Job
from tiflow.sched.state.quota import GROUP_BYTES, JOB_BYTES, Level, memory_quota, shortage
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Millis
from tiflow.spec.steps import Need

RELEASE_MAX = 100  #: jobs per command; a full command takes about 10 ms
OLDEST_KEYS = 100  #: keys of a lane that each search looks at
FURTHER_KEYS = 400  #: additional keys that one search looks at; the next search continues after them

#: by lane: (start_at_ms, uid) of the job at which the next search continues
Cursors: TypeAlias = dict[int, tuple[Millis, int]]


def releases(state: Tables, now_ms: Millis, wall_ms: Millis, cursors: Cursors) -> Iterator[int]:
    """Yield the uids of the jobs to release. Also yield 0 from time to time, so that the caller can pause.

    The state may change during each pause. The caller keeps `cursors`, and searches again soon if they have advanced.
    """
    more_bytes = Counter[str]()  # by project
    searched = set()
    for lane in state.deferred.due_lanes(wall_ms):
        yield 0
        if lane in searched:  # releasing its first jobs has moved the lane further back in the order
            continue
        searched.add(lane)
        for job in _next_in(state, lane, now_ms, wall_ms, cursors):
            if job is None:
                yield 0
                continue
            if not _take_memory(state, job, more_bytes):
                break
            yield job.uid
    for lane in cursors.keys() - searched:
        del cursors[lane]


def _take_memory(state: Tables, job: Job, more_bytes: Counter[str]) -> bool:
    """Count the memory that a job needs when it is released, and return whether its project has that room.

    Without this check, calls that wait for a retry could fill the quota, and then nothing would be placed. Workflows
    leave room for their steps, because no workflow could end otherwise. One job is always allowed if the project
    would otherwise make no progress.
    """
    project = job.spec.project
    usage = state.usage_of(project)
    is_idle = not more_bytes[project] and usage.waiting == usage.deferred
    more_bytes[project] += JOB_BYTES + GROUP_BYTES * len(job.spec.groups) + job.spec_bytes
    needed_bytes = more_bytes[project]
    if job.spec.durable:
        needed_bytes += memory_quota(state, project) // 16
        is_idle = is_idle and usage.jobs <= usage.deferred
    return is_idle or not shortage(state, project, Need(needed_bytes), Level.ADDED)


class _Front:
    """Counts the calls in the front of a lane. The front is refilled only when it is half empty, so that one command
    releases many jobs.

    Attributes:
        wanted: How many more calls the front needs whose keys have room. Other calls do not count, so they block
            nothing.
        spare: How many more calls the front accepts regardless of their keys. These start as soon as their key is
            free.
    """

    def __init__(self, state: Tables, lane: int, now_ms: Millis) -> None:
        self._grants = Grants(state, now_ms)
        self.wanted = self.spare = most = state.bounds.front_jobs_max
        for buckets, uids in state.fronts.get(lane, {}).items():
            self.add(buckets, len(uids))
        if 2 * self.wanted < most:
            self.wanted = 0
        if 2 * self.spare < most:
            self.spare = 0

    def takes(self, buckets: tuple[Bucket, ...]) -> bool:
        return self.wanted > 0 and (self.spare > 0 or self._grants.room_in_all(buckets) > 0)

    def add(self, buckets: tuple[Bucket, ...], calls: int) -> None:
        ready = min(calls, self._grants.room_in_all(buckets))
        self._grants.take(buckets, ready)
        self.wanted -= ready
        self.spare -= calls


def _next_in(state: Tables, lane: int, now_ms: Millis, wall_ms: Millis, cursors: Cursors) -> Iterator[Job | None]:
    """Yield the jobs that fill the front of a lane, and None after each key."""
    front = _Front(state, lane, now_ms)
    if not front.wanted:
        return
    for first in _firsts(state, lane, wall_ms, cursors):
        buckets = keyed_buckets(first)
        if buckets and in_new_lane(state, first):  # its old limits no longer hold it back
            buckets = ()
        uids = state.deferred.due_like(first, lane, wall_ms)
        while front.takes(buckets) and (uid := next(uids, 0)):
            front.add(buckets, 1)
            yield state.deferred.job(uid)
        if not front.wanted:
            return
        yield None


def _firsts(state: Tables, lane: int, wall_ms: Millis, cursors: Cursors) -> Iterator[Job]:
    """Yield the first job of each key, oldest first. A long walk over keys without room is split across several
    searches, so that it does not delay other lanes."""
    oldest = 0
    start = cursors.get(lane, (0, 0))
    for job in islice(state.deferred.due_firsts(lane, wall_ms, (0, 0)), OLDEST_KEYS):
        oldest += 1
        start = max(start, (job.start_at_ms, job.uid + 1))
        yield job
    if oldest == OLDEST_KEYS:
        for further, job in enumerate(state.deferred.due_firsts(lane, wall_ms, start)):
            cursors[lane] = job.start_at_ms, job.uid
            if further == FURTHER_KEYS:
                return
            yield job
    cursors.pop(lane, None)
