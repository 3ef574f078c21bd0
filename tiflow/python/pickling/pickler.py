"""Pickles functions, arguments and results with the parts of `__main__` that they need; `script` loads them."""

import dis
import io
import math
import operator
import os
import pickle
import re
import sys
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum
from functools import lru_cache
from importlib import import_module
from itertools import chain
from multiprocessing.reduction import ForkingPickler
from types import BuiltinFunctionType, CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, ClassVar

import cloudpickle
from msgspec import msgpack

from tiflow.python.future import HasFuture
from tiflow.python.pickling import packing, reducers, script, singletons
from tiflow.python.pickling.reducers import MAIN_NAMES
from tiflow.python.runner import Function

ARGV_BYTES_MAX = 16 << 10  #: if `sys.argv` is larger, only the name of the script is sent
#: per pickle, how many sentinels (other than globals) are searched for in all modules; each takes milliseconds
SENTINELS_MAX = 16
DEFINITIONS_BYTES_MAX = 128 << 10  #: size of the definitions that are sent for lookups by name

_LOOK_UP = frozenset({"eval", "exec", "globals"})  #: builtins that find a global by a name in a string
_MAIN_LOOK_UP = _LOOK_UP | {"__main__", "modules", "import_module"}
#: modules and functions that load pickles, which may name any definition of the script
_UNPICKLERS = frozenset({"pickle", "_pickle", "cloudpickle", "dill", "joblib", "torch"})
_LOADS = frozenset({"load", "loads", "Unpickler"})
#: names that load pickles in pandas, numpy and shelve
_UNPICKLING = frozenset({"read_pickle", "allow_pickle", "shelve"})
_ARGV = frozenset({"argv", "parse_args", "parse_known_args"})
_CONSTANT = (str, bytes, tuple, frozenset, FunctionType, BuiltinFunctionType, ModuleType)
#: module names, because importing asyncio would slow down workers
_ASYNCIO = frozenset({"_asyncio", "asyncio.futures", "asyncio.tasks"})
_INPUTS = (packing.Reference, HasFuture, Future)
_SUBCLASSES = "__subclasses__"
_OWN_MODULES = frozenset({__name__, script.__name__, reducers.__name__, packing.__name__, "cloudpickle.cloudpickle"})


_needs_names: ContextVar[bool] = ContextVar("needs_names", default=False)


@contextmanager
def only_importable() -> Iterator[None]:
    """Within the block, functions and classes that would be pickled with their code raise PicklingError."""
    token = _needs_names.set(True)
    try:
        yield
    finally:
        _needs_names.reset(token)


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    dispatch_table: ClassVar = ChainMap(reducers.TABLE, reducers.PATHS, cloudpickle.Pickler.dispatch_table)
    memo: Any
    globals_ref: dict[int, dict[str, Any]]
    resolve: Callable[[Any], Any] | None = None  #: see `dumps`

    def __init__(self, file: Any) -> None:
        self._writer = file if type(file) is packing.Writer else None
        super().__init__(file, pickle.HIGHEST_PROTOCOL, self._writer and self._writer.take_buffer)
        main = sys.modules["__main__"]
        if main.__name__ == "__mp_main__":  # the script in a process that multiprocessing has spawned
            cloudpickle.register_pickle_by_value(main)
        self._main = vars(main)
        self._globals = script.Globals(__name__="__main__")
        self._owners: list[Mapping[str, Any]] = []  #: namespaces to which the pickled functions and classes refer
        self._classes: list[type] = []  #: every class that was pickled, whether by value or by name
        self._names: set[str] = set()  #: the variables and attributes that functions of the script use
        self._quoted: set[str] = set()  #: the names that these functions look up, as in `eval("LIMIT * 2")`
        self._has_unpickler = False  #: see `is_unpickler`
        self._has_definitions = False  #: whether all definitions of the script were pickled
        #: for sentinels that are not variables; for results, the search is not worth the time
        self._searches_left = 0
        self.used: dict[str, Any] = {}  #: globals of the script to which functions refer
        self.generators: list[object] = []  #: the random number generators that were copied

    def continue_from(self, first: "Pickler") -> None:
        """Refer to the objects that `first` has pickled, instead of copying them."""
        self.memo, self.globals_ref, self._globals = first.memo, dict(first.globals_ref), first._globals
        self._owners, self._names, self.used = [*first._owners], {*first._names}, {**first.used}
        self._has_definitions = first._has_definitions
        if _SUBCLASSES not in first._names:
            self._classes = [*first._classes]

    def data_ids(self) -> set[int]:
        """Return the ids of the pickled objects that a program can mutate, or distinguish from equal objects."""
        return {key for key, (_, obj) in self.memo.copy().items() if not _is_constant(type(obj))}

    def dump_for_call(self, value: object, parts: Iterable[object] = ()) -> None:
        """Pickle a value for `script.Loader`, followed by anything that its code can look up dynamically. In a
        package, the `parts` of the value come first, each in its own section."""
        self._searches_left = SENTINELS_MAX
        if self._writer is not None:
            for part in parts:
                self.dump(part)
                self._writer.cut()
                self._writer.package.skipped += 1
        self.dump(value)
        while _SUBCLASSES in self._names and self._classes:
            bases, self._classes = [cls for cls in self._classes if cls is not object], []
            subclasses: Iterator[type] = chain.from_iterable(map(type.__subclasses__, bases))
            if found := [cls for cls in subclasses if cls.__module__ in MAIN_NAMES]:
                self.dump(found)
        if "get_type_hints" in self._names:
            for owner in (*self._owners, *self.used.values()):
                self._quoted |= _annotation_names(owner)
        if self._quoted:
            named = self._main.keys() & self._quoted - self.used.keys()
            self.dump(_OtherGlobals({name: self._main[name] for name in sorted(named)}, BoundedPickler))
        # Strings in the script's code may be private, so send all definitions only if the call can look up any name.
        if not self._has_definitions and (self._quoted & _MAIN_LOOK_UP or self._loads_pickles()):
            self._has_definitions = True
            others = {name: one for name, one in self._main.copy().items() if name not in self.used}
            self.dump(_OtherGlobals({name: one for name, one in others.items() if _is_definition(one)}, _CodePickler))
        if self._names & _ARGV:
            self.dump(_Argv())

    def has_lookups(self) -> bool:
        """Whether the code that `dump_for_call` pickled can look up objects dynamically."""
        return bool(self._quoted or self._has_definitions or self._names & {_SUBCLASSES, *_ARGV})

    def _loads_pickles(self) -> bool:
        """Whether the pickled code names a function such as `pickle.load`, also through an alias of its module."""
        modules = {value.__name__ for value in self.used.values() if type(value) is ModuleType}
        if self._has_unpickler or (self._names | self._quoted | modules) & _UNPICKLING:
            return True
        return bool(self._names & _LOADS and (self._names | modules) & _UNPICKLERS)

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if kind in (FunctionType, BuiltinFunctionType) and is_unpickler(obj):
            self._has_unpickler = True
        if kind is FunctionType:
            return self._reduce_function(obj)
        if issubclass(kind, type):
            generic = vars(obj).get("__pydantic_generic_metadata__", {})
            if generic.get("origin") is not None:  # `Page[Price]` must be the class that pydantic has cached
                return operator.getitem, (generic["origin"], generic["args"])
            self._classes.append(obj)
            return self._reduce_definition(obj, vars(obj), super().reducer_override(obj))
        if issubclass(kind, Function):
            return self._reduce_definition(obj, {}, obj.__reduce__())
        if kind is object:
            if self._is_variable(obj):
                return singletons.reduce_by_name(obj) or singletons.reduce_once(obj)
            self._searches_left -= 1
            return (self._searches_left >= 0 and singletons.reduce_by_name(obj)) or NotImplemented
        if kind in reducers.LOCAL and self._is_variable(obj):
            return reducers.local(obj)
        if issubclass(kind, ModuleType) and vars(obj) is self._main:
            return import_module, ("__main__",)
        if issubclass(kind, BaseException):
            return reducers.reduce_exception(obj) or NotImplemented
        if issubclass(kind, _INPUTS) or (kind.__module__ in _ASYNCIO and hasattr(kind, "_asyncio_future_blocking")):
            return self._reduce_input(obj)
        if kind.__module__ in reducers.REFUSED:
            raise pickle.PicklingError(reducers.REFUSED[kind.__module__])
        if reducers.writes_to_file(obj):
            return reducers.reduce_read_only(obj)
        reduced = singletons.reduce(obj)
        if reduced is None and singletons.is_generator(kind):
            self.generators.append(obj)
        return reduced or NotImplemented

    def _reduce_input(self, obj: object) -> Any:
        if getattr(type(obj), "is_step", False):
            return obj.__reduce__()
        if self.resolve is not None:
            return operator.getitem, ((self.resolve(obj),), 0)
        if self._writer is None:
            raise packing.NeedsPackage(
                f"a {type(obj).__name__} can only be an argument of a task, not a result; return its value instead"
            )
        self._writer.package.inputs.append(obj)
        return packing.input_at, (len(self._writer.package.inputs) - 1,)

    def _reduce_function(self, function: FunctionType) -> Any:
        if function.__module__ in _OWN_MODULES:
            return NotImplemented  # pickled by name; cloudpickle would be slow to find that out
        owner = function.__globals__
        if hasattr(function, "registry") and reducers.is_generic(function):
            return self._reduce_definition(function, owner, reducers.reduce_generic(function))
        # multiprocessing runs the script in one namespace, and copies that to `__main__`
        is_of_script = owner is self._main or owner.get("__name__") == "__mp_main__"
        if is_of_script:
            self.globals_ref[id(owner)] = self._globals
        reduced = super().reducer_override(function)
        if is_of_script and reduced is not NotImplemented:
            named = reduced[2][1]["__globals__"]
            self.used.update(named)
            singletons.refer_to_process(named)
            self._names.update(function.__code__.co_names, _inner_names(function.__code__))
            self._quoted |= _quoted_names(function.__code__, function.__doc__)
            # cloudpickle does not search inner functions for submodules such as `urllib.error`
            if inner := _inner_names(function.__code__):
                reduced[2][1]["_cloudpickle_submodules"] += _submodules(named.values(), inner)
        return self._reduce_definition(function, owner, reduced)

    def _reduce_definition(self, definition: script.Definition, owner: Mapping[str, Any], reduced: Any) -> Any:
        if not _is_by_value(reduced):
            return reduced
        if _needs_names.get():
            raise pickle.PicklingError(
                f"{definition.__qualname__} cannot be imported, and a call by name sends no code; define it at the "
                "top of a module of the app"
            )
        self._owners.append(owner)
        name = definition.__qualname__
        return script.reduce_definition(definition, name if self._main.get(name) is definition else "", reduced)

    def _is_variable(self, obj: object) -> bool:
        """Whether an object is a global, or an attribute of a class, of the definitions that were pickled."""
        return any(obj is value for owner in self._owners for value in owner.values())


def is_unpickler(function: Any) -> bool:
    """Whether a function is one like `pickle.load`, whose calls need the definitions of the script."""
    return function.__name__ in _LOADS and str(function.__module__).partition(".")[0] in _UNPICKLERS


def _is_constant(kind: type) -> bool:
    return kind in _CONSTANT or issubclass(kind, type | Function) or kind.__module__.startswith("numpy.dtype")


@lru_cache(maxsize=1_024)
def _quoted_names(code: CodeType, docstring: str | None) -> frozenset[str]:
    """Return the names by which code finds globals without using them as variables.

    A word in a string counts only if the code can look it up: with a builtin such as `eval`, through the module
    `__main__`, or as `@name` in an expression of pandas.
    """
    codes = [code]
    for one in codes:
        codes += [const for const in one.co_consts if isinstance(const, CodeType)]
    names = {name for one in codes for name in one.co_names}
    strings = {const for one in codes for const in one.co_consts if isinstance(const, str)} - {docstring}
    text = " ".join(strings)
    builtins: frozenset[str] = frozenset()
    if names & _LOOK_UP:
        instructions = chain.from_iterable(map(dis.get_instructions, codes))
        builtins = _LOOK_UP & {one.argval for one in instructions if one.opname == "LOAD_GLOBAL"}
    found = set(re.findall(r"__main__(?:[.:]| import )(\w+)", text))  # for logging, mock, timeit and the like
    if any(isinstance(const, tuple) and "allow_pickle" in const for one in codes for const in one.co_consts):
        found.add("allow_pickle")  # the names of keyword arguments are a tuple
    finds_modules = not names.isdisjoint(("modules", "import_module"))
    uses_main = "__main__" in names or (finds_modules and ("__main__" in strings or "__name__" in names))
    if uses_main:
        found |= names | strings
    if "globals" in builtins:
        found |= strings | {"globals"}  # never empty, so that the script's definitions are loaded
    if builtins & {"eval", "exec"}:
        found.update(re.findall(r"\w+", text), builtins)
    if names & {"eval", "query"}:
        found.update(re.findall(r"(?<!\w)@(\w+)", text))
    return frozenset(found)


def _annotation_names(owner: object) -> set[str]:
    """Return the names in the annotations of a function, or of the namespace of a class."""
    annotations = {}
    if isinstance(owner, FunctionType):
        annotations = owner.__annotations__
    elif type(owner) is MappingProxyType:
        annotations = owner.get("__annotations__", {})
    return set(re.findall(r"\w+", " ".join(map(str, annotations.values()))))


@lru_cache(maxsize=1_024)
def _inner_names(code: CodeType) -> tuple[str, ...]:
    """Return the names in the comprehensions, lambdas and functions that the code contains."""
    inner = (const for const in code.co_consts if isinstance(const, CodeType))
    return tuple(dict.fromkeys(name for one in inner for name in (*one.co_names, *_inner_names(one))))


def _submodules(values: Iterable[Any], names: tuple[str, ...]) -> list[ModuleType]:
    """Return the imported modules to which these names lead from the modules among the values."""
    paths = [f"{one.__name__}.{name}" for one in values if issubclass(type(one), ModuleType) for name in names]
    found = []
    for path in paths:
        module = sys.modules.get(path)
        if module and module.__name__ == path:
            found.append(module)
    return found + _submodules(found, names) if found else []


class Probe(Pickler):
    """Pickles a value, but stops at functions and classes that are sent by value. Then `pickled` is None."""

    def __init__(self, value: object, bytes_max: float) -> None:
        file = io.BytesIO()
        super().__init__(_BoundedFile(file, bytes_max))
        self._is_whole, self._searches_left = True, SENTINELS_MAX
        self.dump(value)
        self.pickled = file.getvalue() if self._is_whole and not self._has_unpickler else None

    def _reduce_definition(self, definition: script.Definition, owner: Mapping[str, Any], reduced: Any) -> Any:
        if not _is_by_value(reduced):
            return reduced
        self._is_whole = False
        return int, ()


def _is_by_value(reduced: Any) -> bool:
    return type(reduced) is tuple and len(reduced) == 6


class BoundedPickler(Pickler):
    """Raises NeedsPackage instead of writing more than `bytes_max` to `file`."""

    def __init__(self, file: io.BytesIO, bytes_max: int) -> None:
        super().__init__(_BoundedFile(file, bytes_max))
        self._bytes_max = bytes_max

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)  # inspect the type, because the object's `__getattr__` may mutate the object
        size = getattr(obj, "nbytes", 0) if kind.__module__ not in MAIN_NAMES and hasattr(kind, "nbytes") else 0
        if isinstance(size, int) and size > self._bytes_max:
            raise packing.NeedsPackage  # before a large array is copied
        return super().reducer_override(obj)


class _BoundedFile:
    def __init__(self, file: io.BytesIO, bytes_max: float) -> None:
        self._file, self._bytes_max = file, bytes_max

    def write(self, data: Any) -> int:
        if self._file.tell() + memoryview(data).nbytes > self._bytes_max:
            raise packing.NeedsPackage
        return self._file.write(data)


def dumps(value: object, resolve: Callable[[Any], Any] | None = None) -> bytes:
    """Pickle a value for `pickle.loads` in a client or a worker process. With `resolve`, each future or reference in
    the value is replaced by what this function returns for it."""
    with io.BytesIO() as file:
        pickler = Pickler(file)
        pickler.resolve = resolve
        pickler.dump(value)
        return file.getvalue()


def dump_for_call(value: object, first: Pickler | None = None, bytes_max: float = math.inf) -> tuple[bytes, Pickler]:
    """Pickle a part of a call for `script.Loader`. `first` is the pickler of the part that is loaded before it.

    Raises NeedsPackage if the value needs a package, or its pickle exceeds `bytes_max`.
    """
    with io.BytesIO() as file:
        pickler = _begin(_BoundedFile(file, bytes_max), first)
        pickler.dump_for_call(value)
        return file.getvalue(), pickler


def pack_for_call(
    value: object, writer: packing.Writer, first: Pickler | None = None, parts: Iterable[object] = ()
) -> tuple[packing.Package, Pickler]:
    """Like `dump_for_call`, for any size. `parts` are objects in the value that other calls may share."""
    pickler = _begin(writer, first)
    pickler.dump_for_call(value, parts)
    writer.cut()
    return writer.package, pickler


def pack(value: object, writer: packing.Writer) -> packing.Package:
    """Like `dumps`, for any size."""
    Pickler(writer).dump(value)
    writer.cut()
    return writer.package


def _begin(file: Any, first: Pickler | None) -> Pickler:
    pickler = Pickler(file)
    if first is not None:
        file.write(script.CONTINUED)
        if type(file) is packing.Writer:
            file.cut()
        pickler.continue_from(first)
    return pickler


def describe_problem_globals(value: object) -> list[str]:
    """Describe the globals of the script that may prevent `value` from being sent: unpicklable or large ones."""
    pickler = Pickler(io.BytesIO())
    with suppress(Exception):
        pickler.dump(value)
    found = []
    for name, used in pickler.used.items():
        if issubclass(type(used), script.Definition):
            continue  # the globals that it uses are in `used`, too
        try:
            size = len(dumps(used))
        except packing.NeedsPackage:
            continue
        except Exception:  # noqa: BLE001  whatever a __reduce__ raises
            found.append(f"the global {name} of the script cannot be pickled{singletons.advice(name, used)}")
        else:
            if size > DEFINITIONS_BYTES_MAX:
                found.append(f"the global {name} of the script has {size} bytes{singletons.advice(name, used)}")
    return found


# ---- what calls look up dynamically


def dump_main() -> bytes:
    """Pickle the name and the package of the script, for `script.enter`."""
    package = getattr(sys.modules["__main__"], "__package__", None) or ""
    return msgpack.encode(script.Origin(_argv()[:1], package))


def _argv() -> list[bytes]:
    return [os.fsencode(reducers.file_name(str(argument))) for argument in sys.argv]


class _Argv:
    """The arguments of this process. They may contain a password, so they are only sent if a function reads them."""

    def __reduce__(self) -> reducers.Reduced:
        argv = _argv()
        if sum(map(len, argv)) > ARGV_BYTES_MAX:
            argv = argv[:1]
        return script.set_argv, (argv,)


def _is_definition(value: object) -> bool:
    return issubclass(type(value), script.DEFINED) and getattr(value, "__module__", "") in MAIN_NAMES


class _CodePickler(BoundedPickler):
    """Pickles definitions that no call refers to, so that `pickle.load` can find them. The script's values must not
    be sent with them, so functions lose their data globals, and a definition that holds such a value is rejected."""

    def _reduce_definition(self, definition: script.Definition, owner: Mapping[str, Any], reduced: Any) -> Any:
        if _is_by_value(reduced):
            held: list[object] = []
            if isinstance(definition, FunctionType) and definition.__globals__.get("__name__") in MAIN_NAMES:
                named = reduced[2][1]["__globals__"]
                for name in [name for name, value in named.items() if not _is_code(value)]:
                    del named[name]
                held += [*(definition.__defaults__ or ()), *(definition.__kwdefaults__ or {}).values()]
                held += [cell.cell_contents for cell in definition.__closure__ or ()]
            elif isinstance(definition, type):
                held += [value for name, value in vars(definition).items() if not name.startswith("_")]
            if not all(_is_code(one) or isinstance(one, int | float | Enum | None) for one in held):
                raise pickle.PicklingError(f"{definition.__qualname__} holds values of the script")
        return super()._reduce_definition(definition, owner, reduced)


def _is_code(value: object) -> bool:
    kind = type(value)
    if kind.__module__ == "dataclasses":  # markers in the methods that it generates
        return True
    return issubclass(kind, (*script.DEFINED, BuiltinFunctionType, ModuleType)) or hasattr(kind, "__get__")


class _OtherGlobals:
    """Globals that a function may look up by name. They are sent if they are small and `kind` can pickle them."""

    def __init__(self, values: Mapping[str, Any], kind: type[BoundedPickler]) -> None:
        self._values, self._kind = values, kind

    def __reduce__(self) -> reducers.Reduced:
        size, data = 0, {}
        for name, value in self._values.items():
            if not name.startswith("__"):
                with suppress(Exception), io.BytesIO() as file:  # whatever a __reduce__ raises
                    self._kind(file, DEFINITIONS_BYTES_MAX - size).dump(value)
                    data[name] = file.getvalue()
                    size += file.tell()
        return script.add_globals, (data,)


# ---- processes that a call starts


def send_to_children() -> None:
    """Pickle definitions of `__main__` by value for child processes of multiprocessing that are not forked."""
    ForkingPickler.reducer_override = _reduce_for_child  # type: ignore[method-assign, assignment]


def _reduce_for_child(_pickler: ForkingPickler, obj: Any) -> Any:
    if isinstance(obj, script.Definition) and obj.__module__ in MAIN_NAMES:
        return _load_in_child, (dumps(obj),)
    return NotImplemented


def _load_in_child(pickled: bytes) -> Any:
    script.replace_main()
    send_to_children()
    return pickle.loads(pickled)
