"""Makes the process of a command unable to load pickles.

A command often holds an administrator's token, and it reads what executors and other users have written. Loading one
of their pickles would run their code. The commands read only plain data, and this module enforces the same for
every library in the process.
"""

import sys
from typing import Any

from tiflow.cli.common.options import given
from tiflow.errors import PermissionDenied


def refuse_pickles() -> None:
    """Prevent this process from ever loading a class or a function that a pickle names.

    This cannot be undone, so it has no effect if another program has called `main` with its own arguments.
    """
    if given().owns_process:
        sys.addaudithook(_refuse)


def _refuse(event: str, arguments: tuple[Any, ...]) -> None:
    # Every unpickler raises this event before it imports a name. A pickle without names cannot call anything.
    if event == "pickle.find_class":
        raise PermissionDenied("commands never load pickles; read the value with Job.results(pickles=False)")
