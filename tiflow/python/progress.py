"""The file through which calls report their progress to their executor.

Each process of a task has its own file, with one record for each running call that has reported. A report overwrites
its record, and the executor reads the file a few times per second. So a report never waits for anything, frequent
reports cost the cluster nothing, and the last report is seen even if the call then hangs.
"""

import os
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple, TypeAlias
from zlib import crc32

from tiflow.base.systems import after_fork

FILE_VARIABLE = "TIFLOW_PROGRESS_FILE"
AMOUNT_MAX = 1e18
WITHDRAWN = -1.0  #: as the value of `done`: the task has withdrawn its report
MESSAGE_BYTES_MAX = 200
RECORDS_MAX = 4_096  #: if more calls in one process report at the same time, the extra reports are not shown

_FIELDS = struct.Struct(f"<QIQddH{MESSAGE_BYTES_MAX}s")
_CHECKSUM_BYTES = 4  #: after the fields, because the executor may read a record while it is being written
_RECORD_BYTES = _FIELDS.size + _CHECKSUM_BYTES
_NO_TOTAL = -1.0
_FUTURE_NS = 1 << 63
FILE_BYTES_MAX = RECORDS_MAX * _RECORD_BYTES

Written: TypeAlias = tuple[tuple[int, int], float, float | None, str]  #: the first arguments of `Writer.write`


class ProgressReport(NamedTuple):
    fence: int
    task_index: int
    at_ns: int  #: monotonic time; it is in the future while the call waits for the masters
    done: float
    total: float | None
    message: bytes  #: UTF-8, which may have been cut within a character


def check(done: object, total: object, message: object) -> tuple[float, float | None]:
    """Return `done` and `total` as floats. Raises TypeError and ValueError."""
    if not isinstance(message, str):
        raise TypeError(f"message = {message!r:.80}: must be a string")
    if total is None:
        return _amount("done", done), None
    return _amount("done", done), _amount("total", total)


def _amount(name: str, value: Any) -> float:
    if not hasattr(value, "__float__"):  # NumPy numbers are not instances of int
        raise TypeError(f"{name} = {value!r:.80}: must be a number; pass text as message=")
    if not 0 <= value <= AMOUNT_MAX:
        raise ValueError(f"{name} = {value!r:.80}: must be from 0 to {AMOUNT_MAX:g}")
    return float(value)


class Writer:
    """Writes the records of this process. Thread-safe."""

    def __init__(self) -> None:
        #: the fence of all reports while a parked workflow runs, which may still use an older `AttemptRecord`
        self.resumed_as = 0
        self._fd = -1
        self._numbers: dict[tuple[int, int], int] = {}  #: the number of each call's record, by fence and index
        self._free: list[int] = []
        self._written: dict[tuple[int, int], Written] = {}  #: the newest report of each call
        self.newest: Written | None = None
        self._lock = threading.RLock()  # a signal handler may report
        after_fork(self._after_fork)

    def _after_fork(self) -> None:
        self._fd = -1  # the child may close it, and reuse its number
        self._lock = threading.RLock()

    def write(
        self,
        call: tuple[int, int],
        done: float,
        total: float | None,
        message: str,
        at_end: ExitStack | None,
        at_ns: int = 0,
    ) -> None:
        """Overwrite a call's record, which `at_end` or `free` frees later. A full disk only loses the report."""
        if self.resumed_as:
            call = self.resumed_as, call[1]
        self.newest = self._written[call] = call, done, total, message
        number = self._numbers.get(call)
        if number is None:
            number = self._take_record(call, at_end)
        if total is None:
            total = _NO_TOTAL
        text = message[:MESSAGE_BYTES_MAX].encode(errors="replace")[:MESSAGE_BYTES_MAX]
        fields = _FIELDS.pack(*call, at_ns or time.monotonic_ns(), done, total, len(text), text)
        try:
            if self._fd < 0:
                self._fd = os.open(os.environ[FILE_VARIABLE], os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._fd, fields + _checksum(fields), number * _RECORD_BYTES)
        except (OSError, KeyError):
            pass

    def repeat(self, call: tuple[int, int], at_end: ExitStack | None, *, lasts: bool = False) -> None:
        """Show that a call is alive, without changing its progress. With `lasts`, that holds until its next write."""
        self.write(*self._written.get(call, (call, WITHDRAWN, None, "")), at_end, _FUTURE_NS if lasts else 0)

    def restore(self, before: Written | None, call: tuple[int, int], at_end: ExitStack) -> None:
        """Undo the reports since `newest` was `before`. A step shares the record of its workflow."""
        if before is None or before[0] != call:
            before = call, WITHDRAWN, None, ""
        self.write(*before, at_end)

    def _take_record(self, call: tuple[int, int], at_end: ExitStack | None) -> int:
        with self._lock:
            if call not in self._numbers:
                self._numbers[call] = self._free.pop() if self._free else len(self._numbers)
                if at_end is not None:
                    at_end.callback(self.free, call)
            return self._numbers[call]

    def free(self, call: tuple[int, int]) -> None:
        """Let other calls use the record of a call that has ended, if it has one."""
        with self._lock:
            self._written.pop(call, None)
            if call in self._numbers:
                self._free.append(self._numbers.pop(call))


writer = Writer()


def parse(data: bytes) -> Iterator[ProgressReport]:
    """Yield the complete records of a file. A task can write anything there, so the values are not checked."""
    for start in range(0, len(data) - _RECORD_BYTES + 1, _RECORD_BYTES):
        fields = data[start : start + _FIELDS.size]
        if _checksum(fields) != data[start + _FIELDS.size : start + _RECORD_BYTES]:
            continue
        fence, index, at_ns, done, total, size, text = _FIELDS.unpack(fields)
        if total == _NO_TOTAL:
            total = None
        yield ProgressReport(fence, index, at_ns, done, total, text[:size])


def _checksum(fields: bytes) -> bytes:
    return crc32(fields).to_bytes(_CHECKSUM_BYTES)
