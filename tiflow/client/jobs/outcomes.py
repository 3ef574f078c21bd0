"""Reads the outcomes of tasks. Both futures and `Job.results` are built on this module.

The end of each task is a row in the log. It contains a small result, or the location of a large one, which is kept by
the executor that ran the task. If that executor is gone, the task runs again, and a later row has its outcome.
"""

import pickle
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from tiflow.client.cluster.large_results import Fetcher, StoredResult
from tiflow.errors import RemoteError
from tiflow.spec.model import KeptResult, decode_exception, decode_results
from tiflow.views.records import EndedTasks, JobUpdate

FETCH_THREADS = 8


class TaskOutcome(Struct, frozen=True, gc=False):
    """How a task has ended."""

    index: int
    attempt: int
    error: str  #: why the task has failed; "" if it has succeeded
    #: the encoded value or exception, or its location; b"" if it is unknown; None if the task has failed without an
    #: exception, or if its value is lost
    data: bytes | StoredResult | None
    exit_code: int = 0

    def load_exception(
        self, loads: Callable[[bytes], Any] = pickle.loads, *, is_exact: bool = False
    ) -> BaseException | None:
        """Return what the task has raised, if anything. Without valid data, only its description is known.

        Args:
            is_exact: Return even an exception such as `SystemExit` as it is; see `raised.as_failure`.
        """
        if not (self.error and isinstance(self.data, bytes)):
            return None
        if self.data:
            from tiflow.python.raised import Raised, as_failure  # readers of JSON never need it

            with suppress(ValueError):
                error = Raised.decode(self.data).load(loads)
                return error if is_exact else as_failure(error)
        return RemoteError(self.error)


def outcomes_in(row: EndedTasks, *, pickles: bool = True) -> list[TaskOutcome]:
    """Return the outcome of each task of a row. Without `pickles`, exceptions are only described."""
    count, error = row.stop - row.start, ""
    if row.outcome != "succeeded":
        error = row.error or row.outcome
    if row.exception:
        exception = decode_exception(row.exception) if pickles else b""
        values: Sequence[Any] = [exception] * count
    elif error:
        values = [None] * count
    else:
        values = decode_results(row.results) if row.results else [b""] * count
    outcomes = []
    for index, data in enumerate(values, start=row.start):
        if isinstance(data, KeptResult):
            data = StoredResult(row, index, data)
        outcomes.append(TaskOutcome(index, row.attempt, error, data, row.exit_code))
    return outcomes


class OutcomeReader:
    """Turns the rows of one job into outcomes. Without `pickles`, exceptions are only described."""

    def __init__(self, fetcher: Fetcher, *, pickles: bool = True) -> None:
        self.next_row = 0
        self.stop = threading.Event()  #: set to give up all fetches
        self._fetcher, self._pickles = fetcher, pickles

    def read(self, update: JobUpdate) -> Iterator[TaskOutcome]:
        """Yield the outcomes in the rows that are new. A task that has run again has several outcomes."""
        self._fetcher.job_has_ended = update.job.ended
        if update.ticket:
            self._fetcher.keep_ticket(update.rows[0].executor, update.ticket)
        first_row = self.next_row  # several rows of an update may have the same number
        for row in update.rows:
            if row.row < first_row:
                continue
            self.next_row = row.row + 1
            yield from outcomes_in(row, pickles=self._pickles)

    def fetch(
        self, outcome: TaskOutcome, others_from: Callable[[StoredResult], int] | None = None
    ) -> TaskOutcome | None:
        """Return an outcome with its large result, or None if it is lost and the task reruns. See `Fetcher`."""
        assert isinstance(outcome.data, StoredResult)
        fetched = self._fetcher(outcome.data, self.stop, others_from)
        if fetched is None:
            return None
        if not isinstance(fetched, str):
            return replace(outcome, data=fetched)
        if outcome.error:  # only the description of the exception is left
            return replace(outcome, data=b"")
        return replace(outcome, error=fetched, data=None)
