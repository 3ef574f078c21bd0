"""Errors that a replication waits out: when they are shown, and how soon the work is tried again."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tiflow_replicate.config import Config
from tiflow_replicate.database import CONFLICT, DENIED, DISCONNECTED, Blocked, SqlError, show_table

TEXT_CHARS = 2_000
RECONNECT_S = 0.2
RETRY_S = 1.0
SLOW_S = 5.0


class Problem:
    """The error of a piece of work that is tried until it succeeds.

    The first failure is not shown. Usually it is a deadlock, or a definition that has just changed.
    """

    def __init__(self, source: str, log: Any) -> None:
        self._source, self._log = source, log
        self._failures = 0
        self.error: Blocked | SqlError | None = None  #: what the work waits for
        self.count = 0  #: the number of failures shown
        self.last: dict[str, Any] = {}  #: the last failure shown, for the status

    def note(self, error: Blocked | SqlError) -> float:
        """Count a failure. Return the seconds to wait before the next attempt."""
        self._failures += 1
        if self._failures == 1:
            self._log.info("retrying", source=self._source, reason=describe(error))
            return 0.0
        if str(error) != str(self.error):
            self._log.warning("waiting", source=self._source, reason=describe(error))
        self.error, self.count = error, self.count + 1
        table, key = (error.table, error.key) if isinstance(error, Blocked) else (None, "")
        self.last = {
            "time": time.time(),
            "source": self._source,
            "table": show_table(table) if table else "",
            "key": printable(key),
            "message": describe(error),
        }
        return RECONNECT_S if isinstance(error, SqlError) and error.is_temporary else RETRY_S

    def clear(self) -> None:
        if self.error is not None:
            self._log.info("continuing", source=self._source)
        self._failures, self.error = 0, None


class Activity:
    """What a follower is waiting for in the target. Another thread may ask for it."""

    def __init__(self) -> None:
        self._current: tuple[float, str] | None = None

    @contextmanager
    def during(self, text: str) -> Iterator[None]:
        self._current = time.monotonic(), text
        try:
            yield
        finally:
            self._current = None

    def if_slow(self) -> list[Blocked]:
        current = self._current
        return [Blocked(current[1])] if current and time.monotonic() > current[0] + SLOW_S else []


def describe(error: Blocked | SqlError) -> str:
    """Return what happened and what to do. "<job>" is a placeholder for the job id."""
    remedy = ""
    if isinstance(error, SqlError) and error.code in DISCONNECTED:
        remedy = ". The job continues when the server responds; if it has moved, use `tiflow job update`."
    elif isinstance(error, SqlError) and error.code in DENIED:
        remedy = ". Grant the privilege, or change user or password with `tiflow job update`."
    elif isinstance(error, SqlError) and error.code in CONFLICT:
        remedy = ". Another transaction holds a lock; find it with SHOW PROCESSLIST."
    return printable(f"{error}{remedy}")


def printable(text: str, chars: int = TEXT_CHARS) -> str:
    """Return the beginning of a text, without the bytes that are not UTF-8."""
    return text[:chars].encode(errors="replace").decode()


def start_over(config: Config) -> str:
    return f"drop the schema {config.state_schema} and the copied tables in the target, and run a new job."
