"""The recent events of the cluster, for `tiflow events`. Unlike `feed`, it has each change, and no counters."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from itertools import takewhile

from tiflow.base.terminal import singular
from tiflow.daemon.pacing import next_turn
from tiflow.master.views.jobs import first_error
from tiflow.rpc import api
from tiflow.sched.apply.machine import Machine
from tiflow.sched.apply.schedules import is_blocked
from tiflow.sched.state.commands import AnyCommand, ExpireExecutor, FireSchedule
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Job
from tiflow.security.principal import Caller
from tiflow.spec.events import KEPT_MAX, ClusterEvent, EventBatch

BATCH_MAX = 500
MESSAGE_CHARS_MAX = 300
POLL_S = 0.1  #: polling adds nothing to the time of `apply`


class EventLog:
    """Follows a state machine. All masters apply the same log, so a client can continue at any of them."""

    def __init__(self, machine: Machine, leader: Callable[[], str]) -> None:
        self._machine = machine
        self._leader = leader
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
            revision, leader = max(after or 0, self._machine.state.revision), self._leader()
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
        """This is a part of `apply`, so the frequent case calls no functions."""
        if draft.events or draft.executors or draft.drains or draft.schedules:
            state = draft.state
            for kind, name, change, message, project, by in _changes(draft, command):
                text = message[:MESSAGE_CHARS_MAX]
                self._events.append(
                    ClusterEvent(state.wall_ms, kind, name, change, text, project, by, state.revision)
                )
            while len(self._events) > KEPT_MAX:
                self._known_after = self._events.popleft().revision or 0


def _changes(draft: Draft, command: AnyCommand) -> Iterator[tuple[str, str, str, str, str, str]]:
    """Yield the fields of the events, from `kind` to `by`."""
    state = draft.state
    for one in draft.executors.values():
        if one.alive:
            yield "executor", one.name, "joined", f"{one.address}, {one.slots} slots", "", ""
        elif type(command) is ExpireExecutor:
            yield "executor", one.name, "stopped" if command.goodbye else "lost", command.reason, "", ""
    for name, drain in draft.drains.items():
        if (drain is None) == (name in state.drains):
            yield "executor", name, "drained" if drain else "undrained", "", "", ""
    if type(command) is FireSchedule and (schedule := draft.schedules.get(command.name)) and is_blocked(schedule):
        yield "schedule", schedule.name, "blocked", schedule.note, schedule.spec.project, ""
    for job in draft.jobs.values():
        history = draft.events[job.uid].events if job.uid in draft.events else ()
        for event in [*takewhile(lambda one: one.revision == state.revision, reversed(history))][::-1]:
            # the texts of the history are a part of the log's format
            change, message = (
                event.kind,
                singular(event.message),
            )
            if change == "ended":
                change, _, message = message.partition(": ")
                if change == "Failed" and (error := _error(draft, job)):
                    message = f"{error} ({message})"
            elif change in ("failing", "failures") and job.ended_at_ms:
                continue  # its end has the error
            yield "job", job.id, change.lower(), message, job.spec.project, event.by


def _error(draft: Draft, job: Job) -> str:
    new = (row.error for (uid, _), row in draft.results.items() if uid == job.uid and row and row.outcome == "failed")
    earlier = first_error(draft.state, job) if job.uid in draft.state.job_ids else ""
    return ": ".join(filter(None, (job.failure, earlier or next(new, ""))))
