"""Helper processes run file operations whose cost depends on the job, such as matching its patterns.

A thread of the agent could not be stopped, and would compete with the event loop. The supervisor forks a helper,
which runs in the sandbox of a task, writes its reply to a file in memory, and exits.
"""

import json
import os
from typing import Any

from tiflow.errors import InvalidArgument
from tiflow.exec.data import output_files
from tiflow.exec.linux.trees import open_regular, remove_tree
from tiflow.exec.supervisor import protocol
from tiflow.exec.worker import env_entry
from tiflow.spec.data.sources import read_items
from tiflow.spec.model import SPEC_BYTES_MAX

SEARCH_ITEMS_S_MAX = 8.0  #: for one `items-glob`; the leader waits for 10 s
REPLY_BYTES_MAX = 16 * SPEC_BYTES_MAX  #: JSON needs up to 12 bytes for a character


def _call(call: protocol.HelperCall) -> list[str]:
    match call:
        case protocol.CollectOutputs(directory, patterns, target, start):
            lines = output_files.collect(directory, patterns, target, start)
            # remove the copy here: the agent could not remove copies as fast as its slots create them
            if start is not None:
                remove_tree(directory)
            return lines
        case protocol.ReadItems(pattern, file, has_rows):
            items = read_items(pattern, file, SEARCH_ITEMS_S_MAX, open_regular, has_rows=has_rows)
            return list(map(json.dumps, items) if has_rows else items)
        case protocol.CheckEnvironment(directory, for_python, obstacle):
            return env_entry.check(directory, for_python, obstacle)


def run(call: protocol.HelperCall, fd: int) -> None:
    """Run the file operation `call` in this helper process, and write the reply to `fd`."""
    reply: dict[str, Any]
    try:
        reply = {"lines": _call(call)}
    except InvalidArgument as error:
        reply = {"invalid": str(error)}
    except OSError as error:
        reply = {"error": str(error)}
    with open(fd, "w") as file:
        json.dump(reply, file)


def read_reply(fd: int) -> list[str]:
    """Return the result that an exited helper has written. Raises InvalidArgument, OSError."""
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
