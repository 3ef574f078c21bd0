"""Recreates the `__main__` module of a client in worker processes, from the pickles of `pickler`.

cloudpickle pickles the functions and classes of a script or a notebook by value, so each pickle has its own copies.
With this module, calls behave as in a ProcessPoolExecutor: a worker process has a single `__main__`, whose functions
share their globals, and in which pickle finds the client's definitions by name. When the client unpickles a result,
the result refers to the client's own functions and classes, not to copies.

Async calls that share a process must not overwrite each other's values. So each of them has its own `__main__`, with
its own functions and classes; see `separate_calls`.

The pickles of stored jobs refer to `_globals`, `_make` and `_set_state`, so their parameters must not change.
"""

import io
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, TypeAlias
from weakref import WeakSet

from msgspec import Struct, msgpack

from tiflow.python.pickling import classes, reducers
from tiflow.python.pickling.constant_functions import Snapshot, snapshot_of
from tiflow.python.runner import Function

#: the first byte of a pickle that refers to objects in the previous pickle; no ordinary pickle begins with it
CONTINUED = b"\0"

Definition: TypeAlias = FunctionType | type | Function

DEFINED = (FunctionType, type, Function, *reducers.TABLE)  #: types of the globals that pickle looks up by name


class Origin(Struct, array_like=True):
    """The process of a client."""

    argv: list[bytes]
    package: str = ""  #: the package of the client's script, if it was run with `python -m`


class Main(ModuleType):
    """The `__main__` module of a worker process.

    It contains the definitions that came with the calls.
    """

    def __init__(self) -> None:
        super().__init__("__main__")
        self._set_package("")

    def _set_package(self, package: str) -> None:
        # with a name that ends like this, multiprocessing does not import the script in the processes of a call
        self.__spec__, self.__package__ = ModuleSpec(f"{package}.__main__".lstrip("."), None), package

    def __repr__(self) -> str:
        """pickle shows this text if it cannot find a definition."""
        return "<module '__main__' with only the parts of the script that the function names; name this part in it>"


class _MainOfCall(Main):
    """A proxy for the `__main__` module of the current call."""

    def __getattribute__(self, name: str) -> Any:
        return getattr(_own_main.get(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_own_main.get(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(_own_main.get(), name)


_main_without_call = Main()
_own_main = ContextVar("own_main", default=_main_without_call)
_MODULE_ATTRIBUTES = frozenset(vars(Main()))

_current_main = b""  #: the last argument of `enter`
_initial_globals: dict[str, Any] = {}  #: the globals as the initializer left them, with which each call starts
_initial_threads: set[threading.Thread] = set()  #: threads that need only these globals
_kept_globals: dict[str, Any] = {}  #: set by the initializer; the calls' own versions must not replace them
_kept_attributes: dict[tuple[type, str], Any] = {}  #: like `_kept_globals`, for class attributes
#: whether a call is being loaded, whose definitions replace older ones
_loading_call = ContextVar("loading_call", default=False)
_complete: WeakSet[Definition] = WeakSet()  #: definitions that only the pickle of a call may change


# ---- parts of pickles


class Globals(dict[str, Any]):
    """Represents the globals of `__main__` in a pickle."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _globals, ()


def _globals() -> dict[str, Any]:
    main = sys.modules["__main__"]
    return vars(main) if isinstance(main, Main) else {"__name__": "__main__"}


def reduce_definition(definition: Definition, name: str, reduced: reducers.Reduced) -> reducers.Reduced:
    """Wrap cloudpickle's reduction of a definition. `name` is the definition's name in `__main__`, or ""."""
    make, args, state, _, _, set_state = reduced
    if isinstance(definition, type):
        _complete.add(definition)
        args = classes.prepare(definition, args, state)
    return _make, (name, make, args), (name, set_state, state), None, None, _set_state


def _make(name: str, make: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    is_class = classes.is_maker(make)
    known = classes.find(args) if is_class else None
    named = None if _loading_call.get() else vars(sys.modules["__main__"]).get(name)
    if isinstance(named, Definition) and (known is None or known is named):
        _complete.add(named)
        return named
    if known is not None:
        return known
    return classes.rebuild(make, args) if is_class else make(*args)


def _set_state(made: Definition, state: tuple[str, Callable[[Definition, Any], None], Any]) -> None:
    name, set_state, content = state
    if _loading_call.get() or made not in _complete:
        if isinstance(made, type):
            classes.reset(made, content)
        set_state(made, content)
    _complete.add(made)
    main = sys.modules["__main__"]
    if name and isinstance(main, Main):
        setattr(main, name, made)


def add_globals(data: Mapping[str, bytes]) -> None:
    """Add these pickled globals, for a function that looks them up by name."""
    main = _globals()
    present = dict(main)
    for name in data.keys() & _initial_globals.keys() - _kept_globals.keys():
        if main.get(name) is _initial_globals[name]:  # the client may have changed it since the initializer has run
            del main[name]
    # these pickles have their own copies of the call's globals, which must not replace them
    values, was_loading = {}, _loading_call.set(False)
    try:
        for name, pickled in data.items():
            with suppress(Exception):  # a module that the value needs may be missing
                values[name] = pickle.loads(pickled)
    finally:
        _loading_call.reset(was_loading)
        main.update(present | values)


def set_argv(argv: Sequence[bytes]) -> None:
    sys.argv[:] = map(os.fsdecode, argv)


# ---- the life of a worker process


def enter(main: bytes) -> None:
    """Give this worker process the script of a client, as returned by `pickler.dump_main`."""
    global _current_main
    if main and main != _current_main:  # a call by name has no script
        origin = msgpack.decode(main, type=Origin)
        set_argv(origin.argv)
        replace_main()
        sys.modules["__main__"]._set_package(origin.package)
        _main_without_call._set_package(origin.package)
        _current_main = main


def replace_main() -> None:
    """Replace `__main__` of this process by a module for the definitions of a client."""
    if not isinstance(sys.modules["__main__"], Main):
        sys.modules.update(dict.fromkeys(reducers.MAIN_NAMES, Main()))
        _initial_threads.update(threading.enumerate())


def separate_calls() -> None:
    """Make `__main__` refer to the current call's module, which `own_copy` creates."""
    sys.modules.update(dict.fromkeys(reducers.MAIN_NAMES, _MainOfCall.__new__(_MainOfCall)))


@contextmanager
def own_copy() -> Iterator[None]:
    """Within the block, and in copies of its context, the script is loaded into a new module."""
    main = Main()
    main._set_package(_main_without_call.__package__ or "")
    tokens: list[Any] = [_own_main.set(main), classes.own_classes.set({}), reducers.own_functions.set({})]
    try:
        yield
    finally:
        for token in tokens:
            token.var.reset(token)


def keep(changed_globals: Mapping[str, Any], changed_attributes: Mapping[tuple[type, str], Any]) -> None:
    """Make each call start from the current state of `__main__`, and protect the initializer's changes."""
    _initial_globals.update({name: value for name, value in _globals().items() if not name.startswith("__")})
    _initial_threads.update(threading.enumerate())
    _kept_globals.update(changed_globals)
    _kept_attributes.update(changed_attributes)


def begin() -> None:
    """Reset `__main__` before a call, so that it does not see what earlier calls changed."""
    if type(sys.modules["__main__"]) is Main:
        main = vars(sys.modules["__main__"])
        names = main.keys() - _MODULE_ATTRIBUTES
        if names and not _earlier_call_goes_on():
            for name in names:
                if not (name in _initial_globals or name.startswith("__") or isinstance(main[name], ModuleType)):
                    del main[name]
        main.update(_initial_globals)
        _complete.clear()


def is_reset() -> bool:
    """Whether `__main__` is free of values from earlier calls. Workflow steps and threads leave theirs behind."""
    main = sys.modules["__main__"]
    if type(main) is not Main:
        return False
    for name, value in vars(main).copy().items():
        is_initial = name in _initial_globals and _initial_globals[name] is value
        if not (is_initial or name.startswith("__") or isinstance(value, ModuleType)):
            return False
    return True


def _earlier_call_goes_on() -> bool:
    """Whether an earlier call left a thread that is meant to finish its work, and so still needs its globals."""
    if threading.active_count() == 1:
        return False
    return any(not (thread.daemon or thread in _initial_threads) for thread in threading.enumerate())


class Loader:
    """Unpickles the function of a call, and then its arguments, which may refer to the function's objects.

    The pickles include the parts of the client's `__main__` that they need, as of the submission of the call.
    """

    _file: io.BytesIO
    _unpickler: pickle.Unpickler
    _buffers: list[Any]
    _has_lookups = False  #: see `Pickler.has_lookups`

    def snapshot(self, function: object) -> Snapshot | None:
        """Return a snapshot of the function that was just loaded, if `restore` can replace another load."""
        if self._has_lookups or _kept_attributes:
            return None
        return snapshot_of(function)

    def load(self, pickled: bytes, buffers: Sequence[Any] = (), skipped: int = 0) -> Any:
        """Load a pickle. For `buffers` and `skipped`, see `packing.Package`."""
        if pickled[:1] == CONTINUED:
            self._file.__init__(pickled)  # type: ignore[misc]  # an unpickler cannot get another file
            self._file.seek(len(CONTINUED))
        else:
            self._file = io.BytesIO(pickled)
            self._buffers = []
            self._unpickler = pickle.Unpickler(self._file, buffers=self._buffers)
        self._buffers += buffers  # the unpickler's iterator continues with the new buffers
        was_loading = _loading_call.set(True)
        try:
            for _ in range(skipped):
                self._unpickler.load()
            value = self._unpickler.load()
            while self._file.tell() < len(pickled):  # the objects that the call looks up dynamically
                self._has_lookups = True
                self._unpickler.load()
            return value
        finally:
            _loading_call.reset(was_loading)
            if _kept_globals or _kept_attributes:
                _restore_kept()


def restore(snapshot: Snapshot) -> bool:
    """Restore the globals of a function that was loaded earlier. Return False if it must be loaded again."""
    _globals().update(snapshot.globals)
    return snapshot.is_current()


def _restore_kept() -> None:
    _globals().update(_kept_globals)
    for (owner, name), value in _kept_attributes.items():
        setattr(owner, name, value)
