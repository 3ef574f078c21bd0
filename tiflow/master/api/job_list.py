"""Pages of the list of jobs, from the state, the archive and the metadata database."""

from collections.abc import Iterable, Iterator
from contextlib import aclosing
from functools import partial
from heapq import merge
from operator import attrgetter

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.errors import Unavailable
from tiflow.master.archive.archive import Archive, Mirror
from tiflow.master.context import Context
from tiflow.master.views.job_matcher import JobMatcher
from tiflow.master.views.jobs import archived_info, is_in_states, job_info, listed_info
from tiflow.master.views.problems import RETRYING_STATES
from tiflow.master.views.tasks import LIST_MAX
from tiflow.meta.queries import UID_MAX, MirrorReader, newest_first
from tiflow.meta.records import JobRow
from tiflow.rpc.api.jobs import ListJobs
from tiflow.spec.model import NOTIFICATION
from tiflow.views.job_filter import STATES, JobFilter, actual_state
from tiflow.views.records import ENDED, JobInfo, JobPage

LISTED_ENTRIES_MAX = 10_000  #: maximum number of jobs and labels in a page: about 1 MB
QUERY_ROWS_MAX = 250
UIDS_PER_READ = 100
WALKED_MAX = 5_000  #: jobs in the state that one request looks at
SEARCHED_MAX = 20_000  #: archived jobs in each state that one request examines for a filter


async def list_jobs(
    context: Context, request: ListJobs, projects: tuple[str, ...] = (), *, reads_archive: bool = True
) -> JobPage:
    """Return a page of jobs, newest first. If there is a filter, or the caller is limited to some `projects`, any
    page may be short, not only the last. Raises InvalidArgument."""
    await context.job_index.catch_up()
    wanted, warning, archive = request.filter, "", context.archive if reads_archive else None
    if projects:
        wanted = replace(wanted, project=tuple(name for name in wanted.project or projects if name in projects))
        if not wanted.project:
            return JobPage((), counts=job_counts(context, projects))
    search = _JobSearch(context, wanted, min(request.limit or 100, LIST_MAX))
    page = await search.in_state(request.before_uid)
    if archive is not None and search.ended_states:
        mirror, missing = archive.mirror_of_expired, "archived"
        try:
            if archive.has_jobs:
                page = await search.with_archived(page, archive, request.before_uid)
            missing = "expired"
            if mirror is not None:
                page = await search.with_archived(page, mirror, request.before_uid)
        except Unavailable as error:
            warning = f"{missing} jobs are missing: {error}"
    return JobPage(page.jobs, page.next, warning, job_counts(context, projects))


def job_counts(context: Context, projects: tuple[str, ...] = ()) -> dict[str, int]:
    """Return the number of jobs in each state, including archived jobs, sorted by the name of the state.

    States without jobs are left out, and notifications are not counted. Archived jobs are not counted by project, so
    the states of ended jobs are missing if `projects` is given.
    """
    counts = context.job_index.counts(projects)
    counts.update(context.state.cluster_row.archived)
    left_out = {NOTIFICATION, *ENDED} if projects else {NOTIFICATION}
    return {name: count for name, count in sorted(counts.items()) if count and name not in left_out}


class _JobSearch:
    def __init__(self, context: Context, wanted: JobFilter, limit: int) -> None:
        self._context, self._wanted, self._limit = context, wanted, limit
        self._matcher, self._states = JobMatcher(wanted), set(wanted.state or STATES)
        if wanted.error:
            self._states.discard("succeeded")  # the other states have far fewer jobs to search
        if wanted.signature:
            self._states &= {"failed", "snoozed", *RETRYING_STATES}
        if wanted.ended_after_ms or wanted.ended_before_ms:
            self._states.intersection_update(ENDED)
        self.ended_states = tuple(name for name in STATES if name in ENDED and name in self._states)

    async def in_state(self, before_uid: int) -> JobPage:
        return await self._first(((uid, self._current(uid)) for uid in self._uids(before_uid)), WALKED_MAX)

    async def with_archived(self, page: JobPage, archive: Archive | Mirror, before_uid: int) -> JobPage:
        """Add the archived or expired jobs that belong on a page. Raises Unavailable."""
        wanted, after_uid = self._wanted, 0
        if isinstance(archive, Archive) and (wanted.submitted_after_ms or wanted.submitted_before_ms):
            lowest, highest = await archive.uids_submitted(wanted.submitted_after_ms, wanted.submitted_before_ms)
            after_uid = max(0, lowest - 1)
            before_uid = min(before_uid or highest + 1, highest + 1)
        return await self._with_range(page, archive, newest_first(max(after_uid, page.next - 1), before_uid))

    async def _with_range(self, page: JobPage, archive: Archive | Mirror, uids: range) -> JobPage:
        query = partial(MirrorReader.search, like=replace(self._wanted, state=self.ended_states))
        left = UID_MAX if self._wanted.has_only_states else SEARCHED_MAX
        size = min(self._limit, QUERY_ROWS_MAX)
        while uids and uids[0] >= page.next:
            if left <= 0:
                return JobPage(tuple(job for job in page.jobs if job.uid > uids[0]), uids[0] + 1)
            rows, uids, searched = await archive.read(partial(query, uids=uids, limit=size, searched_max=left))
            known = {job.uid for job in page.jobs}  # a job may move in either direction between the reads
            found = filter(None, (self._archived(row) for row in rows if row.uid not in known))
            jobs = merge(page.jobs, found, key=attrgetter("uid"), reverse=True)
            merged = await self._first((job.uid, job) for job in jobs)
            page = JobPage(merged.jobs, merged.next or page.next)
            left, size = left - searched, QUERY_ROWS_MAX
        return page

    async def _first(self, jobs: Iterable[tuple[int, JobInfo | None]], walked_max: int = 0) -> JobPage:
        """Return as many jobs as fit on a page. `jobs` yields (uid, job), where job is None if it does not match.
        `next` is set if the page is full, or after `walked_max` uids."""
        page: list[JobInfo] = []
        entries = walked = 0
        async with aclosing(in_slices(jobs)) as sliced:
            async for uid, job in sliced:
                walked += 1
                if job is not None:
                    page.append(job)
                    entries += 1 + len(job.labels)
                if len(page) == self._limit or entries >= LISTED_ENTRIES_MAX or walked == walked_max:
                    return JobPage(tuple(page), uid)
        return JobPage(tuple(page), 0)

    def _uids(self, before_uid: int) -> Iterator[int]:
        """Yield the uids of the jobs in the state that may match, highest first."""
        most, states = min(self._limit, UIDS_PER_READ), set(map(actual_state, self._states))
        while uids := self._context.job_index.newest(self._wanted, states, before_uid, most):
            yield from uids
            before_uid, most = uids[-1], UIDS_PER_READ

    def _current(self, uid: int) -> JobInfo | None:
        state = self._context.state
        job = state.calls.get(uid)
        if job is None or not is_in_states(state, job, self._states) or not self._matcher.matches(state, job):
            return None
        return listed_info(state, job, job_info(state, job))

    def _archived(self, row: JobRow) -> JobInfo | None:
        if row.uid in self._context.state.calls:
            return self._current(row.uid)
        job = archived_info(row)
        return job if self._matcher.matches_info(job) else None
