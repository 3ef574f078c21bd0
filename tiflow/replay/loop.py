"""The event loop of an `async def` workflow. It has no real clock, no I/O and no threads, so it runs its callbacks in
the same order in each replay. It knows nothing of steps: `awaits` decides what happens when no callback is ready."""

# The methods that schedule callbacks return handles of this module, instead of the classes of asyncio.
# mypy: disable-error-code="override"

import asyncio
import functools
import inspect
import itertools
import logging
import sys
import threading
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import closing, suppress
from contextvars import Context, copy_context
from types import AsyncGeneratorType, CoroutineType, FrameType
from typing import Any, Never

from tiflow.errors import FailedPrecondition
from tiflow.python.raised import has_context
from tiflow.python.running import Leaving
from tiflow.replay import anyio_import, anyio_scopes, anyio_threads, gathers

THROWS_MAX = 100  #: each `async with TaskGroup()` around a wait needs one more exception to unwind


class Handle:
    """A scheduled callback. Unlike in `asyncio.Handle`, its exception fails the workflow instead of being logged."""

    def __init__(self, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None) -> None:
        self._callback, self._args = callback, args
        self._context = copy_context() if context is None else context
        self._is_canceled = False

    def cancel(self) -> None:
        self._is_canceled = True

    def cancelled(self) -> bool:
        return self._is_canceled

    def run(self) -> None:
        if not self._is_canceled:
            self._context.run(self._callback, *self._args)


class LoopTimer(Handle):
    """A callback that is due at a time of the loop."""

    delay_s = 0.0
    due_s: float | None = None  #: None until it is needed, because reading the clock may cost a request
    time: Callable[[], float]
    line = ""  #: the FILE:LINE that has set the timer
    is_sleep = False  #: whether `asyncio.sleep` has set the timer; any other timer counts as a timeout
    on_cancel: Callable[[], object] | None = None

    def when(self) -> float:
        if self.due_s is None:
            self.due_s = self.time() + self.delay_s
        return self.due_s

    def cancel(self) -> None:
        super().cancel()
        if self.on_cancel is not None:
            self.on_cancel()


class _Future(asyncio.Future[Any]):
    """asyncio and its users iterate over sets of futures and tasks, so a hash must not depend on an address."""

    def __init__(self, loop: "EventLoop") -> None:
        self._serial = next(loop.serials)
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._serial


class _UncancelableFuture(_Future):
    """A task that is canceled while it awaits this future sleeps on, and receives `CancelledError` afterwards."""

    def cancel(self, msg: Any = None) -> bool:
        return False


class LoopTask(asyncio.Task[Any]):
    """Has a hash like `_Future`, and notes whether its exception was retrieved, which asyncio only reports at an
    unrepeatable moment: when it collects the task."""

    is_retrieved = False
    is_awaited = False  #: whether its exception is raised in other code, which `gather` does not promise
    handles_cancellation = False  #: whether its newest wait has begun in a handler of `CancelledError`
    is_ending = False  #: whether the job's cancellation or the end of the function has canceled the task
    #: is called once, when other code first learns that the task has failed
    on_noticed: Callable[[], object] | None = None

    def __init__(self, coroutine: Any, loop: "EventLoop", name: str | None = None, **options: Any) -> None:
        self._serial = next(loop.serials)
        self.line = loop.note_line()
        #: the coroutines among its arguments, which only this task is expected to await
        self.given = list(_coroutines_in(coroutine))
        #: the task whose cleanup has created this task
        self._helps: Any = None
        creator: Any = asyncio.current_task(loop)
        if creator is not None and (creator.is_ending or isinstance(sys.exception(), asyncio.CancelledError)):
            self._helps = creator
        super().__init__(coroutine, loop=loop, name=name or f"Task-{self._serial}", **options)

    def __hash__(self) -> int:
        return self._serial

    def __await__(self) -> Any:
        self.is_awaited = True
        self._retrieve()
        _note_wait(self.get_loop())
        return super().__await__()

    def result(self) -> Any:
        self.is_awaited = True
        self._retrieve()
        return super().result()

    def exception(self) -> BaseException | None:
        self._retrieve()
        return super().exception()

    def done(self) -> bool:
        self.notice()
        return super().done()

    def _retrieve(self) -> None:
        self.is_retrieved = True
        self.notice()

    def notice(self) -> None:
        on_noticed, self.on_noticed = self.on_noticed, None
        if on_noticed is not None:
            on_noticed()

    def cancel(self, msg: Any = None) -> bool:
        if super().done():
            self._retrieve()  # as in asyncio, this gives up the exception
        loop: Any = self.get_loop()
        if loop.spared is not None:
            if self in loop.spared:
                return False
            self.is_ending = True
        return super().cancel(msg)

    def has_given_up(self) -> bool:
        """Whether the task was canceled or has failed, and so had no chance to await its remaining coroutines."""
        return super().done() and (self.cancelled() or isinstance(super().exception(), Exception))

    def is_cleaning_up(self) -> bool:
        """Whether the task is ending, is paused in a handler of `CancelledError`, or works for such a task.

        `cancelling` cannot tell, because it stays set after a task has recovered, and after a failed `TaskGroup` in
        Python 3.11.
        """
        if super().done():
            return False
        if self.is_ending or self.handles_cancellation:
            return True
        return self._helps is not None and self._helps.is_cleaning_up()


def _coroutines_in(coroutine: Any) -> Iterator[Any]:
    """Yield the coroutines among the arguments of a new coroutine, and among their arguments."""
    for one in inspect.getcoroutinelocals(coroutine).values():
        if type(one) is CoroutineType and not one.cr_running and not one.cr_suspended:
            yield one
            yield from _coroutines_in(one)


def _note_wait(loop: asyncio.AbstractEventLoop) -> None:
    """Update `LoopTask.handles_cancellation` of the running task, which is about to wait."""
    task = asyncio.current_task(loop)
    if isinstance(task, LoopTask):
        task.handles_cancellation = has_context(sys.exception(), asyncio.CancelledError)


class EventLoop(asyncio.AbstractEventLoop):
    """Runs callbacks in the order in which they were scheduled. The methods that it does not define are refused.

    Args:
        note_caller: Returns FILE:LINE of the user's code on the stack, or "".
        check: Is called after each callback, and raises an exception if the workflow must leave. A task would keep
            that exception for itself.
        on_failure: Is called with each task that ends with an exception before other code awaits it.
    """

    def __init__(
        self, note_caller: Callable[[], str], check: Callable[[], None], on_failure: Callable[[LoopTask], None]
    ) -> None:
        self.read_clock: Callable[[], float] = float  #: returns the time in seconds
        self.awaits_thread: Callable[[], bool] = bool  #: see `anyio_threads.refuse`
        #: returns a future for the end of the steps that have just been canceled; None if there are no such steps
        self.when_stopped: Callable[[], asyncio.Future[None] | None] = lambda: None
        self.serials = itertools.count(1)
        self.gather_serials = itertools.count(
            1
        )  #: see `gathers`; counted apart, because recorded runs depend on the other serials
        self.scope_serials = itertools.count(1)  #: see `anyio_scopes`
        self.new_timers: list[LoopTimer] = []  #: those that have no step yet
        # The loop keeps its tasks and async generators alive, so that the garbage collector never runs their code.
        self.tasks: dict[LoopTask, None] = {}  #: those that have not ended, oldest first
        self.failed: list[LoopTask] = []  #: the tasks with an exception, which may not have been retrieved
        self._failed_cleanups: list[LoopTask] = []  #: the tasks that have failed after they were canceled
        self.dropped: set[object] = set()  #: `LoopTask.given` of the tasks that have given up
        self.is_ending = False  #: whether `cancel_for_good` was called
        self.spared: Container[LoopTask] | None = None  #: set only during `cancel_for_good`
        self.generators: list[AsyncGeneratorType[Any, Any]] = []
        self._ready: deque[Handle] = deque()
        self._started_early: dict[object, LoopTask] = {}  #: by coroutine; see `_start_in_order`
        self._note_caller, self._check, self._on_failure = note_caller, check, on_failure
        self._thread = threading.get_ident()
        self._is_closed = False
        self._scope_class: type | None = None  #: anyio's `CancelScope`, once the user's code has imported anyio
        self._polls = Counter[object]()  #: by scope, how often it has polled in this call of `run_ready`
        self._postponed_polls: list[Handle] = []  #: the polls that this call of `run_ready` has postponed
        self._resumable_polls: list[Handle] = []  #: the polls of earlier calls, which run once a task wakes up
        anyio_import.watch()

    # ---- for `awaits`

    @property
    def has_ready_callbacks(self) -> bool:
        return bool(self._ready)

    def run_ready(self) -> None:
        """Run callbacks until none is ready. Only meanwhile is this the running loop, so a step can use another."""
        outer, hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(self.generators.append, lambda _: None)  # type: ignore[arg-type]
        idle_polls = 0
        try:
            while self._ready:
                if self._scope_class is None and "anyio" in sys.modules:
                    self.adapt_anyio()
                self._ready.popleft().run()
                self._check()
                if self._postponed_polls and not self._ready and idle_polls < anyio_scopes.POLLS_MAX:
                    idle_polls += 1
                    self._ready.extend(self._postponed_polls)
                    self._postponed_polls.clear()
        finally:
            if self._polls:
                self._resumable_polls += self._postponed_polls
                self._postponed_polls.clear()
                self._polls.clear()
            sys.set_asyncgen_hooks(*hooks)
            asyncio._set_running_loop(outer)
        self.generators[:] = [one for one in self.generators if one.ag_frame is not None]
        self.failed = [task for task in self.failed if not task.is_retrieved]

    def cancel_for_good(
        self, tasks: Iterable[LoopTask], message: str | None = None, spared: Container[LoopTask] = ()
    ) -> list[LoopTask]:
        """Cancel tasks, and return those that accept it. Each task passes its cancellation on to the tasks that it
        awaits. All these tasks become `LoopTask.is_ending`, unless they are `spared`."""
        self.spared, self.is_ending = spared, True
        canceled = [task for task in tasks if task.cancel(message)]
        self.spared = None
        return canceled

    def adapt_anyio(self) -> None:
        """anyio must be called in a task. If none is running, a new task runs at once. It has no serial, because a
        replay must not depend on the modules that its process has imported."""
        if asyncio.current_task(self) is not None:
            self.awaits_thread = anyio_threads.refuse(EventLoop)
            self._scope_class = anyio_scopes.adapt()
            return

        async def adapt() -> None:
            self.adapt_anyio()

        task = asyncio.Task(adapt(), loop=self)
        self._ready.pop().run()
        task.result()

    def raise_failed_cleanup(self) -> None:
        """Raise the exception of a branch that has failed in its cleanup. A canceled `gather` would drop it."""
        for task in self._failed_cleanups:
            if not task.is_awaited:
                task.result()

    def create_uncancelable_future(self) -> asyncio.Future[Any]:
        _note_wait(self)
        return _UncancelableFuture(self)

    def note_line(self) -> str:
        """Return FILE:LINE of the user's code that is running, or else of the code that created the running task."""
        return self._note_caller() or getattr(asyncio.current_task(self), "line", "")

    def paused(self) -> Iterator[Any]:
        """See `handlers.paused`."""
        for task in self.tasks:
            yield task.get_coro()
        yield from self.generators

    def discard(self) -> None:
        """Unwind the tasks that are left. `close` would raise RuntimeError in a coroutine that awaits on its way out,
        as a `TaskGroup` does, and an `except Exception` of the user would handle that error."""
        self._is_closed = True
        for task in list(self.tasks):
            coroutine: Any = task.get_coro()
            with suppress(BaseException):
                for _ in range(THROWS_MAX):
                    coroutine.throw(Leaving())

    # ---- for asyncio

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.Timeout):
            # A timeout of zero must be a step too, so that a signal that has already arrived is in time.
            return self.call_later(0, callback, *args, context=context)
        handle = Handle(callback, args, context)
        if self._scope_class is not None and isinstance(owner, self._scope_class):
            self._polls[owner] += 1
            if self._polls[owner] > anyio_scopes.POLLS_MAX:
                self._postponed_polls.append(handle)
                return handle
        if args and type(args[0]) is gathers.GatherFuture and gathers.was_canceled(args[0]):
            # A `gather` ends with its first branch, which may have been waiting for a semaphore instead of a step.
            stopped = self.when_stopped()
            if stopped is not None:
                stopped.add_done_callback(lambda _: handle.run())
                return handle
        self._ready.append(handle)
        if self._resumable_polls and isinstance(owner, asyncio.Task):
            self._ready.extend(self._resumable_polls)
            self._resumable_polls.clear()
        return handle

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> Any:
        if threading.get_ident() != self._thread:
            raise _refused("call_soon_threadsafe")
        return self.call_soon(callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        """Accept only an executor that calls functions at once, with which a library can do without threads."""
        if not getattr(executor, "is_inline", False):
            raise _refused("run_in_executor")
        return asyncio.wrap_future(executor.submit(func, *args), loop=self)

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        timer = LoopTimer(callback, args, context)
        timer.delay_s, timer.time, timer.line = delay, self.read_clock, self.note_line()
        timer.is_sleep = callback is _callback_of_sleep()
        self.new_timers.append(timer)
        return timer

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        timer = self.call_later(when - self.time(), callback, *args, context=context)
        timer.due_s = when
        return timer

    def time(self) -> float:
        return self.read_clock()

    def create_future(self) -> asyncio.Future[Any]:
        _note_wait(self)
        return _Future(self)

    def create_task(self, coro: Any, **options: Any) -> LoopTask:
        if not self._started_early:
            self._start_in_order(sys._getframe(1))
        if coro in self._started_early:
            return self._started_early.pop(coro)
        return self._start(coro, **options)

    def _start(self, coroutine: Any, **options: Any) -> LoopTask:
        _note_wait(self)
        task = LoopTask(coroutine, self, **options)
        self.tasks[task] = None
        task.add_done_callback(self._note_end)
        return task

    def _start_in_order(self, frame: FrameType | None) -> None:
        """If the caller is `asyncio.as_completed`, start all its coroutines in the order of its argument. It puts
        them into a set first, and so would start them in the order of their addresses.

        Only its frame has that order, and without the frame the loop could not even refuse the call. This relies on
        the public name and parameter of the function.
        """
        while frame is not None and frame.f_globals.get("__name__") == "asyncio.tasks":
            if frame.f_code is asyncio.as_completed.__code__:
                given = frame.f_locals["fs"]
                if not isinstance(given, list | tuple | dict):
                    raise FailedPrecondition(
                        f"in a workflow, asyncio.as_completed needs a list, not a {type(given).__name__}, so that "
                        "each replay starts the items in the same order"
                    )
                for coroutine in filter(asyncio.iscoroutine, dict.fromkeys(given)):
                    self._started_early[coroutine] = self._start(coroutine)
                return
            frame = frame.f_back

    def _note_end(self, task: LoopTask) -> None:
        del self.tasks[task]
        is_canceled = task.is_ending or task.handles_cancellation
        if is_canceled and self.is_ending and task.has_given_up() and not task.cancelled():
            self._failed_cleanups.append(task)
        if task.has_given_up():
            self.dropped.update(task.given)
        if not (task.cancelled() or task.is_retrieved or asyncio.Task.exception(task) is None):
            self.failed.append(task)
            self._on_failure(task)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._is_closed:  # asyncio reports each discarded task as destroyed while pending
            logging.getLogger("asyncio").error(context["message"], exc_info=context.get("exception"))

    def is_running(self) -> bool:
        return not self._is_closed

    def is_closed(self) -> bool:
        return self._is_closed

    def get_debug(self) -> bool:
        return False

    def get_task_factory(self) -> None:
        return None


@functools.cache
def _callback_of_sleep() -> object:
    """Return the callback with which `asyncio.sleep` sets its timers, by letting it set one."""
    callbacks = []

    class Recorder(asyncio.BaseEventLoop):
        def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
            callbacks.append(callback)
            return Handle(callback, args, context)

    outer = asyncio._get_running_loop()
    with closing(Recorder()) as recorder, closing(asyncio.sleep(1)) as sleep:
        asyncio._set_running_loop(recorder)
        try:
            sleep.send(None)
        finally:
            asyncio._set_running_loop(outer)
    return callbacks[0]


def _refused(method: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"a workflow cannot use the network, threads or subprocesses (loop.{method}), because a replay would differ; "
        "move this code into a task, and await the task"
    )


def _refusal(method: str) -> Callable[..., Never]:
    def refuse(*args: Any, **kwargs: Any) -> Never:
        raise _refused(method)

    return refuse


for _method in vars(asyncio.AbstractEventLoop).keys() - vars(EventLoop).keys():
    if not _method.startswith("_"):
        setattr(EventLoop, _method, _refusal(_method))
