"""Passes the output of attempts to all its readers, and decides what happens to a log when its attempt ends.

Output goes to the files of `logs`, to the client of a submitted call, and, with `print-task-logs`, to the executor's
stdout, where `tiflow dev` reads it too. Its end stays in memory for the report of a failure.

A program may submit calls to one job for weeks, and has usually printed their output already. So the logs of
submitted calls that have succeeded are not copied to the shared store, and have a limit of their own, or they would
push out the logs of failures and of other jobs. The logs that were written before a restart are left to
`logs.prune`.
"""

import asyncio
import re
from collections import OrderedDict, deque
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import partial
from typing import Any

from msgspec import json

from tiflow.daemon.log.queued import QueuedStream
from tiflow.daemon.log.sinks import write_blocking
from tiflow.exec.agent.actions import Assignment, EndedAttempt
from tiflow.exec.data.logs import BoundedLog, log_path
from tiflow.exec.data.recent_output import RecentOutput
from tiflow.exec.data.shared_store_logs import StoredLogs
from tiflow.exec.dev.feed import Feed, dropped_notice
from tiflow.spec import names
from tiflow.spec.data.logs import END_BYTES_MAX, LogEnd, StreamEnd

KEPT_MAX = 10_000  #: logs of submitted calls that have succeeded; each takes at least one block and one inode
KEPT_BYTES_MAX = 256 << 20
UNENDED_MAX = 20_000  #: an attempt whose end is never recorded must not stay in memory
LINE_CHARS_MAX = 200  #: of the line that is added to an error
PRINTED_LINE_BYTES_MAX = 16 << 10  #: an incomplete line is printed once it has this length
PRINT_QUEUE_BYTES_MAX = 32 << 20  #: beyond this, lines are dropped, so that a slow reader never blocks the executor

_COLORS = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


class TaskLogs:
    """The output of all attempts on this executor. `bytes_max` limits each stream of an attempt."""

    def __init__(
        self,
        data_dir: str,
        bytes_max: int,
        kept_bytes_max: int = KEPT_BYTES_MAX,
        store_url: str = "",
        *,
        prints: bool = False,
        is_dev: bool = False,
    ) -> None:
        #: by job uid, index and attempt, the attempts that have written output and have not ended
        self.unended: OrderedDict[tuple[int, int, int], AttemptOutput] = OrderedDict()
        self.data_dir = data_dir
        self.bytes_max = bytes_max
        self.recent = RecentOutput()
        self.stored = StoredLogs(store_url)
        self.printed: QueuedStream | None = None
        self.feed: Feed | None = None
        if is_dev:
            self.printed = QueuedStream(partial(write_blocking, 1), dropped_notice, PRINT_QUEUE_BYTES_MAX)
            self.feed = Feed(self.printed.write)
        elif prints:
            notice = '{{"dropped_lines":{}}}'.format
            self.printed = QueuedStream(partial(write_blocking, 1), notice, PRINT_QUEUE_BYTES_MAX)
        self._kept_bytes_max = kept_bytes_max
        self._kept: deque[tuple[BoundedLog, int]] = deque()  #: oldest first, with their sizes
        self._kept_bytes = 0

    def end_of(self, task: Assignment, index: int) -> list[LogEnd]:
        """Return the end of the log of an attempt that has not ended, or no end if the task has printed nothing."""
        output = self.unended.get((task.job_uid, index, task.attempt))
        if output is None or not output.has_printed:
            return []
        return [LogEnd(index, tuple(stream.end() for stream in output.streams.values()))]

    def end(self, attempts: Iterable[EndedAttempt]) -> None:
        """Finish the logs of attempts that have ended."""
        for ended in attempts:
            task, traceback = ended.assignment, ""
            for index in range(ended.start, ended.start + ended.tasks):
                output = self.unended.pop((task.job_uid, index, task.attempt), None)
                if output is not None:
                    self._finish(output, is_routine=task.spec.is_attached and ended.kind == "succeeded")
                    traceback = output.traceback
            if self.feed is not None:
                self.feed.ended(ended, traceback)
        while len(self._kept) > KEPT_MAX or self._kept_bytes > self._kept_bytes_max:
            log, size_bytes = self._kept.popleft()
            self._kept_bytes -= size_bytes
            log.remove()

    async def flush(self, print_s_max: float) -> None:
        """Wait until the finished logs are in the shared store, and at most `print_s_max` until they are printed."""
        if self.printed is not None:
            await asyncio.to_thread(self.printed.drain, print_s_max)
        await self.stored.pending.join()

    def _finish(self, output: "AttemptOutput", *, is_routine: bool) -> None:
        files = [stream.file for stream in output.streams.values()]
        for stream in output.streams.values():
            if stream.unprinted:
                output.print_lines(stream, b"\n")
        if not is_routine:
            self.stored.add(output.key, [path for file in files for path in file.paths])
            return
        for file in files:
            self._kept.append((file, file.size_bytes))
            self._kept_bytes += file.size_bytes


class _Stream:
    def __init__(self, name: Any, file: BoundedLog) -> None:
        self.name = name
        self.file = file
        self.tail = b""
        self.written_bytes = 0
        self.unprinted = b""  #: the beginning of a line

    def end(self) -> StreamEnd:
        data = self.tail
        if len(data) < self.written_bytes:  # begin with a whole line, unless that would lose much
            data = data[data.find(b"\n", 0, END_BYTES_MAX // 4) + 1 :]
        return StreamEnd(self.name, data, self.written_bytes - len(data))


class AttemptOutput:
    """The stdout and the stderr of one attempt. The caller masks secrets."""

    def __init__(self, logs: TaskLogs, task: Assignment, index: int) -> None:
        self.key = task.job_uid, index, task.attempt
        self.streams: dict[str, _Stream] = {}  #: each is added by its first write
        self.has_printed = False  #: whether there is more than the traceback, which the masters keep anyway
        self.traceback = ""  #: kept only for the feed, which shows it together with the failure
        self._logs = logs
        self._task = task
        self._index = index

    def write(self, name: str, data: bytes, *, is_shown: bool = True, is_traceback: bool = False) -> None:
        """Add output to stdout or stderr. The client of a submitted call prints the output if `is_shown` is set, but
        never a traceback, because the client may handle the exception."""
        if not data:
            return
        stream = self.streams.get(name) or self._open(name)
        stream.file.write(data)
        stream.tail = (stream.tail + data[-END_BYTES_MAX:])[-END_BYTES_MAX:]
        stream.written_bytes += len(data)
        if is_traceback and self._logs.feed is not None:
            self.traceback = data.decode(errors="replace")
        elif self._logs.printed is not None:
            self.print_lines(stream, data)
        if is_traceback:
            return
        self.has_printed = True
        reader = self._task.spec.work.reader
        if is_shown and reader:
            self._logs.recent.add(reader, self._task.job_uid, self._index, name, data)

    def _open(self, name: str) -> _Stream:
        logs = self._logs
        if not self.streams:
            logs.unended[self.key] = self
            if len(logs.unended) > UNENDED_MAX:
                logs.unended.popitem(last=False)
        bytes_max = min(self._task.spec.ulimits.output_bytes or logs.bytes_max, logs.bytes_max)
        self.streams[name] = _Stream(name, BoundedLog(log_path(logs.data_dir, *self.key, name), bytes_max))
        return self.streams[name]

    def print_lines(self, stream: _Stream, data: bytes) -> None:
        """Print each complete line as JSON on the executor's stdout."""
        assert self._logs.printed is not None
        *lines, stream.unprinted = (stream.unprinted + data).split(b"\n")
        if len(stream.unprinted) >= PRINTED_LINE_BYTES_MAX:
            lines.append(stream.unprinted)
            stream.unprinted = b""
        if self._logs.feed is not None:
            self._logs.feed.printed(self._task, self._index, lines)
            return
        fields = {
            "time": datetime.now(UTC),
            "project": self._task.project,
            "job_id": names.bare(self._task.job_id),
            "task": self._index,
            "attempt": self._task.attempt,
            "stream": stream.name,
        }
        records = [fields | {"message": line.decode(errors="replace")} for line in lines]
        self._logs.printed.write(json.Encoder().encode_lines(records).decode())

    def last_line(self) -> str:
        """Return the last line of stderr, which usually says why the task has failed."""
        if "stderr" not in self.streams:
            return ""
        return last_line(self.streams["stderr"].tail)

    def close(self) -> None:
        """Close the files. A later write opens them again."""
        for stream in self.streams.values():
            stream.file.close()


def last_line(data: bytes) -> str:
    """Return the last line that is not empty, shortened, without colors and control characters."""
    lines = _COLORS.sub("", data.decode(errors="replace")).strip().splitlines() or [""]
    line = "".join(char if char.isprintable() else " " for char in lines[-1]).strip()
    if len(line) > LINE_CHARS_MAX:
        return f"{line[: LINE_CHARS_MAX - 1]}…"
    return line
