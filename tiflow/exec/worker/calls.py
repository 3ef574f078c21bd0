"""Loads what a client has pickled, in the worker process: functions, arguments and items."""

import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

from msgspec import msgpack

from tiflow.python import calls, hints
from tiflow.python.encoding import CALL, call_parts
from tiflow.python.pickling import initializer, packing, pickler, script
from tiflow.python.raised import InitializerFailed
from tiflow.python.running import importing
from tiflow.spec.failures import CannotRun, describe_with, traceback_of
from tiflow.spec.model import Python

#: How many functions a worker process keeps loaded, and the total size of their pickles. The newest one always stays.
FUNCTIONS_MAX, FUNCTIONS_BYTES_MAX = 16, 256 << 20

Function: TypeAlias = Callable[..., Any]
Arguments: TypeAlias = tuple[Sequence[Any], dict[str, Any]]


class _Pickle(NamedTuple):
    """A part of a call that has been read, but not loaded."""

    what: str
    content: bytes
    package: packing.Package | None = None


class Calls:
    """Loads and caches pickled calls. `blob_dir` returns the directory with the blobs of the current batch."""

    def __init__(self, blob_dir: Callable[[], str]) -> None:
        self._fetch: packing.Fetch = lambda blob: packing.read_file(blob_dir(), blob)
        self._checked_versions: tuple[str, str] | None = None
        self._prepared: Python | None = None
        self._initialized = False

    def begin(self, *, renews: bool = False) -> None:
        """Prepare for the next task. With `renews`, the task does not see what earlier tasks have changed."""
        if renews:
            script.renew()
        else:
            script.begin()

    def find(self, work: Python, item: Any) -> tuple[Function | None, Arguments | None]:
        """Load the function and the arguments of a task. Return None for either of them if it is not pickled.

        Raises CannotRun and InitializerFailed."""
        self._prepare(work)
        if work.initializer and not self._initialized:
            self._initialize(work.initializer)
        if type(item) is not msgpack.Ext or item.code != CALL:
            return self._function(work.functions[0]), None
        position, _, data = call_parts(item.data)
        arguments = self._read("the arguments", data)
        if arguments.content[:1] == script.CONTINUED:
            return self._load_together(work.functions[position], arguments)
        if not script.fits(arguments.content):
            script.renew()
        function = None
        if work.functions:
            function = self._function(work.functions[position])
        return function, self._load(arguments, script.Loader())

    def _load_together(self, function: bytes, arguments: _Pickle) -> tuple[Function, Any]:
        """Load arguments that share objects with their function. No other call may see changes to the arguments."""
        script.renew()
        script.current().is_spent = True
        loader = script.Loader()
        return self._load(self._read("the function", function), loader), self._load(arguments, loader)

    def _read(self, what: str, data: bytes) -> _Pickle:
        if data[:1] != packing.PACKED:
            return _Pickle(what, data)
        package = _load(what, packing.decode, data, self._fetch)
        return _Pickle(what, _load(what, packing.content, package, self._fetch), package)

    def _load(self, pickled: _Pickle, loader: script.Loader) -> Any:
        what, content, package = pickled
        if package is None:
            return _load(what, loader.load, content)
        # load the values of handles and futures first, so that the call's definitions override theirs
        packing.set_inputs([_load(what, calls.unpack, one, self._fetch) for one in package.inputs])
        try:
            buffers = [_load(what, self._fetch, blob) for blob in package.buffers]
            return _load(what, loader.load, content, buffers, package.skipped)
        finally:
            packing.set_inputs(())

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
            function, args = self._load_alone(self._read("the initializer", pickled))
            initializer.initialize(function, args)
        except Exception as error:  # noqa: BLE001  whatever the user raises
            sys.stderr.write(traceback_of(error))
            reason = describe_with(error, hints.add_note(error))
            raise InitializerFailed(f"the initializer failed: {reason}") from None
        self._initialized = True

    def _load_alone(self, pickled: _Pickle) -> Any:
        if not script.fits(pickled.content):
            script.renew()
        return self._load(pickled, script.Loader())

    def _function(self, data: bytes) -> Function:
        loaded = script.current().functions
        if data in loaded:
            loaded.move_to_end(data)
            return loaded[data][0]
        pickled = self._read("the function", data)
        function: Function = self._load_alone(pickled)
        size_bytes = len(data)
        if pickled.package is not None:
            size_bytes += sum(blob.size_bytes for blob in pickled.package.blobs())
        loaded = script.current().functions
        loaded[data] = function, size_bytes
        while len(loaded) > 1 and _is_too_much([size for _, size in loaded.values()]):
            loaded.popitem(last=False)
        return function


def _is_too_much(sizes: list[int]) -> bool:
    return len(sizes) > FUNCTIONS_MAX or sum(sizes) > FUNCTIONS_BYTES_MAX


def _load(what: str, load: Callable[..., Any], *arguments: Any) -> Any:
    """Call `load`, and raise CannotRun if it fails."""
    try:
        with importing():
            return load(*arguments)
    except BaseException as error:  # noqa: BLE001  a module that it imports may raise anything
        reason = describe_with(error, hints.for_load(error))
        raise CannotRun(f"{what} cannot be loaded here: {reason}") from None
