"""The updates that clients receive while they watch a job."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from msgspec.structs import replace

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
from tiflow.rpc.api import WatchCalls, WatchJob
from tiflow.sched.query.tasks import results
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job, job_state
from tiflow.security.principal import Caller
from tiflow.views.records import Ended, JobInfo, JobUpdate, Progress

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
        self._revision = -1  #: the job's revision at the last update
        self._progress: Progress | None = None  #: at the last update
        self._sent_s = float("-inf")
        self._archived: tuple[State, Job] | None = None
        self._cursors: dict[str, int] = {}  #: the last cursor sent for each group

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
        if job is not None and not job.spec.is_pool and context.proposer.wall_ms() - job.submitted_at_ms < NEW_JOB_MS:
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
        rows, self._row = _rows_from(self._context, state, job, self._row)
        self._progress = self._context.progress_of(job.uid)
        info = replace(job_info(state, job), progress=self._progress)
        self._revision = info.revision
        return JobUpdate(info, rows, newly_placed(state.groups_of(job), self._cursors))

    async def _wait(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wait until the next update is due."""
        context = self._context
        await context.leader.watchers.until(self._uid, self._is_urgent, UPDATE_INTERVAL_S)
        keepalive_in_s = self._sent_s + KEEPALIVE_S + TIMER_STEP_S - loop.time()
        is_due = self._has_results if self._request.only_results else self._has_changed
        await context.leader.watchers.until(self._uid, is_due, keepalive_in_s)

    def _is_urgent(self) -> bool:
        job = self._context.state.job_of(self._uid)
        return job is None or bool(job.ended_at_ms)

    def _has_results(self) -> bool:
        """The steps of a workflow count in `result_rows`, but leave no rows if they succeed."""
        return self._is_urgent() or bool(results(self._context.state, self._uid, self._row, 1))

    def _has_changed(self) -> bool:
        state = self._context.state
        job = state.job_of(self._uid)
        if job is None or state.job_revision(job) != self._revision:
            return True
        return self._context.progress_of(job.uid) != self._progress


@dataclass
class _Sent:
    """What a client has received of one job."""

    row: int  #: next row to send
    is_audited: bool = False
    cursors: dict[str, int] = field(default_factory=dict)  #: by group
    executors: set[str] = field(default_factory=set)  #: uids of the executors whose address was sent


class CallsWatch:
    """Answers one `WatchCalls` request."""

    def __init__(self, context: Context, request: WatchCalls, caller: Caller) -> None:
        self._context, self._waiter, self._caller = context, request.waiter, caller
        self._jobs = {uid: _Sent(row) for uid, row in request.jobs}  #: until their last update

    async def updates(self) -> AsyncIterator[JobUpdate]:
        """Raises NotLeader if leadership is lost, and ResourceExhausted if too many tasks wait."""
        context, loop = self._context, asyncio.get_running_loop()
        await context.read()
        keepalive_s = 0.0
        while self._jobs:
            revision, is_busy = context.state.revision, False
            is_complete = loop.time() >= keepalive_s
            due = [uid for uid in self._jobs if is_complete or uid in context.state.of_job or self._has_rows(uid)]
            for uid in due:
                update = await self._update(uid)
                if update.rows or update.placed or update.job.state:
                    is_busy |= uid in context.state.of_job
                    yield update
                if len(due) > 1:
                    await next_turn()
            if is_complete:
                keepalive_s = loop.time() + KEEPALIVE_S
                yield JobUpdate(JobInfo())
            await self._wait(revision, keepalive_s, is_busy=is_busy)

    async def _update(self, uid: int) -> JobUpdate:
        context, principal, sent = self._context, self._caller.principal, self._jobs[uid]
        state = context.state
        if state.job_of(uid) is None:
            state = await context.archived("", uid) or context.state
        job = state.job_of(uid)
        if job is None or not principal.sees(job.spec.project):
            del self._jobs[uid]
            return JobUpdate(JobInfo(uid=uid, state="deleted"))
        if not sent.is_audited:
            sent.is_audited = True
            context.audit.record(
                principal, self._caller.peer, "WatchCalls", "OK", job.id, job.spec.project, repeats=True
            )
        context.record_wait(self._waiter, uid)
        rows, sent.row = _rows_from(context, state, job, sent.row)
        groups, info = state.groups_of(job), JobInfo(uid=uid)
        placed = newly_placed(groups, sent.cursors)
        addresses = new_executors(state, uid, sent.executors) if placed else ()
        if job.ended_at_ms and sent.row >= job.result_rows:
            del self._jobs[uid]
            info = JobInfo(uid=uid, state=job_state(job, groups), error=job.failure)
        return JobUpdate(info, rows, placed, addresses)

    async def _wait(self, revision: int, keepalive_s: float, *, is_busy: bool) -> None:
        """Wait until the next updates are due."""
        context, uids = self._context, tuple(self._jobs)
        if not uids or any(map(self._has_rows, uids)):
            await next_turn()
            return
        if is_busy:
            await asyncio.sleep(ROWS_INTERVAL_S)
        await context.leader.watchers.until_any(uids, self._has_rows, PLACED_INTERVAL_S)
        # a job may have a thousand groups, which are too many to check after each entry
        timeout_s = keepalive_s + TIMER_STEP_S - asyncio.get_running_loop().time()
        await context.leader.watchers.until_any(uids, lambda _: context.state.revision != revision, timeout_s)

    def _has_rows(self, uid: int) -> bool:
        job = self._context.state.job_of(uid)
        return job is None or bool(job.result_rows > self._jobs[uid].row or job.ended_at_ms)


def _rows_from(context: Context, state: State, job: Job, row: int) -> tuple[tuple[Ended, ...], int]:
    """Return the rows for one update, and the number of the row after them."""
    found = first_that_fit(results(state, job.uid, row, ROWS_PER_UPDATE))
    if not found:
        return (), max(row, job.result_rows)
    return tuple([ended_info(context.state, *one) for one in found]), found[-1][0] + 1
