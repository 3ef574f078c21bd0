"""The requests that wait for a change of the state during one term."""

import asyncio
from collections.abc import Callable, Collection


class Watchers:
    """Wakes only the requests that a change concerns."""

    def __init__(self) -> None:
        self._waiting: dict[int, dict[asyncio.Future[None], Callable[[int], object]]] = {}  #: by job uid
        self._changed: set[int] = set()

    async def until(self, uid: int, condition: Callable[[], object], timeout_s: float) -> None:
        """Wait until the condition holds or the term ends, at most `timeout_s`. The condition is checked after each
        entry that changes the job."""
        await self.until_any((uid,), lambda _: condition(), timeout_s)

    async def until_any(self, uids: Collection[int], condition: Callable[[int], object], timeout_s: float) -> None:
        """Like `until`, for a condition that has to hold for one of several jobs."""
        if any(map(condition, uids)):
            return
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(max(timeout_s, 0.0), _wake, future)
        for uid in uids:
            self._waiting.setdefault(uid, {})[future] = condition
        try:
            await future
        finally:
            timer.cancel()
            for uid in set(uids):
                del self._waiting[uid][future]
                if not self._waiting[uid]:
                    del self._waiting[uid]

    def note_change(self, uid: int) -> None:
        if uid in self._waiting:
            self._changed.add(uid)

    def notify(self) -> None:
        """Check the conditions of the jobs that have changed."""
        while self._changed:
            uid = self._changed.pop()
            for future, condition in self._waiting.get(uid, {}).items():
                if condition(uid):
                    _wake(future)

    def end_term(self) -> None:
        for waiting in self._waiting.values():
            for future in waiting:
                _wake(future)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
