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
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType
from typing import Any, TypeAlias

import cloudpickle
from msgspec import msgpack

from tiflow.spec.python import json_copy, pickler, singletons, versions
from tiflow.spec.python.encoding import PICKLED, NoJson, Pickled, encode_plain
from tiflow.spec.python.reducers import MAIN_NAMES
from tiflow.spec.python.running import run

Outcome: TypeAlias = list[Any]

CLOUDPICKLE: str = cloudpickle.__version__
THE_INITIALIZER = "the initializer"  #: prefix of errors that break the whole pool
TRACEBACK_CHARS_MAX = 64 << 10
_SIMPLE = frozenset({int, str, float, bool, bytes, type(None)})
_FUNCTIONS = (FunctionType, BuiltinFunctionType)
_SUCCESS = msgpack.encode([True, b""])[:2]  #: the beginning of the outcome of a call that has returned
_decode_success = msgpack.Decoder(tuple[bool, memoryview]).decode  # a memoryview avoids a copy of large values


def dumps(value: object) -> bytes:
    """Pickle a value. Simple values take the faster standard pickler."""
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL) if type(value) in _SIMPLE else pickler.dumps(value)


class PickledFunction:
    """A function with its current state, and a pickler of its arguments, for `script.Loader`.

    The arguments refer to the objects that the function has brought, so that a call has each of them only once.
    `may_change`: whether the user's code, such as a generator, runs between the arguments of two calls.
    Raises the errors of pickling.
    """

    def __init__(self, function: Callable[..., Any], *, may_change: bool = False) -> None:
        self._function, self._may_change = function, may_change
        self._first: pickler.Pickler | None = None
        self._data_ids: set[int] | None = None
        if goes_by_name(function):
            self.pickled = pickle.dumps(function, pickle.HIGHEST_PROTOCOL)
        else:
            self.pickled, self._first = pickler.dump_for_call(function)

    def warn_of_copies(self, *, has_initializer: bool = False) -> None:
        """See `singletons.warn_of_copies`. An initializer may seed the generators."""
        if self._first is not None:
            singletons.warn_of_copies(self._first.used, () if has_initializer else self._first.generators)

    def dump_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Pickle the arguments for `call`."""
        if not kwargs and _SIMPLE.issuperset(map(type, args)):
            return pickle.dumps((args, kwargs), pickle.HIGHEST_PROTOCOL)
        return self.dump_item((args, kwargs))

    def dump_item(self, item: object) -> bytes:
        if self._first is None:
            return pickler.dump_for_call(item)[0]
        if self._data_ids is None:
            self._data_ids = self._first.data_ids()
        probe = pickler.Probe(item)  # referring to the function takes time for each of its objects
        if self._data_ids.isdisjoint(probe.memo.copy()):
            return probe.pickled or pickler.dump_for_call(item, self._first)[0]
        is_outdated = self._may_change and pickler.dump_for_call(self._function)[0] != self.pickled
        return pickler.dump_for_call(item, None if is_outdated else self._first)[0]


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
    found: object = sys.modules.get(module)
    for part in getattr(function, "__qualname__", "").split("."):
        found = getattr(found, part, None)
    return found is function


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


def encode(value: object, dump_item: Callable[[object], bytes] | None = None) -> bytes:
    """Encode a result of any type, or an item with `dump_item`. Raises the errors of pickling."""
    if (plain := encode_plain(value)) is not None:
        return plain
    dumped = (dump_item or dumps)(value)
    try:  # only workers read pickled items, and a copy would count towards the size limit of the job
        pickled = Pickled(b"" if dump_item else json_copy.of_pickled(value, len(dumped)), dumped)
    except NoJson as error:
        pickled = Pickled(b"", dumped, str(error))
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
        outcome: Outcome = [True, dumps(run(function, *args, **kwargs))]
    except let_through:
        raise
    except BaseException as error:  # noqa: BLE001  like concurrent.futures, it is raised in the client
        outcome = _failure(error) if mask is None else _masked_failure(error, mask)
    return msgpack.encode(outcome)


def call_each(function: Callable[..., Any], chunk: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Call a function for each tuple of arguments in a chunk of `map`."""
    return [run(function, *args) for args in chunk]


def value_of(encoded: bytes) -> Any:
    """Return the value of an encoded outcome, or raise its exception, with the remote traceback as the cause."""
    if encoded[:2] == _SUCCESS:
        return pickle.loads(_decode_success(encoded)[1])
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
    """Return the traceback without the leading frames of tiflow."""
    trace = error.__traceback__
    while trace and trace.tb_frame.f_globals.get("__name__") in (__name__, run.__module__):
        trace = trace.tb_next
    return trace


def _escape(text: str) -> str:
    return text.encode("utf-8", "backslashreplace").decode()
