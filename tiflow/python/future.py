"""The only future class that users see. Workers import this module, so it must not load the client or asyncio."""

import threading
from collections.abc import Callable, Generator, Sequence
from concurrent import futures as standard
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from tiflow.python.runner import wait_ms
from tiflow.python.running import check_may_block

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

LABELS_MAX = 3  #: how many futures the error of a timeout names
ANSWER_S = 1.0  #: extra time after a wait's timeout for the masters to say whether a job has ended


def seconds_of(timeout: Any) -> float | None:
    """Convert the timeout of a wait: None, seconds, a string or a timedelta. Raises InvalidArgument."""
    if timeout is None:
        return None
    return wait_ms(timeout, "timeout") / 1_000


def timed_out(timeout_s: float, labels: Sequence[str]) -> TimeoutError:
    """Return the error of a wait. `labels` has a phrase such as "job nightly" for each future that is not done."""
    named = list(dict.fromkeys(labels))[:LABELS_MAX]
    awaited = ", ".join(named)
    if len(labels) > len(named):
        awaited += f" and {len(labels) - len(named)} more"
    return TimeoutError(f"timed out after {timeout_s:g} s waiting for {awaited}")


class HasResult(Generic[T_co]):
    """The base class of futures and jobs. Without it, mypy infers `list[object]` for a list that contains both."""

    if TYPE_CHECKING:

        def result(self, timeout: float | str | timedelta | None = None) -> T_co: ...

    def _label(self) -> str:
        """Return the phrase for `timed_out`."""
        return "a call"


class HasFuture(HasResult[T_co]):
    """The base class of jobs, which can be used like futures in waits and as arguments of calls."""

    def _as_future(self, pickles: bool | None = None) -> "JobFuture":
        """Return a new future of the result. Canceling that future only ends the wait."""
        raise NotImplementedError

    def _as_input(self) -> tuple[str, int, Any]:
        """Return the job's id without its project, its uid, and an empty `Upload` in its cluster and project."""
        raise NotImplementedError


class Future(standard.Future[T], HasResult[T]):
    """The eventual outcome of a call or a signal.

    This is a `concurrent.futures.Future` that can also be awaited. If it is passed to a task, the task starts once
    the future is done, and receives its value.
    """

    if TYPE_CHECKING:  # the subclasses accept any duration

        def result(self, timeout: float | str | timedelta | None = None) -> T: ...

        def exception(self, timeout: float | str | timedelta | None = None) -> BaseException | None: ...

    def as_arg(self) -> T:
        """Return this future, typed as its value, so that a type checker accepts it as the argument of a task."""
        return cast("T", self)

    def cancel(self, force: bool = False) -> bool:
        """Cancel the call, and return whether it was canceled.

        `result` then raises `concurrent.futures.CancelledError`. Outside of workflows, that error is also a
        `tiflow.Canceled`.

        Args:
            force: Also stop the call if it is running. Its `finally` blocks run, and its process is killed after the
                grace period. By default, a call is only canceled if it has not started.
        """
        return super().cancel()

    def _check_may_wait(self) -> None:
        """Raise RuntimeError if a wait in this thread would never end."""
        if not self.done():
            check_may_block()

    def __await__(self) -> Generator[Any, None, T]:
        """Wait for the result in a coroutine."""
        return self._awaited().__await__()

    async def _awaited(self) -> T:
        """`asyncio.wrap_future` would hang if the call raises StopIteration."""
        import asyncio

        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def wake(_: object) -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(ended.set)

        self.add_done_callback(wake)
        await ended.wait()
        return self.result()


class JobFuture(Future[Any]):
    """The future of a job's result. It counts as running while the result of the ended job is being read."""

    def __init__(self, is_in_outage: Callable[[], bool] = lambda: False) -> None:
        super().__init__()
        self.is_in_outage = is_in_outage  #: returns whether reading the result may have to wait for the masters
        self.asked = threading.Event()  #: set once the masters have said whether the job has ended
