"""The tables that a follower replicates: finds new ones in the source, and creates them in the target."""

import time
from contextlib import suppress

from msgspec import Struct

from tiflow_replicate.binlog.events import Name, Rows
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config
from tiflow_replicate.database import NO_SUCH_TABLE, Blocked, Database, SqlError, quote_table, show_table
from tiflow_replicate.follow import ddl
from tiflow_replicate.follow.changes import Shape
from tiflow_replicate.rules import Rules
from tiflow_replicate.sql import tokenize
from tiflow_replicate.state import State, Table
from tiflow_replicate.tables import (
    ForeignKey,
    Mapping,
    collation_substitutes,
    has_rows,
    list_tables,
    logs_cascades,
    read_definition,
    read_foreign_keys,
    read_target,
)

RETRY_S = 3.0  #: between two attempts to add a table
_COLLATION = "SELECT DEFAULT_COLLATION_NAME FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = %s"


class Found(Struct, frozen=True):
    """A table of the source that is not yet replicated."""

    create: str  #: its SHOW CREATE TABLE
    columns: list[str]
    has_key: bool
    rows: int  #: estimated


class Catalog:
    """The tables of one source. Only the connection that has taken over the source may change them."""

    def __init__(self, config: Config, rules: Rules, source: Database, state: State) -> None:
        self.config, self.rules, self.source, self.state = config, rules, source, state
        self.collations = collation_substitutes(state)
        self.tables: dict[Name, Table] = {}
        self.found: dict[Name, Found] = {}
        self.problems: list[Blocked] = []  #: why tables cannot be added
        #: when the source is searched for new tables; None: the binary log shows all that are created
        self.search_at_s: float | None = 0.0
        self._is_incremental = config.task_mode == "incremental"
        self._logs_cascades = logs_cascades(source)
        self._shapes: dict[tuple[Name, tuple[str, ...], str], Shape | None] = {}
        self._foreign_keys: list[ForeignKey] | None = None
        for table in state.tables("source = %s", rules.source_id):  # the rules may have been updated
            if not rules.wants(table.name) or rules.destination(table.name).table != table.target:
                state.remove_table(table)
        self.reload()

    def forget_dropped(self) -> None:
        """Let the search find the tables that a user has dropped in the target, so that they are copied again."""
        query = "SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s"
        schemas = {table.target[0] for table in self.tables.values()}
        listed = {name for schema in schemas for name in self.state.rows(query, schema)}
        for table in self.tables.values():
            if table.target in listed or len(self.state.shards(table.target)) > 1:
                continue
            try:
                has_rows(self.state, table.target)
            except SqlError as error:  # it may only lack a privilege
                if error.code not in NO_SUCH_TABLE:
                    raise
                self._set_discovering(True)
                self.state.remove_table(table)
        self.reload()

    def reload(self) -> None:
        """Read the tables again, and forget all that was derived from their definitions."""
        self.tables = {table.name: table for table in self.state.tables("source = %s", self.rules.source_id)}
        self._shapes, self._foreign_keys = {}, None

    def follows(self, name: Name) -> bool:
        """Whether the changes of a table are applied. Those before it was added are part of its copy."""
        return name in self.tables or (self._is_incremental and self.rules.wants(name))

    def table(self, name: Name) -> Table | None:
        """Return a replicated table. Without a copy, each selected table that exists in the target is one."""
        if name not in self.tables and self.follows(name):
            target = self.rules.destination(name).table
            if read_definition(self.state, target) is not None:
                self.state.add_table(self.rules.source_id, name, target, copy_rows=None)
                self.tables = {table.name: table for table in self.state.tables("source = %s", self.rules.source_id)}
        return self.tables.get(name)

    def shape(self, rows: Rows) -> Shape | None:
        """Return how these rows are written; None: a filter skips them. Raises Blocked."""
        key = rows.table, rows.columns, rows.action
        if key not in self._shapes:
            self._shapes[key] = None if self.rules.skips(rows.table, rows.action) else self._shape(rows)
        return self._shapes[key]

    def _shape(self, rows: Rows) -> Shape:
        for action in ("insert", "update", "delete"):  # the net effect of changes is computed for each shape
            if known := self._shapes.get((rows.table, rows.columns, action)):
                return known
        name, destination = rows.table, self.rules.destination(rows.table)
        mapping = Mapping(name, rows.columns, destination, read_target(self.state, destination.table))
        table = self.table(name)
        assert table is not None
        if self._foreign_keys is None:
            schemas = set() if self._logs_cascades else {one.target[0] for one in self.tables.values()}
            found = read_foreign_keys(self.state, schemas)
            self._foreign_keys = found if any(one.cascades for one in found) else []
        definition = read_definition(self.source, name)
        types = {key: column.type for key, column in definition.columns.items()} if definition else {}
        return Shape(
            table.id,
            mapping,
            rows.columns,
            self._foreign_keys,
            types=types,
            overwrite=self.config.safe_mode or bool(table.overwrite),
            is_partial=self.rules.skips(name, "insert")
            or any(e.insert_value_expr for e in self.rules.expressions(name)),
        )

    # ---- new tables

    @property
    def is_complete(self) -> bool:
        """Whether all selected tables of the source are known to be replicated."""
        return self.search_at_s is None and not self.found

    def search(self) -> None:
        """Fill `found`. Call `add_found` when all changes up to now are applied."""
        self.search_at_s, self.found = None, {}
        for name, (kind, rows) in list_tables(self.source, self.rules).items():
            if kind != "BASE TABLE" or name in self.tables:
                continue
            try:
                create = self.source.rows(f"SHOW CREATE TABLE {quote_table(name)}")[0][1]
            except SqlError as error:
                if error.code not in NO_SUCH_TABLE:
                    raise
                continue  # the binary log will show what has happened to it
            if (definition := read_definition(self.source, name)) is not None:
                self.found[name] = Found(create, list(definition.columns), bool(definition.row_keys()), rows)
        if self.found:
            self._set_discovering(True)

    def note_change(self, change: ddl.Change) -> None:
        """Search again if a statement has changed a table that was found, or has left one that is not replicated."""
        named = change.tables + change.new_names
        stale = [name for name in self.found if name in named or (name[0], "") in named]
        for name in stale:
            del self.found[name]
        unknown = [name for name in change.remaining if self.rules.wants(name) and name not in self.tables]
        if stale or unknown:
            self.search_at_s = 0.0
        if unknown:
            self._set_discovering(True)

    def add_found(self) -> None:
        """Create the found tables in the target, and begin their copies."""
        self.problems = []
        for name, found in self.found.items():
            try:
                with self.state.exclusive(f"{self.state.schema} schema"):
                    if name not in self.tables:
                        self._add(name, found)
            except Blocked as error:
                self.problems.append(error)
                self.search_at_s = time.monotonic() + RETRY_S
        self.found = {}
        self.reload()
        self._set_discovering(not self.is_complete)

    def _add(self, name: Name, found: Found) -> None:
        destination = self.rules.destination(name)
        if self._is_incremental:
            self.table(name)
            return
        if not found.has_key:
            raise Blocked(
                f"{show_table(name)} is not copied, because it has no primary key, and no unique index of columns "
                "that are NOT NULL. Add one in the source, or put the table into ignore-tables.",
                table=name,
            )
        if self.needs_creating(name):
            try:
                self.create_schema(name[0], destination.table[0])
                with self.state.session_like({"explicit_defaults_for_timestamp": "1"}):
                    self.state.run(self.translator(name).create(ddl.parse(tokenize(found.create), name[0])))
            except (SqlError, ddl.NotFollowed) as error:
                if isinstance(error, SqlError) and error.is_temporary:
                    raise
                raise Blocked(
                    f"{show_table(destination.table)} cannot be created in the target: {error}. Create it there "
                    f"yourself, or put {show_table(name)} into ignore-tables.",
                    table=name,
                ) from None
        Mapping(name, found.columns, destination, read_target(self.state, destination.table))
        with self.state.transaction():
            self.state.add_table(self.rules.source_id, name, destination.table, copy_rows=found.rows)

    def needs_creating(self, name: Name) -> bool:
        """Whether the target of a new table is missing. Raises Blocked if it has rows of unknown origin."""
        target = self.rules.destination(name).table
        if read_definition(self.state, target) is None:
            return True
        may_have_rows = (
            self.config.ignores("target_empty") or self.rules.keeps_rows(name) or self.state.shards(target)
        )
        if not may_have_rows and has_rows(self.state, target):
            raise Blocked(
                f"{show_table(name)} is to be copied, but {show_table(target)} in the target has rows. "
                "Drop or empty it.",
                table=name,
            )
        return False

    def create_schema(self, source_schema: str, target_schema: str) -> None:
        """Create a schema in the target unless it exists, with the default collation of one of the source."""
        if self.state.value(_COLLATION, target_schema) is None:
            create = f"CREATE DATABASE IF NOT EXISTS {quote_name(target_schema)}"
            with suppress(SqlError):  # its tables name their collations anyway
                self.state.run(f"{create} COLLATE {self.inherited_collation(source_schema, target_schema)}")
            self.state.run(create)

    def inherited_collation(self, source_schema: str, target_schema: str) -> str:
        """Return the collation that new tables get in the source; "": they get the same in the target."""
        collation = self.source.value(_COLLATION, source_schema) or ""
        collation = self.collations.get(collation, collation)
        return "" if collation == self.state.value(_COLLATION, target_schema) else collation

    def translator(self, name: Name) -> ddl.Translator:
        return ddl.Translator(
            name,
            self.rules.destination,
            self.collations,
            lambda parent: self._logs_cascades or self.rules.wants(parent),
        )

    def _set_discovering(self, value: bool) -> None:
        self.state.run("UPDATE sources SET discovering = %s WHERE source = %s", value, self.rules.source_id)
