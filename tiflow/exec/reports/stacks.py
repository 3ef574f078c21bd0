"""Asks a Python process for its stack traces. `tiflow.exec.worker.stacks` answers, and describes the protocol."""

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

POLL_S = 0.01

# A task can write any text to the pipe, so these patterns must need only linear time.
_TITLE = re.compile(r"(Thread|Coroutine) 0x(\w{1,16}) \[(.*)\] \(most recent call first\):")
_FRAME = re.compile(r'  File "(.{0,1000})", line (\S{1,10}) in (.*)')
_TIFLOW_DIRECTORY = re.compile(r'^  File "(.{0,1000}/)tiflow/exec/worker/\w+\.py"', re.MULTILINE)
_STANDARD_FILE = re.compile(r"(?:.*/python3\.\w+/|<frozen )(.*)")
#: modules that call user code: the ones that tracebacks omit, and the ones that run threads and event loops
_STARTERS = (*LEADING_FRAMES, "tiflow.daemon.", "threading.", "concurrent.", "selectors.")

_locks: WeakKeyDictionary[Box, asyncio.Lock] = WeakKeyDictionary()  #: all readers of a box share its pipes


async def read_stack(box: Box, mask: Mask, call: int = 0) -> TaskStack:
    """Return the stacks of the process in a box. `call`: the id of a call in a shared process.

    Raises:
        FailedPrecondition: The process does not answer.
    """
    try:
        async with asyncio.timeout(STACK_S_MAX), _locks.setdefault(box, asyncio.Lock()):
            with ExitStack() as pipes:
                ask, reply = (_open_pipe(path, box.uid, pipes) for path in layout.stack_paths(box.path))
                data, is_complete = await _ask(ask, reply, call)
    except TimeoutError:
        raise FailedPrecondition(
            f"its process did not answer within {STACK_S_MAX:g} s; an answer needs the GIL, so C code or many busy "
            "threads may be holding it, or the process may be stopped"
        ) from None
    except OSError:
        raise FailedPrecondition("cannot reach its process; it may be starting or exiting, so try again") from None
    notes = []
    if call:
        notes.append("the task shares its process, so threads may be running other calls")
    if len(data) >= REPLY_BYTES_MAX - 100:
        notes.append(f"only the first {REPLY_BYTES_MAX >> 10} KiB of the stacks are shown")
    elif not is_complete:
        notes.append("some stacks could not be read")
    whole_lines = data[: data.rfind(b"\n") + 1]  # the mask would not recognize a secret that was cut
    stacks = _parse(redact(mask.text(whole_lines.decode(errors="replace"))))
    if any(len(stack.frames) == FRAMES_MAX for stack in stacks):
        notes.append(f"only the innermost {FRAMES_MAX} frames of a stack are shown")
    return TaskStack(stacks=stacks, notes=tuple(notes))


def _open_pipe(path: str, uid: int, pipes: ExitStack) -> int:
    """Open a pipe at a path where the task may have put anything. Raises OSError."""
    with task_user.file_access(uid):
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY)
    pipes.callback(os.close, fd)
    if not stat.S_ISFIFO(os.fstat(fd).st_mode):
        raise FileNotFoundError(path)
    return fd


async def _ask(ask: int, reply: int, call: int) -> tuple[bytes, bool]:
    """Wait for the answer of the process, which is a single write. Return it, and whether it is complete."""
    request = os.urandom(8).hex().encode()
    data = b""
    while not data.startswith(b"Begin %s\n" % request):  # a late answer to an earlier request may fill the pipe
        for fd in (ask, reply):
            _take(fd)
        os.write(ask, b"%s %d\n" % (request, call))
        data = b""
        while not data:
            await asyncio.sleep(POLL_S)
            data = _take(reply)
    answer, end, _ = data.partition(b"End %s\n" % request)
    return answer, bool(end)


def _take(fd: int) -> bytes:
    """Return the contents of a pipe, without waiting."""
    with suppress(BlockingIOError):
        return os.read(fd, REPLY_BYTES_MAX)
    return b""


def _parse(text: str) -> tuple[Stack, ...]:
    """Return the stacks that have frames of the user, without the frames of tiflow."""
    found = _TIFLOW_DIRECTORY.search(text)  # in a container, tiflow is at a different path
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
    """Return the frames of user code. `frames` starts with the outermost frame, and `directory` contains tiflow."""

    def module(frame: StackFrame) -> str:
        if frame.file.startswith(f"{directory}tiflow/"):
            return frame.file.removeprefix(directory).replace("/", ".")
        standard = _STANDARD_FILE.fullmatch(frame.file)
        if standard:
            return standard[1].replace("/", ".")
        return ""

    def is_starter(frame: StackFrame) -> bool:
        is_main_program = (frame.file, frame.function) == ("<string>", "<module>")  # see `procs.tiflow_program`
        return is_main_program or module(frame).startswith(_STARTERS)

    return tuple(frame for frame in dropwhile(is_starter, frames) if not module(frame).startswith(INNER_FRAMES))
