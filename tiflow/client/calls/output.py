"""Prints the output of a job's calls in this process, while they run.

A thread per executor reads the output. Each line starts with the name of the function and the number of the call in
the job, which starts at 0.
"""

import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from tiflow.client.display.progress_bar import hidden
from tiflow.errors import TiflowError, escape
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.spec.model import POOL_GROUPS_MAX
from tiflow.spec.packages import BUILDING

EXECUTORS_MAX = 64  #: executors whose output is printed; that of others is only in the logs
PREPARATIONS_MAX = 10  #: lines about what executors prepare
RETRY_S_MIN, RETRY_S_MAX = 0.5, 10.0  #: each attempt to reach a gone executor is work for the masters
LAST_S_MAX = 3.0  #: time limit for reading the remaining output after all calls have ended


class ShownOutput:
    """Prints the output of the groups that were added to it."""

    def __init__(self, executors: ExecutorChannels) -> None:
        self.job_uid = 0  #: set before the first group is added
        self.is_shown = False  #: whether a group was added
        self._executors = executors
        self._lock = threading.Lock()
        self._readers: dict[str, _Reader] = {}  #: by address of the executor
        self._groups: OrderedDict[str, tuple[str, int]] = OrderedDict()  #: function name, number of the first call
        self._count = 0  #: number of calls so far
        self._closed = False
        self._shown: set[str] = set()  #: see `show_preparations`
        self._partial: dict[tuple[str, int, str], bytes] = {}  #: (group, index, stream) → incomplete line

    def add_group(self, group: str, function_name: str, count: int) -> None:
        with self._lock:
            self.is_shown = True
            self._groups[group] = function_name, self._count
            self._count += count
            if len(self._groups) > POOL_GROUPS_MAX:
                self._groups.popitem(last=False)

    def read_from(self, addresses: Iterable[str]) -> None:
        """Start to read the output from executors that run calls of the job."""
        if not self.is_shown:
            return
        for address in addresses:
            if address and address not in self._readers and len(self._readers) < EXECUTORS_MAX and not self._closed:
                self._readers[address] = _Reader(self._executors, address, self.job_uid, self._show)

    def show_preparations(self, lines: Iterable[str]) -> None:
        """Print why calls do not start yet: the build of each executor, and the first of all other reasons."""
        for line in lines:
            key = line.partition(BUILDING)[0] if BUILDING in line else ""
            if key not in self._shown and len(self._shown) < PREPARATIONS_MAX:
                self._shown.add(key)
                with suppress(OSError, ValueError), hidden():
                    print(f"tiflow: {escape(line)}", file=sys.stderr, flush=True)

    def close(self) -> None:
        """Print no more output."""
        with self._lock:
            self._closed = True
        for reader in list(self._readers.values()):
            reader.stop(read_rest=False)

    def finish(self) -> None:
        """Print the remaining output after all calls have ended. This takes a few seconds at most."""
        for reader in self._readers.values():
            reader.stop(read_rest=True)
        for reader in self._readers.values():
            reader.join()
        with self._lock:
            for key, line in self._partial.items():
                self._print(key, line)
            self._partial.clear()

    def _show(self, piece: pb.OutputPiece) -> None:
        key = (piece.group, piece.index, piece.stream)
        with self._lock:
            if self._closed:
                return
            *lines, rest = (self._partial.pop(key, b"") + piece.data).split(b"\n")
            with hidden():
                for line in lines:
                    self._print(key, line)
            if rest:
                self._partial[key] = rest

    def _print(self, key: tuple[str, int, str], line: bytes) -> None:
        group, index, stream = key
        if group not in self._groups:  # its output is only logged
            return
        name, first = self._groups[group]
        text = line.decode("utf-8", "backslashreplace")
        file = sys.stderr if stream == "stderr" else sys.stdout
        with suppress(OSError, ValueError):  # the stream is closed; the output is still in the logs
            if hasattr(file, "isatty") and file.isatty():  # programs replace these streams with other objects
                text = escape(text.removesuffix("\r"), keep="\t")
            print(f"{name}[{first + index}] {text}", file=file, flush=True)


class _Reader:
    """Reads the output of the job's calls on an executor."""

    def __init__(
        self, executors: ExecutorChannels, address: str, job_uid: int, show: Callable[[pb.OutputPiece], None]
    ) -> None:
        self._executors = executors
        self._address = address
        self._request = pb.OutputRequest(job_uid=job_uid, follow=True)
        self._show = show
        self._lock = threading.Lock()
        self._finishing = threading.Event()
        self._call: Any = None
        self._read_rest = False
        self._thread = threading.Thread(target=self._read, name=f"tiflow-output-{address}", daemon=True)
        self._thread.start()

    def stop(self, *, read_rest: bool) -> None:
        """Stop waiting for new output. With `read_rest`, the existing output is still read."""
        with self._lock:
            self._read_rest = read_rest
            self._finishing.set()
            if self._call is not None:
                self._call.cancel()

    def join(self) -> None:
        self._thread.join(LAST_S_MAX)

    def _read(self) -> None:
        pause_s = RETRY_S_MIN
        while not self._finishing.is_set():
            self._show_all(None, self._set_call)
            self._finishing.wait(pause_s)
            pause_s = min(RETRY_S_MAX, 2 * pause_s)
        if self._read_rest:
            self._request.follow = False
            self._show_all(LAST_S_MAX, lambda call: None)

    def _set_call(self, call: Any) -> None:
        with self._lock:
            self._call = call
            if self._finishing.is_set():
                call.cancel()

    def _show_all(self, timeout_s: float | None, on_call: Callable[[Any], None]) -> None:
        # the executor is gone, or `stop` has canceled the call; ValueError: the client was closed
        with suppress(TiflowError, ValueError):
            for piece in self._executors.output(self._address, self._request, timeout_s, on_call):
                self._request.position = piece.position
                self._show(piece)
