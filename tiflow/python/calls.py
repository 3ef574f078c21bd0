"""Serializes the calls of pools and their outcomes, and the items and results of `run_python`.

Only clients and worker processes load pickles. Masters and agents pass them on as bytes. Functions and classes that
are defined in a script or a notebook are pickled by value, with cloudpickle, and those that can be imported by name.

    item     [index of the function, pickle of (args, kwargs)]
    outcome  [True, pickle of the value]  or  [False, pickle of the exception or None, description, traceback]

The items and results of `run_python` are pickled only if msgpack cannot represent them (`encode`, `decode`).
"""

import pickle
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, TracebackType
from typing import Any, Protocol, TypeAlias

import cloudpickle
from msgspec import msgpack

from tiflow.python import hints, json_copy, pickler, running, singletons, versions
from tiflow.python.encoding import PICKLED, NoJson, Pickled, encode_plain
from tiflow.python.packing import Fetch, NeedsPackage, Package, content, expand
from tiflow.python.reducers import MAIN_NAMES
from tiflow.python.runner import Function, find_by_name
from tiflow.python.running import run
from tiflow.spec.failures import TryAgain, cause_of, describe
from tiflow.spec.model import INLINE_BYTES_MAX

Outcome: TypeAlias = list[Any]

CLOUDPICKLE: str = cloudpickle.__version__
THE_INITIALIZER = "the initializer"  #: prefix of errors that break the whole pool
TRACEBACK_CHARS_MAX = 64 << 10
PARTS_MAX = 64  #: arguments that are stored separately
_SIMPLE = frozenset({int, str, float, bool, bytes, type(None)})
_NUMBERS = _SIMPLE - {str, bytes}
_SIMPLE_BYTES_MAX = INLINE_BYTES_MAX // 2  #: in memory; UTF-8 may need twice as much
_OWN_FRAMES = (
    "tiflow.python.",
    "tiflow.sdk.task",
    "tiflow.replay.",
    "tiflow.sdk.workflow",
    "asyncio.runners",
    "asyncio.base_events",
)
_STEP_FRAMES = (__name__, "tiflow.python.runner", "tiflow.sdk.", "tiflow.replay.")
_FUNCTIONS = (FunctionType, BuiltinFunctionType, Function)
SUCCESS = msgpack.encode([True, b""])[:2]  #: the beginning of the outcome of a call that has returned
_decode_success = msgpack.Decoder(tuple[bool, memoryview]).decode  # a memoryview avoids a copy of large values


def dumps(value: object) -> bytes:
    """Pickle a value. Simple values take the faster standard pickler."""
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL) if type(value) in _SIMPLE else pickler.dumps(value)


class Packer(Protocol):
    """Makes packages of the parts of calls that need one."""

    inline_bytes: int  #: size of a pickle that needs none

    def pack(
        self, value: object, first: pickler.Pickler | None, parts: Iterable[object], name: str
    ) -> tuple[Any, pickler.Pickler]:
        """Like `pickler.pack_for_call`. The first value must be equal for equal content."""


class PickledFunction:
    """A function with its current state, and a pickler of its arguments, for `script.Loader`. Each of them is bytes,
    or what `packer` returns.

    The arguments refer to the objects that the function has brought, so that a call has each of them only once.
    `may_change`: whether the user's code, such as a generator, runs between the arguments of two calls.
    Raises the errors of pickling.
    """

    def __init__(self, function: Callable[..., Any], packer: Packer, *, may_change: bool = False) -> None:
        self._function, self._packer, self._may_change = function, packer, may_change
        self._first: pickler.Pickler | None = None
        self._data_ids: set[int] | None = None
        self.pickled: Any
        if goes_by_name(function):
            self.pickled = pickle.dumps(function, pickle.HIGHEST_PROTOCOL)
        else:
            self.pickled, self._first = self._dump_function()

    def _dump_function(self) -> tuple[Any, pickler.Pickler]:
        try:
            return pickler.dump_for_call(self._function, None, INLINE_BYTES_MAX)
        except NeedsPackage:
            pass  # outside of the handler, so that errors do not show this one
        return self._packer.pack(self._function, None, (), "the function")

    def warn_of_copies(self, *, has_initializer: bool = False) -> None:
        """See `singletons.warn_of_copies`. An initializer may seed the generators."""
        if self._first is not None:
            singletons.warn_of_copies(self._first.used, () if has_initializer else self._first.generators)

    def dump_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Pickle the arguments for `call`."""
        if not kwargs and _NUMBERS.issuperset(map(type, args)):  # the size of these is found faster afterwards
            if len(data := pickle.dumps((args, kwargs), pickle.HIGHEST_PROTOCOL)) <= INLINE_BYTES_MAX:
                return data
        elif not kwargs and _SIMPLE.issuperset(map(type, args)) and sum(map(sys.getsizeof, args)) < _SIMPLE_BYTES_MAX:
            return pickle.dumps((args, kwargs), pickle.HIGHEST_PROTOCOL)
        return self.dump_item((args, kwargs), (*args, *kwargs.values()))

    def dump_item(self, item: object, parts: Sequence[object] = ()) -> Any:
        """`parts`: see `pickler.pack_for_call`."""
        with suppress(NeedsPackage):
            return self._dump_small(item, self._packer.inline_bytes)
        first = None if self._first is None or self._is_outdated() else self._first
        return self._packer.pack(item, first, parts if len(parts) <= PARTS_MAX else (), "the arguments")[0]

    def _dump_small(self, item: object, bytes_max: int) -> bytes:
        if self._first is None:
            return pickler.dump_for_call(item, None, bytes_max)[0]
        if self._data_ids is None:
            self._data_ids = self._first.data_ids()
        probe = pickler.Probe(item, bytes_max)  # referring to the function takes time for each of its objects
        if self._data_ids.isdisjoint(probe.memo.copy()):
            return probe.pickled or pickler.dump_for_call(item, self._first, bytes_max)[0]
        return pickler.dump_for_call(item, None if self._is_outdated() else self._first, bytes_max)[0]

    def _is_outdated(self) -> bool:
        return self._may_change and bool(self._dump_function()[0] != self.pickled)


def dump_item(item: object, packer: Packer, name: str) -> Any:
    """Pickle a value that is loaded without a pickled function. Return bytes, or what `packer` returns."""
    with suppress(NeedsPackage):
        return pickler.dump_for_call(item, None, packer.inline_bytes)[0]
    return packer.pack(item, None, (), name)[0]


def goes_by_name(function: object) -> bool:
    """Whether a function is pickled by name, so that all of its pickles are equal.

    This applies to plain functions of modules that can be imported. Methods, partials, closures and callable objects
    have a state.
    """
    return isinstance(function, _FUNCTIONS) and has_name(function)


def has_name(function: object) -> bool:
    """Whether an object can be imported from its module by its name."""
    module = getattr(function, "__module__", None)
    if module is None or module in MAIN_NAMES:
        return False
    return find_by_name(function) is function


def misfit(python: str, cloudpickle_version: str) -> str:
    """Return why pickles of a client with these versions cannot be loaded here; "" if they can."""
    if python != versions.PYTHON:
        return (
            f"the client runs Python {python} and this executor Python {versions.PYTHON}; the minor versions must be "
            "the same"
        )
    if cloudpickle_version.partition(".")[0] != CLOUDPICKLE.partition(".")[0]:
        return (
            f"the client has cloudpickle {cloudpickle_version} and this executor {CLOUDPICKLE}; the major versions "
            "must be the same"
        )
    return ""


def encode(value: object) -> bytes:
    """Encode a result of any type. Raises the errors of pickling."""
    if (plain := encode_plain(value)) is not None:
        return plain
    dumped = dumps(value)
    try:
        return encode_pickled(Pickled(json_copy.of_pickled(value, len(dumped)), dumped))
    except NoJson as error:
        return encode_pickled(Pickled(b"", dumped, str(error)))


def encode_pickled(pickled: Pickled) -> bytes:
    return msgpack.encode(msgpack.Ext(PICKLED, msgpack.encode(pickled)))


def decode(data: bytes) -> Any:
    """Decode a value from `encode`. Raises the errors of unpickling."""
    value = msgpack.decode(data)
    return pickle.loads(Pickled.of(value).pickle) if isinstance(value, msgpack.Ext) else value


def call(
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    let_through: type[BaseException],
    mask: Callable[[str], str] | None = None,
) -> bytes:
    """Call a function and return its encoded outcome: a value, or an exception other than `let_through`.
    `mask` hides secrets in the text of an exception."""
    try:
        return msgpack.encode([True, dumps(run(function, *args, **kwargs))])  # `success`, without a further call
    except (let_through, TryAgain):
        raise
    except BaseException as error:  # noqa: BLE001  like concurrent.futures, it is raised in the client
        return failure(error, mask)


def success(value: object) -> bytes:
    """Encode the outcome of a call that has returned. Raises the errors of pickling."""
    return msgpack.encode([True, dumps(value)])


def failure(error: BaseException, mask: Callable[[str], str] | None = None) -> bytes:
    """Encode the outcome of a call that has raised an exception. `mask`: see `call`."""
    hints.add_note(error)
    return msgpack.encode(_failure(error) if mask is None else _masked_failure(error, mask))


def call_each(function: Callable[..., Any], chunk: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Call a function for each tuple of arguments in a chunk of `map`."""
    return [run(function, *args) for args in chunk]


def call_with_retries(function: Callable[..., Any], retry_on: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a function. Before the last attempt, an exception in `retry_on` fails the attempt, so that the leader
    starts another. In the last one it is the outcome of the call."""
    try:
        return run(function, *args, **kwargs)
    except BaseException as error:
        may_retry = running.group is not None and running.group.retry.allows_retry(running.failures + 1)
        if may_retry and is_retried(error, retry_on):
            raise TryAgain(describe(error)) from None
        raise


def is_retried(error: BaseException, retry_on: Any) -> bool:
    """Whether an exception is of these classes, as after `except`."""
    is_wanted = isinstance(error, retry_on) or isinstance(cause_of(error), retry_on)
    return is_wanted and not isinstance(error, SystemExit)


def value_of(encoded: bytes) -> Any:
    """Return the value of an encoded outcome, or raise its exception, with the remote traceback as the cause."""
    if encoded[:2] == SUCCESS:
        try:
            return pickle.loads(_decode_success(encoded)[1])
        except Exception as problem:
            if remedy := hints.for_result(problem, encoded):
                problem.add_note(f"tiflow: the result cannot be loaded here; {remedy}")
            raise
    outcome: Outcome = msgpack.decode(encoded)
    _, pickled, description, trace = outcome
    error: BaseException = RemoteError(description)
    if pickled is not None:
        try:
            loaded = pickle.loads(pickled)
        except Exception:  # noqa: BLE001  it cannot be unpickled here: use its description
            loaded = None
        error = loaded if isinstance(loaded, BaseException) else error
    error.__cause__ = RemoteTraceback(trace)
    raise error


def unpack(package: Package, fetch: Fetch) -> Any:
    """Return the value of a handle or a future. Raises the errors of unpickling, and the exception of an outcome."""
    package = expand(package, fetch)
    data = content(package, fetch)
    return value_of(data) if package.kind == "outcome" else pickle.loads(data, buffers=map(fetch, package.buffers))


class RemoteError(Exception):
    """The description of an exception that cannot be pickled."""


class RemoteTraceback(Exception):
    """The traceback in the worker process, as the cause of the exception that `Future.result` raises."""

    def __init__(self, trace: str) -> None:
        super().__init__(trace)
        self.trace = trace

    def __str__(self) -> str:
        return f'\n"""\n{self.trace}"""'


def _failure(error: BaseException) -> Outcome:
    try:
        trace = "".join(traceback.format_exception(type(error), error, _user_traceback(error)))
        description = "".join(traceback.format_exception_only(error)).strip()
    except Exception:  # noqa: BLE001  the user's __str__ and __repr__
        trace = description = type(error).__name__
    try:
        pickled = dumps(error)
    except Exception:  # noqa: BLE001  the exception, or one of its attributes, cannot be pickled
        pickled = None
    return [False, pickled, _escape(description)[-1_000:], _escape(trace)[-TRACEBACK_CHARS_MAX:]]


def _masked_failure(error: BaseException, mask: Callable[[str], str]) -> Outcome:
    """Viewers can read it. An exception that has a secret outside of its arguments is only described."""
    with suppress(Exception):  # `args` may be a property
        error.args = tuple(mask(one) if type(one) is str else one for one in error.args)
    _, pickled, description, trace = _failure(error)
    text = (pickled or b"").decode(errors="replace")
    return [False, pickled if mask(text) == text else None, mask(description), mask(trace)]


def _user_traceback(error: BaseException) -> Any:
    """Return the traceback without the leading frames of tiflow, and without those between a job and its steps."""
    kept, trace = list[TracebackType](), error.__traceback__
    while trace:
        if not str(trace.tb_frame.f_globals.get("__name__")).startswith(_STEP_FRAMES if kept else _OWN_FRAMES):
            kept.append(trace)
        trace = trace.tb_next
    for one in reversed(kept):
        trace = TracebackType(trace, one.tb_frame, one.tb_lasti, one.tb_lineno)
    return trace


def _escape(text: str) -> str:
    return text.encode("utf-8", "backslashreplace").decode()
