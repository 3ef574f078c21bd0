"""Finds out whether code in a worker process has changed an object in place, and restores the object."""

import io
import pickle
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import ModuleType
from typing import Any

from tiflow.python.pickling import reducers, script
from tiflow.python.pickling.pickler import BoundedPickler, is_data

WATCHED_BYTES_MAX = 64 << 10  #: a cache is small when the script sends it; copying large data would be expensive

_COMPARED_BY_IDENTITY = (*script.DEFINED, ModuleType, *reducers.LOCAL)


def dump(value: object, bytes_max: int, constants: dict[int, object]) -> bytes | None:
    """Return the state of a value, or None if the value is too large or cannot be pickled. The objects to which the
    state only refers are added to `constants`."""
    with suppress(Exception), io.BytesIO() as file:  # whatever a __reduce__ raises
        pickler = _StatePickler(file, bytes_max)
        pickler.constants = constants
        pickler.dump(value)
        return file.getvalue()
    return None


class _StatePickler(BoundedPickler):
    """Stops at functions and classes, because through them each object would reach most other globals."""

    constants: dict[int, object]

    def persistent_id(self, obj: Any) -> int | None:
        kind = type(obj)
        if kind is not object and not issubclass(kind, _COMPARED_BY_IDENTITY):
            return None
        self.constants[id(obj)] = obj
        return id(obj)


class _StateUnpickler(pickle.Unpickler):
    constants: dict[int, object]

    def persistent_load(self, pid: int) -> object:
        return self.constants[pid]


def watch(groups: Iterable[Mapping[str, bytes]]) -> None:
    """Save the state of the variables that a pickle has just added to the process; see `script.Copy.sent`."""
    copy = script.current()
    for group in groups:
        keys = (group.keys() & copy.sent.keys()) - copy.variables.keys()
        places = []
        for key in keys:
            namespace = copy.sent[key]
            places += [(namespace, name) for name, value in namespace.items() if _is_watched(name, value)]
        if places:
            copy.restorers.update(dict.fromkeys(keys, _Saved(places).restore))


def _is_watched(name: str, value: object) -> bool:
    return not name.startswith("__") and is_data(value)


class _Saved:
    """The state of values that may share objects. Each value is given by its namespace and its name."""

    def __init__(self, places: list[tuple[dict[str, Any], str]]) -> None:
        self._places = places
        self._constants: dict[int, object] = {}
        self._state = self._dump(self._constants)

    def _dump(self, constants: dict[int, object]) -> bytes | None:
        return dump([namespace[name] for namespace, name in self._places], WATCHED_BYTES_MAX, constants)

    def restore(self) -> None:
        """Replace the values if they have changed. Otherwise they keep their identity, which arguments may share."""
        state = self._state
        if state is None or state == self._dump({}):
            return
        unpickler = _StateUnpickler(io.BytesIO(state))
        unpickler.constants = self._constants
        for (namespace, name), value in zip(self._places, unpickler.load(), strict=True):
            namespace[name] = value
        self._state = None  # no call can reach the new values
