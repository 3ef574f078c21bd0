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
from typing import Any

from tiflow.base.startup import if_imported
from tiflow.exec.data import layout

_REMOVALS = frozenset({"os.remove", "os.rmdir", "shutil.rmtree"})  #: Python's audit events


class _LeftToServer(PermissionError):
    pass


def temporary_paths() -> set[str]:
    """Return the entries of the temporary directory. Unlike `tempfile`, this does not remember that directory."""
    return {entry.path for entry in layout.entries_in(os.environ.get("TMPDIR") or "/tmp")}


def leave_cleanup_to_server(shared_paths: set[str]) -> None:
    """Keep a forked worker's exit functions from removing `shared_paths`, the temporary files of the imports."""
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    for remove in (shutil.rmtree, os.remove, os.unlink, os.rmdir):
        atexit.unregister(remove)
    children = if_imported("multiprocessing.process", "_children")
    if children:  # multiprocessing would terminate them
        children.clear()
    if shared_paths:
        atexit.register(_protect, shared_paths)  # only at the exit, because an audit hook slows all calls down


def _protect(paths: set[str]) -> None:
    report = sys.unraisablehook

    def refuse(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _REMOVALS and os.fsdecode(arguments[0]) in paths:
            raise _LeftToServer("other workers may need this file, so only their fork server removes it")

    def report_others(failure: Any) -> None:
        if failure.exc_type is not _LeftToServer:
            report(failure)

    sys.unraisablehook = report_others
    sys.addaudithook(refuse)
