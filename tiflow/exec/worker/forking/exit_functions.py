"""Keeps the exit of one worker from removing the files that its siblings need.

A fork inherits the exit functions of the imports. It must run them, because some flush its buffers. But others remove
what the imports have created, as Kubernetes' client does with the files of its certificates. So inherited exit
functions can remove no files in a worker. The fork server runs the same functions when it exits.
"""

import atexit
import sys
import weakref
from typing import Any

from tiflow.base.startup import if_imported

_REMOVALS = frozenset({"os.remove", "os.rmdir", "shutil.rmtree"})  #: Python's audit events


class _LeftToServer(PermissionError):
    pass


def leave_cleanup_to_server() -> None:
    """Call this in a new worker. The exit functions that it registers later run first, and may remove files."""
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    atexit.register(_forbid_removals)
    # These two inherited functions clean up only what this process has created, so they run before the ban.
    atexit.register(weakref.finalize._exitfunc)  # type: ignore[attr-defined]
    end_multiprocessing = if_imported("multiprocessing.util", "_exit_function")
    if end_multiprocessing is not None:
        atexit.register(end_multiprocessing)


def _forbid_removals() -> None:
    report = sys.unraisablehook

    def refuse(event: str, _arguments: tuple[Any, ...]) -> None:
        if event in _REMOVALS:
            raise _LeftToServer("other workers may need this file, so only their fork server removes it")

    def report_others(failure: Any) -> None:
        if failure.exc_type is not _LeftToServer:
            report(failure)

    sys.unraisablehook = report_others
    sys.addaudithook(refuse)
