"""Reads the messages of an executor's session, and passes each to the part of the leader that handles it."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import structlog

from tiflow.base.parts import in_lists
from tiflow.errors import (
    TiflowError,
)
from tiflow.master.executors.builds import note_builds
from tiflow.master.executors.dispatch import leased_calls
from tiflow.master.executors.lease_renewal import ExecutorLeases
from tiflow.master.executors.session import Session
from tiflow.master.executors.task_reports import TaskReports
from tiflow.master.executors.term import Term
from tiflow.master.executors.warm_ups import WarmUps
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.cluster import Ending
from tiflow.sched.state.state import State
from tiflow.spec.names import project_in

KEPT_AT_ONCE = 5_000  #: jobs of a `Kept` message that are looked up without a pause
SWEEP_S = 24 * 3_600.0  #: how often the shared store is searched for the logs of jobs that no longer exist
KEPT_PAUSE_S = 0.005
BATCHES_PENDING_MAX = 8  #: uncommitted batches of reports per executor; a correct executor sends no more
PENDING_PAUSE_S = 0.005

log = structlog.get_logger()


class SessionReader:
    def __init__(
        self,
        term: Term,
        leases: ExecutorLeases,
        warm_ups: WarmUps,
        take_step_calls: Callable[[Session, Sequence[pb.StepCall]], None],
        take_progress: Callable[[Session, Sequence[pb.TaskProgress]], None],
        find_deleted: Callable[[list[int]], Awaitable[list[int]]],
    ) -> None:
        self._term = term
        self._machine = term.machine
        self._leases = leases
        self._take_step_calls = take_step_calls
        self._take_progress = take_progress
        self._find_deleted = find_deleted
        self._warm_ups = warm_ups
        self._sweep_at_s = 0.0

    async def read(self, session: Session, messages: AsyncIterator[pb.ExecutorMessage]) -> None:
        """Process the messages of an executor until its stream ends."""
        reports = TaskReports(self._term, session)
        answering: asyncio.Task[None] | None = None
        async for message in messages:
            await self._term.throttle.wait()
            if session.closed:
                return
            if message.step_calls:  # first, because the end of a workflow may follow
                self._take_step_calls(session, message.step_calls)
            kind = message.WhichOneof("body")
            if kind == "heartbeat":
                self._take_heartbeat(session, message.heartbeat)
            elif kind == "events":
                if len(reports.pending) >= BATCHES_PENDING_MAX:  # stop reading until a batch is committed
                    await _until_pending(session, reports, BATCHES_PENDING_MAX - 1)
                reports.take(message.events)
            elif kind == "progress":
                self._take_progress(session, message.progress.tasks)
            elif kind == "draining":
                session.draining = True
                session.awaited = frozenset(message.draining.awaited)
                session.flush()  # the executor exits only after its reports are acknowledged
                self._term.review_session(session)
            elif kind == "held":
                fences = [call.lease.fence for call in leased_calls(self._machine.state, session) if call.lease]
                if not session.matches(fences, message.held.fences):
                    log.error("session_diverged", executor_uid=session.executor_uid)
                    session.close()  # the executor reconnects with a Hello and receives its complete state
            elif kind == "kept":
                if message.kept.has_store and session.sees(""):  # the store has the logs of all projects
                    self._sweep_store(session)
                if answering is None or answering.done():  # each may be large; the executor asks again later
                    answering = self._term.spawn_for(session, self._answer_kept(session, message.kept.job_uids))
            elif kind == "goodbye":
                await _until_pending(session, reports, 0)  # commit the last results first
                if not session.closed:
                    await self._expire_session(session)
                return

    def _take_heartbeat(self, session: Session, beat: pb.Heartbeat) -> None:
        if not session.sees(""):
            beat = _within_binding(self._machine.state, session, beat)
        session.take_heartbeat(beat, asyncio.get_running_loop().time())
        self._leases.take_heartbeat(session, beat)
        self._term.review_session(session)
        if session.preparing:
            note_builds(self._term, session)
        if beat.apps:
            self._warm_ups.take(session, beat.apps)

    def _sweep_store(self, session: Session) -> None:
        """Occasionally ask one executor to search the shared store for the logs of deleted jobs, because the
        executors that wrote them may be gone."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._sweep_at_s:
            self._sweep_at_s = now_s + SWEEP_S
            session.send(pb.LeaderMessage(deleted=pb.Deleted(lists_store=True)))

    async def _answer_kept(self, session: Session, uids: Sequence[int]) -> None:
        for part in in_lists(uids, KEPT_AT_ONCE):
            try:
                deleted = await self._find_deleted(part)
            except TiflowError:
                return  # the executor asks again
            if deleted:
                session.send(pb.LeaderMessage(deleted=pb.Deleted(job_uids=deleted)))
            await asyncio.sleep(KEPT_PAUSE_S)
            if session.closed:
                return

    async def _expire_session(self, session: Session) -> None:
        ending = Ending.AGENT_DIED if session.final_report else Ending.SHUT_DOWN
        await self._leases.expire(session.executor_uid, session.incarnation, ending, has_lapsed=session.has_lapsed)
        session.close(pb.LeaderMessage(expired=pb.Expired()))


def _within_binding(state: State, session: Session, beat: pb.Heartbeat) -> pb.Heartbeat:
    """Remove what a bound executor says about the jobs and the apps of other projects, and return the heartbeat."""
    for uid in list(beat.preparing):
        if uid not in state.calls or not session.sees(state.calls[uid].request.project):
            del beat.preparing[uid]
    for name in [name for name, project in beat.slow_imports.items() if not session.sees(project)]:
        del beat.slow_imports[name]
    beat.full_projects[:] = filter(session.sees, list(beat.full_projects))
    for apps in (beat.apps, beat.load_failures.versions):
        for position in reversed(range(len(apps))):
            if not session.sees(project_in(apps[position].app)):
                del apps[position]
    return beat


async def _until_pending(session: Session, reports: TaskReports, most: int) -> None:
    while len(reports.pending) > most and not session.closed:  # noqa: ASYNC110  rare, and cheaper than an event
        await asyncio.sleep(PENDING_PAUSE_S)
