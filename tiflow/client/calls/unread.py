"""Counts the exceptions of calls that the program has not looked at."""

import threading
from collections import Counter

from tiflow.errors import escape
from tiflow.spec.failures import describe

KINDS_MAX = 10  #: that are reported


class Unread:
    """Thread-safe. It keeps no exceptions, which would keep their frames and values."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[type] = Counter()
        self._examples: dict[type, str] = {}

    def add(self, error: BaseException) -> None:
        text = describe(error)[:300]
        with self._lock:
            self._counts[type(error)] += 1
            self._examples.setdefault(type(error), text)

    def remove(self, error: BaseException) -> None:
        with self._lock:
            self._counts[kind := type(error)] -= 1
            if not self._counts[kind]:
                del self._counts[kind], self._examples[kind]

    def lines(self) -> list[str]:
        """Return a warning for each of the most frequent types."""
        with self._lock:
            return [
                f"tiflow: {count} {'call' if count == 1 else 'calls'} failed, and nothing has read the error; "
                f"for example {escape(self._examples[kind])}"
                for kind, count in self._counts.most_common(KINDS_MAX)
            ]
