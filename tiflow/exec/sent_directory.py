"""The directory of a worker process whose job has `working_dir` or `inputs`: a copy of these files.

The changes of each task are undone when it has ended. To compare all files takes far longer than a short task, so
inotify(7) tells whether there are any.
"""

import os
import select
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import PurePosixPath

from tiflow.exec import unpacking
from tiflow.exec.functions import Batch
from tiflow.exec.sandbox.linux import libc
from tiflow.exec.trees import make_work_dir, make_writable
from tiflow.exec.unpacking import Packed
from tiflow.exec.worker_resources import remove
from tiflow.spec import packs

_CHANGES = 0xFCE  #: all events of inotify except those of reading


class SentDirectory:
    """Like `WorkDirectory`. `root`: the own directory of the process; `start`: where tasks start in it."""

    def __init__(self, root: str, start: str) -> None:
        self.root, self.start = root, start
        self._path = f"{root}/{start}"
        self._shared: dict[str, Packed] | None = None  #: what all tasks get, by name; None: not read yet
        self._directories: set[str] = set()
        self._modes: dict[str, int] = {}  #: of unpacked files
        self._own: list[Packed] = []  #: the inputs of the current task
        self._packs: dict[str, dict[int, list[Packed]]] = {}  #: inputs by pack and task, of the packs in use
        self.spared: set[str] = set()  #: names that imports and the initializer have created
        self._modules = 0
        self._is_complete = False
        self._watcher = _Watcher()

    def begin(self, batch: Batch, index: int) -> None:
        """Provide the files of a task, and enter the directory. Raises OSError."""
        if self._shared is None:
            self._read_shared(batch)
        if not self._is_complete or self._own or self._watcher.has_events():
            self._restore()
        if own := self._inputs_of(batch, index):
            self._own = own
            unpacking.unpack(own, self.root)
        os.chdir(self._path)

    def spare_imports(self) -> None:
        """Keep what was created while the function was loaded, such as a directory for its results: later tasks do
        not import their modules again."""
        if self._modules != len(sys.modules):
            self._modules = len(sys.modules)
            own = {name for _, entry in self._own for name in (entry.name, *_parents(entry.name))}
            for name, found in self._scan(lambda name: True):
                if name not in own and name not in self._modes and name not in self._directories:
                    (self._directories if found.is_dir(follow_symlinks=False) else self.spared).add(name)

    def go_back(self) -> bool:
        """Return whether the task may have changed something."""
        return self._watcher.has_events()

    def clear(self) -> None:
        """Undo the changes of a task now, to free their space. `begin` reports errors."""
        with suppress(OSError):
            self._restore()

    def _read_shared(self, batch: Batch) -> None:
        paths = [one.path for one in batch.packs if not one.stop]
        self._shared = {entry.name: (path, entry) for path, entry in unpacking.read(paths)}
        for name, (_, entry) in self._shared.items():
            self._directories.update(_parents(name), [name] * (entry.kind == packs.DIRECTORY))

    def _inputs_of(self, batch: Batch, index: int) -> list[Packed]:
        paths = [one.path for one in batch.packs if one.start <= index < one.stop]
        if not paths:
            return []
        self._packs = {path: self._packs.get(path) or _by_task(path) for path in paths}
        return [one for tasks in self._packs.values() for one in tasks.get(index, ())]

    def _restore(self) -> None:
        assert self._shared is not None
        self._is_complete = False
        if os.path.islink(self.root):
            os.unlink(self.root)
        make_work_dir(self.root)
        own, intact = {entry.name for _, entry in self._own}, set()
        for name, found in self._scan(self._directories.__contains__):
            if found.is_dir(follow_symlinks=False):
                is_intact = name in self._directories
            else:
                status = found.stat(follow_symlinks=False)
                is_unchanged = status.st_mode == self._modes.get(name) and unpacking.is_unchanged(name, status)
                is_intact = name in self.spared or (is_unchanged and name not in own)
            if is_intact:
                intact.add(name)
            else:
                remove(found.path)
        # bytecode is unpacked once, and then left to Python
        intact |= {name for name in self._modes if packs.BYTECODE_DIR in name.split("/")}
        missing = [one for name, one in self._shared.items() if name not in intact]
        unpacking.unpack(missing, self.root)
        self._modes |= {entry.name: os.lstat(f"{self.root}/{entry.name}").st_mode for _, entry in missing}
        for name in sorted(self._directories - intact):
            os.makedirs(f"{self.root}/{name}", exist_ok=True)
        self._watcher.reset([self.root, *(f"{self.root}/{name}" for name in self._directories)])
        self._own, self._is_complete = [], True

    def _scan(self, descends: Callable[[str], bool]) -> Iterator[tuple[str, os.DirEntry[str]]]:
        pending = [""]
        while pending:
            prefix = pending.pop()
            make_writable(f"{self.root}/{prefix}")
            for found in list(os.scandir(f"{self.root}/{prefix}")):
                if found.name != packs.BYTECODE_DIR:
                    if found.is_dir(follow_symlinks=False) and descends(prefix + found.name):
                        pending.append(f"{prefix}{found.name}/")
                    yield prefix + found.name, found


def _parents(name: str) -> list[str]:
    return [str(parent) for parent in PurePosixPath(name).parents[:-1] if parent.name != packs.BYTECODE_DIR]


def _by_task(pack: str) -> dict[int, list[Packed]]:
    tasks: dict[int, list[Packed]] = {}
    for one in unpacking.read([pack]):
        tasks.setdefault(one[1].task, []).append(one)
    return tasks


class _Watcher:
    """Notices changes in directories. If a limit of inotify is reached, it always reports some."""

    def __init__(self) -> None:
        self._fd: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._works = False
        self._poll = select.poll()
        if self._fd >= 0:
            self._poll.register(self._fd, select.POLLIN)

    def reset(self, directories: list[str]) -> None:
        self._works = all(libc.inotify_add_watch(self._fd, os.fsencode(one), _CHANGES) >= 0 for one in directories)
        with suppress(BlockingIOError):
            while self._works and os.read(self._fd, 1 << 16):
                pass

    def has_events(self) -> bool:
        return not self._works or bool(self._poll.poll(0))
