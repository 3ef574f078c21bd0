"""Runs an `async def` workflow, by connecting its event loop to the steps of its replay.

The loop runs until no callback is ready. Then the calls, signals and timers that the tasks have awaited meanwhile
become steps, and the loop learns the outcome of exactly one step: the awaited step that ended first. The ledger
records that order, and the loop has no other input, so each replay interleaves the tasks in the same way.
"""

import asyncio
import dis
import inspect
import itertools
import sys
import weakref
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from heapq import heappop, heappush
from types import CodeType
from typing import Any

from tiflow.errors import Canceled, FailedPrecondition
from tiflow.python import handlers
from tiflow.python.runner import Arguments, Function, awaited_call
from tiflow.python.running import Continuing, Leaving
from tiflow.replay.futures import SignalFuture, StepFuture, Waiter
from tiflow.replay.loop import EventLoop, LoopTask, LoopTimer
from tiflow.replay.replay import Replay
from tiflow.spec.steps import CALL, JOB, JOB_CANCELED, SLEEP, TIMEOUT, WAIT_MS_MAX

Callback = Callable[[StepFuture], object]


@dataclass
class _NewCall:
    """A call of a task that is awaited, but is not a step yet."""

    task: Function
    arguments: Arguments
    line: str
    #: receives (value, exception), because an asyncio future cannot hold every exception
    outcome: asyncio.Future[tuple[Any, BaseException | None]]


def run(replay: Replay, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run the coroutine of a workflow, and return its value. Raises what the function of a plain workflow would."""
    return copy_context().run(Awaits(replay, replay._waiter, coroutine).run)


class Awaits:
    """What the tasks of one replay are waiting for."""

    def __init__(self, replay: Replay, waiter: Waiter, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._replay, self._ledger, self._waiter = replay, replay.ledger, waiter
        self._coroutine = coroutine
        self._loop = EventLoop(self._ledger.callers.note, self._ledger.check_caller)  # type: ignore[abstract]
        self._main: LoopTask
        self._callbacks: dict[StepFuture, list[Callback]] = {}  #: the awaited futures
        self._steps: dict[int, StepFuture] = {}  #: by number, the awaited futures that are not signals
        self._signals: dict[SignalFuture, None] = {}  #: the other awaited futures
        self._ended: list[tuple[int, int]] = []  #: a heap of the order and the number of steps that were awaited
        self._known = 0  #: how much of `Ledger.ended` the heap has seen
        self._clock_ms = 0  #: the recorded time up to which the loop's clock has counted
        self._canceled_at = 0  #: the step at which the job's cancellation has reached the function
        self._interrupted: LoopTask | None = None  #: see `LoopTask.is_interrupted`
        # The remaining fields describe what has happened since the loop last waited.
        self._made: list[tuple[Coroutine[Any, Any, Any], str]] = []  #: the coroutines of calls, with descriptions
        self._new_calls: list[_NewCall] = []
        self._new_signals: dict[SignalFuture, str] = {}  #: with their lines
        self._withdrawn: set[StepFuture] = set()  #: the futures whose waits have ended without them
        self._has_timed_out = False

    # ---- the beginning and the end

    def run(self) -> Any:
        ledger = self._ledger
        awaited_call.set(self._call)
        handlers.paused.set(self._loop.paused)
        self._main = self._loop.create_task(self._coroutine)
        plain_cancellation = ledger.cancellation
        ledger.cancellation, ledger.loop, ledger.callers.check = self._cancel_main, self._loop, _check_handlers
        self._waiter.awaits = self
        try:
            return self._run_to_end()
        except asyncio.CancelledError as error:
            if ledger.has_raised:
                raise Canceled(JOB_CANCELED.error) from None
            # The caller of the job was not canceled, so it must not receive the exception of asyncio.
            raise CancelledError("the workflow has awaited an asyncio task that was canceled") from error
        finally:
            ledger.is_active = False
            self._loop.discard()
            ledger.is_active, ledger.cancellation, self._waiter.awaits = True, plain_cancellation, None

    def _run_to_end(self) -> Any:
        try:
            self._run_until(self._main.done)
        except Leaving:
            raise
        except BaseException:  # a deadlock, the exception of a callback, or `sys.exit`
            self._ledger.check_caller()
            self._end_tasks()
            raise
        self._end_tasks()
        try:
            value = self._main.result()
            self._check_awaited()
            for task in self._loop.failed:
                task.result()
        except* Continuing as group:  # a `TaskGroup` wraps it
            continuing: BaseException = group
        else:
            self._cancel_abandoned()
            return value
        while isinstance(continuing, BaseExceptionGroup):
            continuing = continuing.exceptions[0]
        self._cancel_abandoned()
        raise continuing

    def _end_tasks(self) -> None:
        """Cancel the remaining tasks and close the async generators, as `asyncio.run` does. Both may take steps."""
        loop = self._loop
        while loop.tasks or loop.generators:
            # A task that was canceled before is cleaning up, for example a branch of a `gather` that has raised.
            left = [task for task in loop.tasks if not task.cancelling() and task is not self._interrupted]
            if left and not self._ledger.has_raised:
                print(f"tiflow: canceled {len(left)} asyncio tasks that the workflow did not await", file=sys.stderr)
            for task in left:
                task.cancel()
            if not loop.tasks:
                loop.create_task(loop.generators.pop().aclose())
            for task in list(loop.tasks):
                self._run_until(task.done)

    def _run_until(self, is_over: Callable[[], bool]) -> None:
        self._loop.run_ready()
        while not is_over():
            if not self._main.done():
                self._check_awaited()
            if self._interrupted is not None:
                self._interrupted.is_interrupted = False
            with suppress(asyncio.CancelledError):  # `_cancel_main` has passed it on
                self._advance()
            self._ledger.callers.deferred_line = ""
            self._loop.run_ready()

    def _cancel_main(self) -> BaseException:
        """See `Ledger.cancellation`."""
        self._canceled_at = self._ledger.count
        self._waiter.abandoned.clear()
        running = asyncio.current_task(self._loop)
        if isinstance(running, LoopTask):
            self._interrupted, running.is_interrupted = running, True
        self._main.cancel(JOB_CANCELED.error)
        return asyncio.CancelledError(JOB_CANCELED.error)

    # ---- in the tasks

    def _call(self, task: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        """See `awaited_call`."""
        self._ledger.check_caller()
        line = self._loop.note_line()
        coroutine: Any = self._await_call(task, (args, kwargs), line)
        coroutine.__qualname__ = task.__name__  # for Python's warning if the coroutine is never awaited
        self._made.append((coroutine, f"{task.__name__} at {line}"))
        return coroutine  # type: ignore[no-any-return]

    async def _await_call(self, task: Function, arguments: Arguments, line: str) -> Any:
        outcome = self._loop.create_future()
        self._new_calls.append(_NewCall(task, arguments, line, outcome))
        value, error = await outcome
        if error is not None:
            raise error
        return value

    async def wait(self, future: StepFuture) -> Any:
        """See `futures.AsyncWaits`."""
        outcome = self._loop.create_future()
        self._connect(future, outcome)
        await outcome
        return future.result()

    def _connect(self, future: StepFuture, outcome: asyncio.Future[Any]) -> None:
        """Pass the outcome of a step to an asyncio future, and the cancellation of that future to the step."""

        def pass_outcome(_: StepFuture) -> None:
            if not outcome.done():
                outcome.set_result(future.outcome())

        def pass_cancellation(_: object) -> None:
            if outcome.cancelled():
                self.remove_callback(future, pass_outcome)
                self._abandon(future)

        outcome.add_done_callback(pass_cancellation)
        self.add_callback(future, pass_outcome)

    def _abandon(self, future: StepFuture) -> None:
        if isinstance(future, SignalFuture) or future.number < self._canceled_at:
            return
        step = self._ledger.steps.get(future.number)
        if step is None or step.spec.kind in (CALL, JOB):  # only a call can be unsent
            self._waiter.abandoned.add(future.number)

    def add_callback(self, future: StepFuture, callback: Callback) -> None:
        """See `futures.AsyncWaits`."""
        self._ledger.check_caller()
        if future.number in self._waiter.seen:
            self._loop.call_soon(callback, future)
            return
        self._callbacks.setdefault(future, []).append(callback)
        if isinstance(future, SignalFuture):
            self._signals[future] = None
            self._new_signals[future] = self._loop.note_line()
            return
        self._steps[future.number] = future
        self._note_if_ended(future.number)

    def remove_callback(self, future: StepFuture, callback: Callback) -> None:
        """See `futures.AsyncWaits`."""
        callbacks = self._callbacks.get(future, [])
        if callback not in callbacks:
            return
        callbacks.remove(callback)
        self._withdrawn.add(future)
        if self._has_timed_out and future.number:
            self._waiter.given_up[future.number] = self._ledger.count
        if not callbacks:
            self._forget(future)

    def _forget(self, future: StepFuture) -> list[Callback]:
        if isinstance(future, SignalFuture):
            del self._signals[future]
        else:
            del self._steps[future.number]
        return self._callbacks.pop(future)

    def is_pending(self, future: StepFuture) -> bool:
        """See `futures.AsyncWaits`."""
        return future in self._withdrawn and future.number not in self._waiter.seen

    def check_done(self, futures: Sequence[StepFuture]) -> None:
        """See `futures.AsyncWaits`."""
        if not all(future.number in self._waiter.seen for future in futures):
            raise FailedPrecondition(
                "this wait would block all branches of the async workflow; write `await future`, `await "
                "tiflow.timer(...)` instead of tiflow.sleep, and asyncio.gather, asyncio.wait or asyncio.as_completed"
            )

    # ---- when no task can continue

    def _check_awaited(self) -> None:
        """Raise an error if the function has dropped the coroutine of a call, before later steps rely on the call."""
        made, self._made = self._made, []
        unstarted = [
            (weakref.ref(one), call) for one, call in made if inspect.getcoroutinestate(one) == "CORO_CREATED"
        ]
        del made
        for reference, call in unstarted:
            if reference() is None:
                raise FailedPrecondition(
                    f"the call of {call} was never awaited, so it did not run; in an async workflow, await every "
                    "call of a task, or use `submit`"
                )

    def _advance(self) -> None:
        """Begin the steps that the tasks need, and wait until a callback is ready."""
        self._withdrawn.clear()
        self._has_timed_out = False
        self._cancel_abandoned()
        calls = self._new_calls = [call for call in self._new_calls if not call.outcome.done()]
        timers = self._loop.new_timers = [timer for timer in self._loop.new_timers if not timer.cancelled()]
        if len(calls) == 1 and not (timers or self._callbacks):
            self._call_here(calls.pop())
        elif self._submit_calls():
            self._begin_signals()
            self._begin_timers()
            self._deliver(self._first_ended())

    def _cancel_abandoned(self) -> None:
        """Stop the calls and children whose waits were canceled. The newest go first, so that none of them starts in
        the slot of an older call.

        This is left until the function continues. If the function fails instead, the end of its job stops these
        steps, and a retry does not mistake their cancellation for a reaction to the failure.
        """
        numbers = sorted(self._waiter.abandoned.difference(self._steps), reverse=True)
        self._waiter.abandoned.clear()
        for number in numbers:
            self._ledger.callers.deferred_line = self._line_of(number)
            self._waiter.cancel(StepFuture(self._waiter, number), force=True)

    def _line_of(self, number: int) -> str:
        step = self._ledger.steps.get(number)
        return "" if step is None else step.spec.line

    def _call_here(self, call: _NewCall) -> None:
        """Make a call as a plain workflow does. It may block this process, because nothing else can happen."""
        self._ledger.callers.deferred_line = call.line
        try:
            call.outcome.set_result((self._replay.call(call.task, *call.arguments), None))
        except Leaving:
            raise
        except BaseException as error:  # noqa: BLE001  what the step has raised
            self._ledger.check_caller()
            if not call.outcome.done():
                call.outcome.set_result((None, error))

    def _submit_calls(self) -> bool:
        """Return False if a call was refused, so that its task can continue."""
        for position, call in enumerate(self._new_calls):
            self._ledger.callers.deferred_line = call.line
            try:
                future = self._replay.submit_call(call.task, *call.arguments, is_plain=True)
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001  for example, an invalid option
                if not call.outcome.done():
                    call.outcome.set_result((None, error))
                del self._new_calls[: position + 1]
                return False
            self._connect(future, call.outcome)
        self._new_calls.clear()
        return True

    def _begin_signals(self) -> None:
        """Begin them before the timers, so that a signal that has already arrived is in time."""
        new, self._new_signals = self._new_signals, {}
        offered = [future for future in self._signals if future not in new]
        for future in sorted(new.keys() & self._signals.keys(), key=hash):
            self._ledger.callers.deferred_line = new[future]
            offered.append(future)
            self._waiter.offer(offered)

    def _begin_timers(self) -> None:
        """Begin the shortest first, so that the timers end in order however long it takes to begin them."""
        timers = self._loop.new_timers
        timers.sort(key=LoopTimer.when)
        while timers:
            timer = timers[0]
            self._ledger.callers.deferred_line = timer.line
            duration_ms = round(min(max(0.0, timer.due_s - self._loop.now_s) * 1_000, WAIT_MS_MAX))
            name = "" if timer.is_sleep else TIMEOUT
            future = StepFuture(self._waiter, self._waiter.begin(SLEEP, name, duration_ms))
            del timers[0]
            expire = partial(self._expire, timer)
            timer.on_cancel = partial(self.remove_callback, future, expire)
            self.add_callback(future, expire)

    def _expire(self, timer: LoopTimer, future: StepFuture) -> None:
        self._loop.now_s = max(self._loop.now_s, timer.due_s)
        if not timer.is_sleep:
            self._waiter.expired[future.number] = self._ledger.count
            self._has_timed_out = True
        timer.run()

    def _note_if_ended(self, number: int) -> None:
        if number in self._steps and self._ledger.has_ended(number):
            heappush(self._ended, (self._ledger.order_of(number), number))

    def _first_ended(self) -> StepFuture:
        """Wait for the first of the awaited futures. The heap keeps the replay of a large `gather` from taking
        quadratic time."""
        if not self._callbacks:
            self._ledger.check_canceled()
            raise FailedPrecondition(
                "the workflow would wait forever: its tasks wait for a lock, an event, a queue or a thread, and none "
                "waits for a step, a signal or a timer; move threads and I/O into a task, and await the task"
            )
        for number in self._ledger.ended[self._known :]:
            self._note_if_ended(number)
        self._known = len(self._ledger.ended)
        while self._ended and self._ended[0][1] not in self._steps:
            heappop(self._ended)
        if not self._ended:
            return next(self._waiter.completed(list(self._callbacks), None))
        _, first = self._ended[0]
        return next(self._waiter.completed([self._steps[first], *self._signals], None))

    def _deliver(self, future: StepFuture) -> None:
        """The clock only counts the time of such waits. A step that ran in this process has no recorded time yet."""
        step = self._ledger.steps[future.number]
        waited_ms = step.ended_at_ms - max(self._clock_ms, step.began_at_ms)
        self._loop.now_s += max(0, waited_ms) / 1_000
        self._clock_ms = max(self._clock_ms, step.ended_at_ms)
        for callback in self._forget(future):
            self._loop.call_soon(callback, future)


def _check_handlers(code: CodeType, variables: dict[str, Any]) -> None:
    """Refuse a function that expects `tiflow.Canceled`, because its cleanup would silently be skipped."""
    if "Canceled" not in code.co_names or "CancelledError" in code.co_names:
        return
    for before, instruction in itertools.pairwise(dis.get_instructions(code)):
        if instruction.argval != "Canceled":
            continue
        found = variables.get("Canceled")
        if instruction.opname == "LOAD_ATTR":
            found = getattr(variables.get(before.argval), "Canceled", None)
        if found is Canceled:
            raise FailedPrecondition(
                f"{code.co_name} expects tiflow.Canceled, but an async workflow is canceled like any asyncio task; "
                "write `except asyncio.CancelledError`"
            )
