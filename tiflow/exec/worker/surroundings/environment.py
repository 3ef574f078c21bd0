"""Sets the environment variables of a worker process quickly, and without leaking memory.

`setenv`, which `os.environ` calls, never frees a value, and keeps all values in a search tree. Each call has its own
id, key and fencing token, so a worker would lose about 400 bytes per call, and would become slower and slower.
Instead, each of these variables has one buffer, which `putenv` makes a part of the environment.
"""

import ctypes
import os
import time

from tiflow.exec.worker.protocol.messages import WorkerBatch

#: what `os.environ` shows. Setting a variable through `os.environ` takes as long as the rest of a short task.
current: dict[bytes, bytes] = os.environb._data  # type: ignore[attr-defined]
_buffers: dict[bytes, ctypes.Array[ctypes.c_char]] = {}  #: by the name of a variable
_libc = ctypes.PyDLL(None)
_libc.calloc.restype = ctypes.c_void_p


class TemplateVariables:
    """The variables of the current template, which each batch finds unchanged by earlier tasks."""

    def __init__(self) -> None:
        self.paths: dict[str, str] = {}  #: the search paths, which override every template; see `task_paths`
        self._variables: dict[str, str] = {}
        self._encoded: dict[bytes, bytes] = {}  #: the same, as `os.environ` stores them

    def match(self, batch: WorkerBatch) -> bool:
        return batch.variables | self.paths == self._variables

    def apply(self, batch: WorkerBatch, *, is_new_template: bool) -> None:
        """Set all variables for the first task of a batch."""
        if is_new_template:
            self._adopt(batch)
        elif not self._encoded.items() <= current.items():  # an earlier task has changed some
            set_lasting(self._variables)
        set_for_task(batch.own_variables)

    def _adopt(self, batch: WorkerBatch) -> None:
        """Set the environment variables of a new template."""
        before, variables = self._variables, batch.variables | self.paths
        for name in before.keys() - variables.keys():  # variables of another job, such as TIFLOW_EVENT
            os.environ.pop(name, None)
        self._variables = {name: value for name, value in variables.items() if name not in batch.own_variables}
        self._encoded = {name.encode(): value.encode() for name, value in self._variables.items()}
        set_lasting(self._variables)
        if not before:
            time.tzset()  # the C library has read TZ when the supervisor started


def set_lasting(variables: dict[str, str]) -> None:
    """Set variables that rarely change. Libraries may keep pointers to their values."""
    for name, value in variables.items():
        encoded_name, encoded_value = name.encode(), value.encode()
        if current.get(encoded_name) != encoded_value:
            os.putenv(encoded_name, encoded_value)
            current[encoded_name] = encoded_value


def set_for_task(variables: dict[str, str]) -> None:
    """Set variables that identify the next task."""
    for name, value in variables.items():
        encoded_name, encoded_value = name.encode(), value.encode()
        if current.get(encoded_name) == encoded_value:
            continue
        entry = encoded_name + b"=" + encoded_value
        buffer = _buffers.get(encoded_name)
        if buffer is None or len(entry) >= len(buffer):
            buffer = _buffers[encoded_name] = _new_buffer(2 * len(entry))
        buffer.value = entry
        _libc.putenv(buffer)  # again, because a task may have replaced or removed the variable
        current[encoded_name] = encoded_value


def _new_buffer(size_bytes: int) -> ctypes.Array[ctypes.c_char]:
    """Allocate a buffer that is never freed, because C code may read the environment after Python has shut down."""
    address = _libc.calloc(1, size_bytes)
    return (ctypes.c_char * size_bytes).from_address(address)
