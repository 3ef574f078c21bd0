"""Chooses the deferred jobs that the planner should see next; see `state.deferred`."""

from collections import Counter
from collections.abc import Iterator
from itertools import islice

from tiflow.sched.state.quota import GROUP_BYTES, JOB_BYTES, Level, shortage
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Millis
from tiflow.spec.steps import Need

RELEASE_MAX = 100  #: jobs per command, which takes about 10 ms


def releases(state: Tables, wall_ms: Millis) -> Iterator[int]:
    """Yield the uids of the jobs to release, and 0 after other work, so that the caller can pause. The state may
    change during each pause."""
    more_bytes = Counter[str]()  # by project
    for lane in state.deferred.due_lanes(wall_ms):
        yield 0
        for uid in _next_in(state, lane, wall_ms):
            job = state.deferred.job(uid)
            if job is None:
                yield 0
                continue
            project = job.spec.project
            usage = state.usage_of(project)
            is_first = not more_bytes[project] and usage.waiting == usage.deferred
            more_bytes[project] += JOB_BYTES + GROUP_BYTES * len(job.spec.groups) + job.spec_bytes
            # A released job takes more memory. Without this check, calls that wait for a retry could fill the quota,
            # and then nothing would be placed. One job is always allowed, so that the project cannot stand still.
            if not is_first and shortage(state, project, Need(more_bytes[project]), Level.ADDED):
                break
            yield uid


def _next_in(state: Tables, lane: int, wall_ms: Millis) -> Iterator[int]:
    """Fill the front of a lane when it is half empty, so that many jobs share a command."""
    front, most = len(state.fronts.get(lane, ())), state.bounds.front_jobs_max
    if front <= most // 2:
        yield from islice(state.deferred.due_in(lane, wall_ms), most - front)
