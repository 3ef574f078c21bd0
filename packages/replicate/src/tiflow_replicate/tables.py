"""Table definitions, and how the columns of a source table map to the columns of its target."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import groupby

from msgspec import Struct

from tiflow_replicate.binlog.events import Name, Row
from tiflow_replicate.columns import COLUMNS_SQL, Column, blank, quote_name, quote_text
from tiflow_replicate.database import DENIED, NO_SUCH_TABLE, Blocked, Database, SqlError, quote_table, show_table
from tiflow_replicate.rules import Destination, Rules

KEYS_PER_STATEMENT = 500  #: with many more, servers stop using the index
SHOWN_CHARS = 80  #: how much of a key value is shown
_SENSITIVITIES = ("ai_ci", "as_ci", "as_cs")
_HIDDEN = ("db_row_hash_", "!hidden!")  #: columns that a server adds for an index, and may write to its binary log


class Unique(Struct, frozen=True):
    """A primary key or unique index."""

    columns: tuple[str, ...]  #: in lower case; "" is an expression
    is_prefix: bool  #: whether it covers only the beginning of a column


class Definition(Struct, frozen=True):
    """A table as it is on a server."""

    name: Name
    columns: dict[str, Column]  #: by name in lower case
    uniques: tuple[Unique, ...]  #: the primary key first

    def row_keys(self) -> list[tuple[str, ...]]:
        """Return the indexes that identify each row."""
        return [
            one.columns
            for one in self.uniques
            if all(name in self.columns and not self.columns[name].nullable for name in one.columns)
        ]


class ForeignKey(Struct, frozen=True):
    child: Name
    columns: tuple[str, ...]
    parent: Name
    referenced: tuple[str, ...]
    cascades: bool  #: whether a change of the parent changes the child


def read_definition(database: Database, name: Name) -> Definition | None:
    """Return a table's definition, or None if the table does not exist or the user has no privilege for it."""
    try:
        with holding(database, name):
            return read_held_definition(database, name)
    except SqlError as error:
        if error.code not in (*NO_SUCH_TABLE, *DENIED):
            raise
        return None


#: MariaDB's query cache would answer without opening the table. MySQL has no such cache, and ignores this comment.
UNCACHED = "/*M! SQL_NO_CACHE */"


@contextmanager
def holding(database: Database, name: Name) -> Iterator[None]:
    """Block schema changes to a table. During a schema change, MariaDB's information_schema may omit the table."""
    with nullcontext() if database.in_transaction else database.transaction():
        database.rows(f"SELECT {UNCACHED} * FROM {quote_table(name)} LIMIT 0")
        yield


def read_held_definition(database: Database, name: Name) -> Definition | None:
    """Like `read_definition`, but this never waits, and is reliable only while `holding` the table."""
    columns = [Column.of(row) for row in database.rows(COLUMNS_SQL, *name)]
    if not columns:
        return None
    parts = database.rows(
        "SELECT INDEX_NAME, COLUMN_NAME, SUB_PART FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = %s "
        "AND TABLE_NAME = %s AND NON_UNIQUE = 0 ORDER BY INDEX_NAME <> 'PRIMARY', INDEX_NAME, SEQ_IN_INDEX",
        *name,
    )
    indexes = [list(index) for _, index in groupby(parts, key=lambda part: part[0])]
    uniques = [Unique(tuple((p[1] or "").lower() for p in index), any(p[2] for p in index)) for index in indexes]
    return Definition(name, {one.name.lower(): one for one in columns}, tuple(uniques))


def read_target(target: Database, name: Name) -> Definition:
    """Return the definition of a table that must exist in the target. Raises Blocked."""
    if (definition := read_definition(target, name)) is None:
        raise Blocked(
            f"the table {show_table(name)} is missing in the target. `tiflow replicate check <job>` copies it again.",
            table=name,
        )
    return definition


def read_foreign_keys(database: Database, schemas: Iterable[str]) -> list[ForeignKey]:
    """Return the foreign keys of the tables in these schemas."""
    found = []
    for schema in schemas:
        cascading = database.rows(
            "SELECT TABLE_NAME, CONSTRAINT_NAME FROM information_schema.REFERENTIAL_CONSTRAINTS WHERE "
            "CONSTRAINT_SCHEMA = %s AND (UPDATE_RULE IN %s OR DELETE_RULE IN %s)",
            schema,
            *[("CASCADE", "SET NULL")] * 2,
        )
        parts = database.rows(
            "SELECT TABLE_NAME, CONSTRAINT_NAME, REFERENCED_TABLE_SCHEMA, REFERENCED_TABLE_NAME, LOWER(COLUMN_NAME), "
            "LOWER(REFERENCED_COLUMN_NAME) FROM information_schema.KEY_COLUMN_USAGE WHERE TABLE_SCHEMA = %s "
            "AND REFERENCED_TABLE_NAME IS NOT NULL ORDER BY 1, 2, ORDINAL_POSITION",
            schema,
        )
        for head, group in groupby(parts, key=lambda part: part[:4]):
            columns, referenced = zip(*(part[4:] for part in group), strict=True)
            found.append(ForeignKey((schema, head[0]), columns, head[2:], referenced, head[:2] in cascading))
    return found


def logs_cascades(source: Database) -> bool:
    """Whether the binary log includes rows changed by foreign key cascades, which is the default since MySQL 9.6."""
    return source.variables("innodb_native_foreign_keys").get("innodb_native_foreign_keys") == "OFF"


def list_tables(source: Database, rules: Rules) -> dict[Name, str]:
    """Return the tables and views that the rules select, with their type."""
    found = {}
    for (schema,) in source.rows("SHOW DATABASES"):
        if rules.wants_schema(schema):
            query = "SELECT TABLE_NAME, TABLE_TYPE FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s"
            for name, kind in source.rows(query + " ORDER BY 1", schema):
                if rules.wants((schema, name)) and kind != "TEMPORARY":
                    found[schema, name] = kind
    return found


def hidden_schemas(source: Database, rules: Rules) -> list[str]:
    """Return the selected schemas that may have selected tables which `list_tables` cannot see."""
    hidden = []
    for (schema,) in source.rows("SHOW DATABASES"):
        if rules.wants_any_table(schema):
            try:  # a server checks privileges before it looks for a table
                has_rows(source, (schema, "tiflow_no_such_table"))
            except SqlError as error:
                if error.is_temporary:
                    raise
                if error.code in DENIED:
                    hidden.append(schema)
    return hidden


def has_rows(database: Database, name: Name) -> bool:
    return bool(database.rows(f"SELECT 1 FROM {quote_table(name)} LIMIT 1"))


class Mapping:
    """Maps the columns of a source table to the columns of its target. Names are in lower case.

    Raises Blocked if the target lacks a column.
    """

    def __init__(self, source: Name, columns: Sequence[str], destination: Destination, target: Definition) -> None:
        self.source, self.target = source, target
        #: by column of the target: the column of the source
        self.origins = {
            new.lower(): old.lower()
            for old in columns
            if (new := destination.column(old)) and not old.lower().startswith(_HIDDEN)
        }
        #: by column of the target: a literal
        self.constants = {name.lower(): quote_text(text) for name, text in destination.constants.items()}
        given = self.origins | self.constants
        if missing := [name for name in given if name not in target.columns]:
            raise Blocked(
                f"the table {show_table(target.name)} of the target lacks columns that {show_table(source)} has: "
                f"{', '.join(missing)}. Add them, or name them in ignore-columns or rename-columns of a route.",
                table=source,
            )
        keys = [key for key in target.row_keys() if given.keys() >= set(key) > self.constants.keys() & set(key)]
        #: empty: the target has no key that consists of columns of the source, so changes cannot be applied
        self.key = keys[0] if keys else ()
        #: the columns that each change sets
        self.written = [name for name in given if not target.columns[name].generated]
        #: A shard may lack a column that another shard added. Its rows are given the same value as the existing rows.
        self.blanks = {
            name: blank(column)
            for name, column in target.columns.items()
            if name not in given and not column.has_default and not column.generated
        }

    def into(self) -> str:
        """Return the words between INSERT and the rows, which have the columns `written` and then `blanks`."""
        names = ", ".join(map(quote_name, [*self.written, *self.blanks]))
        return f"INTO {quote_table(self.target.name)} ({names}) VALUES "


def among(columns: Sequence[str], keys: Sequence[Row]) -> Iterator[str]:
    """Yield conditions that together select the rows with these keys."""
    names = [quote_name(name) for name in columns]
    for start in range(0, len(keys), KEYS_PER_STATEMENT):
        part = keys[start : start + KEYS_PER_STATEMENT]
        if len(names) == 1:
            yield f"{names[0]} IN ({','.join([key[0] for key in part])})"
        else:
            yield "(" + " OR ".join([" AND ".join(map("{}={}".format, names, key)) for key in part]) + ")"


def between(columns: Sequence[str], low: Row | None, high: Row | None) -> str:
    """Return the condition low < key <= high. None is unlimited. MariaDB uses no index for (a, b) > (1, 2)."""

    def compare(key: Row, inner: str, last: str) -> str:
        *first, (name, value) = zip(map(quote_name, columns), key, strict=True)
        condition = f"{name} {last} {value}"
        for name, value in reversed(first):
            condition = f"({name} {inner} {value} OR {name} = {value} AND {condition})"
        return condition

    above = compare(low, ">", ">") if low else "TRUE"
    below = compare(high, "<", "<=") if high else "TRUE"
    return f"{above} AND {below}"


def show_key(columns: Sequence[str], key: Row) -> str:
    """For example "shop = 3, id = 7"."""
    return ", ".join(f"{name} = {value[:SHOWN_CHARS]}" for name, value in zip(columns, key, strict=True))


def collation_substitutes(target: Database) -> dict[str, str]:
    """Map common collations that exist only on the other kind of server to the target's nearest equivalents."""
    if not target.is_mariadb:
        pairs = [(f"uca1400_{pad}{kind}", f"0900_{kind}") for pad in ("", "nopad_") for kind in _SENSITIVITIES]
        pairs += [("nopad_bin", "0900_bin")]
    elif target.release < (11, 4, 5):
        pairs = [(f"0900_{kind}", f"uca1400_nopad_{kind}") for kind in _SENSITIVITIES] + [("0900_bin", "nopad_bin")]
    else:
        pairs = []
    return {f"utf8mb4_{old}": f"utf8mb4_{new}" for old, new in pairs}
