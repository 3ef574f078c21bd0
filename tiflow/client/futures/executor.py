"""`Client.executor()`: the calls of a connection behind the interface of `concurrent.futures`."""

import asyncio
import os
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent import futures as standard
from functools import cached_property, partial
from types import TracebackType
from typing import Any, TypeVar

from tiflow.base.parts import in_lists
from tiflow.client.display import notebook
from tiflow.client.futures.future import CallFuture
from tiflow.client.futures.queue import SubmitQueue
from tiflow.client.futures.runner import ClusterRunner
from tiflow.client.starting.batches import check_imported
from tiflow.client.starting.encoding import usable_slots
from tiflow.errors import InvalidArgument
from tiflow.python import calls
from tiflow.python.future import Future, seconds_of
from tiflow.python.raised import InitializerFailed
from tiflow.python.runner import Arguments, Function, callable_of, layers, name_of, options_of, refuse_in_workflow
from tiflow.python.workflows import is_workflow
from tiflow.spec.options import EXECUTOR, check_options
from tiflow.spec.parse import parse_selector

FETCH_AHEAD = 4  #: number of large results of a `map` that are fetched in advance
#: options that cannot apply to several calls in one task
PER_CALL = ("retries", "timeout", "heartbeat", "recycle_after", "limit")

T = TypeVar("T")


class ClusterExecutor(standard.Executor):
    """Runs calls on the cluster, as a `ProcessPoolExecutor` runs them on one machine. Thread-safe.

    Calls behave as they do with `Task.submit`. A task keeps its own options, which override the executor's options.
    """

    def __init__(
        self,
        runner: ClusterRunner,
        max_workers: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        **options: Any,
    ) -> None:
        check_imported()
        self._runner, self._options = runner, check_options(options, EXECUTOR)
        self._split_options = runner.split(self._options)
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        self._queue = runner.new_queue()
        weakref.finalize(self, _close, self._queue).atexit = False
        if initializer is not None:
            if not callable(initializer):
                raise TypeError("initializer must be a callable")
            self._queue.templates.initializer = initializer, initargs
        self._queue.max_workers = max_workers
        self._queue.is_of_executor = True

    @cached_property
    def _max_workers(self) -> int:
        """As in the executors of the standard library. Dask submits only this many calls at a time."""
        if self._queue.max_workers is not None:
            return self._queue.max_workers
        selectors = tuple(parse_selector(text, "selectors") for text in self._options.get("selectors", ()))
        return max(usable_slots(self._runner.client.services.masters, selectors), os.cpu_count() or 1)

    @property
    def id(self) -> str:
        """The id of the job with the most recent calls, or "" before the first call. This waits for the leader."""
        job = self._queue.newest
        if job is None:
            return ""
        job.created.wait()
        return job.id

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Run `fn(*args, **kwargs)` on the cluster, and return a future. The arguments are pickled at once.

        Raises:
            RuntimeError: The executor was shut down.
            concurrent.futures.BrokenExecutor: The initializer has failed.
        """
        return self._send(fn, callable_of(fn), [(args, kwargs)], is_wanted=True)[0]

    def map(
        self, fn: Callable[..., T], *iterables: Iterable[Any], timeout: Any = None, chunksize: int = 1
    ) -> Iterator[T]:
        """Run `fn` for the items of the iterables, and yield the results in order, like the built-in `map`.

        Args:
            fn: The function.
            iterables: Iterables of arguments. They are read completely before this method returns.
            timeout: Time limit for all results, after which the iterator raises TimeoutError.
            chunksize: Number of items in one call. Larger chunks are faster for short functions.
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if chunksize > 1 and any({**self._options, **options_of(fn)}.get(name) for name in PER_CALL):
            raise InvalidArgument(
                f"chunksize = {chunksize}: the options {', '.join(PER_CALL)} would apply to "
                "whole chunks; remove chunksize"
            )
        timeout_s = seconds_of(timeout)
        end_s = None if timeout_s is None else timeout_s + time.monotonic()
        items = zip(*iterables, strict=False)
        function, rows = callable_of(fn), items
        if chunksize > 1:
            function = calls.CallEach(function)
            rows = zip(in_lists(items, chunksize), strict=False)
        arguments: Iterable[Arguments] = ((row, {}) for row in rows)
        if all(type(one) in (list, tuple, range) for one in iterables):
            arguments = list(arguments)
        results = _results(self._send(fn, function, arguments, is_wanted=False), end_s)
        if chunksize == 1:
            return results
        return (value for chunk in results for value in chunk)

    def _send(
        self, named: Any, function: Any, arguments: Iterable[Arguments], *, is_wanted: bool
    ) -> list[CallFuture]:
        refuse_in_workflow()
        if any(map(is_workflow, layers(named))):
            raise TypeError(f"{name_of(named)} is a workflow, so an executor cannot run it; use its start method")
        options = self._split_options
        own = options_of(named, EXECUTOR)
        if own:
            task = next(layer for layer in layers(named) if issubclass(type(layer), Function))
            options = self._runner.split(
                self._options | check_options(own, EXECUTOR), own.keys() & task._caller_options
            )
        prepared = self._runner.prepare(self._queue, named, function, options)
        futures = self._runner.send(prepared, arguments, is_wanted=is_wanted)
        if self._queue.templates.initializer is not None:
            for future in futures:
                standard.Future.add_done_callback(future, partial(_check_initializer, self._queue))
        return futures

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls, and end the job once all calls have ended.

        Args:
            wait: Block until all calls have ended.
            cancel_futures: Cancel the calls that have not started.
        """
        _close(self._queue)
        if cancel_futures:
            self._queue.cancel(self._queue.open_futures())
        if wait:
            self._queue.join()
            self._queue.fetch_left()

    def _abort(self) -> None:
        """Shut down, and stop all calls, including running ones."""
        self.shutdown(wait=False)
        self._queue.abort()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Shut down. After Ctrl-C, or if the surrounding asyncio task is canceled, also stop all calls."""
        if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
            self._abort()
        else:
            self.shutdown()

    def _ipython_display_(self) -> None:
        queue, runner = self._queue, self._runner  # the table must not keep the executor alive

        def is_closed() -> bool:
            return queue.refusal is not None or runner.is_closed()

        notebook.show_calls("executor", queue.tally, queue.is_silent, is_closed)


def _close(queue: SubmitQueue) -> None:
    queue.close(RuntimeError("cannot schedule new futures after shutdown"))


def _check_initializer(queue: SubmitQueue, future: standard.Future[Any]) -> None:
    """An initializer that fails breaks its executor, as in the standard library."""
    if future.cancelled() or isinstance(queue.refusal, InitializerFailed):
        return
    error = standard.Future.exception(future)
    if isinstance(error, InitializerFailed):
        queue.refusal = error
        queue.close()
        for other in queue.open_futures():
            if other.part is None:
                queue.finish(other, error)


def _results(futures: list[CallFuture], end_s: float | None) -> Generator[Any, None, None]:
    """Yield the results in order. Closing this cancels the remaining calls, and Ctrl-C also stops running ones."""
    futures.reverse()
    try:
        while futures:
            yield _next_result(futures, end_s)
    except KeyboardInterrupt:
        for future in futures:
            future.cancel(force=True)
        raise
    finally:
        for future in futures:  # cancel from the end, so that no waiting call starts in place of a canceled call
            future.abandon()
        futures.clear()


def _next_result(futures: list[CallFuture], end_s: float | None) -> Any:
    """Return the next result. This is a separate function so that no local variable keeps the result alive."""
    for future in futures[-FETCH_AHEAD:]:
        if not future.is_wanted:
            future.queue.prefetch(future)
    result = futures[-1].result(None if end_s is None else end_s - time.monotonic())
    futures.pop()
    return result
