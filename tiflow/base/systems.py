"""Checks what this installation can do.

Clients run on Linux, macOS and Windows. Masters and executors need Linux, and more packages than `tiflow-client`
installs.
"""

import os
import sys
from collections.abc import Callable
from types import MethodType
from weakref import WeakKeyDictionary

import tiflow
from tiflow.errors import FailedPrecondition

_NAMES = {"win32": "Windows", "darwin": "macOS"}
_CLIENT_DIRECTORY = "tiflow_client"  #: contains this package in the distribution `tiflow-client`


def require_linux(what: str, remedy: str) -> None:
    """Raise FailedPrecondition unless this system is Linux."""
    if sys.platform != "linux":
        system = _NAMES.get(sys.platform, sys.platform)
        raise FailedPrecondition(f"{what} needs Linux, and this is {system}; {remedy}")


def require_full_package(what: str, alternative: str) -> None:
    """Raise FailedPrecondition if this is `tiflow-client`."""
    if os.path.basename(os.path.dirname(os.path.dirname(tiflow.__file__))) == _CLIENT_DIRECTORY:
        raise FailedPrecondition(
            f"{what} needs more than tiflow-client; run `pip install .` in a checkout of tiflow, or {alternative}"
        )


def after_fork(function: Callable[[], object]) -> None:
    """Call a function in each forked child of this process. A method is called only while its object lives."""
    if isinstance(function, MethodType):
        _after_fork_methods[function.__self__] = function.__func__
    elif sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


def _call_methods() -> None:
    for owner, method in list(_after_fork_methods.items()):
        method(owner)


_after_fork_methods: WeakKeyDictionary[object, Callable[[object], object]] = WeakKeyDictionary()
after_fork(_call_methods)
