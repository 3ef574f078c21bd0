"""The driver of commands. The exit code is the outcome of a task, and stdout may be its result."""

import asyncio
import codecs
import contextlib
import errno
import itertools
import os
import signal
import struct
import tempfile
from collections.abc import Awaitable, Callable

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base.files import memory_file
from tiflow.base.shared_store import Unreachable
from tiflow.exec.agent.actions import Action, Perform, Run
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout, persist
from tiflow.exec.data.results import OUTAGE_S_MAX, WRITE_PAUSE_S, ResultTooLarge, ResultWriter, is_out_of_room
from tiflow.exec.data.task_logs import AttemptOutput
from tiflow.exec.ends import TaskEnd
from tiflow.exec.linux import task_user
from tiflow.exec.linux.procs import now
from tiflow.exec.run.driver import Driver, Position, batch_variables, identity_variables
from tiflow.exec.run.input_jobs import text_of_item
from tiflow.exec.run.pipes import OutputPipes
from tiflow.exec.sandboxes.pool import clear
from tiflow.exec.supervisor.protocol import (
    ChildEnded,
    Exited,
    StartCommand,
    StartFailed,
    Unpack,
)
from tiflow.exec.worker.surroundings import streams, task_paths
from tiflow.spec import placeholders
from tiflow.spec.causes import Cause
from tiflow.spec.failures import cut, stop_reason_for_task
from tiflow.spec.model import ERROR_CHARS_MAX, Command, Result

STOP_FILE_VARIABLE = "TIFLOW_STOP_FILE"  #: names the file that appears, with the reason, when a command is stopped
_IN_MEMORY_BYTES = 1 << 20  #: a larger result is buffered in a file
_HEADER = struct.Struct(">BI")
_TEXT, _BYTES = 0xDB, 0xC6  #: msgpack types str 32 and bin 32
NOTHING = msgpack.encode(None)  #: result of a submitted command, and of one whose output files need its executor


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

    def store(
        self,
        result_writer: ResultWriter,
        task: persist.AttemptKey,
        tally: persist.Tally,
        uid: int,
        *,
        is_durable: bool,
    ) -> Result:
        """Store the result of a task that ran with `uid`. Raises ResultTooLarge, or OSError if the disk is full."""
        if self._size > self._bytes_max:
            raise ResultTooLarge(
                f"stdout must be at most {self._bytes_max} bytes (result-size-max), got {self._size}"
            )
        if self._error is not None:  # drop the errno, because waiting for space would not bring the output back
            raise OSError(f"the executor cannot keep the stdout of this task: {self._error.strerror}")
        self._check_text(b"", final=True)
        self._file.seek(0)
        kind = _BYTES if self._decoder is None else _TEXT
        self._file.write(_HEADER.pack(kind, self._size))
        self._file.seek(0)
        access = task_user.file_access(uid) if result_writer.results_url else contextlib.nullcontext()
        with access:
            result = result_writer.write(*task, self._file.read(), is_durable=is_durable)
        persist.store_result(result_writer.sandbox, task, result, tally)
        return result

    def close(self) -> None:
        self._file.close()


class CommandProcess:
    """The agent's end of a command: its working directory, the pipes of its output, and its stdout as a result."""

    def __init__(self, context: ExecutorContext, token: str, run: Run, *, has_result: bool = False) -> None:
        self.token = token
        self.run = run
        self.started = now()
        self.sandbox = context.sandboxes.take(token, run.assignment.user)
        self.sandbox.write_token(run)
        self.work_dir = self.sandbox.work_dir
        self._sandboxes = context.sandboxes
        self._index = context.index
        self.last_line = ""  #: of its stderr, without notes; set by `read_remaining`
        self._masks = [run.assignment.mask() for _ in streams.NAMES]
        self._output = AttemptOutput(context.task_logs, run.assignment, run.start)
        self._pipes = OutputPipes(self._copy)
        self.child_fds = [*self._pipes.write_ends]  #: for the supervisor
        self.has_room = False  #: whether the directory exists; if not, the program fails to start with a message
        with task_user.file_access(self.sandbox.uid), contextlib.suppress(OSError):
            os.mkdir(self.work_dir)
            self.has_room = True
        self._stdout_result: StdoutResult | None = None
        if has_result:
            self._stdout_result = StdoutResult(
                context.settings.result_bytes_max, layout.sandboxes_dir(context.data_dir)
            )

    @property
    def start_dir(self) -> str:
        """The directory in which the command starts, inside its working directory."""
        start = self.run.assignment.start_in_copy
        return f"{self.work_dir}/{start}" if start else self.work_dir

    def files_to_unpack(self) -> Unpack | None:
        """Return the files that the program gets in its directory, if there are any."""
        task, index = self.run.assignment, self.run.start
        if not task.packs:
            return None
        paths = [one.path for one in task.packs if not one.stop or one.start <= index < one.stop]
        return Unpack(paths, index, self.work_dir, task.reserve_bytes, bool(task.spec.outputs))

    def note(self, text: str) -> None:
        """Add a line to the stderr log."""
        self._output.write("stderr", f"{text}\n".encode(errors="backslashreplace"), is_shown=False)

    async def store(self, result_writer: ResultWriter) -> Result | None:
        """Store and return the result of a command that has succeeded, if it has one. Raises ResultTooLarge,
        OSError."""
        run = self.run
        if self._stdout_result is not None:
            task, is_durable = persist.task_of(run, run.start), run.assignment.spec.has_durable_result
            store, tally = self._stdout_result.store, self._index.tally(run.assignment)
            return await asyncio.to_thread(store, result_writer, task, tally, self.sandbox.uid, is_durable=is_durable)
        spec = run.assignment.spec
        return NOTHING if spec.outputs or spec.is_attached else None

    def close(self, *, may_run: bool = False) -> None:
        self.read_remaining()
        self._output.close()
        self._sandboxes.release(self.sandbox, may_run=may_run)
        if self._stdout_result is not None:
            self._stdout_result.close()

    def read_remaining(self) -> None:
        """Read the remaining output and close the pipes."""
        if self._pipes.is_closed:
            return
        self._pipes.close()
        for number, mask in enumerate(self._masks):
            self._log(number, mask.flush())
        self.last_line = self._output.last_line()

    def has_left_files(self) -> bool:
        """Return whether the working directory has files; otherwise remove it."""
        try:
            os.rmdir(self.work_dir)
        except OSError as error:
            return error.errno == errno.ENOTEMPTY
        return False

    def _copy(self, number: int) -> int:
        """Copy available output to the log. Return the number of bytes."""
        data = self._pipes.read(number)
        if data:
            self._log(number, self._masks[number].feed(data))
            if streams.NAMES[number] == "stdout" and self._stdout_result is not None:
                self._stdout_result.write(data)  # secrets are not masked in a result
        return len(data)

    def _log(self, number: int, data: bytes) -> None:
        stream = streams.NAMES[number]
        is_result = stream == "stdout" and self._stdout_result is not None  # the caller receives it anyway
        self._output.write(stream, data, is_shown=not is_result)


class CommandDriver(Driver[CommandProcess]):
    """Runs commands. Each batch has one task, which ends when its program exits."""

    def __init__(self, context: ExecutorContext, perform: Perform) -> None:
        super().__init__(context, perform)
        self._running: dict[str, CommandProcess] = {}  #: the programs that have not exited, by token
        self._numbers = itertools.count(1)

    def position(self, slot: int) -> Position:
        process = self.busy[slot]
        return process.run.number, process.run.start, process.started

    def count_ended(self, slot: int, number: int) -> int:
        process = self.busy.get(slot)
        return int(process is not None and process.run.number == number and process.token not in self._running)

    def owns(self, token: str) -> bool:
        return token in self._running

    def child_ended(self, end: ChildEnded, kill_reason: str) -> None:
        process = self._running.pop(end.token)
        self._context.tasks.spawn(self._finish(process, end, kill_reason))

    def fail_running(self, error: str) -> None:
        end = TaskEnd(Cause.CRASHED, error=error, exit_code=-signal.SIGKILL)
        for slot, process in self.busy.items():
            self._agent.command_ended(slot, process.run.number, end, now())

    def forget_all(self) -> None:
        for process in self.busy.values():
            self._mark_shared(process.run)
            process.close(may_run=True)
        self.busy.clear()
        self._running.clear()

    # ---- starting

    def start(self, run: Run) -> list[Action]:
        assignment, spec = run.assignment, run.assignment.spec
        assert isinstance(spec.work, Command)
        variables = assignment.base_env(self._context.settings.env) | batch_variables(self._context, run)
        try:
            work, own_env = expand_command(run, variables)
        except InvalidCommand as error:
            end = TaskEnd(Cause.RAISED, error=str(error), final=True, exit_code=127)
            return self._agent.command_ended(run.slot, run.number, end, now())
        command = CommandProcess(self._context, f"c{next(self._numbers)}", run, has_result=bool(spec.work.result))
        if work.stdin:
            command.child_fds.append(_file_with(work.stdin))
        argv, cwd = list(work.argv), work.cwd
        env = variables | command.sandbox.variables
        if own_env:
            env |= own_env | self._gpu_variables(run) | identity_variables(run)
        env |= task_paths.completed(spec, command.work_dir, env, assignment.variables)
        env[STOP_FILE_VARIABLE] = layout.stop_path(command.sandbox.path)
        if cwd:
            cwd = os.path.join(spec.directory or command.start_dir, cwd)  # an item may be a relative path
            if assignment.start_in_copy is not None and argv[0].startswith("./"):
                argv[0] = f"{command.start_dir}/{argv[0]}"
        task = None
        if not (work.result or spec.outputs or work.attached):  # the exit code is the whole outcome
            task = (assignment.fence, run.start)
        self._launch(command, argv, env, cwd=cwd, task=task)
        return []

    def _launch(
        self,
        process: CommandProcess,
        argv: list[str],
        env: dict[str, str],
        *,
        cwd: str,
        task: tuple[int, int] | None,
    ) -> None:
        """Occupy the slot and have the supervisor start the program, in `cwd` or else in the job's directory."""
        run, spec = process.run, process.run.assignment.spec
        self._outputs.reset(run.slot)
        self.busy[run.slot] = process
        self._running[process.token] = process
        # The workers of all projects inherit the memory of the supervisor, so it must not see any variable. Besides
        # `env`, they hold the job's id, its headers, and the error that has caused a follow-up.
        private = env | run.assignment.secrets
        command = StartCommand(
            process.token,
            process.sandbox.spec,
            argv,
            env={},
            cwd=cwd or process.start_dir,
            directory="" if cwd else spec.directory,
            ulimits=spec.ulimits,
            task=task,
            grace_ms=spec.grace_ms,
            timeout_ms=spec.timeout_ms,
            unpack=process.files_to_unpack(),
            container=run.assignment.container,
            has_stdin=len(process.child_fds) > len(streams.NAMES),
        )
        self._context.supervisor.start_command(command, process.child_fds, private)
        for fd in process.child_fds:
            os.close(fd)

    # ---- ending

    def terminate(self, slot: int, reason: str) -> None:
        if slot in self.busy:
            self.busy[slot].sandbox.write_stop_reason(stop_reason_for_task(reason))
        super().terminate(slot, reason)

    async def _finish(self, command: CommandProcess, end: ChildEnded, kill_reason: str) -> None:
        run_us = int((now() - command.started) * 1e6)
        outcome = self._outcome(end, kill_reason, run_us)
        if not command.has_room:
            outcome = replace(outcome, final=False)  # another executor may have space
        command.read_remaining()  # before any note, so that the error gets the command's own last line
        if kill_reason:
            await asyncio.to_thread(clear, command.work_dir)  # its files are not kept
        if kill_reason or isinstance(end, StartFailed):
            command.note(f"tiflow: {outcome.error}")
        if isinstance(end, Exited) and end.is_cut:
            command.note(
                "tiflow: background processes of this command were killed, and their output may be incomplete;"
                " wait for them, end them, or change `grace`"
            )
        outcome = await self._store_outputs(command, outcome)
        if not self._is_current(command):
            return
        self._close(command)
        self._context.supervisor.release_child(command.token)
        if outcome.error:
            self._log_failure(command.run, outcome.error)
        self._report(command, outcome)

    async def _store_outputs(self, command: CommandProcess, end: TaskEnd) -> TaskEnd:
        """Store the output files and the result. Return the end with that result, or a failure if storing fails."""
        run = command.run
        try:
            if run.assignment.spec.outputs or command.has_left_files():
                await self._outputs.collect(run, run.start, command.sandbox, command.note)
            if end.cause is Cause.SUCCEEDED and self._is_current(command):
                writer = self._context.settings.result_writer(command.sandbox.path).for_task(run.assignment.spec)
                result = await self._store_result(command, lambda: command.store(writer))
                if result is not None:
                    end = replace(end, results=[result])
        except Exception as problem:  # noqa: BLE001  see `_describe_problem`
            error = self._describe_problem(run, problem)
            command.note(f"tiflow: {error}")
            if end.cause is Cause.SUCCEEDED and isinstance(problem, OSError):
                end = end.overruled(Cause.EXECUTOR_FAULT, error)
            elif end.cause is Cause.SUCCEEDED:
                end = replace(end, cause=Cause.CRASHED, error=error, final=isinstance(problem, ResultTooLarge))
        return end

    def _outcome(self, end: ChildEnded, kill_reason: str, run_us: int) -> TaskEnd:
        """Return the outcome of a program as far as the supervisor knows it."""
        if isinstance(end, StartFailed):
            return TaskEnd(Cause.NOT_STARTED, run_us, error=end.error[:ERROR_CHARS_MAX], final=end.final)
        error = kill_reason
        if end.exit_code and not error:
            error = self._describe_exit(end)
        return end.to_task_end(run_us, error)

    async def _store_result(
        self, process: CommandProcess, store: Callable[[], Awaitable[Result | None]]
    ) -> Result | None:
        """Store a result. The program must not run again, so the result waits for an object store, and a durable
        result also waits for space. Stopping the task ends the wait."""
        run, has_waited, deadline_s = process.run, False, now() + OUTAGE_S_MAX
        while self._is_current(process):
            try:
                return await store()
            except OSError as error:
                is_outage = isinstance(error, Unreachable) and now() < deadline_s
                lacks_room = run.assignment.spec.has_durable_result and is_out_of_room(error)
                if not ((is_outage or lacks_room) and self._agent.slots.goes_on(run.slot, run.number)):
                    raise
                if not has_waited:
                    self._agent.end_time_limit(run.slot, run.number)
                    process.note(f"tiflow: waiting for {'the shared store' if is_outage else 'room'}: {error}")
                has_waited = True
            self._agent.restart_time_limits(run.slot, now() + WRITE_PAUSE_S)  # for the task of a map
            await asyncio.sleep(WRITE_PAUSE_S)
        return None

    def _is_current(self, process: CommandProcess) -> bool:
        """Return whether a process still has its slot. It loses the slot when everything is killed."""
        return self.busy.get(process.run.slot) is process

    def _close(self, process: CommandProcess) -> None:
        del self.busy[process.run.slot]
        process.close()

    def _report(self, command: CommandProcess, end: TaskEnd) -> None:
        """Pass an end to the agent. A failure gets the last line of stderr, and a hint if the sandbox is to blame."""
        last_line = ""
        if command.last_line and (end.exit_code or end.cause is Cause.NOT_STARTED):
            last_line = command.sandbox.explain(command.last_line)
        elif end.error:
            end = replace(end, error=cut(command.sandbox.explain(end.error)))
        self._perform(self._agent.command_ended(command.run.slot, command.run.number, end, now(), last_line))


class InvalidCommand(Exception):
    """The task does not describe a valid command; a retry would not help."""


def expand_command(run: Run, variables: dict[str, str]) -> tuple[Command, dict[str, str]]:
    """Return a command and its env, with the placeholders replaced. The values of env may refer to `variables`.
    Raises InvalidCommand."""
    spec = run.assignment.spec
    assert isinstance(spec.work, Command)
    try:
        values = placeholders.Values.of(spec, text_of_item(run, run.start), run.start)
        placeholders.fill_outputs(
            spec, run.start, lambda: values.item
        )  # afterwards, the command's files would be lost
        trusts = not run.assignment.guards_items
        return placeholders.fill_command(
            spec.work, spec.env, variables, values, spec.scheduled, trusts_whitespace=trusts
        )
    except ValueError as error:
        raise InvalidCommand(str(error)) from None


def _file_with(text: str) -> int:
    """Return the descriptor of a file in memory, from which a program can read this text."""
    fd = memory_file("tiflow-stdin")
    with open(fd, "wb", closefd=False) as file:
        file.write(text.encode())
    os.lseek(fd, 0, os.SEEK_SET)
    return fd
