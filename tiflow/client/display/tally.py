"""Counts futures by function and state, for the tables in notebooks.

The masters cannot do this: a table may show any list of futures, and the masters do not know about a call that is
still waiting for its arguments.
"""

import threading
from collections.abc import Iterable
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass, replace
from typing import Any

from tiflow.spec.failures import describe

ROWS_MAX = 20  #: any additional functions share one row


@dataclass
class Row:
    name: str
    total: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    canceled: int = 0
    error: str = ""  #: the first error

    @property
    def ended(self) -> int:
        return self.succeeded + self.failed + self.canceled


class Tally:
    """Counts futures without keeping finished ones, fetching results, or marking errors as read. Thread-safe."""

    def __init__(self, futures: Iterable[Future[Any]] = ()) -> None:
        self._lock = threading.Lock()
        self._rows: dict[str, Row] = {}
        self._open: dict[Future[Any], Row] = {}
        self.add(futures)

    def add(self, futures: Iterable[Future[Any]]) -> None:
        for future in dict.fromkeys(futures):
            name = getattr(future, "function_name", "calls")
            with self._lock:
                if name not in self._rows:
                    name = name if len(self._rows) < ROWS_MAX else "others"
                    self._rows.setdefault(name, Row(name))
                self._open[future] = row = self._rows[name]
                row.total += 1
            Future.add_done_callback(future, self._count)

    def rows(self) -> list[Row]:
        for future in [future for future in self._open.copy() if future.done()]:  # callbacks run after waiters wake
            self._count(future)
        with self._lock:
            rows, pending = {name: replace(row) for name, row in self._rows.items()}, self._open.copy()
        for future, row in pending.items():
            rows[row.name].running += future.running()
        return list(rows.values())

    def _count(self, future: Future[Any]) -> None:
        error = CancelledError() if future.cancelled() else Future.exception(future)
        with self._lock:
            row = self._open.pop(future, None)
            if row is None:
                return
            if error is None:
                row.succeeded += 1
            elif isinstance(error, CancelledError):
                row.canceled += 1
            else:
                row.failed += 1
                row.error = row.error or describe(error)
