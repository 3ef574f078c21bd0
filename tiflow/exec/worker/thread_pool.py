"""The threads of a worker process whose calls run concurrently."""

import itertools
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

IDLE_S_MAX = 30.0


class ThreadPool(Executor):
    """A pool whose threads end after `IDLE_S_MAX` without work. Each thread calls `on_end` before it ends.

    Work goes to the thread that became idle last, so that a trickle of calls does not keep all threads alive."""

    def __init__(self, threads_max: int, on_end: Callable[[], None]) -> None:
        self._on_end = on_end
        self._numbers = itertools.count()
        self._spare = threads_max  #: how many more threads may start
        self._is_closed = False
        #: A thread decides to end only while it holds this lock and `_work` is empty, so no work is left behind.
        self._lock = threading.RLock()
        self._work: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._idle: dict[threading.Condition, None] = {}  #: what each idle thread waits for, longest idle first

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call a function in a thread. Raises RuntimeError, and never calls it, if the system refuses a thread."""
        future: Future[Any] = Future()
        with self._lock:
            if self._idle:
                wake_up, _ = self._idle.popitem()
                wake_up.notify()
            elif self._spare:
                threading.Thread(target=self._serve, name=f"asyncio_{next(self._numbers)}").start()
                self._spare -= 1
            self._work.append((future, partial(function, *args, **kwargs)))
        return future

    def close(self) -> None:
        """Let each thread end as soon as it is idle."""
        with self._lock:
            self._is_closed = True
            for wake_up in self._idle:
                wake_up.notify()

    def _serve(self) -> None:
        wake_up = threading.Condition(self._lock)
        while self._run_next(wake_up):
            pass
        self._on_end()

    def _run_next(self, wake_up: threading.Condition) -> bool:
        """Wait for a function, and call it. Return False if the thread must end instead."""
        with self._lock:
            may_wait = True
            while may_wait and not (self._work or self._is_closed):
                self._idle[wake_up] = None
                may_wait = wake_up.wait(IDLE_S_MAX)
                self._idle.pop(wake_up, None)
            if not self._work:
                self._spare += 1
                return False
            future, function = self._work.popleft()
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except BaseException as error:  # noqa: BLE001  the caller receives it
                future.set_exception(error)
                del future, function  # the traceback refers to this frame
        return True
