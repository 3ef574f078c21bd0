"""Prints the output of one or several tasks."""

import codecs
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache
from queue import Empty, Queue
from typing import Any

from msgspec.structs import replace

from tiflow.cli.common.options import given
from tiflow.cli.common.output import byte_printer, echo, iso_time, note, print_record
from tiflow.cli.job.records import LogRecord
from tiflow.cli.job.task_list import PAGE, each_task
from tiflow.client.jobs.job import Job, watch
from tiflow.client.jobs.logs import LogChunk
from tiflow.errors import InvalidArgument, NotFound, Unavailable
from tiflow.rpc.executor_calls import is_silent
from tiflow.views.attempts import JobHistory
from tiflow.views.records import JobInfo, TaskInfo

POLL_S = 1.0
STREAMS_MAX = 100  #: attempts that are followed at the same time; a master relays 128 for each caller
LINE_BYTES_MAX = 64 << 10  #: a longer line is split if it has a prefix


class LogPrinter:
    """Prints from the main thread only. `filters` are passed on to `Job.logs`."""

    def __init__(
        self, job: "Job[Any]", *, names_tasks: bool = True, timestamps: bool = False, **filters: Any
    ) -> None:
        self._job, self._timestamps, self._filters = job, timestamps, filters
        self._write = {"stdout": byte_printer(sys.stdout), "stderr": byte_printer(sys.stderr)}
        self._as_records = given().format in ("json", "jsonl", "yaml")
        self._names_tasks = names_tasks
        self._has_printed = self._is_incomplete = False
        self._label: Callable[[int], str] = str

    def print_task(self, task: int, attempt: int, follow: bool) -> None:
        self._names_tasks = False
        for chunk in self._chunks(task, attempt, follow):
            self._print(task, chunk)
        if self._has_printed:
            return
        if self._filters.get("since"):
            note(f"task {task} wrote nothing in that time; leave out --since to see its whole log")
        else:
            note(f"task {task} wrote nothing in this attempt, or its log has expired; --attempt N shows another one")

    def print_tasks(self, tasks: Iterable[TaskInfo], attempt: int, previous: bool) -> int:
        """Print one task after the other. Return the exit code."""
        for one in tasks:
            number = one.attempt - 1 if previous else attempt
            if _newest_attempt(one) and (not previous or one.attempt > 1) and not is_silent(one, number):
                for part in self._parts(one.index, number, follow=False):
                    self._print(one.index, part)
        return self._exit_code()

    def print_attempts(self, info: JobInfo, follow: bool) -> int:
        """Print all attempts of a workflow in the order of their starts. Return the exit code."""
        printed: set[tuple[int, int]] = set()
        self._label = cache(self._label_of_step)
        while True:
            history = self._job.history()
            attempts = [one for one in _attempts(history) if one not in printed]
            if not printed and history.omitted:
                note("the output of some early steps is left out; print it with --step")
            printed.update(attempts)
            for task, attempt in attempts:
                self._names_tasks = task != 0
                for part in self._parts(task, attempt, follow):
                    self._print(task, part)
            if info.ended or not follow:
                return self._exit_code()
            info = next(one for one in watch(self._job) if one.ended or one.revision != info.revision)

    def _label_of_step(self, number: int) -> str:
        page = self._job.info(details=True, steps_from=number, steps_limit=1).steps
        if page is None or not page.steps or page.steps[0].number != number:
            return f"step {number}"
        return f"step {number} {page.steps[0].name}"

    def follow_tasks(self, info: JobInfo, states: Collection[str], *, from_first: bool = False) -> int:
        """Print each attempt when it starts, until the job has ended. Return the exit code.

        `from_first` also prints the attempts that have already been retried.
        """
        if not states and info.total > PAGE:
            raise InvalidArgument(f"--all -f: follows at most {PAGE} tasks, got {info.total}; use --failed or --task")
        parts: Queue[tuple[int, LogChunk | Exception | None]] = Queue(STREAMS_MAX)
        newest: dict[int, int] = {}
        left: list[tuple[int, int]] = []
        streams, revision, poll_at_s = 0, -1, 0.0
        pause_s = POLL_S / 20  # a short job must not wait for a long pause

        def copy(task: int, attempt: int) -> None:
            for part in self._parts(task, attempt, follow=True):
                parts.put((task, part))
            parts.put((task, None))

        while streams or left or not info.ended or revision != info.revision:
            if time.monotonic() >= poll_at_s:
                info = self._job.info()
                if info.revision != revision:
                    prints_earlier = (from_first or revision >= 0) and not states
                    for one in each_task(self._job, info, states):
                        task, last = one.index, _newest_attempt(one)
                        seen = newest.get(task, 0)
                        first = seen + 1 if prints_earlier else max(seen + 1, last)
                        left += [(task, number) for number in range(first, last + 1) if not is_silent(one, number)]
                        newest[task] = max(last, seen)
                revision, poll_at_s = info.revision, time.monotonic() + pause_s
                pause_s = min(POLL_S, 1.5 * pause_s)
                if streams <= STREAMS_MAX < info.running and not states and len(left) > STREAMS_MAX:
                    note(f"{STREAMS_MAX} tasks are followed at a time; the others are printed later")
            while left and streams < STREAMS_MAX:
                streams += 1
                threading.Thread(target=copy, args=left.pop(0), daemon=True).start()
            if streams or not info.ended:
                with suppress(Empty):
                    task, part = parts.get(timeout=max(0.0, poll_at_s - time.monotonic()))
                    if part is None:
                        streams -= 1
                    else:
                        self._print(task, part)
        return int(self._is_incomplete) if from_first else self._exit_code()

    def _parts(self, task: int, attempt: int, follow: bool) -> "Iterator[LogChunk | Exception]":
        try:
            yield from self._chunks(task, attempt, follow)
        except Exception as error:  # noqa: BLE001  `_print` raises it in the main thread
            yield error

    def _chunks(self, task: int, attempt: int, follow: bool) -> Iterator[LogChunk]:
        chunks = self._job.logs(task, attempt=attempt, follow=follow, timestamps=self._timestamps, **self._filters)
        if self._names_tasks or self._timestamps:
            return _cut_at(chunks, _end_of_lines)
        if self._as_records:
            return _cut_at(chunks, _end_of_characters)
        return chunks

    def _print(self, task: int, part: "LogChunk | Exception") -> None:
        if isinstance(part, NotFound | Unavailable):
            self._is_incomplete = True
            prefix = "" if isinstance(part, NotFound) else f"task {task}: "
            echo(f"warning: {prefix}{part}", err=True)
            return
        if isinstance(part, Exception):
            raise part
        self._has_printed, data = True, part.data
        if self._as_records:
            text = data.decode(errors="replace")
            print_record(LogRecord(part.stream, part.attempt, text, task, part.at_ms))
            return
        prefix = f"[{self._label(task)}] " if self._names_tasks else ""
        if self._timestamps and part.at_ms:
            prefix += f"{iso_time(part.at_ms)} "
        elif self._timestamps:
            prefix += "- "
        if prefix:
            data = b"".join(prefix.encode() + line + b"\n" for line in data.removesuffix(b"\n").split(b"\n"))
        self._write["stderr" if part.stream == "stderr" else "stdout"](data)

    def _exit_code(self) -> int:
        if not (self._has_printed or self._is_incomplete):
            note("these tasks have no output")
        return int(self._is_incomplete)


def _attempts(history: JobHistory) -> dict[tuple[int, int], None]:
    """Return the attempts that were placed, in order. The history may lack the first attempts of a workflow."""
    placed = [step for step in history.tasks if step.executor]
    first = next((step.attempt for step in placed if not step.start), 2) if history.omitted else 1
    attempts = [(0, attempt) for attempt in range(1, first)]
    attempts += [(index, step.attempt) for step in placed for index in range(step.start, step.stop)]
    return dict.fromkeys(attempts)


def _newest_attempt(task: TaskInfo) -> int:
    """Return the number of the newest attempt that has started, or 0 if no attempt has started."""
    if task.state in ("waiting", "placed"):
        return max(0, task.attempt - 1)
    return task.attempt or int(task.state in ("succeeded", "failed"))


def _cut_at(chunks: Iterable[LogChunk], find_end: Callable[[bytes], int]) -> Iterator[LogChunk]:
    """Cut each chunk at the position that `find_end` returns. The remainder starts the stream's next chunk."""
    rests: dict[str, LogChunk] = {}
    for chunk in chunks:
        data = (rests.pop(chunk.stream).data if chunk.stream in rests else b"") + chunk.data
        end = find_end(data)
        if end:
            yield replace(chunk, data=data[:end])
        if end < len(data):
            rests[chunk.stream] = replace(chunk, data=data[end:])
    yield from rests.values()


def _end_of_lines(data: bytes) -> int:
    """Return the end of the last whole line, so that the lines of different tasks and streams do not mix."""
    end = data.rfind(b"\n") + 1
    if len(data) - end > LINE_BYTES_MAX:
        return _end_of_characters(data)
    return end


def _end_of_characters(data: bytes) -> int:
    """Return the end of the last whole UTF-8 character, which has at most four bytes."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    decoder.decode(data[-3:])
    unfinished, _ = decoder.getstate()
    return len(data) - len(unfinished)
