"""Makes `breakpoint()` open a debugger in the terminal of `tiflow dev`. On other executors, it is skipped."""

import os
import sys
import threading
from functools import partial
from types import FrameType
from typing import Any

from tiflow.base.task_variables import DEV_DEBUGGER
from tiflow.exec.linux.procs import boot_ns

#: A word of the shared memory; `main` lists the others. It says when a debugger has last let the process continue
#: (CLOCK_BOOTTIME), and is STOPPED meanwhile. Only the executors of `tiflow dev` read it, to restart time limits.
DEBUGGED_NS = 28
STOPPED = (1 << 64) - 1

_stopped_threads: set[int] = set()


def install(words: memoryview | None = None) -> None:
    """`words` is the shared memory of a worker. A fork server has none."""
    sys.breakpointhook = partial(_on_breakpoint, words)


def _on_breakpoint(words: memoryview | None, /, *args: Any, **kwargs: Any) -> None:
    if os.environ.get("PYTHONBREAKPOINT"):
        sys.__breakpointhook__(*args, **kwargs)
        return
    frame = sys._getframe(1)
    if DEV_DEBUGGER not in os.environ:
        _log_skipped(frame)
        return
    _note_stop(words, True)
    from tiflow.exec.dev.debugger import Debugger  # imported late, because pdb is large

    Debugger(os.environ[DEV_DEBUGGER], partial(_note_stop, words), partial(_log_skipped, frame)).set_trace(frame)


def _note_stop(words: memoryview | None, is_stopped: bool) -> None:
    if is_stopped:
        _stopped_threads.add(threading.get_ident())
    else:
        _stopped_threads.discard(threading.get_ident())
    if words is not None:
        words[DEBUGGED_NS] = STOPPED if _stopped_threads else boot_ns()


def _log_skipped(frame: FrameType) -> None:
    print(
        f"tiflow: skipped the breakpoint() in {frame.f_code.co_qualname}; a debugger needs `tiflow dev` in the "
        "foreground of a terminal, with the default sandbox",
        file=sys.stderr,
    )
