"""Makes `breakpoint()` open a debugger in the terminal of `tiflow dev`. On other executors, it is skipped."""

import os
import sys
import threading
from functools import partial
from types import FrameType
from typing import Any

from tiflow.base.task_variables import DEV_DEBUGGER
from tiflow.exec.worker.protocol.memory import SharedMemory

_stopped_threads: set[int] = set()


def install(memory: SharedMemory | None = None) -> None:
    """Handle `breakpoint()`. Pauses are noted in `memory`, if given, so that the agent restarts the time limits."""
    sys.breakpointhook = partial(_on_breakpoint, memory)


def _on_breakpoint(memory: SharedMemory | None, /, *args: Any, **kwargs: Any) -> None:
    if os.environ.get("PYTHONBREAKPOINT"):
        sys.__breakpointhook__(*args, **kwargs)
        return
    frame = sys._getframe(1)
    if DEV_DEBUGGER not in os.environ:
        _log_skipped(frame)
        return
    _note_stop(memory, True)
    from tiflow.exec.dev.debugger import Debugger  # imported late, because pdb is large

    Debugger(os.environ[DEV_DEBUGGER], partial(_note_stop, memory), partial(_log_skipped, frame)).set_trace(frame)


def _note_stop(memory: SharedMemory | None, is_stopped: bool) -> None:
    if is_stopped:
        _stopped_threads.add(threading.get_ident())
    else:
        _stopped_threads.discard(threading.get_ident())
    if memory is not None:
        memory.report_debugger(is_paused=bool(_stopped_threads))


def _log_skipped(frame: FrameType) -> None:
    print(
        f"tiflow: skipped the breakpoint() in {frame.f_code.co_qualname}; a debugger needs `tiflow dev` in the "
        "foreground of a terminal, with the default sandbox",
        file=sys.stderr,
    )
