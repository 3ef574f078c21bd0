"""A thread that sends this process's stack traces to the agent when `tiflow.exec.reports.stacks` asks for them.

They talk through two named pipes in the box, so the agent needs neither a pid nor the right to trace a process.
The thread waits for a line on `ask`, and writes the stacks to `reply` in the format of `faulthandler`.

While C code holds the GIL, the thread cannot run, and there is no answer. `faulthandler` itself needs no GIL, but
must not be used: it crashes the process if frames change while it reads them.
"""

import _signal  # type: ignore[import-not-found]  # `signal` converts masks to enums, which is slow
import _thread
import fcntl
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import FrameType
from typing import Any

from tiflow.exec.data import layout

FRAMES_MAX = 100  #: the innermost frames of each thread, as in `faulthandler`
REPLY_BYTES_MAX = 1 << 16  #: the capacity of a pipe
_STACK_BYTES = 512 << 10  #: the default of 8 MiB would count against the memory limit of the task
_PAGE_BYTES = 4_096
_ALL_SIGNALS = [int(signum) for signum in signal.valid_signals()]

#: set by a shared worker: returns the coroutine of the call with this id, or None
coroutine_of: Callable[[int], Any] | None = None


def start(box: str) -> None:
    """Start the thread. If the disk is full or no thread can be started, tasks run without it."""
    # the thread inherits the mask, and so gets no signal of the task
    mask = _signal.pthread_sigmask(signal.SIG_BLOCK, _ALL_SIGNALS)
    default_bytes = _thread.stack_size(_STACK_BYTES)
    with suppress(OSError, RuntimeError):
        ask, reply = map(_make_pipe, layout.stack_paths(box))
        os.set_blocking(reply, False)  # the agent may have stopped waiting
        fcntl.fcntl(ask, fcntl.F_SETPIPE_SZ, _PAGE_BYTES)  # all pipes of a user share a quota
        is_starting = _thread.allocate_lock()
        is_starting.acquire()
        # not a `threading.Thread`, which tasks would find among their own threads
        _thread.start_new_thread(_serve, (ask, reply, is_starting))
        is_starting.acquire()  # its start must not overlap with the first task, which may fork or limit memory
    _thread.stack_size(default_bytes)
    _signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _make_pipe(path: str) -> int:
    os.mkfifo(path, 0o600)
    return os.open(path, os.O_RDWR)


def _serve(ask: int, reply: int, is_starting: _thread.LockType) -> None:
    is_starting.release()
    with suppress(Exception):  # a task has closed or replaced a descriptor; its log must not get a traceback
        while True:
            request, call = os.read(ask, _PAGE_BYTES).splitlines()[-1].split()
            with suppress(BlockingIOError):
                os.write(reply, _answer(request, int(call)))


def _answer(request: bytes, call: int) -> bytes:
    """Format the stacks without reading any files: each read would release the GIL, and the task would move on."""
    answer = b"Begin %s\n" % request + os.fsencode(_line(sys._getframe()))  # shows where the files of tiflow are
    try:
        for title, frames in _stacks(call):
            lines = [f"{title} (most recent call first):\n", *map(_line, frames[:FRAMES_MAX])]
            answer += "".join(lines).encode(errors="backslashreplace")
            if len(answer) > REPLY_BYTES_MAX:
                break
    except Exception:  # noqa: BLE001  the objects of a task can raise anything, and memory may be short
        return answer  # the missing last line tells the agent that the answer is incomplete
    return answer + b"End %s\n" % request


def _line(frame: FrameType) -> str:
    return f'  File "{frame.f_code.co_filename}", line {frame.f_lineno} in {frame.f_code.co_name}\n'


def _stacks(call: int) -> Iterator[tuple[str, list[FrameType]]]:
    """Yield the title and the frames of each thread and waiting coroutine, the most important ones first."""
    if coroutine_of is not None:
        yield "Coroutine 0x0 [this call]", _awaiting(coroutine_of(call))
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    threads = _thread_frames()
    for ident, frames in reversed(threads.items()):
        yield f"Thread {ident:#x} [{names.get(ident, '')}]", frames
    if coroutine_of is not None:  # the other coroutines belong to other calls
        return
    for frames in threads.values():
        for frame in frames:
            if frame.f_code.co_qualname == "BaseEventLoop.run_forever":
                for task in sys.modules["asyncio"].all_tasks(frame.f_locals["self"]):
                    yield f"Coroutine {id(task):#x} [{task.get_name()}]", _awaiting(task.get_coro())


def _thread_frames() -> dict[int, list[FrameType]]:
    """Return the frames of the other threads, innermost first."""
    collects = gc.isenabled()
    gc.disable()  # in Python 3.11, a collection during this call can deadlock the process
    innermost = sys._current_frames()
    if collects:
        gc.enable()
    del innermost[_thread.get_ident()]  # it would form a cycle that keeps the variables of the task alive
    threads = {}
    for ident, frame in innermost.items():
        frames = threads[ident] = [frame]
        while frames[-1].f_back is not None:
            frames.append(frames[-1].f_back)
    return threads


def _awaiting(awaited: Any) -> list[FrameType]:
    """Return the frames of a waiting coroutine, innermost first. A running one is on the stack of its thread."""
    frames: list[FrameType] = []
    while not getattr(awaited, "cr_running", False):
        frame = getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None)
        if frame is None:
            break
        frames.append(frame)
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
    return frames[::-1]
