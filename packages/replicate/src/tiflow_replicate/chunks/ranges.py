"""Reads ranges of rows. The server joins their literals into one text, so that Python need not touch each row."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tiflow_replicate.binlog.events import Name, Row
from tiflow_replicate.binlog.json import finish_literals
from tiflow_replicate.columns import (
    Column,
    can_order,
    digest_sql,
    literal_sql,
    marked_literal_sql,
    quote_name,
    quote_text,
)
from tiflow_replicate.database import Again, Blocked, Database, quote_table, show_table
from tiflow_replicate.rules import Destination
from tiflow_replicate.state import Bounds, Table
from tiflow_replicate.tables import (
    UNCACHED,
    Definition,
    Mapping,
    among,
    between,
    holding,
    logs_cascades,
    read_definition,
)

#: Separators for rows and values. Literals contain neither, because QUOTE escapes them.
_ROWS, _VALUES = "\0", "\x1a"
_CUT = (1260, 1301)  #: warnings about a result that is too large


class TooLarge(Exception):
    """A range has more rows than one piece of work should have."""

    def __init__(self, side: "Side", rows: int) -> None:
        self.side, self.rows = side, rows


class Side:
    """A table in a source or in the target. Its methods take the names that the columns have in the target."""

    def __init__(self, database: Database, name: Name, columns: dict[str, Column], only: str = "TRUE") -> None:
        """`only` is a condition for the rows that count."""
        self.database, self.name, self.columns = database, name, columns
        self._from = f"FROM {quote_table(name)} WHERE {only} AND"

    def between(self, key: Sequence[str], bounds: Bounds) -> str:
        return between([self.columns[name].name for name in key], bounds.low, bounds.high)

    def among(self, key: Sequence[str], keys: Sequence[Row]) -> list[str]:
        return list(among([self.columns[name].name for name in key], keys))

    def key_after(self, key: Sequence[str], bounds: Bounds, rows: int) -> Row | None:
        """Return the bound after the first `rows` rows of a range, or None if the range has fewer rows."""
        columns = [self.columns[name] for name in key]
        values = [literal_sql(one) if can_order(one) else f"{quote_name(one.name)} + 0" for one in columns]
        order = ", ".join(quote_name(one.name) for one in columns)
        found = self.database.rows(
            f"SELECT {_joined(values)} {self._from} {self.between(key, bounds)} ORDER BY {order} LIMIT {rows - 1}, 1"
        )
        return tuple(found[0][0].split(_VALUES)) if found else None

    def literals(self, names: Sequence[str]) -> list[str]:
        return [literal_sql(self.columns[name]) for name in names]

    def digest(self, names: Sequence[str]) -> str:
        """Return an expression for the checksum of these columns of a row."""
        return digest_sql([self.columns[name] for name in names])

    def checksum(self, names: Sequence[str], condition: str) -> tuple[int, int]:
        """Return the number of rows and the sum of their checksums."""
        count, total = self.database.rows(f"SELECT COUNT(*), SUM({self.digest(names)}) {self._from} {condition}")[0]
        return count, int(total or 0)

    def listing(self, values: Sequence[str], condition: str) -> str:
        """Return the values of these expressions for all rows, as a text for `rows_of`. Raises TooLarge."""
        return self.concatenated([_listing(values)], condition)[1][0]

    def concatenated(self, aggregates: Sequence[str], condition: str) -> tuple[int, list[str]]:
        """Return the number of rows, and the results of GROUP_CONCAT expressions. Raises TooLarge."""
        database = self.database
        count, *found = database.rows(f"SELECT COUNT(*), {', '.join(aggregates)} {self._from} {condition}")[0]
        if database.warnings:
            reported, warnings = database.warnings, database.rows("SHOW WARNINGS")
            if any(row[1] in _CUT for row in warnings) or (reported > len(warnings) and count > 1):
                raise TooLarge(self, count)
        return count, [one or "" for one in found]


class Shard(Side):
    """A table of a source, with its target. Raises Blocked if they do not match."""

    def __init__(self, source: Database, table: Table, destination: Destination, target: Definition) -> None:
        if (definition := read_definition(source, table.name)) is None:
            raise Blocked(
                f"{show_table(table.name)} cannot be read in the source. Unless it was dropped, grant SELECT.",
                table=table.name,
            )
        self.table = table
        self.mapping = mapping = Mapping(table.name, list(definition.columns), destination, target)
        super().__init__(source, table.name, {new: definition.columns[old] for new, old in mapping.origins.items()})
        self.key = source_key(definition, mapping) if mapping.key else []
        #: changes if the order of the rows does
        self.order = repr(
            [(one.full_type, one.collation, one.name) for one in map(self.columns.get, self.key) if one]
        )
        #: the part of the key of the target that differs from row to row
        self.identity = [name for name in mapping.key if name in mapping.origins]
        foreign = source.rows(
            "SELECT LOWER(COLUMN_NAME) FROM information_schema.KEY_COLUMN_USAGE WHERE TABLE_SCHEMA = %s AND "
            "TABLE_NAME = %s AND REFERENCED_TABLE_NAME IS NOT NULL",
            *table.name,
        )
        #: the columns that a cascade may change without an event in the binary log
        self.silent = [n for n, old in mapping.origins.items() if (old,) in foreign and not logs_cascades(source)]

    def read(self, condition: str, listed: Sequence[str]) -> tuple[int, str, str]:
        """Return the number of rows, the rows for `Mapping.into`, and the `listing` of `listed`. Raises TooLarge."""
        rows = f"GROUP_CONCAT({self.row_sql()} SEPARATOR '),(')"
        count, (text, listing) = self.concatenated([rows, _listing(listed)], condition)
        return count, f"({finish_literals(text)})", listing

    def row_sql(self) -> str:
        """Return the arguments with which CONCAT gives a row for `Mapping.into`, after `finish_literals`."""
        mapping = self.mapping
        fixed = mapping.constants | mapping.blanks
        values = [
            quote_text(fixed[name]) if name in fixed else marked_literal_sql(self.columns[name])
            for name in (*mapping.written, *mapping.blanks)
        ]
        return ", ',', ".join(values)

    def invalid_enums_sql(self) -> str:
        terms = [f"({quote_name(one.name)} + 0 <=> 0)" for one in self.columns.values() if one.type == "enum"]
        return " + ".join(["0", *terms])

    def count_invalid_enums(self, condition: str) -> int:
        return int(self.database.value(f"SELECT SUM({self.invalid_enums_sql()}) {self._from} {condition}") or 0)

    def in_target(self, keys: Sequence[Row]) -> list[str]:
        """Return conditions that select the target rows with these `identity` values."""
        return [f"{self.only} AND {condition}" for condition in among(self.identity, keys)]

    @property
    def only(self) -> str:
        """A condition that selects the target rows that may have come from this table."""
        return " AND ".join(f"{quote_name(name)} = {text}" for name, text in self.mapping.constants.items()) or "TRUE"


class Watch:
    """Notices when another table or another definition takes the place of a shard in the source. It locks nothing.

    A chunk learns about a schema change from the table's version, but only if it waits for the follower afterwards.
    It cannot wait once it has written rows, because the follower may be waiting for their locks. So the chunk
    creates a watch before its last wait, and makes its later reads `holding` the watch.

    The server prepares a statement again if its table has been replaced or altered, and counts that for each session.
    Watches that are in use at the same time need different values of `number`.
    """

    def __init__(self, shard: Shard, number: int = 0) -> None:
        self._source, self._table, self._statement = shard.database, shard.name, f"watch_{number}"
        query = f"SELECT {UNCACHED} 1 FROM {quote_table(shard.name)} LIMIT 0"
        self._source.run(f"PREPARE {self._statement} FROM %s", query)

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Block schema changes to the table. Raises Again if it is no longer the table that was watched."""
        counter = "SHOW SESSION STATUS LIKE 'Com_stmt_reprepare'"
        with holding(self._source, self._table):
            before = self._source.rows(counter)
            self._source.run(f"EXECUTE {self._statement}")
            if self._source.rows(counter) != before:
                raise Again
            yield


def source_key(source: Definition, mapping: Mapping) -> list[str]:
    """Return the index that divides a table into chunks, using the target's column names. Raises Blocked."""
    names = {mapping.origins[name]: name for name in mapping.key if name in mapping.origins}
    for key in source.row_keys():
        if names.keys() >= set(key):
            return [names[name] for name in key]
    raise Blocked(
        f"the key ({', '.join(mapping.key)}) of {show_table(mapping.target.name)} in the target does not identify "
        f"the rows of {show_table(source.name)}. Give both tables the same primary key.",
        table=source.name,
    )


def rows_of(listing: str) -> list[Row]:
    return [tuple(row.split(_VALUES)) for row in listing.split(_ROWS)] if listing else []


def missing_in(listing: str, other: str) -> list[Row]:
    """Return the rows that are in `listing` but not in `other`."""
    return [] if listing == other else rows_of(_ROWS.join(set(listing.split(_ROWS)) - set(other.split(_ROWS))))


def _joined(values: Sequence[str]) -> str:
    return "CONCAT(" + ", '\\Z', ".join(values) + ")"


def _listing(values: Sequence[str]) -> str:
    return "GROUP_CONCAT(" + ", '\\Z', ".join(values) + " SEPARATOR '\\0')"
