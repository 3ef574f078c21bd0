"""The decorator `tiflow.task`. Workers import this module with the user's, so it must not load the client."""

import functools
import inspect
import os
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from concurrent.futures import Future as StandardFuture
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypedDict, TypeVar, Unpack, cast, overload

from tiflow.base.values import parse_duration_ms
from tiflow.client.options import check_name
from tiflow.errors import InvalidArgument
from tiflow.python import running
from tiflow.sdk.future_list import FutureList
from tiflow.spec.model import ATTEMPTS_MAX, Limits, PlacementPolicy, RetryPolicy

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")
Arguments = Sequence[tuple[tuple[Any, ...], dict[str, Any]]]  #: (args, kwargs) of each call

DURATION_MS_MAX = 365 * 86_400_000
_RESOURCES = ("cpu", "memory", "gpu")

if TYPE_CHECKING:

    class Future(StandardFuture[T], Awaitable[T]):
        def __await__(self) -> Generator[Any, None, T]: ...


class CallOptions(TypedDict, total=False):
    """Options of `tiflow.task` and `Task.options`. Each one is optional, and None restores its default."""

    #: how often a call runs again after an exception in `retry_on`, a crash or a timeout. By default exceptions are
    #: not retried, and the others as in `[job-backoff]` of the masters' settings
    retries: int | None
    #: exceptions that are retried, with their subclasses; `Exception` by default. Needs `retries`
    retry_on: type[BaseException] | tuple[type[BaseException], ...] | None
    #: delay before the first retry, in seconds or as in ``"500ms"``; each further one is twice as long. By default
    #: as in `[job-backoff]`
    backoff: float | str | None
    timeout: float | str | None  #: run time limit per attempt, in seconds or as in ``"30s"``; unlimited by default
    cpu: float | None  #: cores that each call needs
    memory: int | str | None  #: memory that each call needs, in bytes or as in ``"4GiB"``
    gpu: int | None  #: GPUs that each call needs
    resources: Mapping[str, float | str] | None  #: other resources that each call needs, such as ``{"license": 1}``
    priority: int | None  #: 0 to 100; calls with a higher priority run first; 50 by default
    project: str | None  #: as in `CommonOptions`, like the following ones
    selectors: Sequence[str] | None
    placement: PlacementPolicy | None
    limits: Limits | None
    secrets: Mapping[str, str] | None
    env: Sequence[str] | str | os.PathLike[str] | None
    working_dir: str | os.PathLike[str] | None
    max_workers: int | None  #: maximum number of calls of this process that run at the same time
    output: str | None  #: "show", the default, prints the output of the calls in this process; "log" only logs it


class Task(Generic[P, T, R]):
    """A function that can also run on the cluster, as `tiflow.task` returns it."""

    def __init__(self, function: Callable[P, T], options: Mapping[str, Any]) -> None:
        self._function, self._options = function, dict(options)
        pool_options(self._options)  # reports mistakes at the line that has them

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run the function in this process. Options have no effect, except in a durable job, where this is a step."""
        if running.job is not None:
            return cast("T", _call_as_step(self, args, kwargs))
        return self._function(*args, **kwargs)

    def submit(self, /, *args: Any, **kwargs: Any) -> "Future[R]":
        """Run the function on the current cluster, and return a `concurrent.futures.Future` that can be awaited.

        Futures and handles among the arguments are replaced by their values, also inside of lists and objects.

        Raises:
            FailedPrecondition: `tiflow.connect` was not called.
            InvalidArgument: An option is invalid.
        """
        return self._submit_all([(args, kwargs)])[0]

    def map(self, /, *iterables: Iterable[Any], **kwargs: Any) -> "list[Future[R]]":
        """Submit a call for each item of the iterables, and return the futures in order.

        Each call also gets `kwargs`. Raises ValueError if the iterables differ in length, and otherwise as `submit`.
        After an error, also one of an iterator, the calls that were submitted are stopped; some may have run.
        """
        if not iterables:
            raise TypeError("map needs at least one iterable, as in fetch.map(urls)")
        if any(isinstance(one, StandardFuture) for one in iterables):
            raise TypeError("map needs the items now, not a future of them; write map(future.result())")
        if all(type(one) in (list, FutureList, tuple, range) for one in iterables):
            return FutureList(self._submit_all([(row, kwargs) for row in zip(*iterables, strict=True)]))
        futures = FutureList()
        try:
            for row in zip(*iterables, strict=True):  # an iterator may change its last item to make the next one
                futures.append(self.submit(*row, **kwargs))
        except BaseException:
            for future in futures:  # the caller does not get them
                if isinstance(future, StandardFuture):
                    future.stop()  # type: ignore[attr-defined]
            raise
        return futures

    def options(self, **options: Unpack[CallOptions]) -> "Task[P, T, R]":
        """Return the same function with other options, as in ``fetch.options(priority=90).submit(url)``."""
        unused = {"retry_on": None} if options.get("retries", 0) is None else {}
        return Task(self._function, self._options | unused | options)

    def _submit_all(self, arguments: Arguments) -> "list[Future[R]]":
        function: Callable[..., Any] = self._function
        if running.job is not None:
            options = pool_options(self._options)
            return [running.job.submit(function, options, self._retry_on, *both) for both in arguments]
        from tiflow.python.calls import call_with_retries

        if self._retry_on:
            function = functools.partial(call_with_retries, function, self._retry_on)
        return self._send(function, arguments)

    @property
    def _retry_on(self) -> Any:
        """The exceptions that are retried, as after `except`."""
        retry_on = self._options.get("retry_on")
        return () if not self._options.get("retries") else Exception if retry_on is None else retry_on

    def _send(self, function: Callable[..., Any], arguments: Arguments) -> list[Any]:
        from tiflow.client.connect import current_client

        return current_client()._calls.send(function, pool_options(self._options), arguments)


class _Decorator:
    def __init__(self, options: CallOptions) -> None:
        self._options = options

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]]) -> Task[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__(self, function: Callable[P, R]) -> Task[P, R, R]: ...
    def __call__(self, function: Callable[..., Any]) -> Task[..., Any, Any]:
        if not callable(function) or isinstance(function, type):
            raise TypeError(
                f"tiflow.task needs a function, got {function!r:.80}; options have names, as in "
                "@tiflow.task(retries=3), and for a class there is tiflow.workers"
            )
        # a real function, because pickle, inspect and classes treat those specially
        wrapper: Any = functools.wraps(function)(_wrap(function))
        made: Task[..., Any, Any] = Task(wrapper, self._options)
        wrapper.submit, wrapper.map, wrapper.options = made.submit, made.map, made.options
        return cast("Task[..., Any, Any]", wrapper)


def _call_as_step(task: Task[..., Any, Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if not inspect.iscoroutinefunction(task._function):
        return running.job.call(
            task._function, pool_options(task._options) if task._options else {}, task._retry_on, args, kwargs
        )

    async def result() -> Any:
        return task.submit(*args, **kwargs).result()

    return result()


def _wrap(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        if running.job is not None:
            return call.submit.__self__(*args, **kwargs)  # type: ignore[attr-defined]
        return function(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        if running.job is not None:
            return call_async.submit(*args, **kwargs).result()  # type: ignore[attr-defined]
        return await function(*args, **kwargs)

    return call_async if inspect.iscoroutinefunction(function) else call


@overload
def task(
    function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
) -> Task[P, Coroutine[Any, Any, R], R]: ...
@overload
def task(function: Callable[P, R], /, **options: Unpack[CallOptions]) -> Task[P, R, R]: ...
@overload
def task(**options: Unpack[CallOptions]) -> _Decorator: ...
def task(function: Callable[..., Any] | None = None, /, **options: Unpack[CallOptions]) -> Any:
    """Give a function the methods `submit`, `map` and `options` of `Task`. Calling it still runs it here.

    Example::

        @tiflow.task(retries=5, retry_on=ConnectionError, timeout="30s")
        def fetch(url): ...

        with tiflow.connect():
            pages = tiflow.gather(fetch.map(urls))

    Args:
        function: A function, also an `async def` one. Other decorators belong below this one.
        options: See `CallOptions`.

    Raises:
        TypeError: There is no such option.
        InvalidArgument: An option is invalid. Some are only checked by the first `submit`.
    """
    decorator = _Decorator(options)
    return decorator if function is None else decorator(function)


def pool_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Translate `CallOptions` to `PoolOptions`. Raises TypeError and InvalidArgument."""
    for name in options:
        check_name(name, CallOptions.__annotations__)
    given = {name: value for name, value in options.items() if value is not None}
    given["retry"] = _retry(given.pop("retries", None), given.pop("retry_on", None), given.pop("backoff", None))
    if "timeout" in given:
        given["timeout_s"] = _seconds(given.pop("timeout"), "timeout", 1, DURATION_MS_MAX)
    if amounts := {name: given.pop(name) for name in _RESOURCES if name in given}:
        others = given.get("resources", {})
        given["resources"] = {**others, **amounts} if isinstance(others, Mapping) else others
    return given


def _retry(retries: Any, retry_on: Any, backoff: Any) -> RetryPolicy:
    if retries is not None and (type(retries) is not int or not 0 <= retries < ATTEMPTS_MAX):
        raise InvalidArgument(f"retries = {retries!r:.80}: must be a whole number from 0 to {ATTEMPTS_MAX - 1}")
    if retry_on is not None:
        kinds = retry_on if isinstance(retry_on, tuple) else (retry_on,)
        if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
            raise InvalidArgument(
                f"retry_on = {retry_on!r:.80}: must be a class of exceptions or a tuple of them, as after `except`"
            )
        if retries is None:
            raise InvalidArgument(f"retry_on = {retry_on!r:.80}: has no effect alone; add retries=3, for example")
    return RetryPolicy(
        attempts=None if retries is None else retries + 1,
        backoff_s=None if backoff is None else _seconds(backoff, "backoff", 0, 3_600_000),
        backoff_multiplier=None if backoff is None else 2,
    )


def _seconds(value: Any, key: str, minimum_ms: int, maximum_ms: int) -> float:
    text = f"{value:.3f}s" if type(value) in (int, float) and value >= 0 else value
    return parse_duration_ms(text, key, minimum_ms, maximum_ms) / 1_000
