"""Helper processes do the file work whose amount a job determines: they match its patterns.

A thread of the agent could not be stopped, and would compete with the event loop. The guardian forks a helper, which
runs in the box of a task, writes its reply to a file in memory, and exits.
"""

import json
import os
from collections.abc import Callable
from typing import Any

from tiflow.errors import InvalidArgument
from tiflow.exec.data import outputs
from tiflow.exec.linux.trees import open_regular, remove_tree
from tiflow.exec.worker import env_entry
from tiflow.spec.model import SPEC_BYTES_MAX
from tiflow.spec.sources import read_items

SEARCH_ITEMS_S_MAX = 8.0  #: for one `items-glob`; the leader waits for 10 s
REPLY_BYTES_MAX = 16 * SPEC_BYTES_MAX  #: JSON needs up to 12 bytes for a character


def _read_items(pattern: str, file: str) -> list[str]:
    return read_items(pattern, file, SEARCH_ITEMS_S_MAX, open_regular)


def _collect(directory: str, patterns: list[str], kept: str, start: str | None) -> list[str]:
    lines = outputs.collect(directory, patterns, kept, start)
    if start is not None:  # here, because the agent could not remove the copies as fast as all its slots make them
        remove_tree(directory)
    return lines


_FUNCTIONS: dict[str, Callable[..., list[str]]] = {
    "collect": _collect,
    "read_items": _read_items,
    "check_environment": env_entry.check,
}


def run(function: str, arguments: list[Any], fd: int) -> None:
    """Call a function in a helper process, and write the reply to `fd`."""
    reply: dict[str, Any]
    try:
        reply = {"lines": _FUNCTIONS[function](*arguments)}
    except (InvalidArgument, OSError) as error:
        reply = {"invalid" if isinstance(error, InvalidArgument) else "error": str(error)}
    with open(fd, "w") as file:
        json.dump(reply, file)


def read_reply(fd: int) -> list[str]:
    """Return the value of the function of a helper that has exited. Raises InvalidArgument, OSError."""
    try:
        reply = json.loads(os.pread(fd, min(os.fstat(fd).st_size, REPLY_BYTES_MAX), 0))
    except (ValueError, RecursionError):
        reply = None
    match reply:  # tasks have the same user, so they can change the reply
        case {"lines": list(lines)} if all(type(line) is str for line in lines):
            return lines
        case {"invalid": str(text)}:
            raise InvalidArgument(text)
        case {"error": str(text)}:
            raise OSError(text)
    raise OSError("the process that reads the files has died")
