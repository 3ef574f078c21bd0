"""A pool for asyncio."""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Iterable
from types import TracebackType
from typing import Any, Self, TypeVar

from tiflow.aio.threads import Threads
from tiflow.client.calls.pool import PoolExecutor

T = TypeVar("T")


class Pool:
    """A `tiflow.PoolExecutor` for asyncio.

    Example::

        async with await client.executor() as pool:
            print(await pool.submit(pow, 2, 10))
    """

    def __init__(self, pool: PoolExecutor, threads: Threads) -> None:
        self._pool = pool
        self._threads = threads
        self.id = pool.id  #: id of the pool's job

    async def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Return `fn(*args, **kwargs)` from an executor. If this is canceled, the function may still run.

        Coroutines among the arguments, such as those of this method, are replaced by their results. So are tasks and
        futures of asyncio, which can be used several times, and inside of other values.
        """
        args, kwargs = tuple(map(_started, args)), {name: _started(one) for name, one in kwargs.items()}
        return await asyncio.wrap_future(await self._threads.call(lambda: self._pool.submit(fn, *args, **kwargs)))

    def map(self, fn: Callable[..., T], *iterables: Iterable[Any], chunksize: int = 1) -> AsyncGenerator[T, None]:
        """Run `fn` for the items of the iterables, and yield the results in order."""
        return self._threads.iterate(lambda: self._pool.map(fn, *iterables, chunksize=chunksize))

    async def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls, and end the pool's job when all calls have ended."""
        await self._threads.call(lambda: self._pool.shutdown(wait, cancel_futures=cancel_futures))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._threads.call(lambda: self._pool.__exit__(kind, error, trace))


def _started(argument: object) -> object:
    if inspect.iscoroutine(argument):
        return asyncio.ensure_future(argument)  # noqa: TID251  a task of the user's program
    return argument
