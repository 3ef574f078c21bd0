"""The requests that wait for a change of the state during one term."""

import asyncio
from collections.abc import Callable, Collection

from tiflow.sched.machine import Applied
from tiflow.sched.state.state import State

#: The tables, other than `calls`, whose rows belong to the call that their field `uid` names.
_PARTS = ("maps", "pages", "workflows", "steps", "signals", "published", "inputs")


class Watchers:
    """Wakes only the requests that a change concerns. `on_wait` is called whenever a request begins to wait."""

    def __init__(self, on_wait: Callable[[], None] = lambda: None) -> None:
        self._on_wait = on_wait
        self.waiting: dict[int, dict[asyncio.Future[None], Callable[[int], object]]] = {}  #: by uid

    async def until(self, uid: int, condition: Callable[[], object], timeout_s: float) -> None:
        """Wait until the condition holds or the term ends, at most `timeout_s`. The condition is checked after each
        entry that changes a row of this job or call, or of a call that it owns."""
        await self.until_any((uid,), lambda _: condition(), timeout_s)

    async def until_any(self, uids: Collection[int], condition: Callable[[int], object], timeout_s: float) -> None:
        """Like `until`, for a condition that has to hold for one of several jobs."""
        if any(map(condition, uids)):
            return
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(max(timeout_s, 0.0), _wake, future)
        for uid in uids:
            self.waiting.setdefault(uid, {})[future] = condition
        self._on_wait()
        try:
            await future
        finally:
            timer.cancel()
            for uid in set(uids):
                del self.waiting[uid][future]
                if not self.waiting[uid]:
                    del self.waiting[uid]

    def follow(self, state: State, applied: Applied) -> None:
        """Check the conditions of the calls that an entry has changed, and of their owners up to their jobs."""
        changed: set[int] = set()
        unvisited = []
        for uid, old, new in applied.changes.get("calls", ()):
            changed.add(uid)
            call = new or old
            if not call.request.id:
                unvisited.append(call.owner)
        for name in _PARTS:
            for _, old, new in applied.changes.get(name, ()):
                unvisited.append((new or old).uid)
        for uid in unvisited:
            while uid not in changed:
                changed.add(uid)
                call = state.calls.get(uid)
                if call is not None and not call.request.id:
                    uid = call.owner
        for uid in changed:
            if uid in self.waiting:
                self.notify(uid)

    def notify(self, uid: int) -> None:
        """Check the conditions that wait for a job or a call."""
        for future, condition in self.waiting.get(uid, {}).items():
            if future.done():
                continue
            try:
                if condition(uid):
                    future.set_result(None)
            except Exception as error:  # noqa: BLE001  it fails only the request that waits
                future.set_exception(error)

    def end_term(self) -> None:
        for waiting in self.waiting.values():
            for future in waiting:
                _wake(future)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
