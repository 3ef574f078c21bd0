"""Turns a batch of changes into a few statements per lane (one of several parallel connections). It does no I/O.

All changes of a key go to the same lane, and only their net effect is written: first the deletions, then the rows
that remain. So values of a unique index may change places within a batch.
"""

import re
from _socket import AF_INET, AF_INET6, inet_ntop  # pysyncobj replaces `socket.inet_ntop` with a Windows version
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import itemgetter
from typing import Literal, TypeAlias
from uuid import UUID
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

from tiflow_replicate.binlog.events import Row, Rows
from tiflow_replicate.columns import quote_name
from tiflow_replicate.database import quote_table, show_table
from tiflow_replicate.state import Division
from tiflow_replicate.tables import KEYS_PER_STATEMENT, ForeignKey, Mapping, among, show_key


def _inet6_text(data: bytes) -> str:
    text = inet_ntop(AF_INET6, data)
    return text if "::" in text else re.sub(r"(^|:)0(:|$)", "::", text, count=1)  # MariaDB also omits a single 0


#: types in which equal keys always have the same literal, unlike text, where 'a' can equal 'A'
_EXACT_TYPES = frozenset({"tinyint", "smallint", "mediumint", "int", "bigint", "binary", "varbinary", "uuid"})
#: MariaDB types that appear as BINARY in the binary log
_AS_TEXT: dict[str, Callable[[bytes], object]] = {
    "uuid": lambda data: UUID(bytes=data),
    "inet4": partial(inet_ntop, AF_INET),
    "inet6": _inet6_text,
}

Verb: TypeAlias = Literal["delete", "insert", "replace", "upsert", "update"]


class Shape:
    """How the rows of a table in the binary log are written to the target.

    Args:
        table_id: See `state.Table`.
        mapping: Made from `columns`.
        columns: The names of the values in each row.
            foreign_keys: The target's foreign keys if it must repeat cascades, which are not logged. Otherwise empty.
        types: The types of the columns in the source, as far as they are known, by name in lower case.
        overwrite: Whether an insert replaces a row that exists. Otherwise that is an error.
        is_partial: Whether inserts may have been skipped, so that an update must not create its row.
    """

    def __init__(
        self,
        table_id: int,
        mapping: Mapping,
        columns: Sequence[str],
        foreign_keys: Sequence[ForeignKey] = (),
        *,
        types: dict[str, str] | None = None,
        overwrite: bool = False,
        is_partial: bool = False,
    ) -> None:
        self.table_id, self.mapping, self.overwrite = table_id, mapping, overwrite
        self.is_partial = is_partial and not overwrite
        target, extras = mapping.target, mapping.constants | mapping.blanks
        index_of = {name.lower(): index for index, name in enumerate(columns)}
        places = {name: index_of[origin] for name, origin in mapping.origins.items()}
        places |= {name: len(columns) + index for index, name in enumerate(extras)}

        #: by index: converts a value that the binary log has as bytes, but the target as text
        self._as_text = {
            places[name]: _AS_TEXT[kind]
            for name, origin in mapping.origins.items()
            if (kind := (types or {}).get(origin, "")) in _AS_TEXT and target.columns[name].charset
        }

        def picker(names: Iterable[str]) -> Callable[[Row], Row]:
            return _picker([places[name] for name in names], len(columns), tuple(extras.values()))

        unique = {name for one in target.uniques for name in one.columns}
        self.key_of = picker(mapping.key)
        self.values_of = picker([*mapping.written, *mapping.blanks])
        # an index on an expression or on a generated column may depend on any column
        is_plain = all(name in mapping.written or name in mapping.blanks for name in unique)
        self.unique_of = picker(unique if is_plain else places)
        own = [one for one in foreign_keys if one.parent == target.name and one.cascades]
        #: by name: the index of each value whose change may cascade to other rows
        self.referenced = {name: places[name] for one in own for name in one.referenced if name in mapping.origins}
        self.division: Division = tuple(places[name] for name in mapping.key if name in mapping.origins)
        if any(target.name in (one.child, one.parent) for one in foreign_keys):
            self.division = 0
        elif (
            is_partial
            or len(target.uniques) > 1
            or target.uniques[0].is_prefix
            or any(target.columns[name].type not in _EXACT_TYPES for name in mapping.key if name in mapping.origins)
        ):  # rows with different keys may conflict
            self.division = crc32(show_table(target.name).encode())

    def converted(self, rows: Rows) -> Rows:
        """Convert the values in these changes to the form that the copy writes."""

        def convert_value(at: int, value: str) -> str:
            as_text = self._as_text.get(at)
            if as_text and value[0] == "X":
                return f"'{as_text(bytes.fromhex(value[2:-1]))}'"
            return value

        def convert(row: Row | None) -> Row | None:
            return row and tuple(convert_value(at, value) for at, value in enumerate(row))

        return replace(rows, changes=[(convert(a), convert(b)) for a, b in rows.changes]) if self._as_text else rows


def _picker(indexes: Sequence[int], width: int, extras: Row) -> Callable[[Row], Row]:
    """Return a function that selects values of a row of `width` values that is followed by `extras`."""
    first = indexes[0]
    is_run = list(indexes) == list(range(first, first + len(indexes)))
    pick = itemgetter(slice(first, first + len(indexes))) if is_run else itemgetter(*indexes)
    return pick if max(indexes) < width else lambda row: pick(row + extras)


class Step(Struct, frozen=True):
    """One statement."""

    shape: Shape
    verb: Verb
    rows: list[Row]  #: for an update, one row as it was
    #: for an update: the new literals by column of the target
    assigned: dict[str, str] = {}
    cascades: bool = False  #: whether foreign keys must be in force

    def sql(self) -> str:
        shape, mapping = self.shape, self.shape.mapping
        if self.verb in ("delete", "update"):
            (condition,) = among(mapping.key, list(map(shape.key_of, self.rows)))
            table = quote_table(mapping.target.name)
            assigned = ", ".join(f"{quote_name(name)} = {value}" for name, value in self.assigned.items())
            if assigned:
                return f"UPDATE {table} SET {assigned} WHERE {condition}"
            return f"DELETE FROM {table} WHERE {condition}"
        values = "),(".join([",".join(shape.values_of(row)) for row in self.rows])
        verb = "REPLACE" if self.verb == "replace" else "INSERT"
        sql = f"{verb} {mapping.into()}({values})"
        if self.verb == "upsert":  # columns that only the target has keep their values
            names = map(quote_name, mapping.written)
            sql += " ON DUPLICATE KEY UPDATE " + ", ".join(f"{name} = VALUES({name})" for name in names)
        return sql

    def count_invalid_enums(self) -> int:
        """Return how many of the written values may be the invalid ENUM value."""
        mapping = self.shape.mapping
        rows = (
            [self.assigned]
            if self.assigned
            else [dict(zip(mapping.written, self.shape.values_of(row), strict=False)) for row in self.rows]
        )
        enums = [name for name in mapping.written if mapping.target.columns[name].type == "enum"]
        count = sum(row.get(name) in ("''", "0") for row in rows for name in enums)
        return 2 * count if self.verb == "upsert" else count  # it sets each value twice

    def key(self) -> str:
        """Return the key of the first row, for a message."""
        return show_key(self.shape.mapping.key, self.shape.key_of(self.rows[0]))


class _Lane:
    def __init__(self) -> None:
        self.steps: list[Step] = []
        #: since the last step, by table and key: the row before its first change, after its last, and at any time
        self.net: dict[Shape, dict[Row, list[Row | None]]] = {}

    def add(self, shape: Shape, key: Row, before: Row | None, after: Row | None) -> None:
        if (rows := self.net.get(shape)) is None:
            rows = self.net[shape] = {}
        if (known := rows.get(key)) is None:
            rows[key] = [before, after, before or after]
        else:
            known[1] = after

    def append(self, step: Step) -> None:
        """Add a step that must follow all earlier changes."""
        self.close()
        self.steps.append(step)

    def close(self) -> list[Step]:
        by_verb: dict[Verb, dict[Shape, list[Row]]] = {"delete": {}, "upsert": {}, "replace": {}, "insert": {}}
        for shape, rows in self.net.items():
            deleted, kept, replaced, inserted = (shapes.setdefault(shape, []) for shapes in by_verb.values())
            for before, after, some in rows.values():
                if after is None:
                    if some and (before or shape.overwrite):
                        deleted.append(some)
                elif shape.overwrite:
                    replaced.append(after)
                elif before and shape.unique_of(before) == shape.unique_of(after):
                    kept.append(after)
                else:
                    deleted += [before] if before else []
                    inserted.append(after)
        self.net = {}
        self.steps += [
            Step(shape, verb, rows[start : start + KEYS_PER_STATEMENT])
            for verb, shapes in by_verb.items()
            for shape, rows in shapes.items()
            for start in range(0, len(rows), KEYS_PER_STATEMENT)
        ]
        return self.steps


def plan(batch: Iterable[tuple[Shape, Rows]], divisions: dict[int, Division], count: int) -> list[list[Step]]:
    """Return the steps of each of `count` lanes. `divisions` has an entry for the id of each table."""
    lanes = [_Lane() for _ in range(count)]
    for shape, rows in batch:
        division = divisions[shape.table_id]
        key_of = shape.key_of
        for before, after in rows.changes:
            if before and shape.referenced and rows.checks_foreign_keys and _cascades(shape, before, after):
                lane = _lane_of(before, division, lanes)
                if shape.overwrite:  # its children may have been copied before it
                    lane.append(Step(shape, "replace", [before]))
                delete = Step(shape, "delete", [before], cascades=True)
                lane.append(_update(shape, before, after, cascades=True) if after else delete)
            elif before and after and shape.is_partial:
                _lane_of(before, division, lanes).append(_update(shape, before, after))
            elif before and after and (key := key_of(before)) == key_of(after):
                _lane_of(before, division, lanes).add(shape, key, before, after)
            else:
                if before:
                    _lane_of(before, division, lanes).add(shape, key_of(before), before, None)
                if after:
                    _lane_of(after, division, lanes).add(shape, key_of(after), None, after)
    return [lane.close() for lane in lanes]


def _lane_of(row: Row, division: Division, lanes: list[_Lane]) -> _Lane:
    if isinstance(division, int):
        return lanes[division % len(lanes)]
    return lanes[crc32(",".join([row[index] for index in division]).encode()) % len(lanes)]


def _cascades(shape: Shape, before: Row, after: Row | None) -> bool:
    """Whether a change may affect the children of its row."""
    return any(after is None or before[at] != after[at] for at in shape.referenced.values())


def _update(shape: Shape, before: Row, after: Row, *, cascades: bool = False) -> Step:
    assigned = dict(zip(shape.mapping.written, shape.values_of(after), strict=False))
    return Step(shape, "update", [before], assigned, cascades)
