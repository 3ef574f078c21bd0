"""Scopes for background tasks. No other module of a master or an executor creates asyncio tasks.

Every task belongs to a `Scope`, and the scope sees how the task ends, as a nursery does in Trio. A master has a scope
for its process, one for each term as leader, and one for each session. An unexpected exception is logged and then
raised in the owner of the scope, so it travels up until it stops the process. A process that has stopped is restarted
or replaced, whereas a process with one dead loop looks healthy and does nothing.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Self, TypeVar
from weakref import WeakKeyDictionary

T = TypeVar("T")


class Scope:
    """A set of background tasks that end together.

    In `async with Scope(name) as scope`, the end of the block cancels the tasks and waits for them. If a task fails,
    the block is canceled, and `async with` raises the task's exception itself, not an ExceptionGroup.

    An object that starts tasks from callbacks may also keep a scope without entering it. A failure in such a scope
    stops the process (see `run_main`).
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_closed = False
        self._owner: asyncio.Task[Any] | None = None  #: the task that is inside `async with`
        self._has_canceled_owner = False
        self._error: BaseException | None = None  #: the first failure; later failures are only logged

    def __len__(self) -> int:
        """Return the number of tasks that have not ended."""
        return len(self._tasks)

    def spawn(
        self,
        work: Coroutine[Any, Any, T],
        *,
        expected: tuple[type[BaseException], ...] = (),
        on_error: Callable[[], object] | None = None,
    ) -> asyncio.Task[T]:
        """Run `work` in the background. After the scope has closed, the task is canceled before it starts.

        Exceptions of the types in `expected` do not fail the scope. They are raised when the task is awaited.

        With `on_error`, any other exception is logged and `on_error` is called, instead of failing the scope. Use
        this for work on behalf of one peer, whose input must not be able to stop the process.
        """
        task = asyncio.create_task(work, name=getattr(work, "__qualname__", self._name))
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_done, expected, on_error))
        if self._is_closed:
            task.cancel()
        return task

    def spawn_contained(
        self, work: Coroutine[Any, Any, T], *, expected: tuple[type[BaseException], ...] = ()
    ) -> asyncio.Task[T]:
        """Like `spawn`, for the work of one request or connection, which cleans up after itself. An unexpected
        exception is logged, and stays in the task."""
        return self.spawn(work, expected=expected, on_error=lambda: None)

    def cancel(self) -> None:
        """Cancel the current tasks without waiting for them. The scope still accepts new tasks."""
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Cancel all tasks and wait until they have ended, even if the caller is canceled in the meantime."""
        self._is_closed = True
        self.cancel()
        cancellation = None
        while self._tasks:
            try:
                await asyncio.wait(self._tasks)
            except asyncio.CancelledError as error:
                cancellation = error
                self.cancel()
        if cancellation is not None:
            raise cancellation

    async def __aenter__(self) -> Self:
        self._owner = asyncio.current_task()
        return self

    async def __aexit__(self, *exception: object) -> None:
        assert self._owner is not None
        try:
            await self.close()
        finally:
            if self._has_canceled_owner:
                self._owner.uncancel()
            self._owner = None
            if self._error is not None:
                self._raise(self._error)

    def _raise(self, error: BaseException) -> None:
        """Raise a task's failure in the owner of the scope.

        If the owner is being canceled from outside, the failure goes to the process instead. The cancellation must
        continue, and a caller could mistake the failure for an expected error.
        """
        owner = asyncio.current_task()
        assert owner is not None
        process = _process_scopes.get(owner.get_loop())
        if owner.cancelling() and process is not None and process._owner not in (None, owner):
            process._fail(error)
            raise asyncio.CancelledError
        raise error

    def _on_done(
        self,
        expected: tuple[type[BaseException], ...],
        on_error: Callable[[], object] | None,
        task: asyncio.Task[Any],
    ) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is None or isinstance(error, expected):
            return
        import structlog  # imported late, because `tiflow.daemon.log` must be the first to import it

        log = structlog.get_logger()
        log.error("background_task_failed", scope=self._name, task=task.get_name(), exc_info=error)
        if on_error is not None:
            on_error()
            return
        if self._owner is not None:
            self._fail(error)
            return
        process = _process_scopes.get(task.get_loop())
        if process is not None:
            process._fail(error)

    def _fail(self, error: BaseException) -> None:
        if self._error is not None or self._owner is None:
            return
        self._error = error
        if not self._is_closed:
            self._has_canceled_owner = True
            self._owner.cancel()


_process_scopes: WeakKeyDictionary[asyncio.AbstractEventLoop, Scope] = WeakKeyDictionary()


async def run_main(main: Coroutine[Any, Any, T]) -> T:
    """Run the main coroutine of a process.

    If a task fails in a scope that was never entered, cancel `main` and raise the task's exception.
    """
    loop = asyncio.get_running_loop()
    async with Scope("process") as scope:
        _process_scopes[loop] = scope
        return await main


async def first(*works: Coroutine[Any, Any, T]) -> T:
    """Run coroutines concurrently until one of them ends. Cancel the others, wait for them, and return the result or
    raise the exception of the coroutine that ended. If several have ended, an exception takes precedence.

    Raises RuntimeError if a coroutine ends with a cancellation that did not come from the caller. Passing that
    cancellation on would end the caller without a trace.
    """
    async with Scope("first") as scope:
        tasks = [scope.spawn(work, expected=(Exception,)) for work in works]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        if not task.cancelled():
            task.result()
    winner = next(task for task in tasks if task in done)
    if winner.cancelled():
        raise RuntimeError(f"{winner.get_name()} was canceled unexpectedly")
    return winner.result()


@asynccontextmanager
async def at_most(timeout_s: float) -> AsyncIterator[None]:
    """Leave the block without an error when the time is up."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            yield
