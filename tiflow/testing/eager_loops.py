"""Chooses the event loop of each async call. A shared client or engine has connections that work in only one loop.

The thread that runs an attempt blocks until the attempt ends. A coroutine therefore leaves that work to another
thread, which sends the async calls back to the coroutine's loop. If the test has no loop, or blocks its loop, the
calls use a loop that lasts as long as the `eager` block.
"""

import asyncio
import re
import sys
import threading
import traceback
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from concurrent import futures
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from itertools import chain, count
from typing import Any, TypeVar, cast

from tiflow.base.startup import if_imported
from tiflow.errors import FailedPrecondition
from tiflow.python.runner import running_loop
from tiflow.rpc.pending import Pending, Waiting

T = TypeVar("T")
Loop = asyncio.AbstractEventLoop

POLL_S = 0.01
POLLS_MAX = 500  #: a loop that has not answered after so many polls counts as blocked. The clock may be frozen
_call: ContextVar[object] = ContextVar("eager_call", default=None)  #: identifies the async call that runs this code
_OF_OTHER_LOOP = re.compile("to a different (event )?loop|Event loop is closed")
_REMEDY = (
    "tiflow: this call has used a connection of another event loop. In eager mode, a call cannot use the loop of "
    "a coroutine that blocks: write `await f.astart(...)` instead of `start` or `submit`, `await job` instead of "
    "`job.result()`, and `await asyncio.to_thread(client.skip_time, ...)`. If an earlier test has opened the "
    "connection, close the client or dispose of the engine at the end of each test"
)


class Loops:
    """The event loops of one `eager` block."""

    def __init__(self) -> None:
        self._own: dict[Loop, tuple[asyncio.Runner, threading.Lock]] = {}  #: the thread with the lock runs the loop
        self._lock = threading.Lock()
        self._calls: list[Loop] = []  #: the loop of each running call
        self._of_test: Loop | None = None  #: the newest loop in which the test has used tiflow
        self._unanswered: set[Loop] = set()  #: the loops that were found blocked, and still are
        self._thread = threading.local()  #: see `_using`
        self._turns: dict[object, asyncio.Lock] = defaultdict(asyncio.Lock)

    def note_loop(self) -> None:
        """Remember the loop of the test, for the calls that its threads run later."""
        if _call.get() is None and getattr(self._thread, "loops", None) is None:
            self._of_test = cast("Loop | None", running_loop()) or self._of_test

    async def to_thread(self, function: Callable[[], T]) -> T:
        """Call a function outside the event loop. With Django, use the thread that holds the test's transaction."""
        self.note_loop()
        function = partial(self._using, asyncio.get_running_loop(), function)
        if "django.db" not in sys.modules:
            return await _in_new_thread(function)
        from asgiref.sync import sync_to_async

        return await sync_to_async(function)()

    def in_turn(self, function: Callable[[], T]) -> Waiting[T]:
        """Call a function that may run calls. Coroutines take turns, so none skips time during another's call."""

        async def call() -> T:
            async with self._turns[asyncio.get_running_loop(), _call.get()]:
                return await self.to_thread(function)

        pending = _Call(function, call)
        yield pending
        return pending.result()  # type: ignore[no-any-return]

    def outside_loop(self, function: Callable[[], T]) -> T:
        """Call a function in this thread, unless the thread is running an event loop: a task may start its own."""
        if running_loop() is None:
            return function()
        in_greenlet = if_imported("sqlalchemy.util.concurrency", "in_greenlet")
        if "greenlet" in sys.modules and in_greenlet and in_greenlet():  # such as the commit of an AsyncSession
            from sqlalchemy.util import await_only

            return await_only(self.to_thread(function))
        with futures.ThreadPoolExecutor(1, "tiflow-eager") as thread:
            return thread.submit(self._using, None, function).result()

    def _using(self, loop: Loop | None, function: Callable[[], T]) -> T:
        """Call a function whose async calls run in this loop. None means an idle loop of the block."""
        outer, self._thread.loops = getattr(self._thread, "loops", None), [loop] if loop else []
        try:
            return function()
        finally:
            self._thread.loops = outer

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine of a call, and return its value."""
        loop = self._choose()
        self._calls.append(loop)
        try:
            run = self._run_with_django if "django.db" in sys.modules else self._run_in
            return run(loop, coroutine).result()
        finally:
            self._calls.remove(loop)

    def _choose(self) -> Loop:
        given: list[Loop] | None = getattr(self._thread, "loops", None)
        if given is not None:
            return given[0] if given else next(loop for loop in self._own_loops() if loop not in self._calls)
        # This is a thread of the test, of its web framework or of a call.
        known = [_loop_of_anyio(), *self._calls[-1:], self._of_test]
        return next(
            filter(self._is_free, chain((loop for loop in known if loop and loop.is_running()), self._own_loops()))
        )

    def _is_free(self, loop: Loop) -> bool:
        """A running loop may be blocked, because it waits for this very thread."""
        if loop in self._unanswered and loop.is_running():
            return False
        answered = threading.Event()
        loop.call_soon_threadsafe(answered.set)
        if any(not loop.is_running() or answered.wait(POLL_S) for _ in range(POLLS_MAX)):
            return True
        self._unanswered.add(loop)
        loop.call_soon_threadsafe(self._unanswered.discard, loop)
        return False

    def _own_loops(self) -> Iterator[Loop]:
        """Yield the loops of the block, and then new ones."""
        for position in count():
            with self._lock:
                if position == len(self._own):
                    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)  # keeps the thread's current loop
                    self._own[runner.get_loop()] = runner, threading.Lock()
            yield list(self._own)[position]

    def _run_in(self, loop: Loop, coroutine: Coroutine[Any, Any, T]) -> futures.Future[T]:
        ended = asyncio.run_coroutine_threadsafe(self._outcome(loop, coroutine), loop)
        while not ended.done():
            if loop in self._own and self._own[loop][1].acquire(blocking=False):
                try:
                    loop.run_until_complete(asyncio.wrap_future(ended, loop=loop))
                finally:
                    self._own[loop][1].release()
            elif loop in self._own or loop.is_running():
                futures.wait([ended], POLL_S)
            elif ended.cancel():
                raise FailedPrecondition("the event loop of the test has ended during this call; await its job")
        return ended.result()

    def _run_with_django(self, loop: Loop, coroutine: Coroutine[Any, Any, T]) -> futures.Future[T]:
        """Let Django's async queries use the connection of this thread. Only asgiref can pass that on."""
        from asgiref.sync import async_to_sync, sync_to_async

        async def wait() -> futures.Future[T]:
            if asyncio.get_running_loop() is loop:
                return await self._outcome(loop, coroutine)
            try:
                return await sync_to_async(self._run_in, thread_sensitive=False)(loop, coroutine)
            finally:
                await sync_to_async(int)()  # otherwise this thread's next `async_to_sync` would wait for an idle loop

        return async_to_sync(wait)()

    async def _outcome(self, loop: Loop, coroutine: Coroutine[Any, Any, T]) -> futures.Future[T]:
        outcome: futures.Future[T] = futures.Future()
        token = _call.set(object())
        try:
            outcome.set_result(await coroutine)
        except BaseException as error:  # noqa: BLE001  SystemExit would end the loop of the test
            if _OF_OTHER_LOOP.search("".join(traceback.format_exception(error, limit=0))):
                error.add_note(_REMEDY)
            outcome.set_exception(error)
        _call.reset(token)  # asgiref copies the context back to the caller
        left = asyncio.all_tasks() - {asyncio.current_task()}
        if loop in self._own and self._calls.count(loop) == 1:  # as in a worker process, a call leaves no tasks
            await asyncio.gather(*(task for task in left if task.cancel()), return_exceptions=True)
        return outcome

    def close(self) -> None:
        while self._own:
            _, (runner, _) = self._own.popitem()
            self.outside_loop(runner.close)


class _Call(Pending):
    """Precedes `result`. A thread calls the function itself, and an event loop awaits its async form first."""

    def __init__(self, function: Callable[[], Any], async_form: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        self.result, self._async_form = function, async_form

    async def ready(self) -> None:
        value = await self._async_form()
        self.result = lambda: value


async def _in_new_thread(function: Callable[[], T]) -> T:
    """Threads that wait for calls could fill the loop's own executor, which these calls may need."""
    thread = futures.ThreadPoolExecutor(1, "tiflow-eager")
    future = thread.submit(copy_context().run, function)
    try:
        return await asyncio.wrap_future(future)
    finally:
        thread.shutdown(wait=future.done())


def _loop_of_anyio() -> Loop | None:
    """Return the loop for which this thread works, as the thread of a plain handler does in FastAPI."""
    run_sync = if_imported("anyio.from_thread", "run_sync")
    with suppress(RuntimeError):
        return run_sync(asyncio.get_running_loop) if run_sync else None
    return None
