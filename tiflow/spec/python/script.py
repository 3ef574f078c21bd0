"""Recreates the `__main__` module of a client in worker processes.

cloudpickle pickles the functions and classes of a script or a notebook by value, so that each pickle has copies of
its own. With this module, calls behave as in a ProcessPoolExecutor: a worker process has a single `__main__`, whose
functions share their globals, and in which pickle finds the client's definitions by name. Results that the client
unpickles refer to its own functions and classes, and not to copies.
"""

import io
import os
import pickle
import sys
import zlib
from collections import ChainMap
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from importlib import import_module
from importlib.machinery import ModuleSpec
from multiprocessing.reduction import ForkingPickler
from operator import is_
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, ClassVar, TypeAlias
from weakref import WeakSet

import cloudpickle
from msgspec import msgpack

from tiflow.spec.python import reducers

ARGV_BYTES_MAX = 16 << 10  #: size of the arguments; if they are longer, only the name of the script is sent
DEFINITIONS_BYTES_MAX = 128 << 10  #: size of the definitions that are sent for lookups by name

Definition: TypeAlias = FunctionType | type

_DEFINED = (FunctionType, type, *reducers.TABLE)  #: types of the globals that pickle looks up by name

#: a function that uses one of these names may look up any global of the script: `df.query("size > @LIMIT")`
_LOOK_UP = frozenset({"__main__", "eval", "exec", "globals", "query", "vars"})


class Main(ModuleType):
    """The `__main__` module of a worker process.

    It contains the definitions that came with the calls. The client's other definitions are loaded at the first use.
    """

    def __init__(self) -> None:
        super().__init__("__main__")
        # with this name, multiprocessing does not import the script in the processes that a call starts
        self.__spec__ = ModuleSpec("tiflow.__main__", None)

    def __getattr__(self, name: str) -> Any:
        error = None if name.startswith("__") else _load_definitions()
        if name in vars(self):
            return vars(self)[name]
        raise AttributeError(f"module '__main__' has no attribute {name!r}") from error


_MODULE_ATTRIBUTES = frozenset(vars(Main()))
_OWN_MODULES = frozenset({__name__, reducers.__name__, "cloudpickle.cloudpickle"})  #: modules of the workers

_current_main = b""  #: the last argument of `enter`
_definitions = b""  #: the compressed definitions of the client
_unloaded = False  #: whether `_definitions` have not been loaded yet
_initial_globals: dict[str, Any] = {}  #: globals at the start of each call: those after the initializer
_set_by_initializer: dict[str, Any] = {}  #: globals that the calls' own versions must not replace
_loading_call = False  #: whether a call is being loaded, whose definitions replace older ones
_complete: WeakSet[Definition] = WeakSet()  #: definitions that only the pickle of a call may change


# ---- pickles


class _Globals(dict[str, Any]):
    """Represents the globals of `__main__` in a pickle."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _globals, ()


def _globals() -> dict[str, Any]:
    main = sys.modules["__main__"]
    return vars(main) if isinstance(main, Main) else {"__name__": "__main__"}


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    dispatch_table: ClassVar = ChainMap(reducers.TABLE, cloudpickle.Pickler.dispatch_table)

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL)
        self._main = vars(sys.modules["__main__"])
        self._owners: list[Mapping[str, Any]] = []  #: namespaces to which the pickled functions and classes refer
        self._data: dict[str, bytes] | None = None  #: pickled globals, for functions that look them up by name
        self.used: dict[str, Any] = {}  #: globals of the script to which functions refer
        self.globals_ref[id(self._main)] = _Globals(__name__="__main__")

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if kind is FunctionType:
            if obj.__module__ in _OWN_MODULES:
                return NotImplemented  # pickled by name; cloudpickle would find out slowly
            generic = hasattr(obj, "registry") and reducers.is_generic(obj)
            reduced = reducers.reduce_generic(obj) if generic else super().reducer_override(obj)
            owner = obj.__globals__
        elif issubclass(kind, type):
            reduced = super().reducer_override(obj)
            owner = vars(obj)
        else:
            return self._reduce_other(kind, obj)
        if type(reduced) is not tuple or len(reduced) != 6:
            return reduced  # pickled by name
        self._owners.append(owner)
        make, args, state, _, _, set_state = reduced
        data = None
        if kind is not FunctionType:
            _complete.add(obj)
            state[0]["__qualname__"] = obj.__qualname__
            if "__slots__" in owner and not issubclass(obj, Enum | tuple):
                args[3]["__slots__"] = obj.__slots__  # needed when the class is created
        elif owner is self._main and not generic:
            self.used.update(state[1]["__globals__"])
            if _looks_up(obj.__code__):
                data = self._data = _dump_data(self._main) if self._data is None else self._data
        name: str = obj.__qualname__ if self._main.get(obj.__qualname__) is obj else ""  # type: ignore[union-attr]
        return _make, (name, make, args), (name, set_state, state, data), None, None, _set_state

    def _reduce_other(self, kind: type, obj: Any) -> Any:
        if kind in reducers.LOCAL and any(obj is value for owner in self._owners for value in owner.values()):
            return reducers.local(obj)
        if issubclass(kind, ModuleType) and vars(obj) is self._main:
            return import_module, ("__main__",)
        if issubclass(kind, BaseException):
            return reducers.reduce_exception(obj) or NotImplemented
        return NotImplemented


def _make(name: str, make: Callable[..., Definition], args: tuple[Any, ...]) -> Definition:
    found = None if _loading_call else vars(sys.modules["__main__"]).get(name)
    if not isinstance(found, Definition):
        return make(*args)
    _complete.add(found)
    return found


def _looks_up(code: CodeType) -> bool:
    inner = (const for const in code.co_consts if isinstance(const, CodeType))
    return not _LOOK_UP.isdisjoint((*code.co_names, *code.co_consts)) or any(map(_looks_up, inner))


def _set_state(
    made: Definition, state: tuple[str, Callable[[Definition, Any], None], Any, dict[str, bytes] | None]
) -> None:
    name, set_state, content, data = state
    if data is not None and _loading_call:
        _load_data(data)
    if _loading_call or made not in _complete:
        if isinstance(made, type) and not issubclass(made, Enum):
            _clean(made, content[0])
        set_state(made, content)
    _complete.add(made)
    main = sys.modules["__main__"]
    if name and isinstance(main, Main):
        setattr(main, name, made)


def _clean(made: type, content: dict[str, Any]) -> None:
    """Remove the attributes that earlier calls added to a class, because calls share it."""
    for name, value in list(vars(made).items()):
        if not (name in content or name.startswith("__") or isinstance(value, MemberDescriptorType)):
            delattr(made, name)


def dumps(value: object) -> bytes:
    """Pickle a value for a client or a worker process."""
    with io.BytesIO() as file:
        _Pickler(file).dump(value)
        return file.getvalue()


def describe_problem_globals(value: object) -> list[str]:
    """Describe the globals of the script that prevent `value` from being sent: unpicklable or large ones."""
    pickler = _Pickler(io.BytesIO())
    with suppress(Exception):
        pickler.dump(value)
    found = []
    for name, used in pickler.used.items():
        if issubclass(type(used), _DEFINED[:2]):
            continue  # the globals that it uses are in `used`, too
        try:
            size = len(dumps(used))
        except Exception:  # noqa: BLE001  whatever a __reduce__ raises
            found.append(f"the global {name} of the script cannot be pickled")
        else:
            if size > DEFINITIONS_BYTES_MAX:
                found.append(f"the global {name} of the script has {size} bytes")
    return found


# ---- the client's side


def dump_main() -> bytes:
    """Pickle the arguments of this process and the current definitions of its `__main__`, for `enter`."""
    argv = [os.fsencode(str(argument)) for argument in sys.argv]
    whole = sum(map(len, argv)) <= ARGV_BYTES_MAX
    return msgpack.encode((argv if whole else argv[:1], _define()))


def _define() -> bytes:
    main = sys.modules["__main__"]
    if isinstance(main, Main):
        return _definitions  # a worker process whose call submits other calls
    return _dump_definitions(
        {
            name: value
            for name, value in dict(vars(main)).items()
            if issubclass(type(value), _DEFINED) and getattr(value, "__module__", "") == "__main__"
        }
    )


def _dump_definitions(named: dict[str, Any]) -> bytes:
    """Pickle the definitions for which this is possible, without very large ones, which refer to large globals."""
    try:
        return zlib.compress(_dump_bounded(named), 1) if named else b""
    except Exception:  # noqa: BLE001  whatever a __reduce__ raises
        sizes = {}
        for name, value in named.items():
            with suppress(Exception):
                sizes[name] = len(_dump_bounded({name: value}))
    size, fitting = 0, {}
    for name in sorted(sizes, key=sizes.__getitem__):
        size += sizes[name]
        if size <= DEFINITIONS_BYTES_MAX:
            fitting[name] = named[name]
    with suppress(Exception):  # another thread may change them at the same time
        return zlib.compress(_dump_bounded(fitting), 1) if fitting else b""
    return b""


def _dump_data(main: dict[str, Any]) -> dict[str, bytes]:
    """Pickle the globals that are not definitions, if they are small and can be pickled."""
    size, data = 0, {}
    for name, value in dict(main).items():
        if name.startswith("__") or issubclass(type(value), _DEFINED):
            continue
        with suppress(Exception):
            pickled = _dump_bounded(value)
            if size + len(pickled) <= DEFINITIONS_BYTES_MAX:
                size += len(pickled)
                data[name] = pickled
    return data


def _dump_bounded(value: object) -> bytes:
    with _Bounded() as file:
        _BoundedPickler(file).dump(value)
        return file.getvalue()


class _Bounded(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > DEFINITIONS_BYTES_MAX:
            raise OverflowError
        return super().write(data)


class _BoundedPickler(_Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self._data = {}

    def reducer_override(self, obj: Any) -> Any:
        size = getattr(obj, "nbytes", 0)  # refuse large arrays before copying them; a property on their class
        if isinstance(size, int) and size > DEFINITIONS_BYTES_MAX:
            raise OverflowError
        return super().reducer_override(obj)


# ---- the worker's side


def enter(main: bytes) -> None:
    """Give this worker process the arguments and definitions of a client, as returned by `dump_main`."""
    global _current_main
    if main != _current_main:
        argv, definitions = msgpack.decode(main, type=tuple[list[bytes], bytes])
        sys.argv[:] = map(os.fsdecode, argv)
        _set_definitions(definitions)
        _current_main = main


def _set_definitions(definitions: bytes) -> None:
    """Replace `__main__` of this process by one with the `definitions` of a client."""
    global _definitions, _unloaded
    if not isinstance(sys.modules["__main__"], Main):
        sys.modules["__main__"] = Main()
        ForkingPickler.reducer_override = _reduce_for_child  # type: ignore[method-assign, assignment]
    if definitions == _definitions:
        return
    _definitions, _unloaded = definitions, True
    main = vars(sys.modules["__main__"])
    older = {
        name: value
        for name, value in _initial_globals.items()
        if name not in _set_by_initializer and isinstance(value, _DEFINED)
    }
    if older:
        for name in older:
            main.pop(name, None)
        _load_definitions()
        _initial_globals.update({name: main.setdefault(name, value) for name, value in older.items()})


def begin() -> None:
    """Reset `__main__` before a call, so that it does not see what earlier calls changed."""
    global _unloaded
    if isinstance(sys.modules["__main__"], Main):
        main = vars(sys.modules["__main__"])
        for name in main.keys() - _MODULE_ATTRIBUTES:
            if not (name in _initial_globals or name.startswith("__") or isinstance(main[name], ModuleType)):
                del main[name]
        main.update(_initial_globals)
        _complete.clear()
        _unloaded = True


def load_call(pickled: bytes) -> Any:
    """Unpickle the function or the arguments of a call.

    The pickle includes the parts of the client's `__main__` that they need, as of the submission of the call.
    """
    global _loading_call
    _loading_call = True
    try:
        return pickle.loads(pickled)
    finally:
        _loading_call = False
        if _set_by_initializer:
            vars(sys.modules["__main__"]).update(_set_by_initializer)


def initialize(function: Callable[..., object], args: tuple[Any, ...]) -> None:
    """Call the initializer of a pool. The globals that it sets take precedence over those of the client."""
    main = vars(sys.modules["__main__"])
    before = {name: _parts(value) for name, value in main.items()}
    function(*args)
    _initial_globals.update({name: value for name, value in main.items() if not name.startswith("__")})
    for name, value in main.items():
        now, then = _parts(value), before.get(name, [])
        if len(now) != len(then) or not all(map(is_, now, then)):
            _set_by_initializer[name] = value


def _parts(value: Any) -> list[Any]:
    """Return a global and its elements, to detect changes such as `CACHE["model"] = load()`."""
    return [value, *(value.values() if type(value) is dict else value if type(value) in (list, set) else ())]


def _load_definitions() -> Exception | None:
    """Add the client's definitions that did not come with a call. Return the error if loading them failed."""
    global _unloaded
    if not _unloaded or not _definitions:
        return None
    _unloaded = False
    main = vars(sys.modules["__main__"])
    present = dict(main)
    try:
        main.update(pickle.loads(zlib.decompress(_definitions)))
    except Exception as error:  # noqa: BLE001  a module that a definition needs may be missing
        return error
    finally:
        main.update(present)
    return None


def _load_data(data: dict[str, bytes]) -> None:
    """Add pickled globals, for a function that looks them up by name."""
    _load_definitions()
    for name, pickled in data.items():
        with suppress(Exception):  # a module that the value needs may be missing
            setattr(sys.modules["__main__"], name, pickle.loads(pickled))


def _reduce_for_child(_pickler: ForkingPickler, obj: Any) -> Any:
    """Pickle definitions of `__main__` by value for child processes of multiprocessing that are not forked."""
    if isinstance(obj, Definition) and obj.__module__ == "__main__":
        return _load_in_child, (dumps(obj),)
    return NotImplemented


def _load_in_child(pickled: bytes) -> Any:
    _set_definitions(_definitions)
    return pickle.loads(pickled)
