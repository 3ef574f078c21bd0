"""Applies one action to many jobs."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import repeat
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from tiflow.errors import FailedPrecondition, InvalidArgument, OutcomeUnknown, TiflowError, Unavailable
from tiflow.rpc import api
from tiflow.spec.cron import runs_by_time
from tiflow.views.job_filter import JobFilter
from tiflow.views.records import JobInfo
from tiflow.web.engine import JobError
from tiflow.web.handlers.jobs import find_jobs
from tiflow.web.route import ANSWER_S_MAX, PAGE_SIZE_MAX, Parameters, RouteRequest

JOBS_MAX, MATCHES_MAX, PAGES_MAX, AT_ONCE = 1_000, 10_000, 100, 20
BULK_S_MAX = ANSWER_S_MAX - 5  #: after this time, the handler responds with what it has done so far
_ORDERS: dict[str, Any] = {"pause": api.PauseJob, "resume": api.ResumeJob}


class Bulk(Parameters, frozen=True):
    """An action for the jobs with these `ids`, or for the jobs that match `filter`. With a filter, `expect` must
    equal the number of matching jobs. To change exactly the jobs that a dry run has found, pass their `ids` and
    `uids` in the same order, in one request or in several."""

    action: Literal["cancel", "pause", "resume", "retry", "upgrade", "delete"]
    ids: Annotated[tuple[api.Text, ...], Meta(max_length=JOBS_MAX)] = ()
    uids: Annotated[tuple[api.Count, ...], Meta(max_length=JOBS_MAX)] = ()
    filter: JobFilter | None = None
    expect: api.Count | None = None
    reason: api.Text = ""
    force: bool = False  #: for cancel: whether workflows end without cleaning up
    running: bool = True  #: for cancel: with false, jobs that have begun are not canceled


class BulkResult(Struct, frozen=True):
    """The `ids` and `uids` of all selected jobs, in the order in which they are changed, and the `errors`, by job
    id, for the jobs where the action failed. `running` counts the running tasks of the jobs that match a filter."""

    ids: list[str]
    uids: list[int]
    running: int
    errors: dict[str, JobError]


async def change_jobs(call: RouteRequest) -> BulkResult:
    bulk: Bulk = call.body
    until_s = asyncio.get_running_loop().time() + BULK_S_MAX
    if bool(bulk.ids) == (bulk.filter is not None):
        raise InvalidArgument("body: must have either ids or filter")
    if bulk.action in ("retry", "upgrade") and bulk.reason:
        raise InvalidArgument("reason: is not recorded for a retry or an upgrade; remove it")
    if bulk.filter == JobFilter():
        raise InvalidArgument(
            "filter: is empty, and would match all jobs; list their states if that is what you want"
        )
    if bulk.filter is not None and bulk.expect is None and not call.query.dry_run:
        raise InvalidArgument("expect: is missing; count the jobs with ?dry_run=true, and pass their number")
    if bulk.uids and len(bulk.uids) != len(bulk.ids):
        raise InvalidArgument(f"uids: has {len(bulk.uids)} values for {len(bulk.ids)} ids; pass one for each id")
    jobs = list(dict.fromkeys(zip(bulk.ids, bulk.uids or repeat(0), strict=False)))
    matches = []
    if bulk.filter is not None:
        matches = await _matching_jobs(call, bulk.filter)
        # An expired job may share its id with a newer job that does not match. The oldest job is changed first, so
        # that a workflow is canceled before it sees the cancellation of its children.
        jobs = [(job.id, job.uid) for job in reversed(matches)]
    runs: dict[str, int] = {}
    if bulk.action == "retry":
        newest = dict(jobs)  # of the jobs with one id, only the newest can be retried
        runs = {id: newest[id] for id in runs_by_time(newest)}
        jobs = list((runs | newest).items())
    result = BulkResult([id for id, _ in jobs], [uid for _, uid in jobs], sum(job.running for job in matches), {})
    if bulk.expect not in (None, len(result.ids)):
        raise FailedPrecondition(
            f"expect = {bulk.expect}: there are {len(result.ids)} such jobs; nothing has changed"
        )
    runs_left, others_left = iter(runs.items()), (job for job in jobs if job[0] not in runs)
    errors: dict[tuple[str, int], JobError] = {}

    async def change(left: Iterator[tuple[str, int]]) -> None:
        for id, uid in left:
            request: api.Request[Any]
            if bulk.action == "delete":
                request = api.DeleteJob(id, uid)
            elif bulk.action == "retry":
                request = api.RetryJob(id, call.token(), uid=uid)
            elif bulk.action == "cancel":
                request = api.CancelJob(id, bulk.reason, uid, bulk.force, bulk.running)
            elif bulk.action == "upgrade":
                request = api.UpgradeJob(id, uid=uid)
            else:
                request = _ORDERS[bulk.action](id, bulk.reason, uid)
            errors[id, uid] = JobError(OutcomeUnknown.code, f"no answer in time; {request.advice()}")
            try:
                reply = await call.ask(request)
                if bulk.action == "cancel" and reply.state in ("succeeded", "failed"):
                    raise FailedPrecondition(f"job {id} had already {reply.state}, so nothing has changed")
                del errors[id, uid]
            except TiflowError as error:
                errors[id, uid] = JobError(error.code, str(error))

    if not call.query.dry_run:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                await asyncio.gather(change(runs_left), *(change(others_left) for _ in range(AT_ONCE)))
        for id, uid in (*runs_left, *others_left):
            errors[id, uid] = JobError(Unavailable.code, f"not started in time; {_remedy(bulk, uid)}")
    result.errors.update({id: error for (id, _), error in errors.items()})
    return result


def _remedy(bulk: Bulk, uid: int) -> str:
    if bulk.action != "delete":
        return "repeat the action for this job"
    if uid:
        return f"repeat the deletion with DELETE and ?uid={uid}"
    return "check that the job still exists before you repeat the deletion"


async def _matching_jobs(call: RouteRequest, wanted: JobFilter) -> list[JobInfo]:
    jobs: list[JobInfo] = []
    before_uid = 0
    for _ in range(PAGES_MAX):
        page = await find_jobs(call, wanted, before_uid, PAGE_SIZE_MAX)
        if page.warning:
            raise Unavailable(page.warning)
        jobs += page.jobs
        if len(jobs) > MATCHES_MAX:
            raise InvalidArgument(f"filter: matches more than {MATCHES_MAX:,} jobs; narrow it, for example by time")
        before_uid = page.next
        if not before_uid:
            return jobs
    raise InvalidArgument("filter: would search too many jobs; add a state or a time, or use ids")
