"""Groups the jobs that retry, for the overview."""

from collections.abc import Iterable
from contextlib import aclosing
from itertools import chain, islice
from operator import attrgetter

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.master.views.jobs import failing_call, job_info, listed_info, retrying_count, with_running_retry
from tiflow.master.views.problems import merge_similar, retry_of
from tiflow.sched.state.calls import MANY_FAILURES, RECOVERED_MS, Call
from tiflow.sched.state.state import State
from tiflow.security.principal import Principal
from tiflow.spec.names import project_in
from tiflow.views.overview import Problem

GROUPED_MAX = 2_000  #: jobs that one overview counts
SEARCHED_MAX = 50_000  #: jobs that are examined to find the jobs in the caller's projects
#: Occasional retries are normal. Similar retrying jobs need attention once they have made this many attempts.
ATTEMPTS_MIN = MANY_FAILURES


class RetryingJobs:
    """Turns retrying jobs into problems for the overview. Dashboards poll, so each job's problem is cached."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[tuple[int, ...], Problem | None]] = {}  #: by uid, least recently used first

    async def problems(
        self, state: State, principal: Principal, continued: Iterable[Problem] = (), now_ms: int = 0
    ) -> list[Problem]:
        """Return a problem for each group of similar retrying jobs, the minor ones last. If there are too many jobs,
        only some of them are counted. `continued` is the result of `FailedJobs.retries`."""
        running = (job_uid for job_uid, _ in state.index.failing)
        candidates = chain(running, state.index.retrying_items, state.index.retrying_jobs)
        uids = list(islice(candidates, SEARCHED_MAX))
        found: list[Problem | None] = []
        async with aclosing(in_slices(list(dict.fromkeys(uids)))) as sliced:
            async for uid in sliced:
                job = state.calls.get(uid)
                if job is not None and job.request.id and principal.sees(job.request.project):
                    found.append(self._problem_of(state, job, now_ms))
                if len(found) == GROUPED_MAX:
                    break
        is_complete = len(found) < GROUPED_MAX and len(uids) < SEARCHED_MAX
        found += (one for one in continued if principal.sees(project_in(one.name)))
        groups = merge_similar(filter(None, found), is_complete=is_complete)
        return sorted(map(_judged, groups), key=attrgetter("is_minor"))

    def _problem_of(self, state: State, job: Call, now_ms: int) -> Problem | None:
        call = failing_call(state, job)
        if call is None:
            return None
        if call.lease is not None and now_ms - call.attempts[-1].ended_at_ms >= RECOVERED_MS:
            return None
        count = retrying_count(state, job)
        version = (call.uid, call.attempt, count, job.is_paused, job.cleanup_from, job.stop is None)
        known_version, problem = self._known.pop(job.uid, ((), None))
        if known_version != version:
            info = listed_info(state, job, job_info(state, job))
            problem = retry_of(with_running_retry(state, job, info))
        self._known[job.uid] = version, problem
        if len(self._known) > 2 * GROUPED_MAX:
            del self._known[next(iter(self._known))]
        return problem


def _judged(group: Problem) -> Problem:
    return replace(group, is_minor=group.similar is not None and group.similar.attempts < ATTEMPTS_MIN)
