"""The directory of a worker process whose job has `working_dir` or `inputs`: a copy of these files.

Each task must find the copy in the same state as the first task of the process did: the files that were sent, plus
the changes made by loading the function. Files that a task adds are removed. Any other change is not undone, because
the process may have the file open or cached. The process is replaced instead. Log files are the exception: they may
grow, if their `logging` handlers were created while the function was loaded, and if the job has no `outputs`.

Comparing all files takes far longer than a short task, so inotify(7) is used to detect changes.
"""

import logging
import os
import select
import stat
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress
from operator import attrgetter
from types import ModuleType
from typing import TypeAlias

from tiflow.exec.data import unpacking
from tiflow.exec.data.unpacking import Packed
from tiflow.exec.linux.syscalls import libc
from tiflow.exec.linux.trees import make_work_dir
from tiflow.exec.worker.protocol.messages import WorkerBatch
from tiflow.exec.worker.surroundings.resources import remove
from tiflow.python import running
from tiflow.spec.data import packs

_CHANGES = 0xFCE  #: all inotify events except reads
_EVENT = struct.Struct("iIII")  #: an inotify event: the watch, the mask, a cookie, and the size of the name after it
_stop_of = attrgetter("stop")  #: 0 for a pack that all tasks share

#: by name: the mode, the inode and, except for directories, the size and the time of the last change
State: TypeAlias = dict[str, tuple[int, ...]]


class SentDirectory:
    """A worker's own copy of a job's files at `root`, cleaned after each task. Tasks start in its folder `start`."""

    def __init__(self, root: str, start: str) -> None:
        self.root, self.start = root, start
        self.spared: set[str] = set()  #: names that imports and the initializer have created or changed
        self._cwd = f"{root}/{start}"
        self._inside = f"{os.path.realpath(root)}/"
        self._state: State = {}  #: what each task finds, without its own inputs; empty before the first task
        #: the state including the current task's inputs; None if it has no inputs
        self._before_load: State | None = None
        self._packs: dict[str, dict[int, list[Packed]]] = {}  #: inputs by pack and task, of the packs in use
        self._modules = set(sys.modules)
        self._has_loaded = False
        self._has_imported = False  #: whether the running function has imported a module of the copy
        self.is_spent = False  #: whether this process must not run another task
        self._logs: set[str] = set()  #: names of the log files
        self._has_outputs = False
        self._watcher = _Watcher(self._logs)

    def refresh(self) -> None:
        """Clean the directory if it has changed since the last task, which may have left a thread or a child."""
        if self._state and self._watcher.has_events():
            self.clear()

    def begin(self, batch: WorkerBatch, index: int) -> None:
        """Provide the files of a task, and enter the directory. Raises OSError."""
        self.is_spent = True  # until the copy is complete
        if not self._state:
            make_work_dir(self.root)
            shared = unpacking.read([one.path for one in batch.packs if not one.stop])
            unpacking.unpack(shared, self.root, batch.reserve_bytes)
            unpacking.mark_end(self.root)
            self._expect(self._scan())
            if batch.spec.files is not None and batch.spec.files.working_dir:
                running.working_dir = self._inside
        self._before_load, self._has_outputs = None, bool(batch.spec.outputs)
        if self._has_outputs:  # an output must not contain what other tasks have logged
            self._logs.clear()
        own = self._inputs_of(batch, index) if any(map(_stop_of, batch.packs)) else []
        if own:
            unpacking.unpack(own, self.root, batch.reserve_bytes)
            if batch.spec.outputs:
                unpacking.mark_end(self.root)
            self._before_load = self._scan()
        os.chdir(self._cwd)
        self.is_spent = self._has_imported = False

    def keep_imports(self) -> None:
        """Keep the changes made while the function was loaded, such as a new directory for its results.

        Later tasks do not import their modules again. Raises OSError."""
        if self._has_loaded and len(self._modules) == len(sys.modules):
            return
        is_first, self._has_loaded, self._cwd = not self._has_loaded, True, os.getcwd()
        if self._watcher.has_events():
            before, now = self._before_load or self._state, self._scan()
            changed = {name for name in before.keys() | now.keys() if before.get(name) != now.get(name)}
            own = {name for name in before if before[name] != self._state.get(name)}
            self.is_spent |= not changed.isdisjoint(own)
            self.spared |= changed
            unpacking.await_tick(self.root)
            kept = {name: found for name, found in now.items() if name not in own}
            self._expect(kept | {name: self._state[name] for name in own if name in self._state})
            self._watcher.is_stale = bool(own)
        if not self._has_outputs:
            self._logs |= _log_files(self._inside)
            self.spared |= self._logs
        if self._new_modules() or is_first:
            self.is_spent |= _maps_for_writing(self._inside)  # inotify does not report such writes

    def go_back(self) -> bool:
        """Check the directory after a task, and return whether the task may have changed its files."""
        if len(self._modules) != len(sys.modules) and self._new_modules():
            self._has_imported = True
            try:
                self.is_spent |= not os.path.samefile(".", self._cwd) or _maps_for_writing(self._inside)
            except OSError:
                self.is_spent = True
        return self._watcher.has_events()

    def clear(self) -> None:
        """Remove the files that a task has added, unless this process must be replaced."""
        if self.is_spent:
            return
        self.is_spent = True
        with suppress(OSError):
            self._watcher.forget_events()
            now = self._scan(only_expected=True)
            if any(name not in self._logs for name, _ in self._state.items() - now.items()):
                return
            added = now.keys() - self._state.keys() - self._logs
            made = added.difference(self._before_load or ())
            may_be_needed = self._has_imported or not self._has_loaded
            if may_be_needed and any(packs.BYTECODE_DIR not in name.split("/") for name in made):
                return  # a module or the initializer may have made them, and would not do so again
            for name in added:
                remove(f"{self.root}/{name}")
            self._watcher.forget_events()
            is_left = any(os.path.lexists(f"{self.root}/{name}") for name in added)
            self.is_spent = is_left or (bool(added) and _has_removed_file_open(self._inside))

    def _new_modules(self) -> bool:
        """Return whether modules were imported from this directory since the last check."""
        modules, is_found = sys.modules.copy(), False
        for module in (modules[name] for name in modules.keys() - self._modules):
            if issubclass(type(module), ModuleType):
                file = object.__getattribute__(module, "__dict__").get("__file__")  # does not load a lazy module
                if isinstance(file, str) and file.startswith(self._inside):
                    is_found = True
                    self.is_spent |= self._is_temporary(os.path.realpath(file))
        self._modules = set(modules)
        return is_found

    def _is_temporary(self, file: str) -> bool:
        """Whether a file is in this directory, but is not among the files that stay there between tasks."""
        return file.startswith(self._inside) and file.removeprefix(self._inside) not in self._state

    def _inputs_of(self, batch: WorkerBatch, index: int) -> list[Packed]:
        paths = [one.path for one in batch.packs if one.start <= index < one.stop]
        if not paths:
            return []
        self._packs = {path: self._packs.get(path) or _by_task(path) for path in paths}
        return [one for tasks in self._packs.values() for one in tasks.get(index, ())]

    def _expect(self, state: State) -> None:
        self._state = state
        self._watcher.watch(self.root, [name for name, found in state.items() if stat.S_ISDIR(found[0])])

    def _scan(self, *, only_expected: bool = False) -> State:
        """Return the state of the files. With `only_expected`, skip the contents of new directories."""
        state, pending = {"": _identity(os.lstat(self.root))}, [""]
        while pending:
            prefix = pending.pop()
            for found in list(os.scandir(f"{self.root}/{prefix}")):
                name = prefix + found.name
                state[name] = _identity(found.stat(follow_symlinks=False))
                if found.is_dir(follow_symlinks=False) and (name in self._state or not only_expected):
                    pending.append(f"{name}/")
        return state


def _identity(status: os.stat_result) -> tuple[int, ...]:
    if stat.S_ISDIR(status.st_mode):
        return status.st_mode, status.st_ino
    return status.st_mode, status.st_ino, status.st_size, status.st_ctime_ns  # a task can set the modification time


def _log_files(inside: str) -> set[str]:
    """Return the names of the files in a directory that belong to handlers of `logging`."""
    handlers = [reference() for reference in logging._handlerList]  # type: ignore[attr-defined]
    paths = [os.path.realpath(one.baseFilename) for one in handlers if isinstance(one, logging.FileHandler)]
    return {path.removeprefix(inside) for path in paths if path.startswith(inside)}


def _has_removed_file_open(inside: str) -> bool:
    for fd in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{fd}")
            if path.startswith(inside) and path.endswith(" (deleted)"):
                return True
    return False


def _maps_for_writing(inside: str) -> bool:
    with open("/proc/self/maps", "rb") as maps:
        return any(b" rw-s " in line and os.fsencode(inside) in line for line in maps)


def _by_task(pack: str) -> dict[int, list[Packed]]:
    tasks: dict[int, list[Packed]] = {}
    for one in unpacking.read([pack]):
        tasks.setdefault(one[1].task, []).append(one)
    return tasks


class _Watcher:
    """Detects changes in directories. Once an inotify limit is reached, it always reports a change."""

    def __init__(self, ignored: set[str]) -> None:
        self.is_stale = False  #: whether there are changes whose events were dropped
        self._ignored = ignored  #: names of files whose changes do not count
        self._directories: dict[int, str] = {}  #: their names, by watch
        self._fd: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._works = False
        self._poll = select.poll()
        if self._fd >= 0:
            self._poll.register(self._fd, select.POLLIN)

    def watch(self, root: str, directories: list[str]) -> None:
        for name in directories:
            number = libc.inotify_add_watch(self._fd, os.fsencode(f"{root}/{name}"), _CHANGES)
            self._directories[number] = name
            self._works = number >= 0
            if not self._works:
                break
        self.forget_events()

    def forget_events(self) -> None:
        self.is_stale = False
        with suppress(BlockingIOError):
            while self._works and os.read(self._fd, 1 << 16):
                pass

    def has_events(self) -> bool:
        while self._works and not self.is_stale and self._poll.poll(0):
            self.is_stale = not self._ignored or not self._ignored.issuperset(self._changed_names())
        return self.is_stale or not self._works

    def _changed_names(self) -> Iterator[str]:
        data, start = os.read(self._fd, 1 << 16), 0
        while start < len(data):
            number, _, _, size = _EVENT.unpack_from(data, start)
            start += _EVENT.size + size
            name = os.fsdecode(data[start - size : start].rstrip(b"\0"))
            yield os.path.join(self._directories.get(number, ""), name)
