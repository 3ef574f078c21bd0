"""Loads what a client has pickled, in the worker process: functions, arguments and items."""

import sys
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, TypeAlias

from msgspec import Raw, msgpack

from tiflow.errors import TaskStopped
from tiflow.spec.failures import CannotRun, describe, describe_import, traceback_of
from tiflow.spec.model import Call, Python
from tiflow.spec.python import calls, initializer, pickler, script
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
        function, (args, kwargs) = self._load_both(work.functions[position], "the arguments", arguments)
        return calls.call, (function, args, kwargs, TaskStopped, mask)

    def function(self, work: Python, item: Any) -> tuple[Function, Any]:
        """Return the pickled function of a job, and the decoded item, which is loaded if it is pickled. Raises
        CannotRun."""
        self._prepare(work)
        if type(item) is msgpack.Ext:
            return self._load_both(work.pickled, "the item", Pickled.of(item).pickle)
        return self._function(work.pickled, script.Loader()), item

    def item(self, work: Python, item: msgpack.Ext) -> Any:
        """Load the pickled item of a function that is not pickled. Raises CannotRun."""
        self._prepare(work)
        return _load("the item", Pickled.of(item).pickle, script.Loader())

    def _load_both(self, function: bytes, what: str, arguments: bytes) -> tuple[Function, Any]:
        loader = script.Loader()
        if arguments[:1] == script.CONTINUED:
            return _load("the function", function, loader), _load(what, arguments, loader)
        return self._function(function, loader), _load(what, arguments, loader)

    def _prepare(self, work: Call | Python) -> None:
        if work is self._prepared:
            return
        versions = (work.python, work.cloudpickle)
        if versions != self._checked_versions:
            if reason := calls.misfit(*versions):
                raise CannotRun(reason)
            self._checked_versions = versions
        script.enter(work.main)
        pickler.send_to_children()
        self._prepared = work

    def _initialize(self, pickled: bytes) -> None:
        function, args = _load(calls.THE_INITIALIZER, pickled, script.Loader())
        try:
            initializer.initialize(function, args)
        except Exception as error:  # noqa: BLE001  whatever the user raises
            sys.stderr.write(traceback_of(error))
            raise CannotRun(f"{calls.THE_INITIALIZER} of the pool failed: {describe(error)}") from None
        self._initialized = True

    def _function(self, pickled: bytes, loader: script.Loader) -> Function:
        function = self._loaded.get(pickled)
        if function is not None:
            self._loaded.move_to_end(pickled)
            return function
        loaded: Function = _load("the function", pickled, loader)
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


def _load(what: str, pickled: bytes, loader: script.Loader) -> Any:
    try:
        with importing():
            return loader.load(pickled)
    except BaseException as error:  # noqa: BLE001  a module that it imports may raise anything
        raise CannotRun(f"{what} cannot be loaded here: {describe_import(error)}") from None
