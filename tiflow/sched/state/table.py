"""A table of frozen rows, which records its changes so that they can be undone and sent to the other masters."""

from collections.abc import Callable
from functools import cache
from itertools import compress, repeat
from operator import attrgetter, is_not
from typing import Any, Generic, TypeAlias, TypedDict, TypeVar

from msgspec import Raw, ValidationError, msgpack
from msgspec.structs import astuple, fields, replace

from tiflow.spec.record import Record

Key = TypeVar("Key")
Row = TypeVar("Row", bound=Record)
#: a table, a key, and the row that had this key before a write
Write: TypeAlias = tuple["Table[Any, Any]", Any, Any]
#: a key with its old row and its new row; None means that there is no row
Change: TypeAlias = tuple[Any, Any, Any]
_encode = msgpack.Encoder().encode


class BrokenIndex(Exception):
    """A bug has interrupted the update of an index. The rows are intact, but the indexes must be rebuilt."""


class Table(dict[Key, Row], Generic[Key, Row]):
    """Rows by their keys. Read it like a dict, but write to it only with `put` and `delete`.

    Attributes:
        reindex: Receives the old and the new row after each write; None means that there is no row. A table that
            no index depends on has no such function.
    """

    def __init__(self, name: str, row_type: type[Row], key_fields: tuple[str, ...], undo_log: list[Write]) -> None:
        self.name = name
        self.row_type = row_type
        self.key_of: Callable[[Any], Any] = attrgetter(*key_fields)
        self.reindex: Callable[[Row | None, Row | None], None] | None = None
        self._undo_log = undo_log
        self._field_names = row_type.__struct_fields__
        self._decode = _decoder(row_type, key_fields)
        self._checked: tuple[Raw, Any] | None = None  #: the newest result of `encode`, and its decoded form

    def put(self, row: Row) -> Row:
        """Add a row, or replace the row that has the same key. Return the row."""
        key = self.key_of(row)
        old = self.get(key)
        self._undo_log.append((self, key, old))
        self[key] = row
        try:
            if self.reindex is not None:
                self.reindex(old, row)
        except Exception as bug:
            raise self.broken_index(key, bug) from bug
        return row

    def delete(self, key: Key) -> None:
        """Delete the row with this key. Raises KeyError."""
        old = self.pop(key)
        self._undo_log.append((self, key, old))
        try:
            if self.reindex is not None:
                self.reindex(old, None)
        except Exception as bug:
            raise self.broken_index(key, bug) from bug

    def broken_index(self, key: Key, bug: Exception) -> BrokenIndex:
        """Return the error for an exception of `reindex`."""
        error = BrokenIndex(f"table {self.name}, key {key!r}")
        error.__cause__ = bug
        return error

    def load(self, changes: list[Change]) -> None:
        """Add rows without recording or indexing them, as for a snapshot."""
        for key, _, row in changes:
            self[key] = row

    def encode(self, changes: list[Change]) -> Raw:
        """Encode changes for the log. A changed row is encoded as a patch, which has only the changed fields.

        The result is also decoded, because an unreadable entry would stop every master. Raises MsgspecError, or
        whatever the encoder raises for a value of the wrong type or size.
        """
        added, patched, deleted = [], [], []
        for key, old, new in changes:
            if old is None:
                added.append(new)
            elif new is None:
                deleted.append(key)
            else:
                values = astuple(new)
                is_changed = map(is_not, values, astuple(old))
                patch = dict(compress(zip(self._field_names, values, strict=True), is_changed))
                patched.append((key, len(patch), patch))
        data = Raw(_encode((added, patched, deleted)))
        self._checked = data, self._decode(data)
        return data

    def encode_rows(self, rows: list[Row]) -> Raw:
        """Encode the addition of these rows."""
        return Raw(_encode((rows, (), ())))

    def decode(self, data: Raw) -> list[Change]:
        """Return the changes that `encode` has encoded, relative to the present rows. Raises MsgspecError."""
        checked, self._checked = self._checked, None
        if checked is not None and checked[0] == data:  # the leader applies the entry that it has just made
            added, patched, deleted = checked[1]
        else:
            added, patched, deleted = self._decode(data)
        changes: list[Change] = list(zip(map(self.key_of, added), repeat(None), added))
        for key, field_count, patch in patched:
            if len(patch) != field_count:  # the decoder has skipped a field
                raise ValidationError(f"a change of table {self.name} has an unknown field")
            old = self[key]
            changes.append((key, old, replace(old, **patch)))
        changes += zip(deleted, map(self.__getitem__, deleted), repeat(None))
        return changes


@cache
def _decoder(row_type: type[Record], key_fields: tuple[str, ...]) -> Callable[[Raw], Any]:
    """Return the decoder of a table's changes."""
    types = {field.name: field.type for field in fields(row_type)}
    patch_type = TypedDict("patch_type", types, total=False)  # type: ignore[misc]
    key_type: Any = types[key_fields[0]]
    if len(key_fields) > 1:
        key_type = tuple[tuple(types[name] for name in key_fields)]  # type: ignore[misc]
    patched_type = list[tuple[key_type, int, patch_type]]
    return msgpack.Decoder(tuple[list[row_type], patched_type, list[key_type]]).decode  # type: ignore[valid-type]
