"""Asks a Python process where its code is. `tiflow.exec.worker.stacks` answers, and describes the protocol."""

import asyncio
import os
import re
import stat
from contextlib import ExitStack, suppress
from itertools import dropwhile
from weakref import WeakKeyDictionary

from tiflow.errors import FailedPrecondition, redact
from tiflow.exec.agent.mask import Mask
from tiflow.exec.boxes.pool import Box
from tiflow.exec.data import layout
from tiflow.exec.linux import task_user
from tiflow.exec.worker.stacks import FRAMES_MAX, REPLY_BYTES_MAX
from tiflow.python.frames import INNER_FRAMES, LEADING_FRAMES
from tiflow.views.stacks import STACK_S_MAX, Stack, StackFrame, TaskStack

#: A process that does not answer for this long runs C code that holds the GIL. Only then is `faulthandler` used,
#: because it reads the frames without a lock, which is not safe while they change.
GIL_WAIT_S = 2.0
QUIET_S = 0.5  #: `faulthandler` does not mark the end of its output
POLL_S = 0.01

# A task can write any text to the pipe, so these patterns must need only linear time.
_TITLE = re.compile(r"(Current thread|Thread|Coroutine) 0x(\w{1,16})(?: \[(.*)\])? \(most recent call first\):")
_FRAME = re.compile(r'  File "(.{0,1000})", line (\S{1,10}) in (.*)')
_TIFLOW_DIRECTORY = re.compile(r'^  File "(.{0,1000}/)tiflow/exec/worker/\w+\.py"', re.MULTILINE)
_STANDARD_FILE = re.compile(r"(?:.*/python3\.\w+/|<frozen )(.*)")
#: modules that start the code of users: in addition to those of tracebacks, those of members, threads and loops
_STARTERS = (*LEADING_FRAMES, "tiflow.framework.", "tiflow.daemon.", "threading.", "concurrent.", "selectors.")

_locks: WeakKeyDictionary[Box, asyncio.Lock] = WeakKeyDictionary()  #: all readers of a box share its pipes


async def read_stack(box: Box, mask: Mask, call: int = 0) -> TaskStack:
    """Return the stacks of the process in a box. `call`: the id of a call in a shared process.

    Raises:
        FailedPrecondition: The process does not answer.
    """
    try:
        async with asyncio.timeout(STACK_S_MAX), _locks.setdefault(box, asyncio.Lock()):
            with ExitStack() as pipes:
                ask, force, reply = (_open_pipe(path, box.uid, pipes) for path in layout.stack_paths(box.path))
                data, holds_gil = await _ask(ask, force, reply, call)
    except TimeoutError:
        raise FailedPrecondition(
            f"its process has not answered within {STACK_S_MAX:g} s; it may be stopped, or hang in the kernel"
        ) from None
    except OSError:
        raise FailedPrecondition("its process cannot be asked; it may be starting or exiting, so try again") from None
    notes = []
    if holds_gil:
        notes.append("C code holds the GIL, so waiting coroutines and the names of threads are unknown")
    if call:
        notes.append("the task shares its process, so threads may be running other calls")
    if len(data) >= REPLY_BYTES_MAX - 100:
        notes.append(f"only the first {REPLY_BYTES_MAX >> 10} KiB of the stacks are shown")
    whole_lines = data[: data.rfind(b"\n") + 1]  # the mask would not recognize a secret that was cut
    stacks = _parse(redact(mask.text(whole_lines.decode(errors="replace"))))
    if any(len(stack.frames) == FRAMES_MAX for stack in stacks):
        notes.append(f"only the innermost {FRAMES_MAX} frames of a stack are shown")
    return TaskStack(stacks=stacks, notes=tuple(notes))


def _open_pipe(path: str, uid: int, pipes: ExitStack) -> int:
    """The task controls the path, and may have put anything there. Raises OSError."""
    with task_user.file_access(uid):
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY)
    pipes.callback(os.close, fd)
    if not stat.S_ISFIFO(os.fstat(fd).st_mode):
        raise FileNotFoundError(path)
    return fd


async def _ask(ask: int, force: int, reply: int, call: int) -> tuple[bytes, bool]:
    """Return the answer of the process, and whether it had to be forced."""
    request = os.urandom(8).hex().encode()
    begin, end = b"Begin %s\n" % request, b"End %s\n" % request
    with suppress(BlockingIOError):
        os.read(reply, REPLY_BYTES_MAX)  # late answers to earlier requests
    os.write(ask, b"%s %d\n" % (request, call))
    data = await _read(reply, end, GIL_WAIT_S)
    if data:
        if begin not in data:  # another late answer, so the thread runs
            return await _ask(ask, force, reply, call)
        return data.partition(begin)[2], False
    os.write(force, b".")
    os.read(force, 1)  # the kernel has sent the signal, and the pipe must not fill up
    data = await _read(reply, end, STACK_S_MAX)
    if begin in data and end in data:  # the C code has returned meanwhile
        return data.partition(begin)[2], False
    return data.partition(b"Begin ")[0], True


async def _read(fd: int, end: bytes, wait_s: float) -> bytes:
    """Read until `end`, the size limit, or a pause. `wait_s`: the time to wait for the first byte."""
    loop, data = asyncio.get_running_loop(), b""
    until_s = loop.time() + wait_s
    while end not in data and len(data) < REPLY_BYTES_MAX:
        await asyncio.sleep(POLL_S)
        try:
            data += os.read(fd, REPLY_BYTES_MAX - len(data))
            until_s = loop.time() + QUIET_S
        except BlockingIOError:
            if loop.time() >= until_s:
                break
    return data


def _parse(text: str) -> tuple[Stack, ...]:
    """Return the stacks that have frames of the user, without the frames of tiflow."""
    found = _TIFLOW_DIRECTORY.search(text)  # in a container, it is not where the executor has it
    directory = found[1] if found else ""
    parts: list[tuple[str, str, list[StackFrame]]] = []
    for line in text.splitlines():
        if title := _TITLE.fullmatch(line):
            kind = "coroutine" if title[1] == "Coroutine" else "thread"
            parts.append((kind, title[3] or f"0x{title[2].lstrip('0')}", []))
        elif parts and (frame := _FRAME.fullmatch(line)):
            number = int(frame[2]) if frame[2].isdecimal() else 0
            parts[-1][2].append(StackFrame(frame[1], number, frame[3]))
    stacks = (Stack(kind, name, _user_frames(frames[::-1], directory)) for kind, name, frames in parts)
    return tuple(stack for stack in stacks if stack.frames)


def _user_frames(frames: list[StackFrame], directory: str) -> tuple[StackFrame, ...]:
    """`frames` begin with the outermost one. `directory` contains the package tiflow."""

    def module(frame: StackFrame) -> str:
        if frame.file.startswith(f"{directory}tiflow/"):
            return frame.file.removeprefix(directory).replace("/", ".")
        if standard := _STANDARD_FILE.fullmatch(frame.file):
            return standard[1].replace("/", ".")
        return ""

    def is_starter(frame: StackFrame) -> bool:
        is_main_program = (frame.file, frame.function) == ("<string>", "<module>")  # see `procs.tiflow_program`
        return is_main_program or module(frame).startswith(_STARTERS)

    return tuple(frame for frame in dropwhile(is_starter, frames) if not module(frame).startswith(INNER_FRAMES))
