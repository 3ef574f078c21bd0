"""Runs pdb in a worker process, with its input and output in the terminal of `tiflow dev`.

The worker never listens. It connects for each stop, and takes commands only from a process of its own user. While
the code runs, it holds no connection, so a task that it waits for can stop in the same terminal.
"""

import io
import os
import pdb
import socket
import sys
from bdb import BdbQuit
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from msgspec import json

from tiflow.base.task_variables import task_variables
from tiflow.errors import TaskStopped
from tiflow.exec.dev.protocol import Prompt, is_own_user
from tiflow.python import running


class _NoTerminal(Exception):
    """`tiflow dev` cannot be reached, or has no terminal."""


class _Terminal(io.StringIO):
    """The stdin and stdout of pdb. It collects the output until pdb reads the next command."""

    def __init__(self, address: str, note_stop: Callable[[bool], None]) -> None:
        super().__init__()
        self._address = address
        self._note_stop = note_stop
        self._session = os.urandom(8).hex()
        self._connection: socket.socket | None = None

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]
        self._note_stop(True)
        text = self.getvalue().encode(errors="backslashreplace").decode()
        self.seek(0)
        self.truncate()
        prompt = Prompt(self._session, task_variables().get("TIFLOW_JOB_ID", ""), text)
        with suppress(OSError):
            connection = self._connection or self._connect()
            connection.sendall(json.encode(prompt) + b"\n")
            with connection.makefile(encoding="utf-8", errors="replace") as replies:
                command = replies.readline()
            if command:
                return command
        raise _NoTerminal

    def _connect(self) -> socket.socket:
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.settimeout(None)  # the app may have set a default
        self._connection.connect(f"\0{self._address}")
        if not is_own_user(self._connection):
            raise _NoTerminal
        return self._connection

    def release(self) -> None:
        self._note_stop(False)
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class Debugger(pdb.Pdb):
    """Runs pdb in the terminal of `tiflow dev`, or calls `on_skip` if there is none. `note_stop` learns of pauses."""

    def __init__(self, address: str, note_stop: Callable[[bool], None], on_skip: Callable[[], None]) -> None:
        self._terminal = _Terminal(address, note_stop)
        self._on_skip = on_skip
        super().__init__(stdin=self._terminal, stdout=self._terminal, skip=["tiflow.*"], nosigint=True)
        running.at_end_of_task().callback(self._detach)

    def interaction(self, frame: FrameType | None, traceback: Any) -> None:
        try:
            super().interaction(frame, traceback)
        except _NoTerminal:
            self._on_skip()
            self.set_continue()
        finally:
            self._terminal.release()
        if self.quitting:
            raise BdbQuit("you have quit the debugger")

    def user_return(self, frame: FrameType, return_value: Any) -> None:
        super().user_return(frame, return_value)
        caller = frame.f_back
        if caller is not None and self.is_skipped_module(caller.f_globals.get("__name__", "")):
            self.set_continue()  # another step would stop in the libraries that tiflow uses

    def dispatch_exception(self, frame: FrameType, arg: Any) -> Any:
        # A workflow that must wait, or a task that was stopped, has only a moment to unwind.
        if issubclass(arg[0], running.Leaving | TaskStopped):
            self.set_continue()
        return super().dispatch_exception(frame, arg)

    def _detach(self) -> None:
        """Let the next call in this process run undisturbed."""
        if sys.gettrace() == self.trace_dispatch:
            sys.settrace(None)
            self.clear_all_breaks()
