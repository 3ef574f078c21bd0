"""Pickles functions, arguments and results with the parts of `__main__` that they need; `script` loads them."""

import hashlib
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
from functools import lru_cache
from importlib import import_module
from itertools import chain
from multiprocessing.reduction import ForkingPickler
from types import CellType, CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, ClassVar, NamedTuple, Union

import cloudpickle
from msgspec import Struct, msgpack

from tiflow.base.context_variables import SetTo
from tiflow.python.future import HasFuture
from tiflow.python.pickling import classes, manifest, packing, reducers, script, singletons
from tiflow.python.pickling.constant_functions import global_names
from tiflow.python.pickling.reducers import MAIN_NAMES
from tiflow.python.runner import Function

ARGV_BYTES_MAX = 16 << 10  #: if `sys.argv` is larger, only the name of the script is sent
#: per pickle, how many sentinels (other than globals) are searched for in all modules; each takes milliseconds
SENTINELS_MAX = 16
LARGE_GLOBAL_BYTES = 128 << 10  #: an error names the globals that are larger
MANIFESTS_MAX = 128  #: how many functions' digests are cached
DIGEST_BYTES = 12

#: types whose objects need not keep their identity, or that keep it in other ways; see `is_data`
_CONSTANT = (object, ModuleType, MappingProxyType, CellType, *reducers.TABLE)
_CONSTANT_MODULES = frozenset({"typing", "dataclasses", "logging", "zoneinfo", "pydantic_core._pydantic_core"})
#: module names, because importing asyncio would slow down workers
_ASYNCIO = frozenset({"_asyncio", "asyncio.futures", "asyncio.tasks"})
_INPUTS = (packing.Reference, HasFuture, Future)
_RESULT = object()  #: stands for a result in `write_manifest`, because a second pass over the result would be slow
_SUBCLASSES = "__subclasses__"
_OWN_MODULES = frozenset({__name__, script.__name__, reducers.__name__, packing.__name__, "cloudpickle.cloudpickle"})
#: the names under which every supported Python finds these classes; by id, because a class may be unhashable
_RENAMED = {id(re.error): ("re", "error"), id(Union): ("typing", "Union")}


_named_classes: ContextVar[set[type] | None] = ContextVar("named_classes", default=None)  #: see `only_importable`
_groups: dict[bytes, list[dict[str, bytes]]] = {}  #: see `Manifest`; by the hash of a function's pickle


@contextmanager
def only_importable() -> Iterator[set[type]]:
    """Within the block, functions and classes that would be pickled with their code raise PicklingError. The
    yielded set collects the classes that the pickles name."""
    named: set[type] = set()
    with SetTo(_named_classes, named):
        yield named


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    dispatch_table: ClassVar = ChainMap(reducers.TABLE, reducers.PATHS, cloudpickle.Pickler.dispatch_table)
    memo: Any
    globals_ref: dict[int, dict[str, Any]]
    resolve: Callable[[Any], Any] | None = None  #: see `dumps`
    #: Whether this is the outcome of a call. A process pool would pickle its classes by name, so the classes and
    #: their globals go as the script sent them. All other pickles contain the current values.
    is_outcome = False

    def __init__(self, file: Any, first: "Pickler | None" = None) -> None:
        """`first` has pickled the function of the call. Its globals and definitions are not pickled again."""
        self._file, self._first = file, first
        self._writer = file if type(file) is packing.SectionWriter else None
        super().__init__(file, pickle.HIGHEST_PROTOCOL, getattr(file, "take_buffer", None))
        main = sys.modules["__main__"]
        if main.__name__ == "__mp_main__":  # the script in a process that multiprocessing has spawned
            cloudpickle.register_pickle_by_value(main)
        self._main = vars(main)
        self._globals = script.Globals(__name__="__main__")
        self._owners: list[Mapping[str, Any]] = []  #: namespaces to which the pickled functions and classes refer
        self._classes: list[type] = []  #: every class that was pickled, whether by value or by name
        self._names: set[str] = set()  #: the variables and attributes that functions of the script use
        self._variables: dict[str, object] = {}  #: by key; see `manifest`
        self._keys: dict[int, str] = {}  #: the keys of the definitions among the variables, by id
        self._undefined: set[str] = set()  #: the globals that functions name, but that the script does not have
        #: parts of definitions that other definitions share, but that are not data: annotations and schemas
        self._signatures: list[object] = []
        self._schemas: list[object] = []
        self._objects: dict[int, tuple[int, object]] | None = None
        self.digesters: dict[str, _Digester] = {}  #: by key; see `PickleRole`
        #: for sentinels that are not variables; for results, the search is not worth the time
        self._searches_left = 0
        self.used: dict[str, Any] = {}  #: globals of the script to which functions refer
        self.generators: list[object] = []  #: the random number generators that were copied

    def continue_from(self, first: "Pickler") -> None:
        """Refer to all objects that `first` has pickled, instead of copying them."""
        self.memo, self.globals_ref, self._globals = first.memo, dict(first.globals_ref), first._globals

    def objects(self) -> dict[int, tuple[int, object]]:
        """Return the position and the object of everything that was pickled, by id. Call this after the last dump."""
        if self._objects is None:
            objects = self.memo.copy()
            for one in (*self._signatures, *_parts_of_schemas(self._schemas)):
                objects.pop(id(one), None)
            self._objects = objects
        return self._objects

    def shares_data_with(self, other: "Pickler") -> bool:
        """Whether both have pickled an object that a program can mutate, or distinguish from equal objects."""
        objects = self.objects()
        return any(is_data(objects[one][1]) for one in objects.keys() & other.objects().keys())

    def dump_for_call(self, value: object, parts: Iterable[object] = ()) -> None:
        """Pickle a value for `script.Loader`, followed by the subclasses and the arguments of the script if its code
        asks for them. In a package, the `parts` of the value come first, each in its own section."""
        self._searches_left = SENTINELS_MAX
        if self._writer is not None:
            for part in parts:
                self.dump(part)
                self._writer.cut()
                self._writer.package.skipped += 1
        self.dump(value)
        if self._first is not None and _SUBCLASSES in self._first._names:
            self._names.add(_SUBCLASSES)
        elif self._first is not None and _SUBCLASSES in self._names:
            self._classes += self._first._classes
        while _SUBCLASSES in self._names and self._classes:
            bases, self._classes = [cls for cls in self._classes if cls is not object], []
            subclasses: Iterator[type] = chain.from_iterable(map(type.__subclasses__, bases))
            if found := [cls for cls in subclasses if cls.__module__ in MAIN_NAMES]:
                self.dump(found)
        if "argv" in self._names:
            self._variables[manifest.ARGV] = _Argv()
            self.dump(self._variables[manifest.ARGV])

    def has_lookups(self) -> bool:
        """Whether `dump_for_call` has pickled more than the objects to which the value refers."""
        return not self._names.isdisjoint((_SUBCLASSES, "argv"))

    def write_manifest(self, value: object, pickled: bytes | None = None) -> None:
        """End the pickle of `value`. If the value is the function of a call, `pickled` identifies its pickle."""
        if pickled is None:
            if self._variables or self._undefined:
                self._file.write(manifest.encode(manifest.Manifest(self._digest(value))))
            return
        key = hashlib.sha256(pickled).digest()
        groups = _groups.get(key)
        if groups is None or (self._writer is not None and self._writer.package.inputs):  # the key omits the inputs
            if len(_groups) >= MANIFESTS_MAX:
                _groups.clear()
            groups = _groups[key] = self._digest(value)
        identity = b""
        if id(value) not in self._keys:
            identity = manifest.identity_of(value)
        if groups or identity:
            self._file.write(manifest.encode(manifest.Manifest(groups, identity)))

    def _digest(self, value: object) -> list[dict[str, bytes]]:
        # A worker process passes on the digests of the script, because its own pickles differ in small details.
        loaded = script.loaded_variables()
        received = {key: loaded[key] for key in self._variables if key in loaded}
        # the digesters keep their temporary objects alive, so that all ids are distinct
        digesters = {}
        for key, variable in self._variables.items():
            if value is _RESULT and key in received:
                continue
            if key not in self.digesters:
                self.digesters[key] = _Digester(self, key, variable)
            digesters[key] = self.digesters[key]
        if digesters and value is not _RESULT:
            digesters[manifest.VALUE] = _Digester(self, manifest.VALUE, value)
        digests = dict.fromkeys(sorted(self._undefined), manifest.UNDEFINED)
        digests |= {key: one.digest for key, one in digesters.items()}
        data_ids = _shared_data(digesters)
        for key, (digest, group) in received.items():
            digests[key] = digest
            data_ids.setdefault(key, set()).add(id(group))
        return manifest.group(digests, data_ids)

    def _key_of(self, obj: object) -> str | None:
        """Return the key of a definition that this pickle only refers to."""
        return self._first._keys.get(id(obj)) if self._first else None

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        key = self._key_of(obj)
        if key is not None:
            return script.definition, (key,)
        if kind is FunctionType:
            return self._reduce_function(obj)
        if issubclass(kind, type):
            generic = vars(obj).get("__pydantic_generic_metadata__", {})
            if generic.get("origin") is not None:  # `Page[Price]` must be the class that pydantic has cached
                return operator.getitem, (generic["origin"], generic["args"])
            self._classes.append(obj)
            return self._reduce_class(obj)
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
        module = kind.__module__
        if issubclass(kind, _INPUTS) or (module in _ASYNCIO and _is_asyncio_future(obj)):
            return self._reduce_input(obj)
        if module == "urllib.parse" and issubclass(kind, tuple) and not object.__getstate__(obj):
            return kind, tuple(obj)  # Python 3.15.1 cannot pickle a URL that it has unpickled
        if module in reducers.REFUSED:
            raise pickle.PicklingError(reducers.REFUSED[module])
        if module == reducers.DJANGO_LAZY_MODULE and not self.is_outcome:
            text = reducers.reduce_lazy_text(obj)
            if text is not None:
                return text
        if issubclass(kind, Struct) and hasattr(kind, "__added_fields__"):
            return reducers.reduce_record(obj)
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

    def _reduce_class(self, cls: type) -> Any:
        named = _named_classes.get()
        if named is not None:
            named.add(cls)
        if cls.__module__ == "pathlib._local":  # older versions of Python lack this module of 3.13
            return singletons._import, ("pathlib", cls.__name__)
        if id(cls) in _RENAMED:
            return singletons._import, _RENAMED[id(cls)]
        reduced = super().reducer_override(cls)
        if not _is_by_value(reduced):
            return reduced
        attributes = reduced[2][0]
        sent = None
        if self.is_outcome:
            sent = script.as_sent(classes.id_of(cls, reduced[1]))
        if sent is not None:
            attributes.clear()
            attributes.update(sent)
            self._owners.append(sent)
        self._schemas.append(attributes.get("__pydantic_core_schema__"))
        return self._reduce_definition(cls, vars(cls), reduced)

    def _reduce_function(self, function: FunctionType) -> Any:
        if function.__module__ in _OWN_MODULES or function is singletons._import:
            return NotImplemented  # pickled by name; cloudpickle would be slow to find that out
        owner = function.__globals__
        if hasattr(function, "registry") and reducers.is_generic(function):
            return self._reduce_definition(function, owner, reducers.reduce_generic(function))
        # multiprocessing runs the script in one namespace, and copies that to `__main__`
        is_of_script = owner is self._main or owner.get("__name__") == "__mp_main__"
        if is_of_script:
            self.globals_ref[id(owner)] = self._globals
        try:
            reduced = super().reducer_override(function)
        except (NameError, AttributeError):  # since Python 3.14, cloudpickle evaluates the annotations
            reduced = super().reducer_override(reducers.with_forward_references(function))
        if reduced is not NotImplemented:
            self._signatures += [reduced[2][1]["__annotations__"], function.__kwdefaults__]
        if is_of_script and reduced is not NotImplemented:
            named = reduced[2][1]["__globals__"]
            self._restore_globals(function, named)
            self._names.update(function.__code__.co_names, _inner_names(function.__code__))
            # cloudpickle does not search inner functions for submodules such as `urllib.error`
            if inner := _inner_names(function.__code__):
                reduced[2][1]["_cloudpickle_submodules"] += _submodules(named.values(), inner)
            self._note_globals(function, named)
        if reduced is not NotImplemented and reduced[2][1]["_cloudpickle_submodules"]:
            _drop_client_modules(reduced[2][1]["_cloudpickle_submodules"])
        return self._reduce_definition(function, owner, reduced)

    def _restore_globals(self, function: FunctionType, named: dict[str, Any]) -> None:
        """`named` holds the globals that are pickled with a function of the script. Undo the changes of calls."""
        is_anonymous = "<" in function.__qualname__  # a lambda or a closure, which its reader cannot look up by name
        if not self.is_outcome or is_anonymous or not script.loaded_variables():
            return
        for name in sorted(global_names(function.__code__)):
            sent = {name: self.used[name]} if name in self.used else script.as_sent(name)
            if sent is not None:
                named.pop(name, None)
                named.update(sent)
        self._owners.append(named.copy())

    def _note_globals(self, function: FunctionType, named: dict[str, Any]) -> None:
        self._undefined |= global_names(function.__code__) - function.__globals__.keys()
        if self._first is not None:
            for name in named.keys() & self._first.used.keys():
                del named[name]
        self.used.update(named)
        singletons.refer_to_process(named)
        self._variables.update(named)

    def _reduce_definition(self, definition: script.Definition, owner: Mapping[str, Any], reduced: Any) -> Any:
        if not _is_by_value(reduced):
            return reduced
        if _named_classes.get() is not None:
            raise pickle.PicklingError(
                f"{definition.__qualname__} cannot be imported, and a call by name sends no code; define it at the "
                "top of a module of the app"
            )
        self._owners.append(owner)
        name = definition.__qualname__
        if self._main.get(name) is not definition:
            name = ""
        key, wrapped = script.reduce_definition(definition, name, reduced)
        if name:
            self._variables[name] = definition
        if key:
            self._variables[key] = definition
            self._keys[id(definition)] = key
        return wrapped

    def _is_variable(self, obj: object) -> bool:
        """Whether an object is a global, or an attribute of a class, of the definitions that were pickled."""
        if any(obj is value for owner in self._owners for value in owner.values()):
            return True
        return self._first is not None and self._first._is_variable(obj)


class _Digester(Pickler):
    """Hashes one variable of another pickler, without the other variables to which its definitions refer."""

    def __init__(self, whole: Pickler, key: str, value: object) -> None:
        file = _HashedFile()
        super().__init__(file, whole)
        self._own_key, self._has_futures = key, False
        self._searches_left = SENTINELS_MAX
        self.dump(value)
        self._first = None  # a cycle would keep the pickled objects alive
        self.digest = file.hash.digest()[:DIGEST_BYTES]
        if self._has_futures or key == manifest.VALUE:
            self.digest = manifest.UNKNOWN

    def _key_of(self, obj: object) -> str | None:
        assert self._first is not None
        key = super()._key_of(obj) or self._first._key_of(obj)
        return None if key == self._own_key else key

    def _restore_globals(self, function: FunctionType, named: dict[str, Any]) -> None:
        pass

    def _note_globals(self, function: FunctionType, named: dict[str, Any]) -> None:
        named.clear()

    def _reduce_input(self, obj: object) -> Any:
        if isinstance(obj, packing.Reference):
            return bytes, (packing.encode(obj._package),)
        self._has_futures = True
        return int, ()


class _HashedFile:
    def __init__(self) -> None:
        self.hash = hashlib.sha256()

    def write(self, data: Any) -> None:
        self.hash.update(data)

    def take_buffer(self, buffer: pickle.PickleBuffer) -> bool:
        self.hash.update(buffer.raw())
        return False


def _shared_data(picklers: Mapping[str, Pickler]) -> dict[str, set[int]]:
    """Return for each pickler the ids of the mutable objects that another of these picklers has pickled, too."""
    seen: set[int] = set()
    shared: set[int] = set()
    for pickler in picklers.values():
        objects = pickler.objects()
        shared.update(one for one in objects.keys() & seen if is_data(objects[one][1]))
        seen.update(objects)
    return {key: pickler.objects().keys() & shared for key, pickler in picklers.items()}


def _parts_of_schemas(schemas: Iterable[object]) -> Iterable[object]:
    """Return the objects in the schemas of pydantic models, which include the schemas of their fields' models."""
    found: dict[int, object] = {}
    waiting = list(schemas)
    while waiting:
        part = waiting.pop()
        if id(part) in found:
            continue
        found[id(part)] = part
        if type(part) is list or type(part) is tuple:
            waiting += part
        elif type(part) is dict:
            waiting += part.values()
    return found.values()


def is_data(obj: Any) -> bool:
    if type(obj) is FunctionType:  # other functions are found by their name or through their class
        scope, _, name = obj.__qualname__.rpartition(".")
        return name == "<lambda>" or scope.endswith("<locals>")
    return _is_data_type(type(obj))


def _is_data_type(kind: type) -> bool:
    """An object that is hashed by its value, such as a date, is as good as its copy."""
    hasher: object = kind.__hash__
    if hasher is not None and hasher is not object.__hash__:
        return False
    if kind in _CONSTANT or kind in reducers.LOCAL or issubclass(kind, type | Function):
        return False
    if hasattr(kind, "__get__"):  # compiled functions, such as those that rebuild a DataFrame
        return False
    return kind.__module__ not in _CONSTANT_MODULES


@lru_cache(maxsize=1_024)
def _inner_names(code: CodeType) -> tuple[str, ...]:
    """Return the names in the comprehensions, lambdas and functions that the code contains."""
    inner = (const for const in code.co_consts if isinstance(const, CodeType))
    return tuple(dict.fromkeys(name for one in inner for name in (*one.co_names, *_inner_names(one))))


def _drop_client_modules(submodules: list[ModuleType]) -> None:
    """cloudpickle takes `client.jobs()` for the module `tiflow.client.jobs`, which other releases may lack."""
    submodules[:] = [module for module in submodules if not module.__name__.startswith("tiflow.client.")]


def _submodules(values: Iterable[Any], names: tuple[str, ...]) -> list[ModuleType]:
    """Return the imported modules to which these names lead from the modules among the values."""
    paths = [f"{one.__name__}.{name}" for one in values if issubclass(type(one), ModuleType) for name in names]
    found = []
    for path in paths:
        module = sys.modules.get(path)
        if module and module.__name__ == path:
            found.append(module)
    return found + _submodules(found, names) if found else []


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


def classes_in(value: object) -> set[type]:
    """Return the classes in the pickle of a value. Raises the errors of pickling."""
    with io.BytesIO() as file:
        pickler = Pickler(file)
        pickler.dump(value)
        return set(pickler._classes)


def dump_result(value: object) -> bytes:
    """Like `dumps`, with a manifest, because a future may pass the result to another call."""
    with io.BytesIO() as file:
        pickler = Pickler(file)
        pickler.is_outcome = True
        pickler.dump(value)
        pickler.write_manifest(_RESULT)
        return file.getvalue()


class PickleRole(NamedTuple):
    """The place of a pickle in its call."""

    is_function: bool = False
    first: Pickler | None = None  #: for arguments: the pickler of the function, which is loaded before them
    is_continued: bool = False  #: whether the arguments refer to all objects of the function, not only to its code
    #: the variables that were hashed for earlier items of a map, if the script cannot change between the items
    digesters: dict[str, _Digester] | None = None


FUNCTION, ALONE = PickleRole(is_function=True), PickleRole()


def dump_for_call(value: object, role: PickleRole = ALONE, bytes_max: float = math.inf) -> tuple[bytes, Pickler]:
    """Pickle a part of a call for `script.Loader`.

    Raises NeedsPackage if the value needs a package, or its pickle exceeds `bytes_max`.
    """
    with io.BytesIO() as file:
        pickler = _begin(_BoundedFile(file, bytes_max), role)
        pickler.dump_for_call(value)
        if role.is_function:
            pickler.write_manifest(value, file.getvalue())
        elif not role.is_continued:
            pickler.write_manifest(value)
        return file.getvalue(), pickler


def pack_for_call(
    value: object, writer: packing.SectionWriter, role: PickleRole = ALONE, parts: Iterable[object] = ()
) -> tuple[packing.Package, Pickler]:
    """Like `dump_for_call`, for any size. `parts` are objects in the value that other calls may share."""
    pickler = _begin(writer, role)
    pickler.dump_for_call(value, parts)
    writer.cut()
    if role.is_function:
        pickler.write_manifest(value, msgpack.encode((writer.package.sections, writer.package.buffers)))
    elif not role.is_continued:
        pickler.write_manifest(value)
    writer.cut()
    return writer.package, pickler


def pack(value: object, writer: packing.SectionWriter) -> packing.Package:
    """Pickle the value of a handle, with a manifest."""
    pickler = Pickler(writer)
    pickler.dump(value)
    writer.cut()
    pickler.write_manifest(value)
    writer.cut()
    return writer.package


def _begin(file: Any, role: PickleRole) -> Pickler:
    pickler = Pickler(file, role.first)
    if role.digesters is not None:
        pickler.digesters = role.digesters
    if role.first is not None and role.is_continued:
        file.write(script.CONTINUED)
        if type(file) is packing.SectionWriter:
            file.cut()
        pickler.continue_from(role.first)
    return pickler


def describe_problem_globals(value: object) -> list[str]:
    """Describe the globals of the script that may prevent `value` from being sent: unpicklable or large ones."""
    pickler = Pickler(io.BytesIO())
    with suppress(Exception):
        pickler.dump(value)
    found, script_classes = [], {}
    for name, used in pickler.used.items():
        if issubclass(type(used), script.Definition):
            if isinstance(used, type):
                script_classes[name] = used
            continue  # the globals that it uses are in `used`, too
        try:
            size = len(dumps(used))
        except packing.NeedsPackage:
            continue
        except Exception:  # noqa: BLE001  whatever a __reduce__ raises
            advice = singletons.advice(name, used) or f"; move it into a module, and use it as `module.{name}`"
            found.append(f"the global {name} of the script cannot be pickled{advice}")
        else:
            if size > LARGE_GLOBAL_BYTES:
                found.append(f"the global {name} of the script has {size} bytes{singletons.advice(name, used)}")
    return found or _describe_problem_classes(script_classes)


def _describe_problem_classes(by_name: dict[str, type]) -> list[str]:
    found = []
    for name, kind in by_name.items():
        try:
            dumps(kind)
        except packing.NeedsPackage:
            continue
        except Exception:  # noqa: BLE001  whatever a __reduce__ raises
            found.append(f"the class {name} of the script cannot be pickled; move it into a module, and import it")
    return found


# ---- the process of the script


def dump_main() -> bytes:
    """Pickle the name and the package of the script, for `script.enter`."""
    package = getattr(sys.modules["__main__"], "__package__", None) or ""
    has_arguments = len(sys.argv) > 1 or type(sys.argv) is script.WithheldArguments
    return msgpack.encode(script.Origin(list(map(_encoded_argument, sys.argv[:1])), package, has_arguments))


def _encoded_argument(argument: object) -> bytes:
    return os.fsencode(reducers.file_name(str(argument)))


class _Argv:
    """The arguments of this process. They may contain a password, so they are only sent if a function names them."""

    def __reduce__(self) -> reducers.Reduced:
        argv = list(map(_encoded_argument, sys.argv))
        if sum(map(len, argv)) > ARGV_BYTES_MAX or type(sys.argv) is script.WithheldArguments:
            return script.set_argv, (argv[:1], True)
        return script.set_argv, (argv, False)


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


def _is_asyncio_future(obj: object) -> bool:
    import asyncio  # imported late: this only runs for the objects of asyncio

    return asyncio.isfuture(obj)
