"""Commits what an executor reports about its tasks, and acknowledges each batch of reports.

A log entry costs three syncs and wakes every master, so a report that nobody waits for is held until the next start
needs an entry; see decisions/log.md.
"""

import asyncio
from collections import deque
from functools import partial

import structlog

from tiflow.compat import wire
from tiflow.errors import NoSpace, Rejected
from tiflow.master.executors.session import Session
from tiflow.master.executors.task_events import bug_outcome, end_lease, record_event
from tiflow.master.executors.term import NO_SPACE_PAUSE_S, Term
from tiflow.master.replica.proposer import BRIEF_HOLD_S
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.calls import stands_alone
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.spec.causes import Cause

log = structlog.get_logger()
HOLD_S = 0.05  #: at 50 starts per second, nine in ten reports meet a start within this time
AVOID_PROCESS_S = 3.0  #: after this time, a refused call finds out whether the process still refuses calls


class TaskReports:
    """The reports of one session.

    Attributes:
        pending: The batches that are not committed yet, oldest first. An acknowledgement covers all earlier batches,
            so only the oldest batch may be acknowledged.
    """

    def __init__(self, term: Term, session: Session) -> None:
        self.pending: deque[pb.Events] = deque()
        self._term = term
        self._session = session
        self._is_waiting_for_space = False
        self._now_s = asyncio.get_running_loop().time

    def take(self, batch: pb.Events) -> None:
        self.pending.append(batch)
        if not self._is_waiting_for_space:
            self._propose(batch)

    def _propose(self, batch: pb.Events) -> None:
        """Propose each reported event as a separate action, so that a failing event does not undo the others."""
        session, enqueue = self._session, self._term.proposer.enqueue
        record = partial(record_event, executor=session.executor_uid, incarnation=session.incarnation)
        events = batch.events or [pb.TaskEvent()]  # an empty batch is acknowledged in order too
        awaited, replies = self._term.awaited_reports, []
        now_s = self._now_s()
        for event in events:
            wire.add_cause(event)
            if event.cause == Cause.PROCESS_STOPPING:
                self._avoid_process(event.fence)
            is_delivered = event.fence in awaited and awaited[event.fence](session, event)
            held_until = None
            if batch.may_wait and event.cause in (Cause.STARTED, Cause.SUCCEEDED):
                held_until = partial(self._held_until, event, now_s, is_delivered)
            replies.append(enqueue(partial(record, event=event), held_until=held_until))
        replies[-1].add_done_callback(partial(self._acknowledge, batch, replies))

    def _held_until(self, event: pb.TaskEvent, arrived_s: float, is_delivered: bool) -> float:
        """Return the time until which a report may be held; 0 if anything waits for it.

        Args:
            is_delivered: Whether the client that has submitted the call already has its result.
        """
        term = self._term
        state = term.machine.state
        if state.index.sched_classes or state.index.prefetched:  # they may need its slot or its limits
            return 0
        if is_delivered:
            return arrived_s + BRIEF_HOLD_S
        call = call_with_fence(state, event.fence)
        if call is None or call.uid in term.watched or not stands_alone(state, call):
            return 0
        if event.cause == Cause.SUCCEEDED and call.uid in term.awaited_ends:
            return 0
        return arrived_s + HOLD_S

    def _avoid_process(self, fence: int) -> None:
        """Send no calls to a shared process for a while. It takes calls again if its stopped thread ends."""
        call, stopping = call_with_fence(self._term.machine.state, fence), self._term.stopping_allocations
        if call is None or call.lease is None:
            return
        allocation = call.lease.seat
        if allocation.executor == self._session.executor_uid and allocation.id not in stopping:
            stopping.add(allocation.id)
            asyncio.get_running_loop().call_later(AVOID_PROCESS_S, self._try_process_again, allocation.id)

    def _try_process_again(self, allocation_id: int) -> None:
        self._term.stopping_allocations.discard(allocation_id)
        self._term.proposer.wake_planner()

    def _acknowledge(self, batch: pb.Events, replies: list[asyncio.Future[None]], _: object) -> None:
        session = self._session
        for event, reply in zip(batch.events, replies, strict=False):
            error = reply.exception()
            if error is None:
                continue
            if isinstance(error, NoSpace):
                self._wait_for_space()
                return
            if not isinstance(error, Rejected):
                session.close(self._term.redirect())  # the executor reconnects and sends the batch again
                return
            # The executor would send the event forever, or would receive its tasks again if the event were ignored.
            log.error("event_rejected", throttle="events", executor_uid=session.executor_uid, reason=str(error))
            self._term.proposer.enqueue(partial(end_lease, fence=event.fence, outcome=bug_outcome(error)))

        if self.pending and self.pending[0] is batch:
            self.pending.popleft()
            acknowledgement = pb.LeaderMessage(events_ack=pb.EventsAck(seq=batch.seq))
            if session.draining or not batch.may_wait:
                session.send(acknowledgement)
            elif not self.pending:  # otherwise a later acknowledgement covers this batch
                session.queue(acknowledgement)  # it goes with the next assignment or lease

    def _wait_for_space(self) -> None:
        """Propose all pending batches again later. Closing the session would make the executor lose its lease."""
        if not self._is_waiting_for_space and not self._session.closed:
            self._is_waiting_for_space = True
            self._term.spawn(self._propose_again())

    async def _propose_again(self) -> None:
        await asyncio.sleep(NO_SPACE_PAUSE_S)
        self._is_waiting_for_space = False
        for batch in self.pending:
            self._propose(batch)
