"""Finds the random generators that an app's modules hold. Every fork would draw the same numbers from them.

The search follows the references that CPython itself knows, so it runs no code of the app, and evaluates no lazy
object. It looks a few objects beyond each module's variables, which finds `Coupons.rng`, `pick = Random().choice`,
and the result of a cached function.
"""

import gc
import random
import sys
from collections import deque
from collections.abc import Collection
from types import CellType, FunctionType, ModuleType
from typing import Any

from tiflow.base.startup import if_imported
from tiflow.exec.worker.forking import libraries

DEPTH_MAX = 4  #: objects from a module to a generator, without the plain containers between them
OBJECTS_MAX = 200_000  #: the search takes less than a second for this many
PARTS_MAX = 1_000  #: of one object, so that a table of data does not use up the search
_ATOM_IDS = frozenset(map(id, (str, bytes, int, float)))  #: ids, because the class of a part may be unhashable
_CONTAINERS = (dict, list, tuple, CellType)
_NUMPY_KINDS = ("Generator", "RandomState", "BitGenerator")


def find(module_names: Collection[str]) -> str:
    """Return the name of a variable in these modules that holds a random generator, or "" if there is none."""
    kinds = (random.Random, *filter(None, (if_imported("numpy.random", name) for name in _NUMPY_KINDS)))
    namespaces = _namespaces()
    seen = {id(namespace) for namespace in namespaces.values()}
    seen.update(map(id, [getattr(random.random, "__self__", None), *libraries.global_generators()]))
    pending: deque[tuple[str, Any, int]] = deque()
    for module in sorted(namespaces.keys() & module_names):
        for name, value in namespaces[module].copy().items():
            if not str(name).endswith("__"):
                pending.append((f"{module}.{name}", value, 1))
    while pending and len(seen) < OBJECTS_MAX:
        variable, value, depth = pending.popleft()
        kind = type(value)  # `isinstance` would evaluate a lazy object
        if id(value) in seen or issubclass(kind, ModuleType | random.SystemRandom):
            continue
        if issubclass(kind, kinds):
            return variable
        seen.add(id(value))
        if kind is FunctionType and str(value.__module__) not in module_names:
            continue
        if not any(kind is container for container in _CONTAINERS):
            depth += 1
        if depth <= DEPTH_MAX:
            parts = gc.get_referents(value)[:PARTS_MAX]
            pending.extend((variable, part, depth) for part in parts if id(type(part)) not in _ATOM_IDS)
    return ""


def _namespaces() -> dict[str, dict[Any, Any]]:
    """Return the variables of each imported module, without loading a lazy module."""
    modules = sys.modules.copy().items()
    return {
        name: object.__getattribute__(one, "__dict__") for name, one in modules if issubclass(type(one), ModuleType)
    }
