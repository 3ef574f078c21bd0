"""Runs an `async def` workflow, by connecting its event loop to the steps of its replay.

The loop runs until no callback is ready. Then the calls, signals and timers that the tasks have awaited meanwhile
become steps, and the loop learns the outcome of exactly one step: the awaited step that ended first. The ledger
records that order, and the loop has no other input, so each replay interleaves the tasks in the same way.

If the job is canceled, the loop first learns all outcomes that are not late (see `Ledger.is_late`). The calls and
children that begin meanwhile are recorded as canceled, and never run. Then the main task is canceled, as in asyncio.
"""

import asyncio
import dis
import inspect
import itertools
import sys
import weakref
from collections import ChainMap, Counter
from collections.abc import Callable, Container, Coroutine, Sequence
from concurrent.futures import CancelledError
from contextvars import copy_context
from dataclasses import dataclass
from heapq import heappop, heappush
from operator import attrgetter
from types import CodeType
from typing import Any

from tiflow.errors import Canceled, FailedPrecondition
from tiflow.python import handlers
from tiflow.python.runner import Arguments, Function, awaited_call
from tiflow.python.running import Continuing, Leaving
from tiflow.python.workflows import SavedValue
from tiflow.replay.clock import Clock
from tiflow.replay.closures import SCALARS
from tiflow.replay.futures import SignalFuture, StepFuture, Waiter
from tiflow.replay.loop import EventLoop, LoopTask, LoopTimer
from tiflow.replay.replay import Replay
from tiflow.spec.failures import describe
from tiflow.spec.steps import CALL, JOB, JOB_CANCELED, SLEEP, TIMEOUT, WAIT_MS_MAX

Callback = Callable[[StepFuture], object]
_BOUND_TO_A_LOOP = (asyncio.Lock, asyncio.Semaphore, asyncio.Event, asyncio.Condition, asyncio.Barrier, asyncio.Queue)
_NOT_AWAITABLE = (
    "tiflow: await calls of tasks, futures and jobs, but not publish, reply, now, uuid or sending a signal; for a "
    "map, write `await asyncio.gather(*task.map(...))`"
)
_NOT_A_COROUTINE = (
    "tiflow: `submit`, `signal` and `timer` return futures, which `create_task` does not accept; await the future in "
    "an `async def` function, and pass a call of that function"
)


@dataclass
class _NewCall:
    """A call of a task that is awaited, but is not a step yet."""

    task: Function
    arguments: Arguments
    line: str
    #: receives (value, exception), because an asyncio future cannot hold every exception
    outcome: asyncio.Future[tuple[Any, BaseException | None]]
    snapshots: dict[int, SavedValue]  #: by id, the arguments that other tasks may change before the step begins

    def awaited_arguments(self) -> Arguments:
        """Return the arguments as they were when the call was awaited."""
        if not self.snapshots:
            return self.arguments
        args, kwargs = self.arguments
        values = {id(value): value for value in (*args, *kwargs.values())}
        for key, snapshot in self.snapshots.items():
            values[key] = snapshot.restore(values[key])
        return tuple(values[id(value)] for value in args), {name: values[id(one)] for name, one in kwargs.items()}


@dataclass
class _MadeCall:
    """A call of a task whose coroutine the function must await."""

    description: str
    #: the `LoopTask` that has made the call; None if the call was made in an exception handler
    owner: Any

    def check_excused(self) -> None:
        """Raise the error for a call that was not awaited."""
        if self.owner is None or not self.owner.has_given_up():
            raise FailedPrecondition(
                f"the call of {self.description} was never awaited, so it did not run; in an async workflow, await "
                "every call of a task, or use `submit`"
            )


def run(replay: Replay, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run the coroutine of a workflow, and return its value. Raises what the function of a plain workflow would."""
    return copy_context().run(Awaits(replay, replay._waiter, coroutine).run)


class Awaits:
    """What the tasks of one replay are waiting for."""

    def __init__(self, replay: Replay, waiter: Waiter, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._replay, self._ledger, self._waiter = replay, replay.ledger, waiter
        self._coroutine = coroutine
        self._loop = EventLoop(  # type: ignore[abstract]
            self._ledger.callers.note, self._ledger.check_caller, self._note_failure
        )
        self._clock = Clock(self._ledger, waiter.seen)
        self._loop.read_clock = self._clock.read
        self._main: LoopTask
        self._callbacks: dict[StepFuture, list[Callback]] = {}  #: the awaited futures
        self._steps: dict[int, StepFuture] = {}  #: by number, the awaited futures that are not signals
        self._signals: dict[SignalFuture, None] = {}  #: the other awaited futures
        self._offered: dict[int, SignalFuture] = {}  #: the same futures, by the steps that they would take
        self._claims = -1  #: `Waiter.claims` for which `_offered` is valid; -1 if the futures have changed
        # These heaps keep the replay of a large `gather` from taking quadratic time.
        self._ended: list[tuple[int, int]] = []  #: the order and the number of the ended `_steps` and `_offered`
        self._arrived: list[tuple[int, int]] = []  #: the arrival and the number of the ended `_offered`
        self._known = 0  #: how much of `Ledger.ended` the heaps have seen
        self._canceled_at = 0  #: the step at which the job's cancellation has reached the function
        self._waits = Counter[int]()  #: by step: how often the function has waited for it or asked about it
        self._errors: dict[int, tuple[BaseException, int]] = {}  #: by id: the exceptions of steps, with the steps
        self._kept: dict[Any, _MadeCall] = {}  #: by coroutine: the calls that the function may await later
        # The remaining fields describe what has happened since the loop last waited.
        self._made: dict[Any, _MadeCall] = {}  #: by coroutine
        self._new_calls: list[_NewCall] = []
        self._withdrawn: set[StepFuture] = set()  #: the futures whose waits have ended without them
        self._has_timed_out = False

    # ---- the beginning and the end

    def run(self) -> Any:
        ledger = self._ledger
        awaited_call.set(self._call)
        handlers.paused.set(self._loop.paused)
        self._main = self._loop.create_task(self._coroutine)
        ledger.loop, ledger.callers.check = self._loop, _check_function
        self._waiter.awaits = self
        try:
            return self._run_to_end()
        except asyncio.CancelledError as error:
            if ledger.has_raised:
                self._check_all_awaited()
                raise Canceled(JOB_CANCELED.error) from None
            # The caller of the job was not canceled, so it must not receive the exception of asyncio.
            raise CancelledError("the workflow has awaited an asyncio task that was canceled") from error
        except Exception as error:
            self._add_notes(error)
            raise
        finally:
            for task in self._loop.failed:
                task.notice()
            ledger.is_active = False
            self._loop.discard()
            for coroutine in (*self._kept, *self._made):
                if _is_unstarted(coroutine):
                    coroutine.close()
            ledger.is_active, ledger.loop, self._waiter.awaits = True, None, None

    def _add_notes(self, error: Exception) -> None:
        text = describe(error)
        if text.startswith("TypeError") and "can't be" in text and "await" in text:  # Python's wording varies
            error.add_note(_NOT_AWAITABLE)
        first = _first_in(error)  # a `TaskGroup` wraps the error
        if isinstance(first, TypeError) and "a coroutine was expected" in describe(first):
            error.add_note(_NOT_A_COROUTINE)
        try:
            self._check_all_awaited()
        except FailedPrecondition as forgotten:
            if str(forgotten) not in text:
                error.add_note(f"tiflow: {forgotten}")

    def _run_to_end(self) -> Any:
        try:
            self._run_until(self._is_over)
        except Leaving:
            raise
        except BaseException:  # a deadlock, the exception of a callback, or `sys.exit`
            self._ledger.check_caller()
            self._end_tasks()
            raise
        has_main_ended = self._main.done()
        self._end_tasks()
        value = continuing = None
        try:
            if has_main_ended or not self._main.cancelled():
                value = self._main.result()
            for task in self._loop.failed:
                task.result()
        except* Continuing as group:  # a `TaskGroup` wraps it
            continuing = _first_in(group)
        self._check_all_awaited()
        self._cancel_abandoned()
        if continuing is not None:
            raise continuing
        return value

    def _is_over(self) -> bool:
        """Whether the function has ended, or a task that nothing awaits has called `continue_as_new`."""
        errors = map(asyncio.Task.exception, self._loop.failed)
        return self._main.done() or any(isinstance(_first_in(error), Continuing) for error in errors)

    def _end_tasks(self) -> None:
        """Cancel the remaining tasks and close the async generators, as `asyncio.run` does. Both may take steps."""
        loop = self._loop
        while loop.tasks or loop.generators:
            if not loop.tasks:
                self._run_until(loop.create_task(loop.generators.pop().aclose()).done)
                continue
            spared = {task for task in loop.tasks if task.is_cleaning_up()}
            left = loop.cancel_for_good(loop.tasks, spared=spared)
            if left and self._main.done() and not self._ledger.has_raised:
                print(f"tiflow: canceled {len(left)} asyncio tasks that the workflow did not await", file=sys.stderr)
            # A task that was spared comes first, because it must still be canceled if it outlives its cleanup.
            newest_first = reversed(loop.tasks)
            for task in sorted(newest_first, key=attrgetter("is_ending")):
                self._run_until(lambda: not task.is_cleaning_up())  # noqa: B023  it is called at once
                if task in loop.tasks:
                    break

    def _run_until(self, is_over: Callable[[], bool]) -> None:
        self._loop.run_ready()
        while not is_over():
            if not self._main.done():
                self._check_none_dropped()
            self._advance()
            self._ledger.callers.deferred_line = ""
            self._loop.run_ready()

    def _note_failure(self, task: LoopTask) -> None:
        """If the failure of a step has ended its task without passing a handler, the function has not reacted until
        other code looks at that task. So the steps that other branches take meanwhile do not depend on the failure,
        and a retry can repeat the step."""
        seen, error = self._waiter.seen, asyncio.Task.exception(task)
        if error is None or id(error) not in self._errors or handlers.has_passed_handlers(error):
            return
        _, number = self._errors[id(error)]

        def react() -> None:
            if self._waits[number] == 1:
                seen[number] = self._ledger.count

        if seen[number] == self._ledger.count:
            task.on_noticed = react

    # ---- calls that are never awaited

    def _check_none_dropped(self) -> None:
        """Raise an error if the function has dropped the coroutine of a call, before later steps rely on the call."""
        unstarted = [(weakref.ref(one), call) for one, call in self._made.items() if _is_unstarted(one)]
        self._made.clear()
        for reference, call in unstarted:
            if reference() is None:
                call.check_excused()
            else:
                self._kept[reference()] = call

    def _check_all_awaited(self) -> None:
        for coroutine, call in (self._kept | self._made).items():
            if _is_unstarted(coroutine) and coroutine not in self._loop.dropped:
                call.check_excused()

    # ---- in the tasks

    def _call(self, task: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        """See `awaited_call`."""
        self._ledger.check_caller()
        line = self._loop.note_line()
        coroutine: Any = self._await_call(task, (args, kwargs), line)
        coroutine.__qualname__ = task.__name__  # for Python's warning if the coroutine is never awaited
        owner = asyncio.current_task(self._loop) if sys.exception() is None else None
        self._made[coroutine] = _MadeCall(f"{task.__name__} at {line}", owner)
        return coroutine  # type: ignore[no-any-return]

    async def _await_call(self, task: Function, arguments: Arguments, line: str) -> Any:
        snapshots = self._take_snapshots(arguments) if self._loop.has_ready_callbacks else {}
        outcome = self._loop.create_future()
        self._new_calls.append(_NewCall(task, arguments, line, outcome, snapshots))
        del snapshots  # they may be large, and the step may take long
        value, error = await outcome
        if error is not None:
            raise error
        return value

    def _take_snapshots(self, arguments: Arguments) -> dict[int, SavedValue]:
        args, kwargs = arguments
        earlier = self._new_calls[-1].snapshots if self._new_calls else {}
        snapshots = {}
        for value in (*args, *kwargs.values()):
            if type(value) in SCALARS or (snapshot := SavedValue.take(value)) is None:
                continue
            key = id(value)
            snapshots[key] = earlier[key] if earlier.get(key) == snapshot else snapshot  # branches share large values
        return snapshots

    async def wait(self, future: StepFuture) -> Any:
        """See `futures.AsyncWaits`."""
        outcome = self._loop.create_future()
        self._connect(future, outcome)
        await outcome
        return future.result()

    def _connect(self, future: StepFuture, outcome: asyncio.Future[Any]) -> None:
        """Pass the outcome of a step to an asyncio future, and the cancellation of that future to the step."""

        def pass_outcome(_: StepFuture) -> None:
            if outcome.done():
                return
            if self._ledger.steps[future.number].outcome == JOB_CANCELED:
                outcome.cancel(JOB_CANCELED.error)
                return
            value, error = future.outcome()
            if error is not None:
                self._errors[id(error)] = error, future.number
            outcome.set_result((value, error))

        def pass_cancellation(_: object) -> None:
            if outcome.cancelled():
                self.remove_callback(future, pass_outcome)
                self._abandon(future)

        outcome.add_done_callback(pass_cancellation)
        self.add_callback(future, pass_outcome)

    def _abandon(self, future: StepFuture) -> None:
        if not isinstance(future, SignalFuture) and self._is_stoppable(future.number):
            self._waiter.abandoned.add(future.number)

    def _is_stoppable(self, number: int) -> bool:
        """Whether a step is a call or a child that the cancellation of the job has not stopped."""
        return number > self._canceled_at and self._is_call_or_child(number)

    def _is_call_or_child(self, number: int) -> bool:
        step = self._ledger.steps.get(number)
        return step is None or step.spec.kind in (CALL, JOB)  # only a call can be unsent

    def add_callback(self, future: StepFuture, callback: Callback) -> None:
        """See `futures.AsyncWaits`."""
        self._ledger.check_caller()
        self._add_callback(future, callback)

    def _add_callback(self, future: StepFuture, callback: Callback) -> None:
        """Unlike `add_callback`, this never raises an exception, so it is safe while the tasks are discarded."""
        self._waits[future.number] += 1
        if future.number in self._waiter.seen and not self._is_held(future.number):
            self._loop.call_soon(callback, future)
            return
        self._callbacks.setdefault(future, []).append(callback)
        if isinstance(future, SignalFuture):
            self._signals[future], self._claims = None, -1
            future.line = self._loop.note_line()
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
            self._claims = -1
        else:
            del self._steps[future.number]
        return self._callbacks.pop(future)

    def note_use(self, future: StepFuture) -> None:
        """See `futures.AsyncWaits`."""
        self._waits[future.number] += 1

    def is_pending(self, future: StepFuture) -> bool:
        """See `futures.AsyncWaits`."""
        self.note_use(future)
        return future in self._withdrawn and future.number not in self._waiter.seen

    def check_done(self, futures: Sequence[StepFuture]) -> None:
        """See `futures.AsyncWaits`."""
        if not all(future.number in self._waiter.seen for future in futures):
            raise FailedPrecondition(
                "this wait would block all branches of the async workflow; write `await future`, `await "
                "tiflow.timer(...)` instead of tiflow.sleep, and asyncio.gather, asyncio.wait or asyncio.as_completed"
            )

    # ---- when no task can continue

    def _advance(self) -> None:
        """Begin the steps that the tasks need, and wait until a callback is ready."""
        self._withdrawn.clear()
        self._has_timed_out = False
        self._cancel_abandoned()
        calls = self._new_calls = [call for call in self._new_calls if not call.outcome.done()]
        timers = [timer for timer in self._loop.new_timers if not timer.cancelled()]
        is_lone = len(calls) == 1 and not (timers or self._callbacks)
        has_submitted = False
        if is_lone and not self._ledger.must_raise:
            self._call_here(calls.pop())
        else:
            has_submitted = self._submit_calls()
        if has_submitted:
            self._begin_signals()
            self._begin_timers(timers)
            self._deliver_next()

    def _cancel_abandoned(self) -> None:
        """Stop the calls and children whose waits were canceled. The newest go first, so that none of them starts in
        the slot of an older call.

        This is left until the function continues. If the function fails instead, the end of its job stops these
        steps, and a retry does not mistake their cancellation for a reaction to the failure.
        """
        numbers = sorted(self._waiter.abandoned.difference(self._steps), reverse=True)
        self._waiter.abandoned.clear()
        stopping = []
        for number in numbers:
            self._ledger.callers.deferred_line = self._line_of(number)
            if self._waiter.begin_cancel(number, force=True):
                stopping.append(StepFuture(self._waiter, number))
        for future in stopping:  # only now, because the others must not go on while a child cleans up
            next(self._waiter.completed([future], None))

    def _line_of(self, number: int) -> str:
        step = self._ledger.steps.get(number)
        return "" if step is None else step.spec.line

    def _call_here(self, call: _NewCall) -> None:
        """Make a call as a plain workflow does. It may block this process, because nothing else can happen."""
        self._ledger.callers.deferred_line = call.line
        try:
            call.outcome.set_result((self._replay.call(call.task, *call.awaited_arguments()), None))
        except Leaving:
            raise
        except BaseException as error:  # noqa: BLE001  what the step has raised
            self._ledger.check_caller()
            call.outcome.set_result((None, error))

    def _submit_calls(self) -> bool:
        """Return False if a call was refused, so that its task can continue."""
        for position, call in enumerate(self._new_calls):
            self._ledger.callers.deferred_line = call.line
            try:
                future = self._replay.submit_call(call.task, *call.awaited_arguments(), is_plain=True)
            except Exception as error:  # noqa: BLE001  for example, an invalid option
                call.outcome.set_result((None, error))
                del self._new_calls[: position + 1]
                return False
            self._connect(future, call.outcome)
        self._new_calls.clear()
        return True

    def _begin_signals(self) -> None:
        """Begin them before the timers, so that a signal that has already arrived is in time."""
        if self._claims == self._waiter.claims:
            return
        self._offered = self._waiter.offer(sorted(self._signals, key=hash))
        self._claims, self._arrived = self._waiter.claims, []
        for number in self._offered:
            self._note_if_ended(number)

    def _begin_timers(self, timers: list[LoopTimer]) -> None:
        """Begin them in the order of their creation, so that each keeps its step if an upgrade changes durations."""
        self._loop.new_timers.clear()
        begun = []
        for timer in timers:
            self._ledger.callers.deferred_line = timer.line
            duration_ms = round(min(max(0.0, timer.delay_s) * 1_000, WAIT_MS_MAX))
            number = self._waiter.begin(SLEEP, "" if timer.is_sleep else TIMEOUT, duration_ms)
            timer.due_s = timer.when()  # before the clock advances
            begun.append((self._ledger.steps[number].spec.wait_ms or 0, number, timer))
        self._await_shortest(sorted(begun, reverse=True))

    def _await_shortest(self, begun: list[tuple[int, int, LoopTimer]]) -> None:
        """Await timers one after the other, so that they expire in order however long it took to begin them."""
        while begun and begun[-1][2].cancelled():
            begun.pop()
        if not begun:
            return
        _, number, timer = begun.pop()
        future = StepFuture(self._waiter, number)

        def end_wait() -> None:
            timer.on_cancel = None
            self.remove_callback(future, expire)
            self._await_shortest(begun)

        def expire(_: StepFuture) -> None:
            end_wait()
            self._expire(timer, future)

        timer.on_cancel = end_wait
        self._add_callback(future, expire)

    def _expire(self, timer: LoopTimer, future: StepFuture) -> None:
        self._clock.reach(timer.when())
        if not timer.is_sleep:
            self._waiter.expired[future.number] = self._ledger.count
            self._has_timed_out = True
        timer.run()

    def _deliver_next(self) -> None:
        """Wait for the first of the awaited steps, or cancel the main task if only late steps are left."""
        ledger = self._ledger
        while not (number := self._first_ended()):
            if ledger.must_raise:
                ledger.record_cancellation()
                self._canceled_at = ledger.count
                self._loop.cancel_for_good([self._main], JOB_CANCELED.error)
                return
            if not self._callbacks:
                raise _deadlock(has_generators=bool(self._loop.generators))
            self._waiter.wait_for_any([one for one in (*self._steps, *self._offered) if not self._is_held(one)])
        self._deliver(number)

    def _is_held(self, number: int) -> bool:
        """Whether the loop must not learn the outcome of a step yet, because the job was canceled.

        A stopped call cancels the task that awaits it. That is put off while the cleanup awaits other calls, because
        the cleanup may go on to cancel the same task, and a second cancellation would interrupt that task's handler.
        """
        if self._ledger.must_raise:
            return self._ledger.is_late(number)
        was_stopped = number < self._canceled_at and self._is_call_or_child(number) and self._ledger.is_late(number)
        return was_stopped and any(map(self._is_stoppable, reversed(self._steps)))

    def _note_if_ended(self, number: int) -> None:
        if not self._ledger.has_ended(number):
            return
        if number in self._steps or number in self._offered:
            heappush(self._ended, (self._ledger.order_of(number), number))
        if number in self._offered:
            heappush(self._arrived, (self._ledger.steps[number].arrival, number))

    def _first_ended(self) -> int:
        """Return the awaited step that ended first, or 0. `Waiter._first_signal` says why signals rank by arrival."""
        for number in self._ledger.ended[self._known :]:
            self._note_if_ended(number)
        self._known = len(self._ledger.ended)
        first = self._first_of(self._ended, ChainMap[int, Any](self._steps, self._offered))
        if first in self._offered and first not in self._steps:
            return self._first_of(self._arrived, self._offered)
        return first

    def _first_of(self, heap: list[tuple[int, int]], awaited: Container[int]) -> int:
        while heap and heap[0][1] not in awaited:
            heappop(heap)
        if heap and not self._is_held(heap[0][1]):
            return heap[0][1]
        others = (entry for entry in heap if entry[1] in awaited and not self._is_held(entry[1]))
        return min(others, default=(0, 0))[1]

    def _deliver(self, number: int) -> None:
        self._waiter.seen.setdefault(number, self._ledger.count)
        future = self._steps.get(number)
        if future is None:
            future = self._offered.pop(number)
            self._waiter.receive(future, number)
        for callback in self._forget(future):
            self._loop.call_soon(callback, future)
        self._claims = self._waiter.claims  # the other futures would still take the same steps


def _first_in(error: BaseException | None) -> BaseException | None:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _is_unstarted(coroutine: Any) -> bool:
    return inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED


def _deadlock(*, has_generators: bool) -> FailedPrecondition:
    remedy = "move threads and I/O into a task, and await the task"
    if has_generators:
        remedy += "; if you leave an async generator that holds a lock, close it with contextlib.aclosing"
    return FailedPrecondition(
        "the workflow would wait forever: its tasks wait for a lock, an event, a queue or a thread, and none waits "
        f"for a step, a signal or a timer; {remedy}"
    )


def _check_function(code: CodeType, variables: dict[str, Any]) -> None:
    """Refuse a function that shares a lock with other replays, or whose cleanup would silently be skipped because it
    expects `tiflow.Canceled`."""
    shared = {name for name in code.co_names if issubclass(type(variables.get(name)), _BOUND_TO_A_LOOP)}
    may_expect_canceled = "Canceled" in code.co_names and "CancelledError" not in code.co_names
    if not (shared or may_expect_canceled):
        return
    for before, instruction in itertools.pairwise(dis.get_instructions(code)):
        name = instruction.argval
        if instruction.opname == "LOAD_GLOBAL" and name in shared:
            raise FailedPrecondition(
                f"{code.co_name} uses the global {type(variables[name]).__name__} {name}, but each replay needs a "
                "new one; create it in the workflow, or use tiflow.Limit to limit the calls of all jobs"
            )
        if name != "Canceled" or not may_expect_canceled:
            continue
        found = variables.get("Canceled")
        if instruction.opname == "LOAD_ATTR":
            found = getattr(variables.get(before.argval), "Canceled", None)
        if found is Canceled:
            raise FailedPrecondition(
                f"{code.co_name} expects tiflow.Canceled, but an async workflow is canceled like any asyncio task; "
                "write `except asyncio.CancelledError`"
            )
