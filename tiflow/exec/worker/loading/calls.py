"""Loads what a client has pickled, in the worker process: functions, arguments and items."""

import re
import sys
from collections.abc import Callable, Iterable, Sequence, Set
from functools import partial
from typing import Any, NamedTuple, TypeAlias, TypeVar

from msgspec import msgpack

from tiflow.python import calls, error_hints
from tiflow.python.encoding import CALL, call_parts
from tiflow.python.pickling import initializer, input_jobs, manifest, packing, pickler, script, states
from tiflow.python.raised import InitializerFailed
from tiflow.python.running import importing
from tiflow.replay.data import read_input_jobs
from tiflow.spec.failures import CannotRun, describe_with, traceback_of
from tiflow.spec.model import Python

#: How many functions a worker process keeps loaded, and the total size of their pickles. The newest one always stays.
FUNCTIONS_MAX, FUNCTIONS_BYTES_MAX = 16, 256 << 20
#: searches a pickle for the names of functions that look up globals by a string; each name follows its length
_evaluates_strings = re.compile(rb"\x04eval|\x04exec|\x05query|\x0eget_type_hints").search

T = TypeVar("T")
Function: TypeAlias = Callable[..., Any]
Arguments: TypeAlias = tuple[Sequence[Any], dict[str, Any]]


class _Pickle(NamedTuple):
    """A pickled function, initializer or set of arguments that has been fetched, but not unpickled yet."""

    what: str
    content: bytes
    groups: list[dict[str, bytes]]  #: see `Manifest`
    package: packing.Package | None = None


class _Outdated(Exception):
    """A call was pickled with other globals or classes of the client's script than this worker has loaded."""


class Calls:
    """Loads and caches pickled calls. `blob_dir` returns the directory with the blobs of the current batch."""

    def __init__(self, blob_dir: Callable[[], str]) -> None:
        self._fetch: packing.Fetch = lambda blob: packing.read_file(blob_dir(), blob)
        self._checked_versions: tuple[str, str] | None = None
        self._prepared: Python | None = None
        self._initialized = False
        self._is_renewed = False  #: whether the call that is being loaded has a new copy of the script
        self._keys: set[str] = set()  #: of the variables that have come with the current call
        self._lookups = b""  #: see `Loaded`; of the current call

    def begin(self, *, renews: bool = False) -> None:
        """Prepare the globals of the client's script for the next task. `renews` discards earlier tasks' changes."""
        self._keys, self._lookups = set(), b""
        if renews:
            script.renew()
        else:
            script.begin()

    def find(self, work: Python, item: Any) -> tuple[Function | None, Arguments | None]:
        """Load the function and the arguments of a task. Return None for either of them if it is not pickled.

        Raises CannotRun and InitializerFailed."""
        if work is not self._prepared:
            self._prepare(work)
        if work.initializer and not self._initialized:
            self._initialize(work.initializer)
        if type(item) is not msgpack.Ext or item.code != CALL:
            return self._up_to_date(self._function, work.functions[0]).function, None
        position, _, data = call_parts(item.data)
        if work.functions and _stands_alone(data):
            function = self._up_to_date(self._function, work.functions[position]).function
            return function, _load("the arguments", script.Loader().load, data)
        arguments = self._read("the arguments", data)
        if arguments.content[:1] == script.CONTINUED:
            return self._load_together(work.functions[position], arguments)
        return self._up_to_date(self._load_call, work.functions[position] if work.functions else None, arguments)

    def with_own_globals(self, run: Function) -> Function:
        """Wrap what runs the call that was loaded last, so that it sees no globals that only other calls name."""
        others = script.droppable(self._keys)
        return partial(script.run_without, others, run) if others else run

    def may_name_other_global(self, item: Any) -> bool:
        """Whether a string in the call that was loaded last may name a global that only other calls have brought."""
        text = self._lookups and self._lookups + getattr(item, "data", b"")
        return bool(text) and any(key.encode() in text for key in script.current().variables.keys() - self._keys)

    def _up_to_date(self, load: Callable[..., T], *arguments: Any) -> T:
        """Call `load` to unpickle something. If the client's script has changed since this worker loaded its globals,
        discard those globals, and call `load` again."""
        self._is_renewed = False
        try:
            return load(*arguments)
        except _Outdated:
            pass  # continue outside the handler, so that later errors are not chained to this one
        self._renew()
        return load(*arguments)

    def _renew(self) -> None:
        script.renew()
        self._is_renewed = True

    def _check(self, groups: list[dict[str, bytes]]) -> None:
        if not (self._is_renewed or script.fits(groups)):
            raise _Outdated

    def _load_call(self, data: bytes | None, arguments: _Pickle) -> tuple[Function | None, Any]:
        self._check(arguments.groups)
        function, keys = None, manifest.keys_in(arguments.groups)
        if data is not None:
            function, of_function, *_ = self._function(data, keys)
            keys |= of_function
        values = self._load(arguments, script.Loader(), keys)
        _spend_if_shared(arguments.groups)
        return function, values

    def _load_together(self, data: bytes, arguments: _Pickle) -> tuple[Function, Any]:
        """Load arguments that share objects with their function. No other call may see changes to the arguments."""
        self._renew()
        script.current().is_spent = True
        loader, function = script.Loader(), self._read("the function", data)
        keys = manifest.keys_in(function.groups)
        return self._load(function, loader, keys), self._load(arguments, loader, keys)

    def _read(self, what: str, data: bytes) -> _Pickle:
        package = None
        if data[:1] == packing.PACKED:
            package = _load(what, packing.decode, data, self._fetch)
            data = _load(what, packing.content, package, self._fetch)
        return _Pickle(what, data, manifest.groups_in(data), package)

    def _load(self, pickled: _Pickle, loader: script.Loader, keys: set[str]) -> Any:
        """Unpickle a function or its arguments, including the handles and futures that they refer to.

        `keys` names the globals and classes of the client's script that this call has supplied so far. Those from the
        handles and futures are added to it."""
        what, content, groups, package = pickled
        if package is None:
            value = _load(what, loader.load, content)
        else:
            load_input = partial(self._load_input, keys)
            assert self._prepared is not None
            with input_jobs.providing(self._prepared.input_jobs, self._fetch, load_input):
                values = _load(what, input_jobs.load_inputs, package.inputs, self._fetch, load_input, read_input_jobs)
            packing.set_inputs(values)
            try:
                buffers = [_load(what, self._fetch, blob) for blob in package.buffers]
                value = _load(what, loader.load, content, buffers, package.skipped)
            finally:
                packing.set_inputs(())
        _note_loaded(groups)
        self._keys |= keys
        return value

    def _load_input(self, keys: set[str], pickled: bytes, buffers: Iterable[Any] = ()) -> Any:
        """Unpickle the value of a handle or a future that was passed to a call.

        The value was pickled before the call, so for the script's globals in `keys`, the call's versions win."""
        groups = manifest.groups_in(pickled, without=keys)
        self._check(groups)
        value = script.load_input(pickled, buffers)
        _note_loaded(groups)
        _spend_if_shared(groups)
        keys |= manifest.keys_in(groups)
        return value

    def _prepare(self, work: Python) -> None:
        versions = (work.python, work.cloudpickle)
        is_of_app = work.deployed or work.checks or work.program.is_deployed
        if work.python and not is_of_app and versions != self._checked_versions:
            reason = calls.misfit(*versions)
            if reason:
                raise CannotRun(reason)
            self._checked_versions = versions
        script.enter(work.main)
        pickler.send_to_children()
        self._prepared = work

    def _initialize(self, pickled: bytes) -> None:
        try:
            function, args = self._up_to_date(self._load_alone, self._read("the initializer", pickled), set())
            initializer.initialize(function, args)
        except Exception as error:  # noqa: BLE001  whatever the user raises
            sys.stderr.write(traceback_of(error))
            reason = describe_with(error, error_hints.add_note(error))
            raise InitializerFailed(f"the initializer failed: {reason}") from None
        self._initialized = True

    def _load_alone(self, pickled: _Pickle, keys: set[str]) -> Any:
        self._check(pickled.groups)
        keys |= manifest.keys_in(pickled.groups)
        return self._load(pickled, script.Loader(), keys)

    def _function(self, data: bytes, of_arguments: Set[str] = frozenset()) -> script.Loaded:
        functions = script.current().functions
        known = functions.get(data)
        if known is not None:
            functions.move_to_end(data)
            self._keys |= known.keys
            self._lookups = known.lookups
            if not _binds_data(known.function):
                return known
        pickled, keys = self._read("the function", data), set(of_arguments)
        function: Function = self._load_alone(pickled, keys)
        if _binds_data(function):
            _spend_if_shared(pickled.groups)
        if known is not None:
            return known._replace(function=_rebound(known.function, function))
        size_bytes = len(data)
        if pickled.package is not None:
            size_bytes += sum(blob.size_bytes for blob in pickled.package.blobs())
        keys = (keys - of_arguments) | manifest.keys_in(pickled.groups)
        self._lookups = bytes(pickled.content) if _evaluates_strings(pickled.content) else b""
        loaded = functions[data] = script.Loaded(function, frozenset(keys), size_bytes, self._lookups)
        while len(functions) > 1 and _is_too_much([one.size_bytes for one in functions.values()]):
            functions.popitem(last=False)
        return loaded


def _stands_alone(data: bytes) -> bool:
    """Whether pickled arguments can be loaded alone, without blobs, their function or the client script's globals."""
    return data[:1] not in (packing.PACKED, script.CONTINUED) and manifest.start_of(data) == len(data)


def _note_loaded(groups: list[dict[str, bytes]]) -> None:
    if groups:
        states.watch(groups)
        script.note_loaded(groups)


def _spend_if_shared(groups: list[dict[str, bytes]]) -> None:
    """Make the next call reload the globals of the client's script, if one shares an object with an argument.

    Otherwise this call could change an argument, and later calls would see the change through that global. `groups`
    comes from the pickle's manifest, and tells which values share objects."""
    if any(manifest.VALUE in group for group in groups):
        script.current().is_spent = True


def _binds_data(function: Function) -> bool:
    """Whether a function is a partial whose arguments a call could change."""
    if not isinstance(function, partial):
        return False
    return _binds_data(function.func) or not manifest.are_immutable((*function.args, *function.keywords.values()))


def _rebound(warm: Any, new: Any) -> Any:
    """Return the freshly unpickled partial `new`, changed to wrap the function of its cached copy `warm`.

    This way, the function keeps its state between calls, but no call sees changes to the bound arguments."""
    if not isinstance(warm, partial):
        return warm
    new.__setstate__((_rebound(warm.func, new.func), new.args, new.keywords, vars(new)))
    return new


def _is_too_much(sizes: list[int]) -> bool:
    return len(sizes) > FUNCTIONS_MAX or sum(sizes) > FUNCTIONS_BYTES_MAX


def _load(what: str, load: Callable[..., Any], *arguments: Any) -> Any:
    """Call `load`, and raise CannotRun if it fails."""
    try:
        with importing():
            return load(*arguments)
    except _Outdated:
        raise
    except BaseException as error:  # noqa: BLE001  a module that it imports may raise anything
        reason = describe_with(error, error_hints.for_load(error))
        raise CannotRun(f"{what} cannot be loaded here: {reason}") from None
