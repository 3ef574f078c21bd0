"""The updates that clients receive while they watch a job."""

import asyncio
from collections.abc import AsyncIterator

from msgspec.structs import replace

from tiflow.daemon.eventloop import TIMER_STEP_S
from tiflow.daemon.pacing import next_slice
from tiflow.master.api.access.tickets import TicketService
from tiflow.master.archive.archive import has_expired
from tiflow.master.auth.redaction import has_lesser_author, shown_update
from tiflow.master.context import Context
from tiflow.master.views.jobs import job_info, placed_count
from tiflow.master.views.results import next_row, rows_from
from tiflow.rpc.api.jobs import NO_ROWS, WatchJob
from tiflow.rpc.api.request import QUIET_S_MAX, CallingTask
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.state import State
from tiflow.security.principal import Caller
from tiflow.views.records import JobUpdate, Progress

UPDATE_INTERVAL_S = 0.02  #: minimum time between updates of a running job, in seconds
#: The first update of a younger job waits this long for a result, so that a short job needs only one update.
NEW_JOB_MS = 100
KEEPALIVE_S = 5.0  #: maximum time between updates that show a job's progress, in seconds


def quiet_s(waiter: CallingTask | None) -> float:
    """Return how long a stream may wait without sending a message, by which clients detect a dead master.

    A web server may have thousands of idle streams, so the time is long. A task's wait must be recorded more often.
    """
    return QUIET_S_MAX if waiter is None else KEEPALIVE_S


class Watch:
    """Answers one `WatchJob` request."""

    def __init__(self, context: Context, request: WatchJob, caller: Caller) -> None:
        self._caller = caller
        self._context = context
        self._request = request
        self._uid = request.uid
        self._row = request.from_row  #: next row to send
        self._revision = -1  #: `JobInfo.revision` at the last update
        self._progress: Progress | None = None  #: at the last update
        self._sent_s = float("-inf")
        self._archived: tuple[State, Call] | None = None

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
            update = self.update(state, job)
            self._sent_s = loop.time()
            yield update
            if self._row < update.job.result_rows:
                await next_slice()
            elif job.outcome is None:
                await self._wait(loop)
            else:
                return

    async def _begin(self) -> None:
        """Wait until this master's state includes all writes that were committed before the request."""
        context = self._context
        start, job = context.begin_read(), context.state.calls.get(self._uid)
        is_new = job is not None and context.proposer.wall_ms() - job.submitted_at_ms < NEW_JOB_MS
        if job is not None and is_new and job.kind is not Kind.SUBMISSIONS:
            await context.leader.watchers.until(self._uid, self._has_results, NEW_JOB_MS / 1_000)
        await context.read(start)

    async def _find(self) -> tuple[State, Call]:
        context = self._context
        _ = context.leader
        state, job = self._archived or await context.find(context.state, self._request.id, self._uid)
        self._archived = (state, job) if state is not context.state else None
        self._uid = job.uid
        return state, job

    def update(self, state: State, job: Call) -> JobUpdate:
        """Return the next update, as the caller may see it."""
        if state.is_expired and self._row < NO_ROWS:
            raise has_expired(job.request.id, "its results cannot be read")
        rows, self._row = rows_from(state, job, self._row)
        info = job_info(state, job)
        self._revision, self._progress = info.revision, self._context.progress_of(job.uid)
        if self._progress is not None:
            info = replace(info, progress=self._progress)
        ticket = b""
        if self._request.only_results and len(rows) == 1 and job.outcome is not None and job.outcome.blobs:
            ticket = TicketService(self._context).for_job(rows[0].executor, job.uid, self._caller)
        is_lesser = has_lesser_author(state, job, self._caller.principal)
        update = JobUpdate(info, rows, placed_count(state, job), self._row, ticket, is_lesser)
        return shown_update(update, self._caller.principal)

    async def _wait(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wait until the next update is due."""
        context = self._context
        await context.leader.watchers.until(self._uid, self._has_ended, UPDATE_INTERVAL_S)
        is_due, keepalive_s = self._has_changed, KEEPALIVE_S
        if self._request.only_results:
            is_due, keepalive_s = self._has_results, quiet_s(self._request.waiter)
        keepalive_in_s = self._sent_s + keepalive_s + TIMER_STEP_S - loop.time()
        await context.leader.watchers.until(self._uid, is_due, keepalive_in_s)

    def _has_ended(self) -> bool:
        job = self._context.state.calls.get(self._uid)
        return job is None or job.outcome is not None

    def _has_results(self) -> bool:
        state = self._context.state
        job = state.calls.get(self._uid)
        return job is None or job.outcome is not None or next_row(state, job) > self._row

    def _has_changed(self) -> bool:
        if self._has_results():
            return True
        state = self._context.state
        if job_info(state, state.calls[self._uid]).revision != self._revision:
            return True
        return self._context.progress_of(self._uid) != self._progress
