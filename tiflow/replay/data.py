"""The arguments and outcomes of steps as bytes. Large ones are blobs."""

import dis
import inspect
import pickle
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache, partial
from itertools import islice
from types import CellType, CodeType
from typing import Any, TypeVar
from zlib import crc32

from msgspec import Struct

from tiflow.errors import NotFound, OutcomeUnknown, ResourceExhausted, TiflowError, Unavailable
from tiflow.python import packing, pickler, running
from tiflow.python.encoding import encode_plain
from tiflow.python.raised import Raised
from tiflow.python.running import Attempt, Process
from tiflow.replay.ledger import ask
from tiflow.spec.model import INLINE_BYTES_MAX, Attachment, Blob
from tiflow.spec.steps import ERROR_CHARS_MAX, NEEDS_MAX, Data, Outcome, StepRequest

T = TypeVar("T")

PLAIN_BYTES_MAX = 4 << 10
STORE_S_MAX = 60.0  #: time for which the holders of a blob may be restarting
DIGEST_DEPTH, DIGEST_WIDTH = 4, 100  #: how much of the arguments a replay compares
_PRINTED = frozenset({"datetime", "decimal", "fractions", "pathlib", "pathlib._local", "uuid"})

_found: ContextVar[dict[int, None] | None] = ContextVar("found", default=None)  #: inputs of what is being pickled
_inputs: ContextVar[Callable[[int], Any]] = ContextVar("inputs")  #: returns those of what is being loaded


class Arguments(Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The item of a task of a workflow. Other languages can write the first two fields."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    pickled: Data = b""  #: instead of these: (args, kwargs)
    step: int = 0  #: its number; 0: this is the function of the job
    path: str = ""  #: see `StepSpec.path`
    inputs: int = 0  #: how many of the first steps that it needs are among its arguments
    is_child: bool = False
    has_failed: bool = False  #: whether the step has had its first attempt in the process of the workflow

    def attachments(self, index: int) -> tuple[Attachment, ...]:
        return (Attachment(self.pickled, "value", index, index + 1),) if isinstance(self.pickled, Blob) else ()


class Input:
    """The base class of the futures of steps. In arguments, their values take their place."""

    is_step = True  #: tells the pickler to use `__reduce__`, although this is a future
    number: int

    def step_number(self) -> int:
        """Return the step whose value replaces this future."""
        return self.number

    def __reduce__(self) -> tuple[Any, ...]:
        if (found := _found.get()) is None:
            raise TypeError(
                "the future of a step can only be passed as an argument, and not in a closure or a result"
            )
        number = self.step_number()
        found[number] = None
        return _input, (number,)


def _input(number: int) -> Any:
    return _inputs.get()(number)


def dump(value: object) -> tuple[bytes, tuple[int, ...]]:
    """Pickle a value, and return the steps whose futures it contains. Raises the errors of pickling."""
    reset = _found.set(found := dict[int, None]())
    try:
        data = pickler.dumps(value)
    except packing.NeedsPackage:
        raise TypeError(
            "a workflow cannot use handles, or futures from outside, because they end with their client; pass the "
            "value, or return it from a step"
        ) from None
    finally:
        _found.reset(reset)
    if len(found) >= NEEDS_MAX:
        raise ValueError(
            f"a step can have fewer than {NEEDS_MAX} futures as arguments; combine them in several steps"
        )
    return data, tuple(found)


def load(data: bytes, value_of: Callable[[int], Any]) -> Any:
    """The reverse of `dump`. `value_of` is called once for each step."""
    values: dict[int, Any] = {}
    reset = _inputs.set(lambda one: values[one] if one in values else values.setdefault(one, value_of(one)))
    try:
        return pickle.loads(data)
    finally:
        _inputs.reset(reset)


def job_arguments(args: tuple[Any, ...], kwargs: Mapping[str, Any], keep: Callable[[bytes], Data]) -> Arguments:
    """Return the item of a job, readable if possible. `keep`: see `Store.keep`. Raises the errors of pickling."""
    plain = encode_plain([list(args), dict(kwargs)])
    if plain is not None and len(plain) <= PLAIN_BYTES_MAX:
        return Arguments(list(args), dict(kwargs))
    return Arguments(pickled=keep(dump((args, kwargs))[0]))


class Store:
    """The blobs of a worker process. If they fail, the task does, because the function must not see that. If there
    is no room for a value, or a machine does not answer, the task waits, so that no step needs to run again."""

    def __init__(self, process: Process, attempt: Attempt) -> None:
        self._process, self._blob_dir, self._project = process, attempt.blob_dir, attempt.project
        #: They keep their blobs until the leader has seen the steps. Beyond this task, they would only fill the quota
        self._uploads: list[object] = []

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
                return Context().run(action)  # without the runner, which refuses the requests of clients
            except (ResourceExhausted, Unavailable, OutcomeUnknown) as error:
                ask(self._process, StepRequest(no_room=str(error)[:ERROR_CHARS_MAX]))
                until_s = time.monotonic() + STORE_S_MAX
                continue
            except TiflowError as error:
                if not isinstance(error, NotFound) or time.monotonic() > until_s:
                    self._process.leave(f"a large value of a step cannot be stored or read: {error}")
            time.sleep(0.5)

    def _upload(self, data: bytes) -> Blob:
        from tiflow.client.workflows.submission import own_upload

        upload = own_upload(self._project).another()  # one that has failed stays so
        blob = upload.add(data, name="a value of a step")
        upload.flush()
        self._uploads.append(upload)
        return blob


def _download(project: str, blob: Blob) -> bytearray:
    from tiflow.client.workflows.submission import own_upload

    return own_upload(project).blobs.read(project, blob)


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
