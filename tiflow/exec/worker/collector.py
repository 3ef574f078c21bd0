"""Joins the calls of a shared worker process into batches (`batch_size`). See decisions/batches.md.

A call waits in a line until its batch begins. One batch runs at a time, in the context of its first call, and for a
plain function also in that call's thread. The next batch begins only once all calls of the previous one have ended,
so the agent knows which calls can have crashed the process.

Only the thread of the event loop changes the lines.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from types import TracebackType
from typing import Any, Protocol

from tiflow.base.task_variables import CALL_TOKEN
from tiflow.errors import TaskStopped
from tiflow.exec.worker.protocol import shared_calls as protocol
from tiflow.python import running
from tiflow.sdk.batches import Batched, conflict_with, join_batch
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import TaskSpec


class Call(Protocol):
    """What the collector needs of a call in a shared process."""

    id: int
    key: tuple[int, int]  #: its fence and index
    variables: dict[str, str]  #: see `task_variables`
    stopped: bool
    batch_size: int  #: the limit that crashes have imposed on the call; 0 if there is none
    copies_output_to: list[Any]  #: the other calls of the batch that runs in this call's context


class _Member:
    """A call with its item, from the time at which it waits for a batch until it has ended."""

    def __init__(self, call: Call, function: Batched, item: object) -> None:
        self.call, self.function, self.item = call, function, item
        self.context = copy_context()
        self.line = function, min(call.batch_size or function.size, function.size)
        self.due_at = 0.0  #: when its batch begins even if it is not full, on the clock of the event loop
        self.is_stopped = False
        #: the result or the exception. The first call of a plain function receives its `_Batch` first
        self.outcome: Future[Any] = Future()
        self.traceback: TracebackType | None = None  #: of the exception, before any call has raised it again

    def result(self) -> Any:
        """Return the result, or raise the exception.

        Many calls may raise the same exception object. Each call first restores its traceback, which would otherwise
        collect the frames of all those calls."""
        outcome = self.outcome.result()
        if isinstance(outcome, BaseException):
            raise outcome.with_traceback(self.traceback)
        return outcome


class _Batch:
    def __init__(self, members: list[_Member]) -> None:
        self.members = members
        self.function = members[0].function
        self.unended = {member.call.id for member in members}
        self.task: asyncio.Task[None] | None = None  #: runs an async function

    def run(self) -> None:
        """Run a plain function, and hand out its outcomes."""
        try:
            self._finish(self.function.run(*self._begin()))
        except BaseException as error:  # noqa: BLE001  the outcome of all calls
            self._finish([error] * len(self.members))

    async def run_async(self) -> None:
        try:
            if self.is_stopped:
                raise TaskStopped
            self.task = asyncio.current_task()  # a task that is canceled before it begins would finish no call
            self._finish(await self.function.run_async(*self._begin()))
        except BaseException as error:  # noqa: BLE001  as above
            self._finish([error] * len(self.members))

    @property
    def is_stopped(self) -> bool:
        return all(member.is_stopped for member in self.members)

    def renew_token(self) -> None:
        """Use the token of a call that still needs its result, because a canceled call may not start jobs."""
        for member in self.members:
            if not (member.is_stopped or member.outcome.done()):
                self.members[0].call.variables[CALL_TOKEN] = member.call.variables[CALL_TOKEN]
                return

    def _begin(self) -> tuple[list[Any], list[tuple[int, int]]]:
        self.members[0].call.copies_output_to = [member.call for member in self.members[1:]]
        return [member.item for member in self.members], [member.call.key for member in self.members]

    def _finish(self, outcomes: list[Any]) -> None:
        self.members[0].call.copies_output_to = []
        for member, outcome in zip(self.members, outcomes, strict=True):  # before any call continues in its thread
            if isinstance(outcome, BaseException):
                member.traceback = outcome.__traceback__
        for member, outcome in zip(self.members, outcomes, strict=True):
            member.outcome.set_result(outcome)


class Collector:
    """The lines of waiting calls, and the running batch. `send` sends a message to the agent."""

    def __init__(self, loop: asyncio.AbstractEventLoop, send: Callable[[protocol.ToAgent], None]) -> None:
        self._loop, self._send = loop, send
        self._members: dict[int, _Member] = {}  #: by the id of the call
        #: By function and size. Closures and versions of a script are different functions, even in one process.
        self._lines: dict[tuple[Batched, int], list[_Member]] = {}
        self._batch: _Batch | None = None
        self._task: asyncio.Task[None] | None = None  #: the event loop keeps only a weak reference
        self._timer: asyncio.TimerHandle | None = None

    def expect(self, call: Call, function: Batched) -> None:
        """Let the call that owns the current context join a batch when it reaches its function."""

        def join(called: Batched, item: object) -> Any:
            if called is not function:  # middleware has called another task
                return called.call_alone(item)
            join_batch.set(None)
            member = _Member(call, function, item)
            return self._await(member) if function.is_async else self._wait(member)

        join_batch.set(join)

    # ---- in the calls

    def _wait(self, member: _Member) -> Any:
        turn = member.outcome
        self._loop.call_soon_threadsafe(self._join, member)
        if isinstance(batch := turn.result(), _Batch):
            batch.run()
        return member.result()

    async def _await(self, member: _Member) -> Any:
        self._join(member)
        ended, cancellation = asyncio.wrap_future(member.outcome), None
        while not ended.done():
            try:
                await asyncio.wait([ended])
            except asyncio.CancelledError as error:  # the batch continues for the other calls
                cancellation = error
                self.stop(member.call)
        if cancellation is not None:
            raise cancellation
        return member.result()

    # ---- in the event loop

    def _join(self, member: _Member) -> None:
        running.notice_stop(member.call.key)
        if member.call.stopped:
            member.outcome.set_result(TaskStopped())
            return
        self._send(protocol.Collected(member.call.id))
        member.due_at = self._loop.time() + member.function.wait_s
        self._members[member.call.id] = member
        self._lines.setdefault(member.line, []).append(member)
        self._advance()

    def stop(self, call: Call) -> None:
        """End a call that waits for its batch. Cancel an async batch once all its calls were stopped."""
        member, batch = self._members.get(call.id), self._batch
        if member is None or member.is_stopped:
            return
        member.is_stopped = True
        if batch is None or call.id not in batch.unended:
            running.notice_stop(call.key)
            self._take(member.line, [member])
            member.outcome.set_result(TaskStopped())
        elif batch.task is not None and batch.is_stopped:
            batch.task.cancel()
        else:
            batch.renew_token()

    def end(self, call: Call) -> None:
        """Forget a call whose end the agent has been sent."""
        if self._members.pop(call.id, None) is None or self._batch is None:
            return
        self._batch.unended.discard(call.id)
        if not self._batch.unended:
            self._batch = None
            self._advance()

    def _take(self, line: tuple[Batched, int], members: list[_Member]) -> None:
        taken = set(members)
        self._lines[line] = [member for member in self._lines[line] if member not in taken]
        if not self._lines[line]:
            del self._lines[line]

    def _advance(self) -> None:
        """Begin the oldest batch that is full or due, or else wait until one is due."""
        if self._timer is not None:
            self._timer.cancel()
        if self._batch is not None or not self._lines:
            return
        lines = sorted(self._lines.items(), key=lambda line: line[1][0].due_at)
        for line, members in lines:
            if len(members) >= line[1] or members[0].due_at <= self._loop.time():
                self._begin(line, members[: line[1]])
                return
        self._timer = self._loop.call_at(lines[0][1][0].due_at, self._advance)

    def _begin(self, line: tuple[Batched, int], members: list[_Member]) -> None:
        self._take(line, members)
        first = members[0]
        batch = self._batch = _Batch(members)
        self._send(protocol.BatchBegins(first.call.id, [member.call.id for member in members]))
        if batch.function.is_async:
            self._task = self._loop.create_task(batch.run_async(), context=first.context)
            return
        turn, first.outcome = first.outcome, Future()
        turn.set_result(batch)


def check_spec(spec: TaskSpec) -> None:
    """Raise CannotRun if a caller or the app's defaults have added an option that conflicts with batches."""
    conflicts = {
        "at_most_once": spec.at_most_once,
        "heartbeat": spec.heartbeat_ms,
        "an ordered limit": any(use.limit.ordered for use in spec.limits),
    }
    for name, is_set in conflicts.items():
        if is_set:
            raise CannotRun(conflict_with(name))
