"""The updates that clients receive while they watch a job."""

import asyncio
from collections.abc import AsyncIterator

from tiflow.daemon.eventloop import TIMER_STEP_S
from tiflow.daemon.pacing import next_turn
from tiflow.master.archive.archive import has_expired
from tiflow.master.context import Context
from tiflow.master.views.jobs import (
    ended_info,
    first_that_fit,
    job_info,
    new_executors,
    newly_placed,
)
from tiflow.rpc.api import WatchJob
from tiflow.sched.query.tasks import results
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job, job_state
from tiflow.views.records import JobInfo, JobUpdate

UPDATE_INTERVAL_S = 0.02  #: minimum time between updates of a running job, in seconds
ROWS_INTERVAL_S = 0.002  #: minimum time between the result rows of a busy pool, in seconds
PLACED_INTERVAL_S = 0.05  #: minimum time between the placement updates of a pool, in seconds
NEW_JOB_MS = (
    100  #: the first update of a younger job waits this long for a result, so that a short job needs only one
)
KEEPALIVE_S = 5.0  #: maximum time between updates, so that clients detect a dead connection, in seconds
ROWS_PER_UPDATE = 500


class Watch:
    """Answers one `WatchJob` request."""

    def __init__(self, context: Context, request: WatchJob) -> None:
        self._context = context
        self._request = request
        self._uid = request.uid
        self._row = request.from_row  #: next row to send
        self._revision = -1  #: of the job, at the last update
        self._sent_s = float("-inf")
        self._archived: tuple[State, Job] | None = None
        self._cursors: dict[str, int] = {}  #: as sent, by group
        self._executors: set[str] = set()  #: uids of those whose address was sent

    async def updates(self) -> AsyncIterator[JobUpdate]:
        """Yield the job now and whenever it changes, with its result rows, until it has ended and all rows were sent.

        Raises:
            NotFound: The job does not exist, or no longer has the uid of the request.
            NotLeader: Leadership was lost; continue on the new leader with the next row.
        """
        loop = asyncio.get_running_loop()
        await self._begin()
        while True:
            state, job = await self._find()
            update = self._update(state, job)
            finished = job.ended_at_ms and self._row >= job.result_rows
            has_news = update.rows or update.placed or not self._request.rows_only
            if finished or has_news or loop.time() - self._sent_s >= KEEPALIVE_S:
                self._sent_s = loop.time()
                yield update
            if finished:
                return
            if self._row >= job.result_rows:
                await self._wait(loop)
            else:
                await next_turn()

    async def _begin(self) -> None:
        """Wait until the state is no older than the request."""
        context = self._context
        start, job = context.begin_read(), context.state.job_of(self._uid)
        if (
            job is not None
            and not (job.spec.is_pool or job.spec.framework)
            and context.proposer.wall_ms() - job.submitted_at_ms < NEW_JOB_MS
        ):
            await context.leader.watchers.until(self._uid, self._has_results, NEW_JOB_MS / 1_000)
        await context.read(start)

    async def _find(self) -> tuple[State, Job]:
        context = self._context
        _ = context.leader
        state, job = self._archived or await context.find(context.state, self._request.id, self._uid)
        self._archived = (state, job) if state is not context.state else None
        self._uid = job.uid
        return state, job

    def _update(self, state: State, job: Job) -> JobUpdate:
        if job.expired and self._row < job.result_rows:
            raise has_expired(job.id, "its results cannot be read")
        found = first_that_fit(results(state, job.uid, self._row, ROWS_PER_UPDATE))
        self._row = found[-1][0] + 1 if found else max(self._row, job.result_rows)
        rows = tuple([ended_info(self._context.state, *one) for one in found])
        if not self._request.rows_only:
            info = job_info(state, job)
            self._revision = info.revision
            return JobUpdate(info, rows)
        groups, self._revision = state.groups_of(job), state.revision
        placed = newly_placed(groups, self._cursors)
        addresses = new_executors(state, job.uid, self._executors) if placed else ()
        info = JobInfo(job.id, job.uid, job_state(job, groups), error=job.failure)
        return JobUpdate(info, rows, placed, addresses)

    async def _wait(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wait until the next update is due."""
        context = self._context
        if self._request.rows_only:
            if self._uid in context.state.of_job:
                await asyncio.sleep(ROWS_INTERVAL_S)
            await context.leader.watchers.until(self._uid, self._has_results, PLACED_INTERVAL_S)
        else:
            await context.leader.watchers.until(self._uid, self._is_urgent, UPDATE_INTERVAL_S)
        keepalive_in_s = self._sent_s + KEEPALIVE_S + TIMER_STEP_S - loop.time()
        await context.leader.watchers.until(self._uid, self._has_changed, keepalive_in_s)

    def _is_urgent(self) -> bool:
        job = self._context.state.job_of(self._uid)
        return job is None or bool(job.ended_at_ms)

    def _has_results(self) -> bool:
        job = self._context.state.job_of(self._uid)
        return job is None or bool(job.result_rows > self._row or job.ended_at_ms)

    def _has_changed(self) -> bool:
        state = self._context.state
        job = state.job_of(self._uid)
        if job is None:
            return True
        # a pool may have a thousand groups, which are too many to check after each entry
        return (state.revision if self._request.rows_only else state.job_revision(job)) != self._revision
