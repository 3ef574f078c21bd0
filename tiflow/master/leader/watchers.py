"""The requests that wait for a change of the state during one term."""

import asyncio
from collections.abc import Callable


class Watchers:
    """Wakes only the requests that a change concerns."""

    def __init__(self) -> None:
        self._waiting: dict[int, dict[asyncio.Future[None], Callable[[], object]]] = {}  #: by job uid
        self._changed: set[int] = set()

    async def until(self, uid: int, condition: Callable[[], object], timeout_s: float) -> None:
        """Wait until the condition holds or the term ends, at most `timeout_s`. The condition is checked after each
        entry that changes the job."""
        if condition():
            return
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(max(timeout_s, 0.0), _wake, future)
        waiting = self._waiting.setdefault(uid, {})
        waiting[future] = condition
        try:
            await future
        finally:
            timer.cancel()
            del waiting[future]
            if not waiting:
                del self._waiting[uid]

    def note_change(self, uid: int) -> None:
        if uid in self._waiting:
            self._changed.add(uid)

    def notify(self) -> None:
        """Check the conditions of the jobs that have changed."""
        while self._changed:
            for future, condition in self._waiting.get(self._changed.pop(), {}).items():
                if condition():
                    _wake(future)

    def end_term(self) -> None:
        for waiting in self._waiting.values():
            for future in waiting:
                _wake(future)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
