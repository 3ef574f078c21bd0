"""A separate stack for a workflow function, so that the function can wait without running its `finally` blocks."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any


class Stack:
    """Runs a function in a thread, but only while the test is in `run`. A paused stack may never be continued."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._requests: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  #: None ends `run`
        self._run_permit = threading.Semaphore(0)
        self._end: Future[None] = Future()
        main = partial(copy_context().run, self._main, function)
        threading.Thread(target=main, name="tiflow-workflow", daemon=True).start()

    def run(self) -> None:
        """Continue the function until it pauses or ends. Raises its exception."""
        self._run_permit.release()
        for request in iter(self._requests.get, None):
            request()
        if self._end.done():
            self._end.result()

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function in the test's thread, which holds the test's database transaction."""
        future: Future[Any] = Future()
        self._requests.put(partial(_resolve, future, partial(function, *args)))
        return future.result()

    def pause(self) -> None:
        self._requests.put(None)
        self._run_permit.acquire()

    def _main(self, function: Callable[[], None]) -> None:
        self._run_permit.acquire()
        _resolve(self._end, function)
        self._requests.put(None)


def _resolve(future: Future[Any], function: Callable[[], Any]) -> None:
    try:
        future.set_result(function())
    except BaseException as error:  # noqa: BLE001  the other thread raises it
        future.set_exception(error)
