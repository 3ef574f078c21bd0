"""The prechecks of tables: keys, columns, character sets, foreign keys, and the rules that select them."""

import os
from collections.abc import Iterator

from msgspec import Struct

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.chunks.ranges import source_key
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config
from tiflow_replicate.database import DENIED, Blocked, Database, SqlError, quote_table, show_table
from tiflow_replicate.follow import ddl
from tiflow_replicate.objects import describe_objects
from tiflow_replicate.rules import Destination, Rules
from tiflow_replicate.sql import tokenize
from tiflow_replicate.tables import (
    Definition,
    Mapping,
    collation_substitutes,
    has_rows,
    list_tables,
    logs_cascades,
    read_definition,
    read_foreign_keys,
)

_IGNORE = "or put the table into ignore-tables."


class Flaw(Struct, frozen=True):
    """A finding without its server."""

    item: str
    problem: str
    remedy: str
    fatal: bool = True


class TableChecks:
    """Call `of_source` for each source, and then `of_target`. `target` is None if it cannot be reached."""

    def __init__(self, config: Config, target: Database | None) -> None:
        self._config, self._target = config, target
        self.targets: dict[Name, list[tuple[Definition, Destination]]] = {}  #: the shards of each table
        self._cascading: set[Name] = set()  #: targets that must repeat cascades

    def of_source(self, rules: Rules, source: Database) -> Iterator[Flaw]:
        listed = list_tables(source, rules)
        yield from self._rules(rules, source, list(listed))
        for name, (kind, _) in listed.items():
            if kind == "BASE TABLE":
                yield from self._table(rules, source, name)
            elif kind != "VIEW":
                problem = f"{show_table(name)} is of type {kind}, which is not supported"
                yield Flaw("table_schema", problem, "Put it into ignore-tables.")
        schemas = sorted({name[0] for name in listed})
        for problem, remedy in describe_objects(source, rules):
            yield Flaw("other_objects", problem, remedy, fatal=False)
        if self._config.task_mode != "full" and not logs_cascades(source):
            for key in read_foreign_keys(source, schemas):
                if key.cascades and key.child in listed:
                    self._cascading.add(rules.destination(key.child).table)
                    if rules.skips_rows(key.child) or rules.skips_rows(key.parent):
                        problem = (
                            f"filters skip changes, but {show_table(key.parent)} cascades to {show_table(key.child)}"
                        )
                        remedy = "Create the child in the target without the foreign key, and ignore this item."
                        yield Flaw("foreign_key", problem, remedy)
                    if key.parent not in listed:
                        problem = f"changes of {show_table(key.parent)} cascade to {show_table(key.child)} unlogged"
                        yield Flaw("foreign_key", problem, "Replicate both tables, or neither.")

    def _rules(self, rules: Rules, source: Database, names: list[Name]) -> Iterator[Flaw]:
        schemas = [row[0] for row in source.rows("SHOW DATABASES")]
        for pattern in (pattern for one in rules.lists for pattern in one.do_dbs):
            if not any(rules.matches(pattern, schema) for schema in schemas):
                remedy = "Correct the name, or grant SELECT on the schema."
                is_alone = len(self._config.mysql_instances) == 1 or not names
                yield Flaw("rules", f"do-dbs = {pattern!r} matches no schema", remedy, fatal=is_alone)
        if not names:
            remedy = "Check block-allow-list, and that the user has SELECT on the tables."
            yield Flaw("rules", "no table is selected", remedy, fatal=False)
        for route in rules.routes if names else ():
            covered = [name for name in names if rules.covers(route, name)]
            pattern = f"{route.schema_pattern}.{route.table_pattern or '*'}"
            if not covered:
                yield Flaw("rules", f"the route for {pattern} matches no table", "Check its patterns.", fatal=False)
            elif named := {column.lower() for column in (*route.ignore_columns, *route.rename_columns)}:
                named -= {
                    column for name in covered if (one := read_definition(source, name)) for column in one.columns
                }
                for column in sorted(named):  # a typing error must not let a secret column through
                    yield Flaw(
                        "rules",
                        f"the route for {pattern} names the column {column}, which no table has",
                        "Correct it.",
                    )
        if self._target is not None and _is_same_server(source, self._target):
            for name in [name for name in names if rules.wants(rules.destination(name).table)][:1]:
                problem = f"it is the target, too, and the copy of {show_table(name)} would be replicated again"
                yield Flaw("rules", problem, "Select the schema with do-dbs, and route it to another one.")

    def _table(self, rules: Rules, source: Database, name: Name) -> Iterator[Flaw]:
        shown, destination = show_table(name), rules.destination(name)
        try:
            source.rows(f"SELECT * FROM {quote_table(name)} LIMIT 0")
            create = source.rows(f"SHOW CREATE TABLE {quote_table(name)}")[0][1]
        except SqlError as error:
            if error.code in DENIED:
                remedy = f"Grant SELECT on {quote_name(name[0])}.*, {_IGNORE}"
                yield Flaw("dump_privilege", f"the user may not read {shown}", remedy)
            elif error.is_temporary:
                raise
            return
        if (definition := read_definition(source, name)) is None:
            return
        if not definition.row_keys():
            problem = f"{shown} has no primary key, and no unique index of columns that are NOT NULL"
            yield Flaw("table_schema", problem, f"Add one, {_IGNORE}")
            return
        self.targets.setdefault(destination.table, []).append((definition, destination))
        try:
            if self._target is None or read_definition(self._target, destination.table) is None:
                ddl.Translator(name, rules.destination).create(ddl.parse(tokenize(create), name[0]))
        except ddl.NotFollowed as error:
            yield Flaw(
                "table_schema", f"{shown} cannot be created in the target: {error}", f"Change its route, {_IGNORE}"
            )
        for rule in rules.expressions(name):
            conditions = (rule.insert_value_expr, rule.update_old_value_expr, rule.update_new_value_expr)
            for expression in filter(None, (*conditions, rule.delete_value_expr)):
                try:
                    source.rows(f"SELECT 1 FROM {quote_table(name)} WHERE ({expression}\n) LIMIT 0")
                except SqlError as error:
                    yield Flaw(
                        "rules", f"the expression {expression!r} fails for {shown}: {error.text}", "Correct it."
                    )

    def of_target(self) -> Iterator[Flaw]:
        target = self._target
        assert target is not None
        collations = {row[0] for row in target.rows("SELECT COLLATION_NAME FROM information_schema.COLLATIONS")}
        collations |= collation_substitutes(target).keys()
        collations |= {name.replace("utf8_", "utf8mb3_") for name in collations}
        for name, shards in self.targets.items():
            if (existing := read_definition(target, name)) is not None:
                yield from self._existing(target, existing, shards)
                continue
            if self._config.task_mode == "incremental":
                remedy = 'Create and fill it, or use task-mode = "all".'
                yield Flaw("table_schema", f"{show_table(name)} does not exist", remedy)
            first = shards[0][0]
            for collation in {column.collation for column in first.columns.values()} - collations - {""}:
                if collation.partition("_")[2] not in collations:  # MariaDB lists some without a character set
                    problem = f"it does not have the collation {collation} of {show_table(first.name)}"
                    yield Flaw("character_set", problem, f"Create {show_table(name)} yourself, with another one.")
            for other, destination in shards[1:]:
                if _outline(other, destination) != _outline(*shards[0]):
                    problem = (
                        f"the shards {show_table(first.name)} and {show_table(other.name)} have different columns"
                    )
                    yield Flaw(
                        "table_schema", problem, f"Create {show_table(name)} yourself, with the columns of both."
                    )
                    break

    def _existing(
        self, target: Database, table: Definition, shards: list[tuple[Definition, Destination]]
    ) -> Iterator[Flaw]:
        shown, where = show_table(table.name), "WHERE {0}_SCHEMA = %s AND {1} = %s"
        query = "SELECT ENGINE FROM information_schema.TABLES " + where.format("TABLE", "TABLE_NAME")
        if (engine := target.value(query, *table.name)) != "InnoDB":
            remedy = f"Run ALTER TABLE {quote_table(table.name)} ENGINE = InnoDB."
            yield Flaw("table_schema", f"{shown} has the engine {engine}, but transactions are needed", remedy)
        query = "SELECT 1 FROM information_schema.TRIGGERS " + where.format("EVENT_OBJECT", "EVENT_OBJECT_TABLE")
        if target.rows(query, *table.name):
            yield Flaw(
                "other_objects",
                f"{shown} has triggers, whose effects in the source are replicated, too",
                "Drop them.",
            )
        if (
            self._config.task_mode != "incremental"
            and has_rows(target, table.name)
            and not self._is_filled(table.name)
        ):
            remedy = "Drop or empty it; to continue an earlier replication, use its name and source-id."
            yield Flaw("target_empty", f"{shown} has rows", remedy)
        if table.name in self._cascading and not any(
            key.cascades and key.child == table.name for key in read_foreign_keys(target, [table.name[0]])
        ):
            problem = f"{shown} lacks the cascading foreign key of the source, whose effects are not logged"
            yield Flaw("foreign_key", problem, "Add it, or drop the table so that it is created.")
        for source, destination in shards:
            try:
                mapping = Mapping(source.name, list(source.columns), destination, table)
                source_key(source, mapping)
            except Blocked as error:
                problem, _, remedy = str(error).partition(". ")
                yield Flaw("table_schema", problem, remedy)
                continue
            if mapping.blanks and len(shards) == 1:
                problem = (
                    f"{shown} needs values for {', '.join(mapping.blanks)}, which {show_table(source.name)} lacks"
                )
                yield Flaw("table_schema", problem, "Give these columns defaults.")
            for name, origin in mapping.origins.items():
                old, new = source.columns[origin], table.columns[name]
                if old.charset and new.charset not in (old.charset, "utf8mb4", "") and old.charset != "ascii":
                    problem = f"the column {name} of {shown} has {new.charset}, but that of the source {old.charset}"
                    yield Flaw("character_set", problem, f"Change it to {old.charset} or utf8mb4.")
                elif name in mapping.key and old.collation != new.collation:
                    problem = f"the key {name} of {shown} has {new.collation}, but that of the source {old.collation}"
                    has_case = bool(old.collation or "binary" in old.type) and not old.collation.endswith("_ci")
                    merges = has_case and new.collation.endswith("_ci")
                    yield Flaw("character_set", problem, "Different keys may be equal there; use the same.", merges)

    def _is_filled(self, name: Name) -> bool:
        """Whether this replication has written to a table of the target."""
        assert self._target is not None
        try:
            query = f"SELECT 1 FROM {quote_name(self._config.state_schema)}.`tables` WHERE target_schema = %s"
            return bool(self._target.rows(query + " AND target_table = %s", *name))
        except SqlError as error:
            if error.is_temporary:
                raise
            return False


def _outline(table: Definition, destination: Destination) -> dict[str, tuple[str, str]]:
    """Return the types of the columns that a table would give its target."""
    names = ((destination.column(name), column) for name, column in table.columns.items())
    return {name.lower(): (column.type, column.charset) for name, column in names if name}


def _is_same_server(first: Database, second: Database) -> bool:
    name = os.urandom(16).hex()
    first.value("SELECT GET_LOCK(%s, 0)", name)
    return second.value("SELECT IS_USED_LOCK(%s)", name) is not None
