"""Keeps the exit of one worker from removing what its siblings need.

A fork inherits the exit functions of the imports. It must run them, because some flush its buffers. But others remove
the temporary files of the imports, as Kubernetes' client does with its certificates. In a worker, such a function
ends at that removal. The fork server runs the whole function when it exits.
"""

import atexit
import os
import shutil
import sys
import weakref
from collections import deque
from contextlib import suppress
from typing import Any

from tiflow.base.startup import if_imported

LISTED_MAX = 10_000  #: no further directory is listed after this many paths, which would delay the first call
_REMOVALS = frozenset({"os.remove", "os.rmdir", "shutil.rmtree"})  #: Python's audit events


class _LeftToServer(PermissionError):
    pass


class TemporaryPaths:
    """The present contents of the temporary directory, at any depth. Create it right after the imports.

    Older files count too, because the imports may have found what an earlier import of the app has created."""

    def __init__(self) -> None:
        self.listed: set[str] = set()
        pending = deque([os.path.realpath(os.environ.get("TMPDIR") or "/tmp")])  # `tempfile` would remember it
        while pending and len(self.listed) < LISTED_MAX:
            with suppress(OSError), os.scandir(pending.popleft()) as entries:  # anyone may put anything into /tmp
                for entry in entries:
                    self.listed.add(entry.path)
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
        self._unlisted = tuple(directory + os.sep for directory in pending)

    def includes(self, path: Any, dir_fd: int | None) -> bool:
        """Whether the arguments of `os.remove` name one of these paths, or anything in an unlisted directory."""
        directory, name = os.path.split(os.fsdecode(path).rstrip(os.sep))
        if dir_fd is not None and dir_fd >= 0:
            directory = os.path.join(f"/proc/self/fd/{dir_fd}", directory)
        resolved = os.path.join(os.path.realpath(directory), name)
        return resolved in self.listed or resolved.startswith(self._unlisted)


def leave_cleanup_to_server(shared_paths: TemporaryPaths) -> None:
    """Keep a forked worker's exit functions from removing `shared_paths`, the temporary files of the imports."""
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    for remove in (shutil.rmtree, os.remove, os.unlink, os.rmdir):
        atexit.unregister(remove)
    children = if_imported("multiprocessing.process", "_children")
    if children:  # multiprocessing would terminate them
        children.clear()
    if shared_paths.listed:
        atexit.register(_protect, shared_paths)  # only at the exit, because an audit hook slows all calls down


def _protect(paths: TemporaryPaths) -> None:
    report = sys.unraisablehook

    def refuse(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _REMOVALS and paths.includes(*arguments):
            raise _LeftToServer("other workers may need this file, so only their fork server removes it")

    def report_others(failure: Any) -> None:
        if failure.exc_type is not _LeftToServer:
            report(failure)

    sys.unraisablehook = report_others
    sys.addaudithook(refuse)
