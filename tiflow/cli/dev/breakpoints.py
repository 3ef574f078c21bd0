"""Connects the terminal to the tasks that have stopped in a debugger, one at a time.

Whoever answers a debugger can run code as the developer, and whoever poses as a debugger can read what the developer
types. So both ends ask the kernel for the user at the other end.
"""

import os
import select
import socket
import termios
import time
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain
from threading import Condition, Event, Thread

from msgspec import DecodeError, json

from tiflow.cli.common.output import echo
from tiflow.cli.dev.workspace import Workspace
from tiflow.exec.dev.protocol import Prompt, is_own_user

STEP_S = 1.0  #: after a command such as `next`, other debuggers wait this long for the same debugger to stop again
OUTPUT_S = 0.1  #: time for the last output of a task, which travels through its executor, to precede the prompt
LINE_BYTES_MAX = 4096  #: the limit of a terminal
_STDIN, _STDERR = 0, 2
_decode = json.Decoder(Prompt).decode


class BreakpointServer:
    def __init__(self, workspace: Workspace) -> None:
        #: An abstract socket has no file, which the sandbox could hide from tasks.
        self.address = f"tiflow-dev-{os.urandom(16).hex()}"
        self._workspace = workspace
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"\0{self.address}")
        self._listener.listen()
        self._keyboard = Condition()  #: held while a debugger has the terminal
        self._session = ""  #: of the last debugger that had the terminal
        self._reserved_until_s = 0.0
        self._stopping = Event()

    def start(self) -> None:
        Thread(target=self._accept, daemon=True).start()

    def stop_prompting(self) -> None:
        """Show no further prompts. Their tasks stay stopped until their executors end them."""
        self._stopping.set()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):  # the listener was closed
            while True:
                connection, _ = self._listener.accept()
                if is_own_user(connection) and _has_terminal():
                    Thread(target=self._serve, args=(connection,), daemon=True).start()
                else:
                    connection.close()

    def _serve(self, connection: socket.socket) -> None:
        """Serve one stop of a debugger, which closes the connection when its task continues or ends."""
        with connection, connection.makefile("rb") as lines, suppress(OSError, DecodeError, termios.error):
            prompt = _decode(lines.readline())
            time.sleep(OUTPUT_S)
            with self._keyboard:
                while prompt.session != self._session and time.monotonic() < self._reserved_until_s:
                    self._keyboard.wait(self._reserved_until_s - time.monotonic())
                if not self._stopping.is_set() and not _is_closed(connection):
                    with self._workspace.screen:
                        self._converse(connection, lines, prompt)
                    self._reserved_until_s = time.monotonic() + STEP_S
            lines.read()  # if this end closed first, the task would run past its breakpoint

    def _converse(self, connection: socket.socket, lines: Iterable[bytes], first: Prompt) -> None:
        if first.session != self._session:
            self._session = first.session
            termios.tcflush(_STDIN, termios.TCIFLUSH)  # what was typed earlier was not meant for this task
            echo(f"breakpoint in job {first.job}; type c to continue, or h for help", err=True, bold=True)
        for prompt in chain([first], map(_decode, lines)):
            echo(self._workspace.with_own_paths(prompt.text), err=True, indent=0, newline=False)
            readable, _, _ = select.select([connection.fileno(), _STDIN], [], [])
            if connection.fileno() in readable:
                echo("\nthe debugger has ended, because its task was stopped", err=True, indent=0)
                return
            command = os.read(_STDIN, LINE_BYTES_MAX) or b"EOF"  # pdb's name for Ctrl-D
            connection.sendall(command.rstrip(b"\n") + b"\n")


def _is_closed(connection: socket.socket) -> bool:
    """A debugger sends nothing while it waits for a command, so only its end makes the connection readable."""
    readable, _, _ = select.select([connection], [], [], 0)
    return bool(readable)


def _has_terminal() -> bool:
    """Whether a person sees the prompt and can answer. Reading would suspend a process in the background."""
    try:
        return os.isatty(_STDERR) and os.tcgetpgrp(_STDIN) == os.getpgrp()
    except OSError:
        return False
