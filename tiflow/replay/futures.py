"""The futures of steps, and the ways to wait for them. Each gives the same answer in each replay."""

from collections.abc import Generator, Iterable
from concurrent.futures import ALL_COMPLETED, FIRST_COMPLETED, FIRST_EXCEPTION
from concurrent.futures._base import DoneAndNotDoneFutures
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tiflow.python import running
from tiflow.replay.data import Input

if TYPE_CHECKING:
    from tiflow.replay.replay import Replay


class StepFuture(Input):
    """What `submit` returns in a durable job."""

    def __init__(self, number: int) -> None:
        self.number = number
        self._read: tuple[Any, BaseException | None] | None = None

    def result(self, timeout: float | None = None) -> Any:
        """Return the value of the step, or raise its exception. Raises TimeoutError after `timeout` seconds."""
        value, error = self._outcome(timeout)
        if error is not None:
            raise error
        return value

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the exception of the step, or None. Raises TimeoutError after `timeout` seconds."""
        return self._outcome(timeout)[1]

    def done(self) -> bool:
        """Whether the step has ended. Asking is a step, too."""
        return self._read is not None or bool(wait([self], 0).done)

    def _outcome(self, timeout: float | None) -> tuple[Any, BaseException | None]:
        if self._read is None:
            if timeout is not None:
                next(as_completed([self], timeout))
            self._read = _replay().read(self.number)
        return self._read

    def __hash__(self) -> int:
        return self.number  # sets of futures have the same order in each replay

    def __repr__(self) -> str:
        return f"<future of step {self.number}>"

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"the future of a step has no {name}; it has result, exception and done, and works with tiflow.gather, "
            "tiflow.wait and tiflow.as_completed"
        )


def _replay() -> "Replay":
    if running.job is None:
        raise RuntimeError("only the function of a job can wait for its steps; pass the future as an argument")
    replay: Replay = running.job
    return replay


def as_completed(futures: Iterable[Any], timeout: float | None) -> Generator[StepFuture, None, None]:
    by_number = {future.number: future for future in _checked(futures)}
    for number in _replay().in_order_of_ends(set(by_number), timeout):
        yield by_number[number]


def wait(futures: Iterable[Any], timeout: float | None, return_when: str = ALL_COMPLETED) -> Any:
    wanted, done = set(_checked(futures)), set[StepFuture]()
    if return_when not in (ALL_COMPLETED, FIRST_COMPLETED, FIRST_EXCEPTION):
        raise ValueError(f"Invalid return condition: {return_when!r}")
    if timeout is None and return_when == ALL_COMPLETED:
        _replay().wait_for_all(future.number for future in wanted)
    with suppress(TimeoutError):
        for future in as_completed(wanted, timeout):
            done.add(future)
            if return_when == FIRST_COMPLETED or (return_when == FIRST_EXCEPTION and _replay().failed(future.number)):
                break
    return DoneAndNotDoneFutures(done, wanted - done)  # type: ignore[arg-type]


def gather(futures: Iterable[Any], timeout: float | None, *, return_exceptions: bool) -> list[Any]:
    """Waits for all even if one has failed, which wakes the job less often."""
    ordered = _checked(futures)
    if timeout is None:
        _replay().wait_for_all(future.number for future in ordered)
    elif left := wait(ordered, timeout).not_done:
        raise TimeoutError(f"{len(left)} of {len(ordered)} steps have not ended after {timeout} s")
    errors = [future.exception() for future in ordered]
    if not return_exceptions:
        return [future.result() for future in ordered]
    return [future.result() if error is None else error for future, error in zip(ordered, errors, strict=True)]


def _checked(futures: Iterable[Any]) -> list[StepFuture]:
    if isinstance(futures, StepFuture):
        raise TypeError("expected a list of futures, got one future; use future.result()")
    found = list(futures)
    for one in found:
        if not isinstance(one, StepFuture):
            raise TypeError(f"expected futures of steps, got {one!r:.80}; get them from `submit` or `map` of a task")
    return found
