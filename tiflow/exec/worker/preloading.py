"""Replaces a worker process without importing its program again. Only tasks with `recycle_after` use this.

The process that the guardian has started becomes a *preloader*. It loads the function of a call, and then forks a
*copy*, which runs that call and the following ones. When its lifetime is over, the copy exits. The preloader then
takes the next message from the socket, loads its function, and forks again. No call ever runs in the preloader.

The agent and the guardian see one worker, with one socket, one box and one process group. A copy inherits the sandbox
and the limits, and dies with the preloader. Unless a copy exits in order to be renewed, the preloader exits in the
same way, so that crashes, stops and leftover processes are handled as in any other worker.

Threads do not survive a fork, and a connection must not be used by one copy after another. If loading has left any of
these, the process runs the calls itself, and a new process must import the program again.
"""

import os
import signal
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Never

from tiflow.exec.data import layout
from tiflow.exec.linux import procs, recipes
from tiflow.exec.worker.fork_safety import ForkCheck
from tiflow.exec.worker.resources import remove
from tiflow.python import exiting


class CopyEnded(BaseException):
    """Unwinds the preloader from a call that its copy has run. The handler must call `Preloader.clean_up`."""


class Preloader:
    """Create it before any code of the user runs. `box` is the directory of the worker."""

    def __init__(self, box: str) -> None:
        self._tmp_dir = layout.tmp_dir(box)
        self._check = ForkCheck()
        self._module_count = 0  #: at the last fork, like the following fields
        self._tmp_names: set[str] = set()
        self._finalizers: list[weakref.finalize[..., object]] = []
        self._mask: set[int | signal.Signals] = set()  #: the blocked signals

    def obstacle(self) -> str:
        """Return what loading has left that a copy cannot inherit, or "" if this process can be forked."""
        return self._check.obstacle()

    def fork(self, is_renewed: Callable[[], object]) -> bool:
        """Return True in a new copy, which must call `unblock_signals`, or False if no process can be started.

        The preloader waits for the copy. Then it raises CopyEnded if the copy `is_renewed`, and otherwise exits."""
        if self._module_count != len(sys.modules):
            self._module_count = len(sys.modules)
            exiting.freeze_objects()
        self._tmp_names = self._list_tmp()
        self._finalizers = list(weakref.finalize._registry)  # type: ignore[attr-defined]
        preloader = os.getpid()
        # Signals are sent to the whole process group, and are meant for the copy.
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            copy = os.fork()
        except OSError:
            self.unblock_signals()
            return False
        if copy:
            _wait_for(copy, is_renewed)
        recipes.die_with_parent(preloader)
        procs.become_subreaper()
        self._check.after_fork()
        return True

    def unblock_signals(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)

    def spare_shared_objects(self) -> None:
        """Keep the exit of a copy from finalizing what the next copy needs, such as a temporary directory."""
        for finalizer in self._finalizers:
            finalizer.atexit = False

    def clean_up(self) -> bool:
        """Undo what a copy has done to the files that it has inherited. Return whether another copy can use them."""
        while signal.sigtimedwait(signal.valid_signals(), 0):
            pass
        self.unblock_signals()
        for name in self._list_tmp() - self._tmp_names:
            remove(f"{self._tmp_dir}/{name}")
        return not self._check.has_moved_files() and self._list_tmp() == self._tmp_names

    def _list_tmp(self) -> set[str]:
        with suppress(OSError):  # not every sandbox has this directory
            return set(os.listdir(self._tmp_dir))
        return set()


def _wait_for(copy: int, is_renewed: Callable[[], object]) -> Never:
    """No other exception may leave this function, because the preloader would report it as the call's outcome."""
    try:
        _, status = os.waitpid(copy, 0)
        if status or not is_renewed() or procs.kill_children():
            procs.exit_like(status)
    except BaseException:  # noqa: BLE001
        os._exit(70)
    raise CopyEnded
