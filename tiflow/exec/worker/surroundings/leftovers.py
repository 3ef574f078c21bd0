"""Remembers which threads and child processes the tasks of a worker have left running."""

import threading

from tiflow.exec.linux.procs import boot_ns
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.exec.worker.surroundings import unfinished
from tiflow.exec.worker.surroundings.streams import Streams
from tiflow.spec.failures import cut
from tiflow.spec.model import TaskSpec


class Leftovers:
    """Tracks the threads and processes that tasks leave, which must not overlap with a retry or outlive their job."""

    def __init__(self, memory: SharedMemory, streams: Streams) -> None:
        self._memory = memory
        self._streams = streams
        self.threads: set[threading.Thread] = set()  #: all threads that tasks have left running
        self._has_unjoined_threads = False  #: whether a task has left threads that are not daemons
        self._program_children: set[int] = set()  #: see `keep_children`
        self._older_threads = unfinished.threads.copy()  #: the threads at the start of the current task
        self._older_children: set[int] = set()  #: the same for processes, whose start times are not exact

    def keep_children(self) -> None:
        """Attribute the present children to no task, because `setup` or the first imports have started them."""
        self._program_children = unfinished.children()

    def before_function(self) -> None:
        self._older_threads = unfinished.threads.copy()
        self._older_children = unfinished.children_of_this_thread() if unfinished.has_children() else set()

    def after_function(self) -> bool:
        """Record the threads that the function has left, and return whether there may be any."""
        if len(unfinished.threads) <= 1 or unfinished.threads == self._older_threads:
            return False
        self.threads |= unfinished.new_threads(self._older_threads.values())
        return True

    def join_threads(self, spec: TaskSpec) -> None:
        """Give the threads of a function that has returned their grace period."""
        wait_s = spec.grace_ms / 1e3
        if spec.timeout_ms:  # the wait must not cause a timeout
            run_s = (boot_ns() - self._memory.stage_since_ns) / 1e9
            wait_s = min(wait_s, (spec.timeout_ms / 1e3 - run_s) / 2)
        names = unfinished.join_threads(self._older_threads.values(), wait_s)
        if names:
            self._has_unjoined_threads = True
            self._streams.write_error(
                f"tiflow: the task has ended, but its threads still run and may be killed: {cut(', '.join(names))};"
                " join them, make them daemons, or raise `grace`\n"
            )

    def report_threads(self) -> None:
        """Tell the agent whether threads of earlier tasks still run, so that a crash may not be this task's fault."""
        self.threads.intersection_update(unfinished.threads.copy().values())
        self._memory.report_threads(are_left=bool(self.threads))

    def are_working(self, *, is_strict: bool) -> bool:
        """Whether threads or processes may still be working for the current task.

        `is_strict` also counts daemon threads, and the children and busy pools of earlier tasks, to which this task
        may have given work. That often costs the warm process, so it is reserved for stops and automatic retries."""
        older = self._older_threads.values()
        if is_strict:
            children = unfinished.running_children()
            threads = unfinished.new_threads(older) | unfinished.in_pools(self.threads)
        else:
            children = unfinished.running_children(self._memory.stage_since_ns) - self._older_children
            threads = {thread for thread in unfinished.new_threads(older) if not thread.daemon}
        return bool(children - self._program_children) or any(map(unfinished.is_busy, threads))

    def must_end_with_job(self) -> bool:
        """Whether a task has left child processes or threads, so that the worker can serve no other job."""
        if self._has_unjoined_threads:
            return True
        return unfinished.has_children() and not unfinished.children() <= self._program_children
