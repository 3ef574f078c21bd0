"""Turns the agent's SIGTERM into TaskStopped in the running task, and bounds the time that an exit may take."""

import os
import signal
import threading
import time
from typing import Never

from tiflow.errors import TaskStopped
from tiflow.exec.linux import procs
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.exec.worker.protocol.settings import EXIT_S_MAX
from tiflow.python import running
from tiflow.python.exiting import exit_process

FOREIGN_SIGTERM_S = 1.0  #: time for the supervisor to kill this process, if it has received the same SIGTERM


class StopHandler:
    """Handles SIGTERM. A process is interrupted at most once, and exits after the stopped task."""

    def __init__(self, memory: SharedMemory) -> None:
        #: The task that a stop may interrupt. While it is set, any line of the main thread can raise TaskStopped, so
        #: it must be None while an outcome is published.
        self.target: running.WorkflowHost | None = None
        self._memory = memory
        self._has_interrupted = False
        self._pid = os.getpid()
        self._handler = self._on_sigterm  # each access to a method creates a new object
        self._masks = threading.local()  #: the signal masks of threads that are forking
        self.install()
        running.stop_reason_of = lambda _: memory.stop_reason
        os.register_at_fork(before=self._block, after_in_child=self._reset_in_child, after_in_parent=self._unblock)

    def install(self) -> None:
        """Install the handler, even if native code has replaced it without Python's knowledge."""
        procs.set_handler(signal.SIGTERM, self._handler)

    def restore(self) -> None:
        """Take SIGTERM back from a task or step that has ended. This usually needs no system call."""
        if procs.get_handler(signal.SIGTERM) is self._handler:
            return
        if threading.current_thread() is threading.main_thread():
            self.install()

    def watch(self, target: running.WorkflowHost) -> None:
        """Make `target` the task that SIGTERM stops. Raises TaskStopped if the stop has arrived just before."""
        self.target = target
        if self._memory.stop_reason:
            self._has_interrupted = True
            raise TaskStopped

    def _on_sigterm(self, signum: int, frame: object) -> None:
        reason, target = self._memory.stop_reason, self.target
        if os.getpid() != self._pid:  # a child process of the task takes the default action
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)
        elif reason is None:  # a service manager may have ended the task's children, so the task must not go on
            time.sleep(FOREIGN_SIGTERM_S)
        elif target is not None and not self._has_interrupted:
            self._has_interrupted = True
            if not target.unwinds:
                target.leave()
            raise TaskStopped(reason)

    def _block(self) -> None:
        """Block SIGTERM during a fork, because the child would run our handler and lose the signal."""
        self._masks.before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def _unblock(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._masks.before)

    def _reset_in_child(self) -> None:
        if signal.getsignal(signal.SIGTERM) is self._handler:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._unblock()


def exit_within(limit_s: float, *, join_threads: bool) -> Never:
    """Exit in an orderly way, but let the kernel end the process if that takes too long."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(min(1 + int(limit_s), EXIT_S_MAX))
    exit_process(join_threads=join_threads)
