"""The I/O of a command in a slot: its output, result and files."""

import asyncio
import codecs
import contextlib
import errno
import fcntl
import os
import struct
import tempfile

from msgspec import msgpack

from tiflow.exec.agent.actions import Run
from tiflow.exec.agent.mask import Mask
from tiflow.exec.boxes.pool import Boxes
from tiflow.exec.data import keeping, layout, logs
from tiflow.exec.data.last_line import LastLine
from tiflow.exec.data.results import Keeper, ResultTooLarge
from tiflow.exec.linux import task_user
from tiflow.spec import placeholders
from tiflow.spec.items import item_text
from tiflow.spec.model import Command, Result

COMMAND_CHARS_MAX = 6 << 20  #: limit of Linux on arguments and environment together
_PIPE_BYTES = 1 << 16
_IN_MEMORY_BYTES = 1 << 20  #: a larger result is buffered in a file
_HEADER = struct.Struct(">BI")
_TEXT, _BYTES = 0xDB, 0xC6  #: msgpack types str 32 and bin 32
NOTHING = msgpack.encode(None)  #: result of a command with output files, so that the leader records its executor


class StdoutResult:
    """The stdout of a command as its result: text, or bytes if it is not UTF-8.

    The data may be large, so it is encoded in place: a msgpack header, which is written last, and the output."""

    def __init__(self, bytes_max: int, directory: str) -> None:
        self._bytes_max = bytes_max
        self._size = 0
        self._file = tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES, dir=directory)  # noqa: SIM115  closed by `close`
        self._file.write(bytes(_HEADER.size))
        #: None: the output is not text
        self._decoder: codecs.IncrementalDecoder | None = codecs.getincrementaldecoder("utf-8")()
        self._error: OSError | None = None

    def write(self, data: bytes) -> None:
        self._size += len(data)
        if self._size <= self._bytes_max and self._error is None:
            try:
                self._file.write(data)
            except OSError as error:
                self._error = error
            self._check_text(data)

    def _check_text(self, data: bytes, *, final: bool = False) -> None:
        try:
            if self._decoder is not None:
                self._decoder.decode(data, final)
        except UnicodeDecodeError:
            self._decoder = None

    def keep(self, keeper: Keeper, task: keeping.Task) -> Result:
        """Store the result. Raises ResultTooLarge, or OSError if the disk is full."""
        if self._size > self._bytes_max:
            raise ResultTooLarge(
                f"stdout must have at most {self._bytes_max} bytes (result-bytes-max), got {self._size}"
            )
        if self._error is not None:
            raise self._error
        self._check_text(b"", final=True)
        self._file.seek(0)
        self._file.write(_HEADER.pack(_BYTES if self._decoder is None else _TEXT, self._size))
        self._file.seek(0)
        with task_user.file_access() if keeper.results_url else contextlib.nullcontext():
            result = keeper.keep(*task, self._file.read())
        keeping.keep_result(keeper.box, task, result)
        return result

    def close(self) -> None:
        self._file.close()


class CommandSlot:
    """A command with its working directory and the pipes of its output."""

    def __init__(self, token: str, run: Run, started: float, boxes: Boxes, log_bytes_max: int) -> None:
        self.token = token
        self.run = run
        self.started = started  #: s, CLOCK_BOOTTIME
        self.box = boxes.take(token, run.assignment.gid)
        self.box.write_token(run)
        self.work_dir = self.box.work_dir
        self._boxes = boxes
        self.stdout_result: StdoutResult | None = None  #: None: stdout is not the result
        self.last_line = LastLine()
        self._masks: dict[int, Mask] = {}  #: by descriptor of the read end
        self._pipes: dict[int, logs.BoundedLog] = {}  #: by descriptor of the read end
        self._logs: list[logs.BoundedLog] = []  #: logs of stdout and stderr
        self.child_fds: list[int] = []  #: write ends of stdout and stderr, for the guardian
        assignment = run.assignment
        self.has_room = False  # then the command fails to start, with an error message
        with task_user.file_access(self.box.uid), contextlib.suppress(OSError):
            os.mkdir(self.work_dir)
            self.has_room = True
        data_dir = layout.data_dir_of(self.box.path)
        log_bytes_max = min(log_bytes_max, assignment.spec.limits.output_bytes or log_bytes_max)
        for stream in logs.STREAMS:
            path = logs.log_path(
                data_dir, assignment.job_uid, assignment.group, run.start, assignment.attempt, stream
            )
            read_end, write_end = os.pipe2(os.O_CLOEXEC)
            os.set_blocking(read_end, False)
            self._pipes[read_end] = logs.BoundedLog(path, log_bytes_max)
            self._logs.append(self._pipes[read_end])
            self._masks[read_end] = assignment.mask()
            self.child_fds.append(write_end)
            asyncio.get_running_loop().add_reader(read_end, self._copy, read_end)

    @property
    def start_dir(self) -> str:
        """The part of its own directory in which the command starts."""
        start = self.run.assignment.start_in_copy
        return f"{self.work_dir}/{start}" if start else self.work_dir

    def packs(self) -> tuple[list[str], int, str, int, bool] | None:
        """Return the arguments of `unpacking.unpack_for_command`; None: the command gets no files."""
        task, index = self.run.assignment, self.run.start
        if not task.packs:
            return None
        paths = [one.path for one in task.packs if not one.stop or one.start <= index < one.stop]
        return paths, index, self.work_dir, task.reserve_bytes, bool(task.spec.outputs)

    def close_child_fds(self) -> None:
        """Close the descriptors that the guardian has received."""
        for fd in self.child_fds:
            os.close(fd)

    def note(self, text: str) -> None:
        """Add a line to the stderr log."""
        self._logs[-1].write(f"{text}\n".encode(errors="backslashreplace"))

    async def keep(self, keeper: Keeper) -> Result | None:
        """Store the result of a command that has succeeded, and return it; None: it has none. Raises ResultTooLarge,
        OSError."""
        run, assignment = self.run, self.run.assignment
        if self.stdout_result is not None:
            return await asyncio.to_thread(self.stdout_result.keep, keeper, keeping.task_of(run, run.start))
        return NOTHING if assignment.spec.outputs else None

    def close(self, *, may_run: bool = False) -> None:
        self.read_remaining()
        for log in self._logs:
            log.close()
        if self.stdout_result is not None:
            self.stdout_result.close()
        self._boxes.release(self.box, may_run=may_run)

    def read_remaining(self) -> None:
        """Read the remaining output and close the pipes. At most the capacity of a pipe is read, because a daemon
        that the command has started may still write."""
        for fd in self._pipes:
            left = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)
            while left > 0 and (size := self._copy(fd)):
                left -= size
            self._log(fd, self._masks[fd].flush())
            asyncio.get_running_loop().remove_reader(fd)
            os.close(fd)
        self._pipes.clear()

    def has_left_files(self) -> bool:
        """Return whether the working directory has files; otherwise remove it."""
        try:
            os.rmdir(self.work_dir)
        except OSError as error:
            return error.errno == errno.ENOTEMPTY
        return False

    def _copy(self, fd: int) -> int:
        """Copy available output to the log. Return the number of bytes."""
        try:
            data = os.read(fd, _PIPE_BYTES)
        except BlockingIOError:
            return 0
        if not data:
            asyncio.get_running_loop().remove_reader(fd)
            return 0
        self._log(fd, self._masks[fd].feed(data))
        if self.stdout_result is not None and self._pipes[fd] is self._logs[0]:
            self.stdout_result.write(data)
        return len(data)

    def _log(self, fd: int, data: bytes) -> None:
        self._pipes[fd].write(data)
        if self._pipes[fd] is self._logs[1]:
            self.last_line.write(data)


class CannotStart(Exception):
    """The task does not describe a valid command; a retry would not help."""


def expand_command(run: Run) -> tuple[list[str], dict[str, str], str]:
    """Return argv, env and cwd of a command, with `{index}` and `{item}` replaced. Raises CannotStart."""
    work = run.assignment.spec.work
    assert isinstance(work, Command)
    try:
        text = item_text(run.items[0]) if run.items else str(run.start)
    except ValueError as error:
        raise CannotStart(f"its item {error}") from None

    chars = len(text) * sum(placeholders.count_items(part) for part in (*work.argv, *work.env.values(), work.cwd))
    if chars > COMMAND_CHARS_MAX:
        raise CannotStart(f"the command must have at most {COMMAND_CHARS_MAX} characters, got {chars} from its item")

    if not placeholders.is_safe(work.argv, text):
        raise CannotStart(
            f"its item {text!r:.80} would be split or run as code, because {{item}} is part of a script in argv; "
            f"{placeholders.REMEDY}"
        )

    def fill(template: str) -> str:
        return placeholders.fill(template, text, run.start)

    return [fill(arg) for arg in work.argv], {k: fill(v) for k, v in work.env.items()}, fill(work.cwd)
