"""The requests that wait for a change of the state during one term."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tiflow.sched.state.commands import TaskEvents
from tiflow.sched.state.commit import State
from tiflow.spec.model import decode_results
from tiflow.spec.views import Ended

UNCOMMITTED_MAX = 16  #: rows that wait for one watcher; it gets further ones when they are committed


class Watchers:
    """Wakes only the requests that a change concerns."""

    def __init__(self) -> None:
        self._waiting: dict[int, dict[asyncio.Future[None], Callable[[], object]]] = {}  #: by job uid
        self._changed: set[int] = set()
        self._uncommitted: dict[int, dict[object, list[Ended]]] = {}  #: by job uid and watcher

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

    @contextmanager
    def uncommitted(self, uid: int) -> Iterator[list[Ended]]:
        """Return a list that receives the small results of a job as soon as executors report them."""
        lists, key = self._uncommitted.setdefault(uid, {}), object()
        try:
            yield lists.setdefault(key, [])
        finally:
            del lists[key]
            if not lists:
                del self._uncommitted[uid]

    def offer(self, state: State, command: TaskEvents) -> None:
        """Pass on the successes in a command that is not committed yet. A failure may still be retried."""
        if not self._uncommitted:
            return
        for event in command.events:
            placement = state.placements.get(event.placement)
            if (
                event.kind != "succeeded"
                or placement is None
                or placement.uid not in self._uncommitted
                or (placement.executor, placement.incarnation) != (command.executor, command.incarnation)
                or not placement.start <= event.start < event.stop <= placement.stop
            ):
                continue
            named = ((1 << (event.stop - event.start)) - 1) << (event.start - placement.start)
            if named & ~placement.left or not _are_inline(event.results):
                continue
            row = Ended(
                placement.group, event.start, event.stop, placement.attempt, "succeeded", results=event.results
            )
            self.note_change(placement.uid)
            for rows in self._uncommitted[placement.uid].values():
                if len(rows) < UNCOMMITTED_MAX:
                    rows.append(row)
        self.notify()


def _are_inline(results: bytes) -> bool:
    """Whether no result has to be fetched: a lost one can only be computed again if it has a committed row."""
    return not results or all(type(result) is bytes for result in decode_results(results))


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
