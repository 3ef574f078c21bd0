"""Loads what a client has pickled, in the worker process: functions, arguments and items."""

import sys
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

from msgspec import msgpack

from tiflow.python import calls, hints
from tiflow.python.encoding import CALL, call_parts
from tiflow.python.pickling import initializer, packing, pickler, script
from tiflow.python.pickling.constant_functions import Snapshot
from tiflow.python.raised import InitializerFailed
from tiflow.python.running import importing
from tiflow.spec.failures import CannotRun, describe_with, traceback_of
from tiflow.spec.model import Python

FUNCTIONS_MAX = 128  #: functions that a worker process keeps loaded

Function: TypeAlias = Callable[..., Any]
Arguments: TypeAlias = tuple[Sequence[Any], dict[str, Any]]


class Calls:
    """Loads and caches pickled calls. `blob_dir` returns the directory with the blobs of the current batch."""

    def __init__(self, blob_dir: Callable[[], str]) -> None:
        self._fetch: packing.Fetch = lambda blob: packing.read_file(blob_dir(), blob)
        #: least recently used first. A function that is imported by its name needs no snapshot
        self._loaded: OrderedDict[bytes, tuple[Function, Snapshot | None]] = OrderedDict()
        self._checked_versions: tuple[str, str] | None = None
        self._prepared: Python | None = None
        self._initialized = False

    def begin(self) -> None:
        """Prepare for the next task."""
        script.begin()

    def find(self, work: Python, item: Any) -> tuple[Function | None, Arguments | None]:
        """Load the function and the arguments of a task. Return None for either of them if it is not pickled.

        Raises CannotRun and InitializerFailed."""
        self._prepare(work)
        if work.initializer and not self._initialized:
            self._initialize(work.initializer)
        if type(item) is not msgpack.Ext or item.code != CALL:
            return self._function(work.functions[0], script.Loader()), None
        position, _, arguments = call_parts(item.data)
        if work.functions:
            return self._load_both(work.functions[position], "the arguments", arguments)
        return None, self._load("the arguments", arguments)

    def _load_both(self, function: bytes, what: str, arguments: bytes) -> tuple[Function, Any]:
        loader = script.Loader()
        if arguments[:1] == packing.PACKED:
            # load the inputs first, so that the call's definitions override theirs
            load = self._unpack(what, arguments)
            return self._load("the function", function, loader), load(loader)
        if arguments[:1] == script.CONTINUED:
            return self._load("the function", function, loader), _load(what, loader.load, arguments)
        return self._function(function, loader), _load(what, loader.load, arguments)

    def _load(self, what: str, pickled: bytes, loader: script.Loader | None = None) -> Any:
        loader = loader or script.Loader()
        return (
            self._unpack(what, pickled)(loader)
            if pickled[:1] == packing.PACKED
            else _load(what, loader.load, pickled)
        )

    def _unpack(self, what: str, data: bytes) -> Callable[[script.Loader], Any]:
        """Load the values of the handles and futures in a package. Return a function that loads the rest."""
        package = _load(what, packing.decode, data, self._fetch)
        inputs = [_load(what, calls.unpack, one, self._fetch) for one in package.inputs]

        def load(package: packing.Package, fetch: packing.Fetch, loader: script.Loader) -> Any:
            packing.set_inputs(inputs)
            try:
                buffers = list(map(fetch, package.buffers))
                return loader.load(packing.content(package, fetch), buffers, package.skipped)
            finally:
                packing.set_inputs(())

        return partial(_load, what, load, package, self._fetch)

    def _prepare(self, work: Python) -> None:
        if work is self._prepared:
            return
        versions = (work.python, work.cloudpickle)
        is_from_client = work.python and not (work.deployed or work.checks)  # otherwise, an app has the code
        if is_from_client and versions != self._checked_versions:
            reason = calls.misfit(*versions)
            if reason:
                raise CannotRun(reason)
            self._checked_versions = versions
        script.enter(work.main)
        pickler.send_to_children()
        self._prepared = work

    def _initialize(self, pickled: bytes) -> None:
        try:
            function, args = self._load("the initializer", pickled)
            initializer.initialize(function, args)
        except Exception as error:  # noqa: BLE001  whatever the user raises
            sys.stderr.write(traceback_of(error))
            reason = describe_with(error, hints.add_note(error))
            raise InitializerFailed(f"the initializer failed: {reason}") from None
        self._initialized = True

    def _function(self, pickled: bytes, loader: script.Loader) -> Function:
        function, snapshot = self._loaded.pop(pickled, (None, None))
        if function is not None and (snapshot is None or script.restore(snapshot)):
            self._loaded[pickled] = function, snapshot
            return function
        # A package is too large to keep, and a snapshot must not preserve the values that other calls have left.
        may_keep = pickled[:1] != packing.PACKED and script.is_reset()
        loaded: Function = self._load("the function", pickled, loader)
        if not calls.goes_by_name(loaded):
            if not may_keep:
                return loaded
            snapshot = loader.snapshot(loaded)
            if snapshot is None:  # it has state that calls must not share
                return loaded
        self._loaded[pickled] = loaded, snapshot
        if len(self._loaded) > FUNCTIONS_MAX:
            self._loaded.popitem(last=False)
        return loaded


def _load(what: str, load: Callable[..., Any], *arguments: Any) -> Any:
    """Call `load`, and raise CannotRun if it fails. `arguments` start with a pickle, or a package and its `Fetch`."""
    try:
        with importing():
            return load(*arguments)
    except BaseException as error:  # noqa: BLE001  a module that it imports may raise anything
        reason = describe_with(error, hints.for_load(error))
        raise CannotRun(f"{what} cannot be loaded here: {reason}") from None
