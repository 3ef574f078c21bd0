"""Waits for many futures, with a progress bar."""

import sys
from collections.abc import Generator, Iterable
from concurrent import futures as standard
from concurrent.futures import Future
from contextlib import closing, suppress
from typing import Any, TypeVar, overload

from tiflow.client.display.progress_bar import ProgressBar, hidden
from tiflow.python.runner import replay_runner, wait_ms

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
    if (runner := replay_runner()) is not None:
        yield from runner.completed(list(dict.fromkeys(_checked(futures))), _seconds(timeout))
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
    runner = replay_runner()
    if runner is None:
        return standard.wait(futures, timeout, return_when)
    if return_when not in (standard.ALL_COMPLETED, standard.FIRST_COMPLETED, standard.FIRST_EXCEPTION):
        raise ValueError(f"Invalid return condition: {return_when!r}")
    wanted, done = list(dict.fromkeys(_checked(futures))), set()
    needs_all = timeout is None and return_when == standard.ALL_COMPLETED
    with suppress(TimeoutError):
        for future in runner.completed(wanted, _seconds(timeout), needs_all=needs_all):
            done.add(future)
            if return_when == standard.FIRST_COMPLETED:
                break
            if return_when == standard.FIRST_EXCEPTION and future.exception() is not None:
                break
    return standard._base.DoneAndNotDoneFutures(done, set(wanted) - done)


def _seconds(timeout: Any) -> float | None:
    return None if timeout is None else wait_ms(timeout, "timeout") / 1_000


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
    ordered = _checked(futures)
    if (runner := replay_runner()) is not None:
        for future in runner.completed(list(dict.fromkeys(ordered)), _seconds(timeout), needs_all=True):
            future.exception()  # a failure that nothing has read fails the workflow
        return [_outcome(future) if return_exceptions else future.result() for future in ordered]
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
