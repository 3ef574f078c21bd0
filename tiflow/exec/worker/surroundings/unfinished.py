"""Completes the work that a function leaves behind when it returns: running threads, and unflushed file buffers.

A worker process does this before it reports the task, so that later tasks can rely on the work."""

import fcntl
import gc
import io
import os
import select
import stat
import sys
import threading
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import count, filterfalse, islice
from queue import SimpleQueue
from typing import Any
from weakref import WeakSet

from tiflow.base.threads import OwnThread
from tiflow.exec.linux import procs
from tiflow.python.exiting import BUFFERS, open_files

WATCHED = 8  #: number of free descriptors to watch; a task that temporarily uses more is noticed at the next search
_DESCRIPTORS = "/proc/self/fd"  #: its size is the number of its entries
#: the running threads; `threading.enumerate` would slow down short tasks
threads: dict[int, threading.Thread] = threading._active  # type: ignore[attr-defined]
#: modules whose threads also wait for further work; joblib uses the second one
_PROCESS_POOLS = ("concurrent.futures.process", "loky.process_executor")
uploader_pid = 0  #: see `worker.uploader`; this child belongs to no task


def new_threads(older: Collection[threading.Thread]) -> set[threading.Thread]:
    """Return the running threads that are neither `older` nor tiflow's own."""
    return {thread for thread in threading.enumerate() if thread not in older and not isinstance(thread, OwnThread)}


def join_threads(older: Collection[threading.Thread], timeout_s: float) -> list[str]:
    """Wait for the threads that are neither `older` nor daemons. Return the names of those that still run."""
    until_s = time.monotonic() + timeout_s
    while True:
        pooled = _pooled_threads()
        new = [
            thread
            for thread in threading.enumerate()
            if not (thread.daemon or thread in older or thread in pooled or thread is threading.current_thread())
            and not type(thread).__module__.endswith(_PROCESS_POOLS)
        ]
        if not new or time.monotonic() >= until_s:
            return [thread.name for thread in new]
        with suppress(RuntimeError):  # it is just starting
            new[0].join(until_s - time.monotonic())


def _pooled_threads() -> Mapping[threading.Thread, SimpleQueue[Any]]:
    """Return the threads of all ThreadPoolExecutors with their queues. They wait for work until the process exits."""
    return getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", {})


def in_pools(candidates: Iterable[threading.Thread]) -> set[threading.Thread]:
    pooled = _pooled_threads()
    return {thread for thread in candidates if thread in pooled}


def is_busy(thread: threading.Thread) -> bool:
    """Whether a thread is running, and is not a thread of a pool that waits for work."""
    if not thread.is_alive():
        return False
    queue = _pooled_threads().get(thread)
    if queue is None or not queue.empty():
        return True
    frame = sys._current_frames().get(thread.ident or 0)
    return frame is not None and (frame.f_code.co_name != "_worker" or bool(frame.f_locals.get("work_item")))


def running_children(since_ns: int = 0) -> set[int]:
    """Return the pids of the running children that have started since this time of CLOCK_BOOTTIME. The resource
    tracker of multiprocessing is left out too, because it does no work for tasks."""
    tracker = getattr(sys.modules.get("multiprocessing.resource_tracker"), "_resource_tracker", None)
    tracker_pid = getattr(tracker, "_pid", None)
    return {pid for pid in children() if pid != tracker_pid and procs.is_running(pid, since_ns)}


def children() -> set[int]:
    """Return the pids of the child processes, including the orphans that this process has adopted."""
    return set(procs.children()) - {uploader_pid} if has_children() else set()


def children_of_this_thread() -> set[int]:
    """Return the pids of the calling thread's child processes. This is fast even in a process with many threads."""
    with suppress(OSError):  # no CONFIG_PROC_CHILDREN
        return set(map(int, procs.read("/proc/thread-self/children").split()))
    return set()


def has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # much faster than reading /proc
    except ChildProcessError:
        return False
    return True


class OpenFiles:
    """The regular files that tasks keep open for writing, for example in a global variable."""

    def __init__(self) -> None:
        self._descriptors = _written_files()  #: at the last search
        self._own = set(self._descriptors)
        self._files: WeakSet[Any] = WeakSet()
        self._count = 0  #: number of files that the last search found
        self._watched = select.poll()
        self._all_free: list[tuple[int, int]] = []
        self._own_count = 0  #: number of all descriptors before the first task; 0 before Linux 6.2

    def of_tasks(self) -> set[int]:
        """Return the descriptors of the files that tasks had open for writing at the last search."""
        return {fd for fd, _ in self._descriptors - self._own}

    def inherit(self, fds: set[int]) -> None:
        """Flush these files after each task too. They were opened by the imports of the fork server."""
        present = self._descriptors
        self._descriptors = self._own = {(fd, inode) for fd, inode in present if fd not in fds}
        self._search(present)

    def watch(self) -> None:
        """Note the lowest free descriptors before the first task. A new file gets the lowest free descriptor, so one
        system call shows whether tasks have left anything open."""
        for fd in islice(filterfalse(_is_open, count()), WATCHED):
            self._watched.register(fd)
        self._all_free = self._watched.poll(0)
        self._own_count = os.stat(_DESCRIPTORS).st_size

    def flush(self, *, search: bool, may_have_raised: bool) -> None:
        """Flush the files that tasks have left open for writing, so that their data is not lost. Raises OSError.

        With `search`, look for new files even if nothing seems to be open, which takes longer than a short task."""
        if search and self._own_count and self._descriptors == self._own:
            search = os.stat(_DESCRIPTORS).st_size != self._own_count
        if search or self._count or self._watched.poll(0) != self._all_free:
            descriptors = _written_files()
            if may_have_raised and not descriptors <= self._descriptors:
                gc.collect()  # a traceback may hold a file; closing that later would damage the file of a retry
            self._search(descriptors)
        if not self._count:
            return
        for file in list(self._files):
            try:
                file.flush()
            except ValueError:  # closed
                self._files.discard(file)

    def _search(self, descriptors: set[tuple[int, int]]) -> None:
        if descriptors == self._own:
            self._files.clear()
        elif descriptors != self._descriptors or self._has_closed():
            numbers = {fd for fd, _ in descriptors - self._own}
            self._files = WeakSet(file for file in open_files() if _descriptor(file) in numbers)
        self._descriptors, self._count = descriptors, len(self._files)

    def _has_closed(self) -> bool:
        """Whether one of the tracked files has been closed, so that its descriptor may now belong to a new file."""
        return len(self._files) != self._count or any(_descriptor(file) < 0 for file in self._files)


def _is_open(fd: int) -> bool:
    try:
        return fcntl.fcntl(fd, fcntl.F_GETFD) >= 0
    except OSError:
        return False


def _descriptor(file: Any) -> int:
    """Return the descriptor of a file from `open`, or -1 for other objects: flushing changes a compressed file."""
    with suppress(ValueError, OSError, AttributeError):
        buffer = file.buffer if type(file) is io.TextIOWrapper else file
        if type(buffer) in BUFFERS and type(buffer.raw) is io.FileIO:
            return buffer.raw.fileno()
    return -1


def _written_files() -> set[tuple[int, int]]:
    """Return descriptor and inode of the regular files that are open for writing."""
    found = set()
    with suppress(OSError):  # a task has used up the descriptors
        for fd in map(int, os.listdir(_DESCRIPTORS)):
            try:
                if not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE:
                    continue
                status = os.fstat(fd)
                if stat.S_ISREG(status.st_mode):
                    found.add((fd, status.st_ino))
            except OSError:  # the descriptor of the directory itself
                continue
    return found
