"""The threads that tiflow starts in the processes of users."""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from typing import Any

from tiflow.base.task_variables import call_variables

#: time after which a waiting thread wakes up and waits again. Python handles Ctrl-C in the main thread, but does not
#: always wake it up for that
WAIT_S_MAX = 0.5
HEAD_START_S = 0.2  #: time that the first master has for a new connection, before the others are tried too


class OwnThread(threading.Thread):
    """A thread that tiflow's client starts.

    If a task uses a client, such a thread may briefly outlive the task. The worker process does not blame it for a
    later crash, as it would blame a thread that the task itself started.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._call_variables = call_variables.get()

    def run(self) -> None:
        call_variables.set(self._call_variables)  # the thread works on behalf of the call that created it
        super().run()


class OnDemandThreads:
    """Runs functions in order, in daemon threads that exist only while there is work. Thread-safe.

    A `ThreadPoolExecutor` rejects work during `atexit`, which is when a program waits for its calls.
    """

    def __init__(self, name: str, count_max: int) -> None:
        self._name, self._free = name, count_max
        self._lock = threading.RLock()  # the garbage collector closes executors, which fetches their results
        self._due: deque[Callable[[], object]] = deque()

    def run(self, work: Callable[[], object]) -> None:
        """Queue a function, which must not raise an exception."""
        with self._lock:
            self._due.append(work)
            if not self._free:
                return
            self._free -= 1
        OwnThread(target=self._run_all, name=self._name, daemon=True).start()

    def _run_all(self) -> None:
        while True:
            with self._lock:
                if not self._due:
                    self._free += 1
                    return
                work = self._due.popleft()
            work()


def first_to_connect(addresses: Sequence[str], connect: Callable[[str], object], timeout_s: float) -> str:
    """Return the first address for which `connect` raises no error, or "". It must send no request.

    The first address has a head start. Its attempt continues beside the others, so a slow link loses no time.
    """
    ended, connected, until_s = threading.Semaphore(0), [], time.monotonic() + timeout_s

    def attempt(address: str) -> None:
        with suppress(Exception):  # the caller's own attempt explains the failure
            connect(address)
            connected.append(address)
        ended.release()

    running = 0
    with suppress(RuntimeError):  # no thread can be started
        for group, wait_s in (addresses[:1], HEAD_START_S), (addresses[1:], timeout_s):
            for address in () if connected else group:
                OwnThread(target=attempt, args=(address,), name="tiflow-connect", daemon=True).start()
                running += 1
            while (
                running and not connected and ended.acquire(timeout=max(0, min(wait_s, until_s - time.monotonic())))
            ):
                running -= 1
    return connected[0] if connected else ""


def resolve(futures: Iterable[Future[Any]], read: Callable[[], Any]) -> None:
    """Resolve the futures that are not canceled with the value or the exception of `read`."""
    try:
        value = read()
    except BaseException as error:  # noqa: BLE001  a task may raise anything
        fail(futures, error)
        return
    for future in futures:
        with suppress(InvalidStateError):
            future.set_result(value)


def fail(futures: Iterable[Future[Any]], error: BaseException) -> None:
    for future in futures:
        with suppress(InvalidStateError):  # it was canceled
            future.set_exception(error)
