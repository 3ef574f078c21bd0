"""`tiflow.workers`: an object that is made once in each worker process, and whose methods are tasks."""

import functools
from collections.abc import Callable
from types import TracebackType
from typing import Any, NoReturn, Self, Unpack

from tiflow.client.calls.pool import PoolExecutor
from tiflow.client.connect import current_client
from tiflow.errors import InvalidArgument
from tiflow.python import initializer
from tiflow.sdk.task import Arguments, CallOptions, Task, pool_options


class Workers:
    """Objects on the cluster, as `tiflow.workers` returns them. Each of their public methods is an attribute with
    `submit` and `map` of `Task`. The end of a `with` block waits for the calls and frees the objects.
    """

    def __init__(self, kind: Callable[..., object], pool: PoolExecutor, options: dict[str, Any]) -> None:
        self._kind, self._pool, self._options = kind, pool, options

    def __getattr__(self, name: str) -> Task[..., Any, Any]:
        if name.startswith("_"):
            raise AttributeError(name)
        if isinstance(self._kind, type) and not callable(getattr(self._kind, name, None)):
            raise AttributeError(f"{self._kind.__name__} has no method {name!r}")
        return _Method(self._pool, name, self._options)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._pool.shutdown()
        else:
            self._pool._job.abort()

    def __reduce__(self) -> NoReturn:
        raise TypeError("workers cannot be sent to tasks; pass the futures of their methods instead")


class _Method(Task[..., Any, Any]):
    def __init__(self, pool: PoolExecutor, name: str, options: dict[str, Any]) -> None:
        super().__init__(functools.partial(initializer.call_method, name), options)
        self._pool, self._name = pool, name

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise TypeError(f"the objects are on the cluster; write {self._name}.submit(...) or {self._name}.map(...)")

    def options(self, **options: Unpack[CallOptions]) -> NoReturn:
        raise TypeError("all methods have the same options; pass them to tiflow.workers")

    def _send(self, function: Callable[..., Any], arguments: Arguments) -> list[Any]:
        return self._pool._job.submit(function, arguments)


def workers(
    kind: Callable[..., object], /, *args: Any, count: int | None = None, **options: Unpack[CallOptions]
) -> Workers:
    """Make `kind(*args)` once in each worker process of the current cluster that gets a call, and keep it there.

    This is for what is slow to load, such as a model. The objects share nothing, each call goes to any of them, and
    one is made again when its process is lost or replaced. So do not keep results in them.

    Example::

        with tiflow.workers(Scorer, model, count=4) as scorers:
            scores = tiflow.gather(scorers.score.map(texts))

    Args:
        kind: A class, or a function that returns the object. For keyword arguments use `functools.partial`.
        args: Its arguments. They are sent once.
        count: Maximum number of calls that run at the same time; unlimited by default.
        options: See `CallOptions`.

    Raises:
        FailedPrecondition: `tiflow.connect` was not called.
        InvalidArgument: An option is invalid.
    """
    if not callable(kind):
        raise TypeError(f"tiflow.workers needs a class and then its arguments, got {kind!r:.80}")
    if count is not None:
        if type(count) is not int or count < 1:
            raise InvalidArgument(f"count = {count!r:.80}: must be a whole number, 1 or more")
        options["max_workers"] = count
    given = pool_options(options) | {"initializer": initializer.make_object, "initargs": (kind, args)}
    return Workers(kind, current_client().executor(**given), dict(options))
