"""Reads the rows of the log and of snapshots that have fields which no longer exist."""

from collections.abc import Callable
from typing import Any, TypeAlias

from msgspec import Raw, msgpack

#: By table, the paths of the removed fields, all of which 0.1 has written. A list on the way stands for each element.
REMOVED: dict[str, list[tuple[str, ...]]] = {"apps": [("resumed_at_ms",)], "cluster": [("histories", "named_at_ms")]}

_Patch: TypeAlias = tuple[Any, int, dict[str, Any]]
_decode: Callable[[Raw], Any] = msgpack.Decoder(tuple[list[Any], list[_Patch], Raw]).decode


def read_changes(table: str, data: Raw) -> Raw:
    """Return the result of a `Table.encode` in today's form. Raises MsgspecError."""
    added, patched, deleted = _decode(data)
    patches = [patch for _, _, patch in patched]
    for path in REMOVED.get(table, ()):
        _remove(added + patches, path)
    return Raw(msgpack.encode((added, [(key, len(patch), patch) for key, _, patch in patched], deleted)))


def _remove(value: Any, path: tuple[str, ...]) -> None:
    if isinstance(value, list):
        for element in value:
            _remove(element, path)
    elif isinstance(value, dict) and len(path) == 1:
        value.pop(path[0], None)
    elif isinstance(value, dict):
        _remove(value.get(path[0]), path[1:])
