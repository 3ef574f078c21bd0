"""What commands and members have in common: each task is one program, whose output is read from two pipes."""

import asyncio
import contextlib
import errno
import itertools
import os
import signal
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from tiflow.exec.agent.actions import Perform, Run
from tiflow.exec.agent.outbox import Used
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data.logs import LastLine
from tiflow.exec.data.results import NO_ROOM_PAUSE_S, is_out_of_room
from tiflow.exec.guardian.protocol import (
    ChildEnded,
    StartCommand,
    StartFailed,
    Unpack,
)
from tiflow.exec.linux import task_user
from tiflow.exec.linux.procs import now
from tiflow.exec.run.driver import Driver, Position, identity_variables
from tiflow.exec.run.pipes import OutputPipes, open_log
from tiflow.exec.worker import streams
from tiflow.spec.model import ERROR_CHARS_MAX, NOT_STARTED, Result


class ProgramProcess:
    """The agent's end of a program: its working directory and the pipes of its output."""

    def __init__(self, context: ExecutorContext, token: str, run: Run) -> None:
        self.token = token
        self.run = run
        self.started = now()
        self.box = context.boxes.take(token, run.assignment.gid)
        self.box.write_token(run)
        self.work_dir = self.box.work_dir
        self._boxes = context.boxes
        self.last_line = LastLine()
        self._masks = [run.assignment.mask() for _ in streams.NAMES]
        self._logs = [open_log(context, run, run.start, stream) for stream in streams.NAMES]
        self._pipes = OutputPipes(self._copy)
        self.child_fds = [*self._pipes.write_ends]  #: for the guardian
        self.has_room = False  #: whether the directory exists; if not, the program fails to start with a message
        with task_user.file_access(self.box.uid), contextlib.suppress(OSError):
            os.mkdir(self.work_dir)
            self.has_room = True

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
        self._logs[-1].write(f"{text}\n".encode(errors="backslashreplace"))

    def close(self, *, may_run: bool = False) -> None:
        self.read_remaining()
        for log in self._logs:
            log.close()
        self._boxes.release(self.box, may_run=may_run)

    def read_remaining(self) -> None:
        """Read the remaining output and close the pipes."""
        self._pipes.close()
        for number, mask in enumerate(self._masks):
            self._log(number, mask.flush())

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
            if streams.NAMES[number] == "stdout":
                self._on_stdout(data)
        return len(data)

    def _on_stdout(self, data: bytes) -> None:
        """Receive a part of stdout in which secrets are not masked."""

    def _log(self, number: int, data: bytes) -> None:
        self._logs[number].write(data)
        if streams.NAMES[number] == "stderr":
            self.last_line.write(data)


@dataclass
class Outcome:
    """How the task of a program has ended. See `Agent.command_ended`."""

    error: str  #: empty if the task has succeeded
    exit_code: int
    used: Used
    final: bool = False  #: whether a retry would not help
    result: Result | None = None
    last_line: str = ""  #: the last line of stderr, which is added to the error


P = TypeVar("P", bound=ProgramProcess)


class ProgramDriver(Driver[P]):
    """A driver whose batches have one task, which ends when its program exits."""

    def __init__(self, context: ExecutorContext, perform: Perform) -> None:
        super().__init__(context, perform)
        self._running: dict[str, P] = {}  #: the programs that have not exited, by token
        self._numbers = itertools.count(1)

    def positions(self) -> dict[int, Position]:
        return {slot: (one.run.number, one.run.start, one.started) for slot, one in self.busy.items()}

    def count_ended(self, slot: int, number: int) -> int:
        process = self.busy.get(slot)
        return int(process is not None and process.run.number == number and process.token not in self._running)

    def owns(self, token: str) -> bool:
        return token in self._running

    def child_ended(self, end: ChildEnded, kill_reason: str) -> None:
        process = self._running.pop(end.token)
        self._context.tasks.spawn(self._finish(process, end, kill_reason))

    def fail_running(self, error: str) -> None:
        for slot, process in self.busy.items():
            self._agent.command_ended(slot, process.run.number, -signal.SIGKILL, error, False, 0, now())

    def forget_all(self) -> None:
        for process in self.busy.values():
            self._mark_shared(process.run)
            process.close(may_run=True)
        self.busy.clear()
        self._running.clear()

    # ---- starting

    def _new_token(self, prefix: str) -> str:
        """Return a token for a new process. `prefix` keeps it apart from the tokens of other drivers."""
        return f"{prefix}{next(self._numbers)}"

    def _environment(self, process: P, own: dict[str, str]) -> dict[str, str]:
        """Return the environment of a program. `own` has the variables that its job sets."""
        run = process.run
        env = run.assignment.base_env(self._context.settings.env)
        env = env | self._variables(run) | process.box.variables | own
        env |= self._gpu_variables(run) | identity_variables(run)
        return env

    def _launch(
        self,
        process: P,
        argv: list[str],
        env: dict[str, str],
        *,
        cwd: str = "",
        grace_ms: int = 0,
        task: tuple[int, int] | None = None,
    ) -> None:
        """Occupy the slot and have the guardian start the program, in `cwd` or else in the job's directory."""
        run, spec = process.run, process.run.assignment.spec
        self._outputs.reset(run.slot)
        self.busy[run.slot] = process
        self._running[process.token] = process
        command = StartCommand(
            process.token,
            process.box.spec,
            argv,
            env,
            cwd=cwd or process.start_dir,
            directory="" if cwd else spec.directory,
            ulimits=spec.ulimits,
            task=task,
            grace_ms=grace_ms,
            timeout_ms=spec.timeout_ms,
            unpack=process.files_to_unpack(),
            container=run.assignment.container,
        )
        self._context.guardian.start_command(command, process.child_fds, run.assignment.secrets)
        for fd in process.child_fds:
            os.close(fd)

    # ---- ending

    @abstractmethod
    async def _finish(self, process: P, end: ChildEnded, kill_reason: str) -> None:
        """Store what an exited program has left, free its slot, and report its task."""

    def _outcome(self, end: ChildEnded, kill_reason: str) -> Outcome:
        """Return the outcome of a program as far as the guardian knows it."""
        if isinstance(end, StartFailed):
            return Outcome(end.error[:ERROR_CHARS_MAX], NOT_STARTED, Used(cpu_us=0, memory_bytes=0), end.final)
        error = kill_reason
        if end.exit_code and not error:
            error = self._describe_exit(end)
        return Outcome(error, end.exit_code, Used(cpu_us=end.cpu_us, memory_bytes=end.memory_bytes))

    async def _store_result(self, process: P, store: Callable[[], Awaitable[Result | None]]) -> Result | None:
        """Store a result. A durable one waits for space until the task is stopped: the program must not rerun."""
        run, has_waited = process.run, False
        while self._is_current(process):
            try:
                return await store()
            except OSError as error:
                may_wait = run.assignment.spec.has_durable_result and self._agent.goes_on(run.slot, run.number)
                if not (may_wait and is_out_of_room(error)):
                    raise
                if not has_waited:
                    self._agent.end_time_limit(run.slot, run.number)
                    process.note(f"tiflow: waiting for room: {error}")
                has_waited = True
            await asyncio.sleep(NO_ROOM_PAUSE_S)
        return None

    def _is_current(self, process: P) -> bool:
        """Return whether a process still has its slot. It loses the slot when everything is killed."""
        return self.busy.get(process.run.slot) is process

    def _close(self, process: P) -> None:
        del self.busy[process.run.slot]
        process.close()

    def _report(self, process: P, outcome: Outcome, ended: float) -> None:
        """Pass an outcome to the agent. `ended` is the time at which the program exited."""
        actions = self._agent.command_ended(
            process.run.slot,
            process.run.number,
            outcome.exit_code,
            outcome.error,
            outcome.final,
            int((ended - process.started) * 1e6),
            now(),
            result=outcome.result,
            last_line=outcome.last_line,
            **outcome.used,
        )
        self._perform(actions)
