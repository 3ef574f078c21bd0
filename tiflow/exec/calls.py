"""Loads what a client has pickled, in the worker process: functions, arguments and items."""

import sys
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, TypeAlias

from msgspec import Raw, msgpack

from tiflow.errors import TaskStopped
from tiflow.spec.failures import CannotRun, describe, describe_import, traceback_of
from tiflow.spec.model import Call, Python
from tiflow.spec.python import calls, script
from tiflow.spec.python.encoding import Pickled
from tiflow.spec.python.running import importing

FUNCTIONS_MAX = 128  #: functions that a worker process keeps loaded

Function: TypeAlias = Callable[..., Any]

_decode_call = msgpack.Decoder(tuple[int, bytes]).decode


class Calls:
    def __init__(self) -> None:
        self._loaded: OrderedDict[bytes, Function] = OrderedDict()  #: least recently used first
        self._checked_versions: tuple[str, str] | None = None
        self._prepared: Call | Python | None = None
        self._initialized = False

    def begin(self) -> None:
        """Prepare for the next task."""
        script.begin()

    def find(
        self, work: Call, item: Raw, mask: Callable[[str], str] | None = None
    ) -> tuple[Function, tuple[Any, ...]]:
        """Return the function and arguments that perform the call in `item`. Raises CannotRun."""
        self._prepare(work)
        if work.initializer and not self._initialized:
            self._initialize(work.initializer)
        position, arguments = _decode_call(item)
        function = self._function(work.functions[position])
        args, kwargs = _load("the arguments", arguments)
        return calls.call, (function, args, kwargs, TaskStopped, mask)

    def function(self, work: Python) -> Function:
        """Return the pickled function of a job. Raises CannotRun."""
        self._prepare(work)
        return self._function(work.pickled)

    def item(self, work: Python, item: msgpack.Ext) -> Any:
        """Load a pickled item. Raises CannotRun."""
        self._prepare(work)
        return _load("the item", Pickled.of(item).pickle)

    def _prepare(self, work: Call | Python) -> None:
        if work is self._prepared:
            return
        versions = (work.python, work.cloudpickle)
        if versions != self._checked_versions:
            if reason := calls.misfit(*versions):
                raise CannotRun(reason)
            self._checked_versions = versions
        script.enter(work.main)
        self._prepared = work

    def _initialize(self, pickled: bytes) -> None:
        function, args = _load(calls.THE_INITIALIZER, pickled)
        try:
            script.initialize(function, args)
        except Exception as error:  # noqa: BLE001  whatever the user raises
            sys.stderr.write(traceback_of(error))
            raise CannotRun(f"{calls.THE_INITIALIZER} of the pool failed: {describe(error)}") from None
        self._initialized = True

    def _function(self, pickled: bytes) -> Function:
        function = self._loaded.get(pickled)
        if function is not None:
            self._loaded.move_to_end(pickled)
            return function
        loaded: Function = _load("the function", pickled)
        if calls.goes_by_name(loaded):  # others have state that calls must not share
            self._loaded[pickled] = loaded
            if len(self._loaded) > FUNCTIONS_MAX:
                self._loaded.popitem(last=False)
        return loaded


def encode(value: object) -> bytes:
    """Encode a result that needs pickle. Raises CannotRun."""
    try:
        return calls.encode(value)
    except Exception as error:  # noqa: BLE001  whatever a __reduce__ raises
        raise CannotRun(f"the result, of type {type(value).__name__}, cannot be pickled: {describe(error)}") from None


def _load(what: str, pickled: bytes) -> Any:
    try:
        with importing():
            return script.load_call(pickled)
    except BaseException as error:  # noqa: BLE001  a module that it imports may raise anything
        raise CannotRun(f"{what} cannot be loaded here: {describe_import(error)}") from None
