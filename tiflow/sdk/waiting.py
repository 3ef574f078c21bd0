"""Waits for many futures, with a progress bar."""

import sys
from collections.abc import Generator, Iterable
from concurrent import futures as standard
from concurrent.futures import Future
from contextlib import closing
from typing import Any, TypeVar, cast, overload

from tiflow.client.display.progress_bar import ProgressBar, hidden
from tiflow.python import running
from tiflow.replay import futures as steps

T = TypeVar("T")


def as_completed(
    futures: Iterable[Future[T]], timeout: float | None = None, *, progress: bool = False
) -> Generator[Future[T], None, None]:
    """Yield each future once, when it is done, like `concurrent.futures.as_completed`.

    Args:
        futures: The futures.
        timeout: Time limit in seconds for all of them, after which TimeoutError is raised.
        progress: Show a progress bar in a notebook, or on stderr if that is a terminal.
    """
    if running.job is not None:
        yield from cast("Any", steps.as_completed(futures, timeout))
        return
    from tiflow.client.display import notebook  # not in worker processes

    waiting = set(_checked(futures))
    total, failed, ended = len(waiting), 0, standard.as_completed(waiting, timeout)
    table = notebook.show_futures(waiting) if progress and waiting and notebook.is_active() else None
    del waiting  # so that each result is freed when the caller is done with it
    if table is not None:
        try:
            yield from ended
        finally:
            table.update()  # while the cell runs, so that a saved notebook has the last counts
        return
    if not (progress and sys.stderr is not None and sys.stderr.isatty()):
        yield from ended
        return
    with ProgressBar() as bar:
        bar.show(0, total, f"0 of {total} calls")
        for count, future in enumerate(ended, 1):
            failed += future.cancelled() or Future.exception(future) is not None
            bar.show(count, total, f"{count} of {total} calls" + f", {failed} failed" * bool(failed))
            with hidden():  # the caller may print
                yield future


def wait(
    futures: Iterable[Future[T]], timeout: float | None = None, return_when: str = standard.ALL_COMPLETED
) -> "standard._base.DoneAndNotDoneFutures[T]":
    """Wait for futures like `concurrent.futures.wait`, also in a durable job."""
    if running.job is not None:
        return cast("standard._base.DoneAndNotDoneFutures[T]", steps.wait(futures, timeout, return_when))
    return standard.wait(futures, timeout, return_when)


@overload
def gather(futures: Iterable[Future[T]], timeout: float | None = None, *, progress: bool = False) -> list[T]: ...
@overload
def gather(
    futures: Iterable[Future[T]], timeout: float | None = None, *, progress: bool = False, return_exceptions: bool
) -> list[T | BaseException]: ...
def gather(
    futures: Iterable[Future[T]],
    timeout: float | None = None,
    *,
    progress: bool = False,
    return_exceptions: bool = False,
) -> list[Any]:
    """Return the results of the futures, in order. As soon as one has failed, its exception is raised, unless
    `return_exceptions` puts it into the list.

    The other arguments are those of `as_completed`. In a coroutine, use `await asyncio.gather(*futures)`.
    """
    if running.job is not None:
        return steps.gather(futures, timeout, return_exceptions=return_exceptions)
    ordered = _checked(futures)
    with closing(as_completed(ordered, timeout, progress=progress)) as ended:
        for future in ended:
            if not return_exceptions:
                future.result()
    return [_outcome(future) for future in ordered]


def _outcome(future: Future[T]) -> T | BaseException:
    error = standard.CancelledError() if future.cancelled() else future.exception()
    return future.result() if error is None else error


def _checked(futures: Iterable[Future[T]]) -> list[Future[T]]:
    if isinstance(futures, Future):
        raise TypeError("expected a list of futures, got one future; use future.result()")
    found = list(futures)
    for one in found:
        if not isinstance(one, Future):
            raise TypeError(f"expected futures, got {one!r:.80}; get them from `submit` or `map` of a task")
    return found
