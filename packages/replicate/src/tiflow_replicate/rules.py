"""What the rules of the configuration mean for one source: which tables, under which names, with which changes."""

import fnmatch
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import TypeVar

from msgspec import Struct

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.config import (
    ROW_EVENTS,
    SCHEMA_EVENTS,
    Config,
    ExpressionFilter,
    Filter,
    Route,
    Source,
    TablePattern,
)

SYSTEM_SCHEMAS = frozenset({"mysql", "sys", "information_schema", "performance_schema"})

#: the temporary tables of gh-ost and pt-online-schema-change
_SCRATCH = re.compile(r"(_+)(.+?)(?:_\d{14})?_(?:gho|ghc|ghk|del|new|old)", re.DOTALL)
#: pt-online-schema-change cuts a name that is too long
_CUT_SCRATCH = re.compile(r"(_+)(.+?)(?:_|_ne?|_ol?)?", re.DOTALL)
NAME_CHARS = 64

T = TypeVar("T")


class Destination(Struct, frozen=True):
    """Where the rows of a table go. Columns of the source are named in lower case."""

    table: Name
    renamed: dict[str, str] = {}
    ignored: frozenset[str] = frozenset()
    constants: dict[str, str] = {}  #: by column of the target: the text that all rows of this table get

    def column(self, name: str) -> str | None:
        """Return the target's name for a source column, or None if the column is ignored."""
        return None if name.lower() in self.ignored else self.renamed.get(name.lower(), name)


class Rules:
    """The rules for one source."""

    def __init__(self, config: Config, source: Source) -> None:
        def own(rules: Mapping[str, T], named: Callable[[Source], Collection[str]]) -> list[T]:
            taken = {name for one in config.mysql_instances for name in named(one)}
            return [rule for name, rule in rules.items() if name in named(source) or name not in taken]

        self.source_id = source.source_id
        self.lists = own(config.block_allow_list, lambda one: [one.block_allow_list])
        self.routes = own(config.routes, lambda one: one.route_rules)
        self._filters = own(config.filters, lambda one: one.filter_rules)
        self.expression_filters = own(config.expression_filter, lambda one: one.expression_filters)
        self._never = SYSTEM_SCHEMAS | {config.state_schema.lower()}
        self._flags = 0 if config.case_sensitive else re.IGNORECASE

    def matches(self, pattern: str, name: str) -> bool:
        """Whether a name matches a pattern with `*`, `?` and `[…]`, or a regular expression after a `~`."""
        return _compile(pattern, self._flags)(name) is not None

    def wants_schema(self, schema: str) -> bool:
        allowed = [pattern for one in self.lists for pattern in one.do_dbs]
        blocked = [pattern for one in self.lists for pattern in one.ignore_dbs]
        found = any(self.matches(pattern, schema) for pattern in allowed or blocked)
        return schema.lower() not in self._never and found == bool(allowed)

    def wants(self, table: Name) -> bool:
        """Whether a table is to be replicated. As in DM, what is allowed by name is not blocked."""

        def listed(patterns: Sequence[TablePattern], name: Name) -> bool:
            return any(self.matches(one.db_name, name[0]) and self.matches(one.tbl_name, name[1]) for one in patterns)

        if allowed := [pattern for one in self.lists for pattern in one.do_tables]:
            return self.wants_schema(table[0]) and listed(allowed, table)
        blocked = [pattern for one in self.lists for pattern in one.ignore_tables]
        return self.wants_schema(table[0]) and not any(listed(blocked, name) for name in (table, *originals(table)))

    def wants_any_table(self, schema: str) -> bool:
        """Whether tables of a schema are selected by a pattern or by default, and not one by one."""
        allowed = [pattern for one in self.lists for pattern in one.do_tables]
        names = [one.tbl_name for one in allowed if self.matches(one.db_name, schema)]
        return self.wants_schema(schema) and (not allowed or any(re.search(r"^~|[*?\[]", name) for name in names))

    def is_plain(self, table: Name) -> bool:
        """Whether a table is replicated as it is: under its own name, with all columns and all changes."""
        is_filtered = self.expressions(table) or any(self.covers(one, table) for one in self._filters)
        schema = self.target_schema(table[0]) or table[0]
        return not is_filtered and self.destination(table) == Destination((schema, table[1]))

    def target_schema(self, schema: str) -> str | None:
        """Return the target schema for a whole source schema, or None if only its tables have routes."""
        routes = [one for one in self.routes if one.target_schema and self.matches(one.schema_pattern, schema)]
        whole = [one.target_schema for one in routes if one.table_pattern in ("", "*")]
        return whole[0] if whole else None if routes else schema

    def destination(self, table: Name) -> Destination:
        """Combine all routes of a table. Routes with a table pattern take precedence, then earlier routes."""
        routes = sorted(
            (one for one in self.routes if self.covers(one, table)), key=lambda one: not one.table_pattern
        )
        schema = next((one.target_schema for one in routes if one.target_schema), table[0])
        name = next((one.target_table for one in routes if one.target_table), table[1])
        # An ignored column must not reach the target in a temporary copy of its table.
        ignoring = [one for one in self.routes for name in (table, *originals(table)) if self.covers(one, name)]
        return Destination(
            table=(schema, name),
            renamed={old.lower(): new for one in reversed(routes) for old, new in one.rename_columns.items()},
            ignored=frozenset(column.lower() for one in ignoring for column in one.ignore_columns),
            constants={
                extract.target_column: _groups(extract.regexp, text)
                for one in reversed(routes)
                for extract, text in (
                    (one.extract_source, self.source_id),
                    (one.extract_schema, table[0]),
                    (one.extract_table, table[1]),
                )
                if extract is not None
            },
        )

    def skips(self, table: Name, event: str, sql: str = "") -> bool:
        """Whether the filters skip a kind of change. The name of the table is "" for a change of a schema."""

        def hits(rule: Filter) -> bool:
            names = {event, "all"}
            if event in ROW_EVENTS:
                names.add("all dml")
            elif event in SCHEMA_EVENTS:
                names.add("all ddl")
            found = sql and any(re.search(pattern, sql, re.IGNORECASE) for pattern in rule.sql_pattern)
            return bool(found) or not names.isdisjoint(rule.events)

        rules = [one for one in self._filters if self.covers(one, table)]
        allowing = [one for one in rules if one.action == "Do"]
        return any(hits(one) for one in rules if one.action == "Ignore") or (
            bool(allowing) and not any(map(hits, allowing))
        )

    def expressions(self, table: Name) -> list[ExpressionFilter]:
        return [
            one
            for one in self.expression_filters
            if self.matches(one.schema, table[0]) and self.matches(one.table, table[1])
        ]

    def skips_rows(self, table: Name) -> bool:
        """Whether changes of rows may be skipped, so that the target is meant to differ from the source."""
        return self.skips_writes(table) or self.skips_deletes(table)

    def skips_writes(self, table: Name) -> bool:
        """Whether inserts or updates may be skipped. The rows of such a table cannot be checked."""
        conditions = [
            one.insert_value_expr or one.update_old_value_expr or one.update_new_value_expr
            for one in self.expressions(table)
        ]
        return any(conditions) or self.skips(table, "insert") or self.skips(table, "update")

    def skips_deletes(self, table: Name) -> bool:
        return any(one.delete_value_expr for one in self.expressions(table)) or self.skips(table, "delete")

    def keeps_rows(self, table: Name) -> bool:
        """Whether the target may keep rows that the source removes."""
        events = ("truncate table", "drop table", "drop database")
        return self.skips_deletes(table) or any(self.skips(table, event) for event in events)

    def signature(self, table: Name) -> str:
        """Return a text that changes with the rules for the rows of a table."""
        destination = self.destination(table)
        columns = sorted(destination.renamed.items()), sorted(destination.ignored), destination.constants
        filters = [self.skips(table, event) for event in ROW_EVENTS], self.expressions(table)
        return sha256(repr((columns, filters)).encode()).hexdigest()

    def covers(self, rule: Route | Filter, table: Name) -> bool:
        return self.matches(rule.schema_pattern, table[0]) and self.matches(rule.table_pattern or "*", table[1])


def originals(table: Name) -> list[Name]:
    """Return the tables whose online schema change could create a temporary table with this name."""
    found = _SCRATCH.fullmatch(table[1])
    if found is None and len(table[1]) == NAME_CHARS:
        found = _CUT_SCRATCH.fullmatch(table[1])
    if found is None:
        return []
    underscores, name = found.groups()  # pt-online-schema-change adds underscores until the name is free
    return [(table[0], underscores[:count] + name) for count in range(len(underscores))]


@lru_cache(maxsize=1024)
def _compile(pattern: str, flags: int) -> Callable[[str], re.Match[str] | None]:
    if pattern.startswith("~"):
        return re.compile(pattern[1:], flags).search
    return re.compile(fnmatch.translate(pattern), flags).match


def _groups(expression: str, text: str) -> str:
    found = re.search(expression, text)
    if found is None:
        return ""
    return "".join(found.groups("")) if found.groups() else found[0]
