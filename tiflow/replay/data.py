"""Stores the large values of steps, and computes the digests by which a replay compares arguments."""

import dis
import inspect
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache, lru_cache, partial
from itertools import islice
from types import CellType, CodeType
from typing import TYPE_CHECKING, Any, TypeVar
from zlib import crc32

from tiflow.base.task_variables import call_variables
from tiflow.errors import NotFound, OutcomeUnknown, ResourceExhausted, TiflowError, Unavailable
from tiflow.python import running
from tiflow.python.pickling import packing
from tiflow.python.raised import Raised
from tiflow.python.running import Attempt, Process
from tiflow.python.workflows import Input
from tiflow.replay.ledger import ask
from tiflow.spec.model import INLINE_BYTES_MAX, Blob
from tiflow.spec.steps import ERROR_CHARS_MAX, Data, Outcome, StepRequest

if TYPE_CHECKING:
    from tiflow.client.shipping.uploads import Upload

T = TypeVar("T")

STORE_S_MAX = 60.0  #: time for which the holders of a blob may be restarting
DIGEST_DEPTH, DIGEST_WIDTH = 4, 100  #: how much of the arguments a replay compares
_PRINTED = frozenset({"datetime", "decimal", "fractions", "pathlib", "pathlib._local", "uuid"})


class Store:
    """The blobs of a worker process. If they fail, the task does, because the function must not see that. If there
    is no room for a value, or a machine does not answer, the task waits, so that no step needs to run again."""

    def __init__(self, process: Process, attempt: Attempt) -> None:
        self._process, self._blob_dir, self._project = process, attempt.blob_dir, attempt.project
        #: They keep their blobs until the leader has seen the steps. Beyond this task, they would only fill the quota
        self._uploads: list[object] = []

    def close(self) -> None:
        """Release the uploads. An idle worker process would not collect the cycles that refer to this object."""
        self._uploads.clear()

    def keep(self, data: bytes) -> Data:
        """Return the data if it fits into the log, and otherwise its blob."""
        return data if len(data) <= INLINE_BYTES_MAX else self._with_retries(partial(self._upload, data))

    def read(self, data: Data) -> Any:
        if isinstance(data, bytes):
            return data
        if self._blob_dir:
            with suppress(OSError):  # the function would take it for the exception of a step
                return packing.read_file(self._blob_dir, data)
        return self._with_retries(partial(_download, self._project, data))

    def success(self, encoded: bytes) -> Outcome:
        return Outcome(self.keep(encoded))

    def failure(self, raised: Raised) -> Outcome:
        return Outcome(self.keep(raised.encode()), raised.description)

    def _with_retries(self, action: Callable[[], T]) -> T:
        until_s = time.monotonic() + STORE_S_MAX
        while True:
            try:
                return _context_for_clients().run(action)
            except (ResourceExhausted, Unavailable, OutcomeUnknown) as error:
                ask(self._process, StepRequest(no_room=str(error)[:ERROR_CHARS_MAX]))
                until_s = time.monotonic() + STORE_S_MAX
                continue
            except TiflowError as error:
                if not isinstance(error, NotFound) or time.monotonic() > until_s:
                    self._process.leave(f"a large value of a step cannot be stored or read: {error}")
            time.sleep(0.5)

    def _upload(self, data: bytes) -> Blob:
        upload = _own_upload(self._project).another()  # one that has failed stays so
        blob = upload.add(data, name="a value of a step")
        upload.flush()
        self._uploads.append(upload)
        return blob


def _context_for_clients() -> Context:
    """Return a context without the runner, which refuses the requests of clients."""
    context = Context()
    context.run(call_variables.set, call_variables.get())
    return context


@cache
def _own_upload(project: str) -> "Upload":
    """Return an empty upload with the client of a worker process."""
    from tiflow.client.client import Client  # most worker processes never need it

    return Client()._new_upload(project)


def _download(project: str, blob: Blob) -> bytearray:
    return _own_upload(project).blobs.read(project, blob)


def digest(value: object, depth: int = DIGEST_DEPTH) -> int:
    """Return a number that is the same for equal values in all processes, which their pickles are not. Of objects
    whose content is unknown, only the class counts."""
    kind = type(value)
    text: object = kind.__qualname__
    if kind is bytes:
        return crc32(value)  # type: ignore[arg-type]
    if kind is int:
        text = hex(value)  # type: ignore[arg-type]  # `repr` refuses huge ones
    elif kind in (str, float, bool) or kind.__module__ in _PRINTED:
        text = (
            str(value).replace(running.working_dir, "") if running.working_dir else value
        )  # each process has a copy
    elif isinstance(value, Input):
        text = f"step {value.step_number()}"
    elif isinstance(value, Enum):
        text = value.name
    elif isinstance(value, list | tuple) and depth:
        text = len(value), [digest(one, depth - 1) for one in islice(value, DIGEST_WIDTH)]
    elif isinstance(value, dict | set | frozenset) and depth:
        items = (value.items() if isinstance(value, dict) else value) if len(value) <= DIGEST_WIDTH else ()
        text = len(value), sorted(digest(one, depth - (type(one) is not tuple or kind is not dict)) for one in items)
    elif is_dataclass(kind) and depth:
        text = [digest(getattr(value, field.name, None), depth - 1) for field in fields(kind) if field.compare]
    return crc32(str(text).encode("utf-8", "backslashreplace"))


def bound_values(function: Any) -> list[Any]:
    """Return what a call gets besides its arguments: from `functools.partial`, a closure, or a method's object.
    Steps get no copies of these, and a replay skips steps. So what a step could change is replaced by its class."""
    return [_constant_part(value) for value in _bound(function)]


def _constant_part(value: Any, depth: int = DIGEST_DEPTH) -> object:
    if is_dataclass(kind := type(value)) and kind.__dataclass_params__.frozen:  # type: ignore[attr-defined]
        value = tuple(getattr(value, field.name, None) for field in fields(kind) if field.compare)
    if isinstance(value, tuple) and depth:
        return [_constant_part(one, depth - 1) for one in islice(value, DIGEST_WIDTH)]
    return kind.__qualname__ if isinstance(value, list | tuple | dict | set) or is_dataclass(value) else value


def _bound(function: Any) -> list[Any]:
    function = inspect.unwrap(function)
    if isinstance(function, partial):
        return [*function.args, *sorted(function.keywords.items()), *_bound(function.func)]
    if inspect.ismethod(function):
        return [function.__self__]
    values = (
        list(getattr(function, "__defaults__", None) or ()) if "<" in getattr(function, "__qualname__", "") else []
    )
    functions, assigned = [function], set[int]()
    for one in functions:  # it grows by the helpers in the closures
        for name, cell, value in _closure(one):
            if name in _assigned(one.__code__):
                assigned.add(id(cell))
            if inspect.isfunction(value) and value not in functions:
                functions.append(value)
    return values + [value for _, cell, value in _closure(function) if id(cell) not in assigned]


def _closure(function: Any) -> Iterator[tuple[str, CellType, Any]]:
    """Yield the name, cell and value of each variable; None if it has no value yet."""
    for at, cell in enumerate(getattr(function, "__closure__", None) or ()):
        value = None
        with suppress(ValueError):
            value = cell.cell_contents
        yield function.__code__.co_freevars[at], cell, value


@lru_cache(maxsize=1_024)
def _assigned(code: CodeType) -> frozenset[str]:
    """Return the variables of closures that the code assigns, as with `nonlocal`."""
    own = frozenset(one.argval for one in dis.get_instructions(code) if one.opname == "STORE_DEREF")
    return own.union(*(_assigned(const) for const in code.co_consts if isinstance(const, CodeType)))
