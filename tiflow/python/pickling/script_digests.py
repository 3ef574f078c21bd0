"""The digest of a script's code and of the globals that it uses. Unlike its pickle, it is the same in each run."""

import dis
import functools
import io
import pickle
import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import is_dataclass
from hashlib import sha256
from itertools import chain
from pathlib import Path
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, is_typeddict

from tiflow.base.annotations import annotations_of
from tiflow.python.code import NOT_OWN, unpacked
from tiflow.python.pickling.reducers import MAIN_NAMES
from tiflow.python.runner import Function

_CACHED = type(functools.cache(len))
_IMPORT = re.compile(rb"^(?:[^#\n]*[:;])?[ \t]*(?:from +(\w+)[\w.]* +import\b|import +([\w., ]+))", re.MULTILINE)


def script_digest(function: object, imports: set[str] | None = None) -> bytes:
    """Cover a function, and all classes of the script, because its arguments may bring them along. `imports` receives
    the modules that this code imports when it runs. Raises the errors of pickling."""
    classes = {name: one for name, one in vars(sys.modules["__main__"]).items() if isinstance(one, type)}
    own_classes = [one for _, one in sorted(classes.items()) if one.__module__ in MAIN_NAMES]
    return _digest((function, own_classes), set(), set() if imports is None else imports)


@functools.lru_cache(maxsize=16)
def sources_digest(
    packed: bytes,
    imports: frozenset[str],
    path: tuple[str, ...],
    editable_root: Callable[[str], tuple[str, ...]],
    _program: str,
) -> bytes:
    """Cover the `packed` modules, and the editable packages and those in `path` to which they and `imports` lead,
    also from within functions. It does not matter which of these were imported already."""
    sources = dict(unpacked(packed).values())
    names, seen = {name.partition(".")[0] for name in (*imports, *unpacked(packed))} - {""}, set[str]()
    while names:
        seen.add(name := names.pop())
        for relative, file in _files_of(name, path + editable_root(name)):
            source = sources[relative] = sources.get(relative) or file.read_bytes()
            listed = b" ".join(chain(*_IMPORT.findall(source))).decode()
            names |= set(re.findall(r"\w+", listed)) - seen
    return _digest(sorted(sources.items()), set(), set())


def _files_of(package: str, path: tuple[str, ...]) -> Iterator[tuple[str, Path]]:
    for directory in path:
        files = filter(Path.is_file, [Path(directory, f"{package}.py"), *Path(directory, package).rglob("*.py")])
        yield from ((file.relative_to(directory).as_posix(), file) for file in files if package not in NOT_OWN)


def _digest(value: object, seen: set[int], imports: set[str]) -> bytes:
    with io.BytesIO() as file:
        describer = _Describer(file, 4)
        describer.fast = True  # without a memo, it does not matter which objects are shared
        describer.seen, describer.imports = seen, imports
        describer.dump(value)
        return sha256(file.getvalue()).digest()


class _Describer(pickle.Pickler):
    """Writes a pickle that nothing loads, so it can replace objects with their descriptions."""

    seen: set[int]
    imports: set[str]

    def persistent_id(self, obj: Any) -> object:
        kind = type(obj)
        if kind is set or kind is frozenset:
            return sorted(_digest(member, set(self.seen), self.imports) for member in obj)
        if kind is CodeType:
            self.imports.update(one.argval for one in dis.get_instructions(obj) if one.opname == "IMPORT_NAME")
            return obj.co_code, obj.co_consts, obj.co_names, obj.co_varnames, obj.co_exceptiontable
        if issubclass(kind, ModuleType | MemberDescriptorType):
            return obj.__name__
        if issubclass(kind, Function):
            return (obj.function,)
        if issubclass(kind, staticmethod | classmethod | property):
            return kind.__name__, getattr(obj, "fget", None) or obj.__func__, getattr(obj, "fset", None)
        if kind is _CACHED:  # its pickle has only its name
            return (obj.__wrapped__,)
        if not issubclass(kind, FunctionType | type):
            return None
        if id(obj) in self.seen or not (obj.__module__ in MAIN_NAMES or "<" in obj.__qualname__):
            return obj.__module__ in MAIN_NAMES or obj.__module__, obj.__qualname__
        self.seen.add(id(obj))
        if kind is not FunctionType:
            hints = repr(annotations_of(obj)) if is_typeddict(obj) or is_dataclass(obj) else ""
            members = [pair for pair in sorted(vars(obj).items()) if _defines_behavior(*pair)]
            return obj.__bases__, hints, _written_docstring(obj), members
        is_own = obj.__globals__.get("__name__") in MAIN_NAMES  # a library's wrapper has copied `__module__`
        names = sorted(obj.__globals__.keys() & _names_in(obj.__code__)) if is_own else []
        cells = [cell.cell_contents for cell in obj.__closure__ or ()]
        return (
            obj.__code__,
            obj.__defaults__,
            obj.__kwdefaults__,
            is_own and vars(obj),
            cells,
            [obj.__globals__[name] for name in names],
        )


def _written_docstring(cls: type) -> str:
    """A docstring may be the prompt of a model. The one that a dataclass generates may contain addresses."""
    text = cls.__doc__ if isinstance(cls.__doc__, str) else ""
    return "" if text.startswith(f"{cls.__name__}(") else text


def _defines_behavior(name: str, value: object) -> bool:
    """Python and libraries keep their own records in a class, with addresses and caches."""
    if name.startswith("__") and name.endswith("__"):
        is_method = isinstance(value, FunctionType | classmethod | staticmethod) and not name.startswith("__annotate")
        return is_method or name == "__pydantic_fields__"
    return name != "_abc_impl"


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names_in(inner)
