"""Pages of the list of jobs, from the state and the archive."""

import asyncio
from functools import partial
from itertools import accumulate

from tiflow.errors import InvalidArgument, Unavailable
from tiflow.master.archive import Archive
from tiflow.master.views import archived_info, job_info
from tiflow.meta.history import History
from tiflow.rpc import api
from tiflow.sched.model import JOB_TERMINAL, JobState
from tiflow.sched.state import State
from tiflow.spec.views import JobInfo, JobPage

LIST_MAX = 1_000
LISTED_GROUPS_MAX = 50_000  #: maximum number of groups in a page of jobs: about 6 MB
SLICE = 100  #: jobs and groups after which other tasks of the event loop may run: about 1 ms
_STATES = {"": ""} | {state.lower(): state.value for state in JobState}


async def list_jobs(state: State, archive: Archive | None, request: api.ListJobs) -> JobPage:
    """Return the newest jobs first. Raises InvalidArgument."""
    if (wanted := _STATES.get(request.state.lower())) is None:
        raise InvalidArgument(f"state {request.state[:40]!r}: must be one of {', '.join(JobState)}")
    limit = min(request.limit or 100, LIST_MAX)
    infos, down_to = await _in_state(state, wanted, request.before_uid, limit)
    warning = ""
    if archive is not None and archive.has_jobs and (not wanted or wanted in JOB_TERMINAL):
        try:
            # by uid, because a job may be archived between the two reads
            infos = await _archived(state, archive, wanted, request.before_uid, down_to, limit) | infos
        except Unavailable as error:
            warning = f"archived jobs are missing: {error}"
    newest = [infos[uid] for uid in sorted(infos, reverse=True)[:limit]]
    groups_before = accumulate((len(info.groups) for info in newest), initial=0)
    page = tuple(info for info, before in zip(newest, groups_before, strict=False) if before < LISTED_GROUPS_MAX)
    more = down_to or len(infos) >= limit or len(page) < len(infos)
    return JobPage(page, page[-1].uid if more else 0, warning)


async def _in_state(state: State, wanted: str, before_uid: int, limit: int) -> tuple[dict[int, JobInfo], int]:
    """Return jobs by uid, and the last uid if they fill a page, otherwise 0."""
    infos: dict[int, JobInfo] = {}
    groups = 0
    while uids := state.summary.newest(SLICE, wanted, before_uid):
        slice_end = len(infos) + groups + SLICE
        for before_uid in uids:
            infos[before_uid] = info = job_info(state, state.jobs[state.job_ids[before_uid]])
            groups += len(info.groups)
            if len(infos) == limit or groups >= LISTED_GROUPS_MAX:
                return infos, info.uid
            if len(infos) + groups >= slice_end:
                break
        await asyncio.sleep(0)
    return infos, 0


async def _archived(
    state: State, archive: Archive, wanted: str, before_uid: int, after_uid: int, limit: int
) -> dict[int, JobInfo]:
    """Return at least the newest `limit` archived jobs between the two uids. Raises Unavailable."""
    infos: dict[int, JobInfo] = {}
    query = partial(History.list_jobs, state=wanted, after_uid=after_uid, ended_only=True)
    size = limit
    while len(infos) < limit:
        rows = await archive.read(partial(query, limit=size, before_uid=before_uid))
        for row in rows:
            if row.uid not in state.job_ids and row.uid not in state.deleted:
                infos[row.uid] = archived_info(row)
        if len(rows) < size:
            break
        before_uid, size = rows[-1].uid, LIST_MAX  # a database also has the jobs of the state
    return infos
