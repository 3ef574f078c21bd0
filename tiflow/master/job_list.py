"""Pages of the list of jobs, from the state and the archive."""

from collections.abc import Iterable, Iterator
from contextlib import aclosing
from functools import partial
from heapq import merge
from operator import attrgetter

from msgspec import msgpack

from tiflow.errors import InvalidArgument, Unavailable
from tiflow.master.archive import Archive
from tiflow.master.slices import in_slices
from tiflow.master.views import archived_info, job_info
from tiflow.meta.history import History
from tiflow.rpc import api
from tiflow.sched.model import JOB_TERMINAL, JobState
from tiflow.sched.state import State
from tiflow.spec.views import JobInfo, JobPage

LIST_MAX = 1_000
LISTED_GROUPS_MAX = 10_000  #: maximum number of groups and labels in a page of jobs: about 1 MB
QUERY_ROWS_MAX = 250
SEARCHED_MAX = 20_000  #: archived jobs that one request searches for projects, which have no index there
_STATES = {"": ""} | {state.lower(): state.value for state in JobState}


async def list_jobs(
    state: State, archive: Archive | None, request: api.ListJobs, projects: tuple[str, ...] = ()
) -> JobPage:
    """Return the newest jobs first. With `projects`, a page that is not the last one may be short.
    Raises InvalidArgument."""
    if (wanted := _STATES.get(request.state.lower())) is None:
        raise InvalidArgument(f"state {request.state[:40]!r}: must be one of {', '.join(JobState)}")
    limit = min(request.limit or 100, LIST_MAX)
    page, warning = await _first(_in_state(state, wanted, request.before_uid, projects), limit), ""
    if archive is not None and archive.has_jobs and (not wanted or wanted in JOB_TERMINAL):
        try:
            page = await _with_archived(page, state, archive, wanted, request.before_uid, limit, projects)
        except Unavailable as error:
            warning = f"archived jobs are missing: {error}"
    return JobPage(page.jobs, page.next, warning, state.job_counts(projects))


async def _first(jobs: Iterable[JobInfo], limit: int) -> JobPage:
    """Return as many of the jobs as fit into a page. `next` is set if it is full."""
    page: list[JobInfo] = []
    groups = 0
    async with aclosing(in_slices(jobs)) as sliced:
        async for job in sliced:
            page.append(job)
            groups += len(job.groups) + len(job.labels)
            if len(page) == limit or groups >= LISTED_GROUPS_MAX:
                return JobPage(tuple(page), job.uid)
    return JobPage(tuple(page), 0)


def _in_state(state: State, wanted: str, before_uid: int, projects: tuple[str, ...]) -> Iterator[JobInfo]:
    while uids := [uid for one in state.summaries(projects) for uid in one.newest(100, wanted, before_uid)]:
        for before_uid in sorted(uids, reverse=True)[:100]:
            if (info := _current(state, before_uid, wanted)) is not None:
                yield info


def _current(state: State, uid: int, wanted: str) -> JobInfo | None:
    job = state.job_of(uid)
    return job_info(state, job) if job is not None and wanted in ("", state.summary.states[uid]) else None


async def _with_archived(
    page: JobPage, state: State, archive: Archive, wanted: str, before_uid: int, limit: int, projects: tuple[str, ...]
) -> JobPage:
    """Add the archived jobs that belong into a page. Raises Unavailable."""
    size = QUERY_ROWS_MAX if projects else min(limit, QUERY_ROWS_MAX)
    parts = [msgpack.encode("project") + msgpack.encode(name) for name in projects]
    query = partial(History.list_jobs, limit=size, state=wanted, ended_only=True, info_parts=parts)
    if projects:
        last = await archive.read(lambda history: history.nth_uid(SEARCHED_MAX, state=wanted, before_uid=before_uid))
        if last > page.next:
            page = JobPage(tuple(job for job in page.jobs if job.uid >= last), last)
    while rows := await archive.read(partial(query, before_uid=before_uid, after_uid=max(0, page.next - 1))):
        known = {job.uid for job in page.jobs}  # a job may move in either direction between the reads
        found = (
            _current(state, row.uid, wanted) if row.uid in state.job_ids else archived_info(row)
            for row in rows
            if row.uid not in known and row.uid not in state.deleted
        )
        own = (job for job in found if job and (not projects or job.project in projects))  # a label may have matched
        merged = await _first(merge(page.jobs, own, key=attrgetter("uid"), reverse=True), limit)
        page = JobPage(merged.jobs, merged.next or page.next)
        before_uid = rows[-1].uid
        if len(rows) < size or before_uid <= page.next:
            break
    return page
