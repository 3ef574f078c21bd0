"""Commits what executors report about their tasks, and acknowledges each batch of reports."""

import asyncio

import structlog
from msgspec.structs import replace

from tiflow.errors import (
    NoSpace,
    OutcomeUnknown,
    Rejected,
    Unavailable,
)
from tiflow.master.leader.job_faults import JobFaults
from tiflow.master.leader.placement import Placer
from tiflow.master.leader.term import Term
from tiflow.master.leader.watchers import Watchers
from tiflow.master.sessions.session import Session
from tiflow.master.sessions.task_events import task_event
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.commands import (
    TaskEvent,
    TaskEvents,
)

NO_SPACE_PAUSE_S = 1.0

log = structlog.get_logger()


class TaskReports:
    def __init__(
        self,
        term: Term,
        placer: Placer,
        watchers: Watchers,
        faults: JobFaults,
    ) -> None:
        self._term = term
        self._machine = term.machine
        self._placer = placer
        self._watchers = watchers
        self._faults = faults

    async def commit(self, session: Session, events: pb.Events) -> None:
        """Propose a batch of events and acknowledge it once it is committed. Batches are proposed and acknowledged in
        order."""
        state = self._machine.state
        # `apply` ignores events about other executors' tasks, but the code that runs before it would not
        uid, placed = session.executor_uid, state.placements.get
        own = [one for one in events.events if (row := placed(one.placement)) is None or row.executor == uid]
        command = TaskEvents(uid, session.incarnation, tuple(map(task_event, own)))
        self._placer.times.record(state, own)
        await session.can_propose.wait()
        try:
            self._placer.place_next(command)
            await self._propose_events(session, command)
        except (Unavailable, OutcomeUnknown):
            session.close(self._term.redirect())  # the executor reconnects and sends the batch again
            return
        except Rejected as error:
            # acknowledge the batch, or the executor would resend it forever
            log.error("events_rejected", throttle="events", executor_uid=session.executor_uid, reason=str(error))
        has_tasks = session.executor_uid in self._machine.state.on_executor  # if so, the executor will report again
        session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=events.seq)), urgent=has_tasks)
        self._term.wake()

    def _uid_of(self, event: TaskEvent) -> int:
        placement = self._machine.state.placements.get(event.placement)
        return placement.uid if placement is not None else 0

    async def _propose_events(self, session: Session, command: TaskEvents) -> None:
        """Propose events, and retry while the disk is full. Later batches of the session wait in the meantime.
        Closing the session instead would make the executor lose its lease."""
        waited = False
        try:
            while True:
                try:
                    await self._faults.propose(
                        command.events, lambda events: replace(command, events=events), self._uid_of
                    )
                    return
                except NoSpace:
                    if session.closed or not (waited or session.can_propose.is_set()):
                        raise
                    waited = True
                    session.can_propose.clear()
                    await asyncio.sleep(NO_SPACE_PAUSE_S)
        finally:
            if waited:
                session.can_propose.set()
