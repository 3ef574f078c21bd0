"""Compares the definition of a table in a source with the definition of its target."""

import re
from collections.abc import Callable, Iterator
from functools import cached_property
from hashlib import sha256

from msgspec import Struct

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.chunks.ranges import source_key
from tiflow_replicate.columns import Column
from tiflow_replicate.database import NO_SUCH_TABLE, Blocked, Database, SqlError, quote_table, show_table
from tiflow_replicate.narrowing import is_narrower
from tiflow_replicate.rules import Destination, Rules
from tiflow_replicate.sql import Reader, Token, closing, split, tokenize
from tiflow_replicate.tables import (
    Definition,
    Mapping,
    collation_substitutes,
    holding,
    logs_cascades,
    read_held_definition,
)

_CASCADES = tuple(f"ON {event} {action}" for event in ("DELETE", "UPDATE") for action in ("CASCADE", "SET NULL"))
_ZONE_FUNCTIONS = frozenset({"FROM_UNIXTIME", "UNIX_TIMESTAMP"})


class Flaw(Struct, frozen=True):
    """A reason why a table cannot be replicated, or a warning."""

    item: str  #: the name for `ignore-checking-items`
    problem: str
    remedy: str
    fatal: bool = True

    def __str__(self) -> str:
        return f"{self.problem}. {self.remedy}"


class Index(Struct, frozen=True):
    """An index or a foreign key. Its name does not matter."""

    kind: str  #: "unique index", "index" or "foreign key"
    columns: tuple[str, ...]  #: in lower case
    cascades: tuple[str, ...] = ()  #: for example "ON DELETE CASCADE"

    def __str__(self) -> str:
        return " ".join([f"{self.kind} ({', '.join(self.columns)})", *self.cascades])


class Declaration:
    """The SHOW CREATE TABLE of a table. Unlike information_schema, it is never cached, and needs only SELECT."""

    def __init__(self, database: Database, name: Name) -> None:
        self.name = name
        self.sql: str = database.rows(f"SHOW CREATE TABLE {quote_table(name)}")[0][1]
        options = re.search(r"^\).*? ENGINE=(\w+)(?: AUTO_INCREMENT=(\d+))?", self.sql, re.MULTILINE)
        self.engine = options[1] if options else ""
        self.next_id = int(options[2] or 0) if options else 0

    @property
    def fingerprint(self) -> str:
        # Both change although no statement names the table.
        sql = re.sub(r" AUTO_INCREMENT=\d+| REFERENCES `.*?` (?=\()", "", self.sql)
        return sha256(sql.encode(errors="surrogateescape")).hexdigest()

    @cached_property
    def indexes(self) -> dict[Index, Name | None]:
        """The indexes, and the foreign keys with their parents."""
        reader = Reader(tokenize(self.sql))
        reader.pass_to("(")
        found: dict[Index, Name | None] = {}
        for clause in split(reader.tokens[reader.at : closing(reader.tokens, reader.at - 1)]):
            reader = Reader(clause)
            if reader.take("PRIMARY", "UNIQUE"):
                found[Index("unique index", _listed_columns(reader))] = None
            elif reader.take("KEY", "FULLTEXT", "SPATIAL"):
                found[Index("index", _listed_columns(reader))] = None
            elif reader.take("CONSTRAINT") and reader.pass_to("FOREIGN KEY"):
                columns = _listed_columns(reader)
                reader.pass_to("REFERENCES")
                cascades = tuple(one for one in _CASCADES if Reader(clause).pass_to(one))
                found[Index("foreign key", columns, cascades)] = reader.table(self.name[0])
        return found


def _listed_columns(reader: Reader) -> tuple[str, ...]:
    reader.pass_to("(")
    tokens = reader.tokens[reader.at : closing(reader.tokens, reader.at - 1)]
    return tuple(token.name.lower() for token in tokens if token.text.startswith("`"))


def fingerprint(database: Database, name: Name) -> str:
    """Return a text that changes with the definition of a table; "": the table does not exist."""
    try:
        return Declaration(database, name).fingerprint
    except SqlError as error:
        if error.code not in NO_SUCH_TABLE:
            raise
        return ""


class Described(Struct, frozen=True):
    """Everything that a server reports about a table."""

    definition: Definition
    declaration: Declaration


def describe_table(database: Database, name: Name) -> Described | None:
    """Describe a table, or return None if it does not exist. Raises SqlError, even if only parts are unreadable."""
    try:
        with holding(database, name):
            definition = read_held_definition(database, name)
            return None if definition is None else Described(definition, Declaration(database, name))
    except SqlError as error:
        if error.code not in NO_SUCH_TABLE:
            raise
        return None


def depends_on_time_zone(table: Definition, column: Column) -> bool:
    """Whether a column stores a value that is computed in the time zone of the session that writes the row."""

    def uses_zone(token: Token) -> bool:
        used = table.columns.get(token.name.lower())
        if used is None or used is column:
            return token.word in _ZONE_FUNCTIONS
        return used.type == "timestamp" or any(map(uses_zone, tokenize(used.expression)))

    return column.stored and any(map(uses_zone, tokenize(column.expression.replace("\\'", "'"))))


def time_zone_flaws(table: Definition, shown: str) -> Iterator[Flaw]:
    for name, column in table.columns.items():
        if depends_on_time_zone(table, column):
            yield Flaw(
                "time_zone",
                f"the generated column {name} of {shown} depends on the time zone, which is not logged",
                "Make it an ordinary column in the target. If all sessions use UTC, ignore the time_zone precheck.",
            )


def cascade_flaws(rules: Rules, table: Described, real_name: Callable[[Name], Name]) -> Iterator[Flaw]:
    """Yield the cascades to a table that the target cannot repeat. `real_name` resolves online schema changes."""
    child = table.definition.name
    for index, named in table.declaration.indexes.items():
        if named is None or not index.cascades:
            continue
        parent = real_name(named)
        if rules.skips_rows(child) or rules.skips_rows(parent):
            problem = f"filters skip changes, but {show_table(parent)} cascades to {show_table(child)}"
            remedy = "Create the child in the target without the foreign key, and ignore the foreign_key precheck."
            yield Flaw("foreign_key", problem, remedy)
        if not rules.wants(parent):
            problem = f"changes of {show_table(parent)} cascade to {show_table(child)} unlogged"
            yield Flaw("foreign_key", problem, "Replicate both tables, or neither.")


class Comparer:
    """Compares the tables of one source with their targets. `follows`: whether changes are applied."""

    def __init__(self, source: Database, target: Database, *, follows: bool) -> None:
        self._target = target
        self.repeats_cascades = follows and not logs_cascades(source)
        self.collations = collation_substitutes(target)
        self._is_same_kind = source.is_mariadb == target.is_mariadb

    def flaws(self, source: Described, target: Described, destination: Destination) -> Iterator[Flaw]:
        """Yield the reasons why the target may end up with other rows than the source."""
        table, shown = target.definition, show_table(target.definition.name)
        if (engine := target.declaration.engine) != "InnoDB":
            remedy = f"Run ALTER TABLE {quote_table(table.name)} ENGINE = InnoDB."
            yield Flaw("table_schema", f"{shown} has the engine {engine}, but transactions are needed", remedy)
        query = "SELECT 1 FROM information_schema.TRIGGERS WHERE EVENT_OBJECT_SCHEMA = %s AND EVENT_OBJECT_TABLE = %s"
        if self._target.rows(query, *table.name):
            problem = f"{shown} has triggers in the target, which would repeat the effects of the source's triggers"
            yield Flaw("other_objects", problem, "Drop them; the cut-over creates them.")
        try:
            mapping = Mapping(source.definition.name, list(source.definition.columns), destination, table)
            if mapping.key:
                source_key(source.definition, mapping)
        except Blocked as error:
            problem, _, remedy = str(error).partition(". ")
            yield Flaw("table_schema", problem, remedy)
            return
        if not mapping.key and any(set(key) <= set(mapping.origins.values()) for key in source.definition.row_keys()):
            yield Flaw("table_schema", f"{shown} has no key in the target", "Give it the primary key of the source.")
        yield from time_zone_flaws(table, shown)
        for name, origin in mapping.origins.items():
            yield from _column_flaws(source.definition.columns[origin], table.columns[name], mapping)
        if self.repeats_cascades:
            wanted = {one for one in _indexes(source, destination) if one.cascades}
            present = {one for one in _indexes(target, _as_it_is(destination)) if one.cascades}
            for one in wanted - present:
                problem = f"{shown} lacks the {one} of the source, whose effects are not logged"
                yield Flaw("foreign_key", problem, "Add it, or drop the table so that it is created.")
            for one in present - wanted:
                yield Flaw("foreign_key", f"{shown} has the {one} only in the target", "Drop this foreign key.")

    def missing_indexes(self, source: Described, target: Described, destination: Destination) -> Iterator[Flaw]:
        for index in _indexes(source, destination) - _indexes(target, _as_it_is(destination)):
            problem = f"{show_table(destination.table)} lacks the {index} of the source"
            yield Flaw("index", problem, "Add it in the target, or ignore the index precheck.")

    def deviations(self, source: Described, target: Described, destination: Destination) -> Iterator[str]:
        """Yield how the columns of a compatible target differ from the columns of a fresh copy."""
        wanted = {
            name.lower(): column
            for column in source.definition.columns.values()
            if (name := destination.column(column.name))
        }
        constants = {name.lower() for name in destination.constants}
        for name, new in target.definition.columns.items():
            if (old := wanted.get(name)) is None:
                if name not in constants:
                    yield f"the column {name} is only in the target"
            elif old.collation and new.collation not in (old.collation, self.collations.get(old.collation)):
                yield f"the column {name} has {new.collation} in the target, but {old.collation} in the source"
            elif self._is_same_kind and not destination.renamed and old.default != new.default:
                yield f"the column {name} has a different default in the target"


def _column_flaws(old: Column, new: Column, mapping: Mapping) -> Iterator[Flaw]:
    column = f"the column {new.name} of {show_table(mapping.target.name)}"
    if old.charset and new.charset not in (old.charset, "utf8mb4", "") and old.charset != "ascii":
        problem = f"{column} has {new.charset} in the target, but {old.charset} in the source"
        yield Flaw("character_set", problem, f"Change it to {old.charset} or utf8mb4.")
    elif is_narrower(old, new):
        problem = f"{column} is {_type(new)} in the target, which cannot hold every {_type(old)} of the source"
        yield Flaw("narrower_column", problem, "Widen it in the target.")
    elif new.generated and not old.generated:
        yield Flaw("table_schema", f"{column} is generated only in the target", "Make it an ordinary column.")
    elif new.name.lower() in mapping.key and old.collation != new.collation:
        problem = f"{column} is a key, and has {new.collation} in the target, but {old.collation} in the source"
        has_case = bool(old.collation or "binary" in old.type) and not old.collation.endswith("_ci")
        merges = has_case and new.collation.endswith("_ci")
        yield Flaw("character_set", problem, "Different keys may be equal there; use the same collation.", merges)


def _type(column: Column) -> str:
    return column.full_type[:200] if column.nullable else f"{column.full_type[:200]} NOT NULL"


def _as_it_is(destination: Destination) -> Destination:
    """Return the destination that reads the names of a target."""
    return Destination(destination.table, constants=destination.constants)


def _indexes(table: Described, destination: Destination) -> set[Index]:
    """Return the indexes in the names of the target, except those on ignored columns, and without constants."""
    constants = {name.lower() for name in destination.constants}
    found = set()
    for index in table.declaration.indexes:
        names = [(destination.column(name) or "").lower() for name in index.columns if name not in constants]
        if all(names):
            found.add(Index(index.kind, tuple(names), index.cascades))
    return found
