"""The prechecks of tables: keys, columns, character sets, foreign keys, and the rules that select them."""

import os
from collections.abc import Iterator
from contextlib import suppress

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config
from tiflow_replicate.database import DENIED, Blocked, Database, SqlError, quote_table, show_table
from tiflow_replicate.definitions import Comparer, Described, Flaw, cascade_flaws, describe_table, time_zone_flaws
from tiflow_replicate.follow import ddl
from tiflow_replicate.objects import describe_objects
from tiflow_replicate.rules import Destination, Rules, originals
from tiflow_replicate.sql import tokenize
from tiflow_replicate.tables import (
    Definition,
    Mapping,
    collation_substitutes,
    has_rows,
    hidden_schemas,
    list_tables,
    logs_cascades,
    read_definition,
)

_IGNORE = "or add the table to ignore-tables."


class TableChecks:
    """Call `of_source` for each source, and then `of_target`. `target` is None if it cannot be reached."""

    def __init__(self, config: Config, target: Database | None) -> None:
        self._config, self._target = config, target
        #: the shards of each table
        self.targets: dict[Name, list[tuple[Described, Destination, Comparer | None]]] = {}

    def of_source(self, rules: Rules, source: Database) -> Iterator[Flaw]:
        listed, follows = list_tables(source, rules), self._config.task_mode != "full"
        comparer = None if self._target is None else Comparer(source, self._target, follows=follows)
        yield from self._rules(rules, source, list(listed))
        for schema in hidden_schemas(source, rules):
            remedy = f"Grant SELECT on {quote_name(schema)}.*, or name each table in do-tables."
            yield Flaw("dump_privilege", f"the user cannot see all tables of the schema {schema}", remedy)
        for name, kind in listed.items():
            if kind == "VIEW" or any(one in listed and not rules.is_plain(one) for one in originals(name)):
                continue
            if kind != "BASE TABLE":
                problem = f"{show_table(name)} is of type {kind}, which is not supported"
                yield Flaw("table_schema", problem, "Add it to ignore-tables.")
                continue
            try:
                table = describe_table(source, name)
            except SqlError as error:
                if error.is_temporary:
                    raise
                remedy = f"Grant SELECT on {quote_name(name[0])}.*, {_IGNORE}"
                yield Flaw("dump_privilege", f"{show_table(name)} cannot be read: {error.text}", remedy)
                continue
            if table is not None:
                destination = rules.destination(name)
                self.targets.setdefault(destination.table, []).append((table, destination, comparer))
                yield from self._table(rules, source, table)
                if follows and not logs_cascades(source):
                    yield from cascade_flaws(rules, table, lambda name: name)
        for problem, remedy in describe_objects(source, rules):
            yield Flaw("other_objects", problem, remedy, fatal=False)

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
                for column in sorted(named):  # a typo must not let a secret column through
                    yield Flaw(
                        "rules",
                        f"the route for {pattern} names the column {column}, which no table has",
                        "Correct it.",
                    )
        if self._target is not None and _is_same_server(source, self._target):
            for name in [name for name in names if rules.wants(rules.destination(name).table)][:1]:
                problem = (
                    f"this server is also the target, and the copy of {show_table(name)} would be replicated again"
                )
                yield Flaw("rules", problem, "Select the schema with do-dbs, and route it to another one.")

    def _table(self, rules: Rules, source: Database, table: Described) -> Iterator[Flaw]:
        name = table.definition.name
        shown = show_table(name)
        if not table.definition.row_keys():
            problem = f"{shown} has no primary key or unique index of NOT NULL columns, so it will be set aside"
            remedy = "Add a key. Otherwise it is recopied in full, even while writes are stopped for the cut-over."
            yield Flaw("table_schema", problem, remedy, fatal=False)
        if self._target is None or read_definition(self._target, rules.destination(name).table) is None:
            yield from time_zone_flaws(table.definition, shown)
            try:
                ddl.Translator(name, rules.destination).create(ddl.parse(tokenize(table.declaration.sql), name[0]))
            except ddl.NotFollowed as error:
                remedy = f"Change its route, {_IGNORE}"
                yield Flaw("table_schema", f"{shown} cannot be created in the target: {error}", remedy)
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
            if read_definition(target, name) is not None:
                yield from self._existing(target, name)
                continue
            if self._config.task_mode == "incremental":
                remedy = 'Create and fill it, or use task-mode = "all".'
                yield Flaw("table_schema", f"{show_table(name)} does not exist", remedy)
            first = shards[0][0].definition
            for collation in {column.collation for column in first.columns.values()} - collations - {""}:
                if collation.partition("_")[2] not in collations:  # MariaDB lists some without a character set
                    problem = f"it does not have the collation {collation} of {show_table(first.name)}"
                    yield Flaw(
                        "character_set", problem, f"Create {show_table(name)} yourself, with another collation."
                    )
            for described, destination, _ in shards[1:]:
                other = described.definition
                if _outline(other, destination) != _outline(first, shards[0][1]):
                    problem = (
                        f"the shards {show_table(first.name)} and {show_table(other.name)} have different columns"
                    )
                    yield Flaw(
                        "table_schema", problem, f"Create {show_table(name)} yourself, with the columns of both."
                    )
                    break

    def _existing(self, target: Database, name: Name) -> Iterator[Flaw]:
        shown, shards = show_table(name), self.targets[name]
        try:
            table = describe_table(target, name)
        except SqlError as error:
            if error.code not in DENIED:
                raise
            return  # the privileges have their own finding
        if table is None:
            return
        if self._config.task_mode != "incremental" and has_rows(target, name) and not self._is_filled(name):
            remedy = "Drop or empty it; to continue an earlier replication, use its name and source-id."
            yield Flaw("target_empty", f"{shown} has rows", remedy)
        for source, destination, comparer in shards:
            assert comparer is not None
            yield from comparer.flaws(source, table, destination)
        if len(shards) == 1:
            source, destination, _ = shards[0]
            with suppress(Blocked):
                origin = source.definition
                if blanks := Mapping(origin.name, list(origin.columns), destination, table.definition).blanks:
                    problem = f"{shown} needs values for {', '.join(blanks)}, which {show_table(origin.name)} lacks"
                    yield Flaw("table_schema", problem, "Give these columns defaults.")

    def _is_filled(self, name: Name) -> bool:
        """Whether this replication has written to a table of the target."""
        assert self._target is not None
        try:
            query = f"SELECT 1 FROM {quote_name(self._config.state_schema)}.`tables` WHERE status <> 'new'"
            return bool(self._target.rows(query + " AND target_schema = %s AND target_table = %s", *name))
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
