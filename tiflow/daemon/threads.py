"""A bounded number of threads for blocking database calls."""

import asyncio
from collections.abc import Callable
from typing import TypeVar

from tiflow.errors import InvalidArgument

T = TypeVar("T")


class BoundedThreads:
    """Runs blocking calls in the event loop's thread pool, at most `at_once` at a time.

    The limit matters because a call that hangs keeps its thread even after its caller has given up. The pool is
    small, and the projector needs it too.
    """

    def __init__(self, at_once: int) -> None:
        self._room = asyncio.Semaphore(at_once)

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work` once a thread is free. Raises InvalidArgument if a number in the request is too large for the
        database."""
        await self._room.acquire()
        try:
            doing = asyncio.get_running_loop().run_in_executor(None, work)
        except BaseException:
            self._room.release()
            raise
        doing.add_done_callback(self._done)
        try:
            return await asyncio.shield(doing)
        except OverflowError as error:
            raise InvalidArgument(f"a number in the request is too large: {error}") from None

    def _done(self, doing: "asyncio.Future[T]") -> None:
        self._room.release()
        if not doing.cancelled():
            doing.exception()  # mark the exception as retrieved: the caller may have given up
