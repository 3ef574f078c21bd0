"""The cluster's recent events, for `tiflow events`."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from functools import partial
from itertools import takewhile

from msgspec.structs import replace

from tiflow.daemon.pacing import next_turn
from tiflow.master.views.failed_jobs import error_of
from tiflow.raft.node import RaftNode
from tiflow.rpc import api
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import (
    AnyCommand,
    DeleteProject,
    DrainExecutor,
    ExpireExecutor,
    FireSchedule,
    RegisterExecutor,
    UndrainExecutor,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Job
from tiflow.security.principal import Caller
from tiflow.views.events import KEPT_MAX, ClusterEvent, EventBatch

BATCH_MAX = 500
MESSAGE_CHARS_MAX = 300
_CLUSTER_COMMANDS = frozenset({RegisterExecutor, ExpireExecutor, DrainExecutor, UndrainExecutor, FireSchedule})
POLL_S = 0.1  #: polling adds nothing to the time of `apply`


class EventLog:
    """Follows a state machine. All masters apply the same log, so a client can continue at any of them."""

    def __init__(self, machine: Machine, raft: RaftNode) -> None:
        self._machine = machine
        self._raft = raft
        self._events: deque[ClusterEvent] = deque()
        self._known_after = machine.state.revision
        machine.before_commit.append(self._note)
        machine.on_restored.append(self._forget)

    async def watch_events(self, request: api.WatchEvents, caller: Caller) -> AsyncGenerator[EventBatch, None]:
        def is_wanted(event: ClusterEvent) -> bool:
            is_visible = not event.project or caller.principal.sees(event.project)
            return is_visible and (not request.job or (event.kind == "job" and event.name == request.job))

        after, told = request.after, None
        while True:
            # this master may be behind the one that the client has used before
            revision, leader = max(after or 0, self._machine.state.revision), self._raft.status().leader or ""
            has_gap = after is not None and after < self._known_after
            events = tuple(filter(is_wanted, self._since(after or 0)))
            if after is None:
                events = events[max(0, len(events) - request.tail) :]
            while len(events) > BATCH_MAX:
                yield EventBatch(events[:BATCH_MAX])
                events = events[BATCH_MAX:]
                await next_turn()
            if events or has_gap or told != leader:
                yield EventBatch(events, revision, leader, has_gap)
            after, told = revision, leader
            await asyncio.sleep(POLL_S)

    def _since(self, after: int) -> list[ClusterEvent]:
        return list(takewhile(lambda event: (event.revision or 0) > after, reversed(self._events)))[::-1]

    def _forget(self) -> None:
        self._events.clear()
        self._known_after = self._machine.state.revision

    def _note(self, draft: Draft, command: AnyCommand) -> None:
        """This is a part of `apply`, so the frequent case does as little as possible."""
        if type(command) in _CLUSTER_COMMANDS and (event := _cluster_event(draft, command)):
            self._append(event)
        if type(command) is DeleteProject and command.name in draft.access.deleting_projects:
            # a later project with the same name must not see these events
            self._events = deque(event for event in self._events if event.project != command.name)
        if draft.new_events:
            for job in draft.jobs.values():
                self._note_job(draft, job)

    def _note_job(self, draft: Draft, job: Job) -> None:
        history = draft.events.get(job.uid)
        if history is None:
            return
        # a command adds at most one event of each kind, so its events are among the last ones
        for event in history.events[-len(draft.new_events[job.uid]) :]:
            if event.revision != draft.state.revision:
                continue
            if event.kind in ("failing", "failures") and job.ended_at_ms:
                continue  # the event for the job's end carries the error
            change, message = _describe(draft, job, event)
            self._append(
                ClusterEvent(event.at_ms, "job", job.id, change, message, job.spec.project, event.by, event.revision)
            )

    def _append(self, event: ClusterEvent) -> None:
        if len(event.message) > MESSAGE_CHARS_MAX:
            event = replace(event, message=event.message[:MESSAGE_CHARS_MAX])
        self._events.append(event)
        if len(self._events) > KEPT_MAX:
            self._known_after = self._events.popleft().revision or 0


def _cluster_event(draft: Draft, command: AnyCommand) -> ClusterEvent | None:
    """Return what a command has done to an executor or a schedule; None if it was a repeat."""
    state = draft.state
    event = partial(ClusterEvent, state.wall_ms, revision=state.revision)
    match command:
        case RegisterExecutor() if draft.executors:
            return event("executor", command.name, "joined", f"{command.address}, {command.slots} slots")
        case ExpireExecutor() if draft.executors:
            change = "stopped" if command.goodbye else "lost"
            return event("executor", state.executors[command.uid].name, change, command.reason)
        case DrainExecutor() if command.name not in state.drains:
            return event("executor", command.name, "drained")
        case UndrainExecutor() if command.name in state.drains:
            return event("executor", command.name, "undrained")
        case FireSchedule(backfill=0):
            schedule = draft.schedules.get(command.name)
            if schedule is not None and schedule.is_blocked:
                return event("schedule", schedule.name, "blocked", schedule.note, schedule.spec.project)
    return None


def _describe(draft: Draft, job: Job, event: JobEvent) -> tuple[str, str]:
    """Return `change` and `message` of the cluster event for an event of a job."""
    if event.kind != "ended":
        return event.kind, event.message
    if event.state == "failed" and (error := error_of(draft, job)):
        return "failed", f"{error} ({event.outcomes})"
    return event.state, event.outcomes
