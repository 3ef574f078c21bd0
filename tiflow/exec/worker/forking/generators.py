"""Finds the random generators that an app's modules hold. Every fork would draw the same numbers from them.

The search runs no code of the app, so it neither evaluates lazy objects nor calls properties. It looks a few steps
beyond each module's variables, which finds `Coupons.rng`, `pick = Random().choice`, and the generator of a Faker.
"""

import random
import sys
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from types import BuiltinMethodType, FunctionType, GetSetDescriptorType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

from tiflow.base.startup import if_imported

DEPTH_MAX = 5  #: steps from a module
OBJECTS_MAX = 200_000  #: the search takes about a second for this many
PARTS_MAX = 1_000  #: of one container, so that a table of data does not use up the search
_ATOMS = frozenset({str, bytes, int, float, bool, type(None)})
_NUMPY_KINDS = ("Generator", "RandomState", "BitGenerator")


def find(module_names: Collection[str]) -> str:
    """Return the name of a variable in these modules that holds a generator, or "" if there is none."""
    kinds = (random.Random, *filter(None, (if_imported("numpy.random", name) for name in _NUMPY_KINDS)))
    # The global generators get a new seed in each fork.
    seen = {id(_owner_of(random.random)), id(_owner_of(if_imported("numpy.random", "rand")))}
    pending: deque[tuple[str, Any, int]] = deque()
    for module in sorted(module_names):
        for name, value in list(_namespace(sys.modules.get(module)).items()):
            if not str(name).startswith("__"):
                pending.append((f"{module}.{name}", value, 1))
    while pending and len(seen) < OBJECTS_MAX:
        variable, value, depth = pending.popleft()
        kind = type(value)  # `isinstance` would evaluate a lazy object
        if kind in _ATOMS or id(value) in seen or issubclass(kind, ModuleType | random.SystemRandom):
            continue
        if issubclass(kind, kinds):
            return variable
        seen.add(id(value))
        if depth < DEPTH_MAX:
            pending.extend((variable, part, depth + 1) for part in _parts(value, module_names))
    return ""


def _parts(value: Any, own_modules: Collection[str]) -> list[Any]:
    """Return the objects that a value refers to. The app's threads may change them meanwhile."""
    try:
        return list(islice(_referenced_by(value, own_modules), PARTS_MAX))
    except RuntimeError:
        return []


def _referenced_by(value: Any, own_modules: Collection[str]) -> Iterator[Any]:
    kind = type(value)
    if issubclass(kind, MethodType | BuiltinMethodType):
        yield _owner_of(value)
    elif kind is FunctionType:
        if value.__module__ in own_modules:
            yield from _bound_by(value)
    elif issubclass(kind, dict):
        yield from dict.values(value)
    elif kind in (list, tuple, set, frozenset):
        yield from value
    elif issubclass(kind, type):
        yield from _namespace(value).values()
    else:
        if kind is partial:
            yield from (value.func, *value.args, *value.keywords.values())
        yield from _namespace(value).values()
        yield from _slots_of(value)
        yield kind


def _bound_by(function: FunctionType) -> Iterator[Any]:
    yield from function.__defaults__ or ()
    yield from (function.__kwdefaults__ or {}).values()
    yield from function.__dict__.values()
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _slots_of(value: Any) -> Iterator[Any]:
    if "__slots__" in _namespace(type(value)):
        for slot in _namespace(type(value)).values():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError, TypeError):
                    yield slot.__get__(value)


def _owner_of(method: Any) -> Any:
    return getattr(method, "__self__", None)


def _namespace(value: Any) -> Any:
    """Return the attributes of an object. A proxy may define `__dict__` as a property, which must not run."""
    kind = type(value)
    if issubclass(kind, type):
        return type.__dict__["__dict__"].__get__(value)
    for base in type.__dict__["__mro__"].__get__(kind):
        descriptor = _namespace(base).get("__dict__")
        if type(descriptor) in (GetSetDescriptorType, MemberDescriptorType):
            with suppress(Exception):  # the descriptor of a native class may do anything
                return dict(descriptor.__get__(value))
        if descriptor is not None:
            break
    return {}
