"""What an installation can do. Clients run on Linux, macOS and Windows. Masters and executors need Linux, and more
packages than `tiflow-client` installs."""

import os
import sys
from collections.abc import Callable

import tiflow
from tiflow.errors import FailedPrecondition

_NAMES = {"win32": "Windows", "darwin": "macOS"}
_CLIENT_DIRECTORY = "tiflow_client"  #: contains this package in the distribution `tiflow-client`


def require_linux(what: str, remedy: str) -> None:
    """Raises FailedPrecondition."""
    if sys.platform != "linux":
        system = _NAMES.get(sys.platform, sys.platform)
        raise FailedPrecondition(f"{what} needs Linux, and this is {system}; {remedy}")


def require_full_package(what: str, alternative: str) -> None:
    """Raise FailedPrecondition if this is `tiflow-client`."""
    if os.path.basename(os.path.dirname(os.path.dirname(tiflow.__file__))) == _CLIENT_DIRECTORY:
        raise FailedPrecondition(f"{what} needs more than tiflow-client; run `pip install tiflow`, or {alternative}")


def after_fork(function: Callable[[], object]) -> None:
    """Call a function in each forked child of this process."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)
