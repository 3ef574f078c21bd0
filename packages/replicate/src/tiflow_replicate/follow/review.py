"""Finds the tables of a source, compares their definitions with the target, and begins their copies.

A review has two steps. `look` reads definitions in the source. `settle` acts on them once the follower has applied
all changes up to that moment, unless one of these changes was a statement about the same table.
"""

import time
from collections.abc import Iterator

from msgspec import Struct

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.columns import quote_name
from tiflow_replicate.database import CONFLICT, DENIED, Blocked, SqlError, quote_table, show_table
from tiflow_replicate.definitions import Described, Flaw, cascade_flaws, describe_table, fingerprint
from tiflow_replicate.follow import ddl
from tiflow_replicate.follow.catalog import Catalog
from tiflow_replicate.follow.transactions import miss_in_prepared
from tiflow_replicate.problems import printable
from tiflow_replicate.sql import tokenize
from tiflow_replicate.state import DOUBT_CHARS, Table
from tiflow_replicate.tables import Mapping, has_rows, hidden_schemas, list_tables

RETRY_S = 2.0  #: between two reviews of a table that has a problem
TABLES_MAX = 50  #: per review, because no changes are applied during a review
ALL_TABLES = ""  #: the name of the entry that represents the tables in a schema that the user cannot see


class Found(Struct, frozen=True):
    """A table as the source had it."""

    table: Described | None = None  #: None: it does not exist, or there is a problem
    rows: int = 0  #: estimated
    problem: str = ""


class Review:
    def __init__(self, catalog: Catalog) -> None:
        self._catalog, self._source, self._state = catalog, catalog.source, catalog.state
        self._rules, self._config, self._comparer = catalog.rules, catalog.config, catalog.comparer
        self._found: dict[int, Found] = {}  #: by the id of the table
        self._retry_s: dict[int, float] = {}  #: by the id of the table: when it is looked at again
        self._asked: int | None = None  #: the request for which the tables were listed last
        self._is_answered = True

    def look(self) -> bool:
        """Return whether `settle` must be called when all changes up to now are applied."""
        source_id, now_s = self._rules.source_id, time.monotonic()
        asked, answered = self._state.rows("SELECT asked, answered FROM sources WHERE source = %s", source_id)[0]
        if asked != self._asked:
            self._list(compares_all=answered < asked)
            self._asked, self._is_answered = asked, False
        tables = self._state.tables("source = %s AND (compare <> '' OR problem <> '')", source_id)
        tables.sort(key=lambda one: (not one.compare, self._retry_s.get(one.id, 0)))
        due = [one for one in tables if one.compare or now_s >= self._retry_s.get(one.id, 0)]
        for table in due[:TABLES_MAX]:
            try:
                self._found[table.id] = self._read(table.name)
            except SqlError as error:
                if error.code not in CONFLICT:
                    raise
                break  # a table is locked; the changes must not wait for it
        return bool(self._found) or not self._is_answered

    def forget(self, change: ddl.Change) -> None:
        """Drop what was read about the tables of a statement, which is about to be applied."""
        named = {
            self._catalog.real_table(name) or name for name in change.tables + change.new_names + change.partners
        }
        for name, table in self._catalog.tables.items():
            if name in named or (name[0], "") in named:
                self._found.pop(table.id, None)

    def settle(self) -> None:
        found, self._found = self._found, {}
        with self._state.exclusive(f"{self._state.schema} schema"):
            for table in self._state.tables("id IN %s", [0, *found]):
                try:
                    self._settle(table, found[table.id])
                except (Blocked, SqlError) as error:
                    if isinstance(error, SqlError) and error.is_temporary:
                        raise
                    self._state.update([table], compare="", problem=printable(str(error)))
                    self._retry_s[table.id] = time.monotonic() + RETRY_S
        self._state.run("UPDATE sources SET answered = %s WHERE source = %s", self._asked, self._rules.source_id)
        self._is_answered = True
        self._catalog.reload()

    def _list(self, *, compares_all: bool) -> None:
        catalog, state = self._catalog, self._state
        listed = {name for name, kind in list_tables(self._source, self._rules).items() if kind != "VIEW"}
        known = set(catalog.tables)
        with state.transaction():
            # A temporary table of an online schema change is known by its real table, which has a shorter name.
            for length in sorted({len(name[1]) for name in listed}):
                catalog.discover(name for name in listed if len(name[1]) == length)
            if new := catalog.tables.keys() - known:
                miss_in_prepared(state, self._rules.source_id, new)
            for schema in self._hidden_schemas():
                if (schema, ALL_TABLES) not in catalog.tables:
                    catalog.add((schema, ALL_TABLES), status="new", compare="fit")
            query = "SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s"
            schemas = {table.target[0] for table in catalog.tables.values()}
            targets = {name for schema in schemas for name in state.rows(query, schema)}
            tables = [table for table in catalog.tables.values() if not table.compare]
            if not compares_all:
                tables = [table for table in tables if table.name not in listed or table.target not in targets]
            state.update(tables, compare="fit")
            left_out = ", ".join(sorted(show_table(name) for name in listed if name not in catalog.tables))
            state.run("UPDATE sources SET left_out = %s WHERE source = %s", left_out[:1_000], self._rules.source_id)

    def _hidden_schemas(self) -> list[str]:
        return [] if self._config.ignores("dump_privilege") else hidden_schemas(self._source, self._rules)

    def _read(self, name: Name) -> Found:
        shown = show_table(name)
        grant = f"Grant SELECT on {quote_name(name[0])}.* in the source"
        if name[1] == ALL_TABLES:
            if name[0] not in self._hidden_schemas():
                self._asked = -1  # the user may see more tables now
                return Found()
            return Found(problem=f"the user cannot see all tables of the schema {name[0]}. {grant}.")
        query = (
            "SELECT TABLE_TYPE, TABLE_ROWS FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"
        )
        kind, rows = next(iter(self._source.rows(query, *name)), ("BASE TABLE", 0))
        if kind == "VIEW":
            return Found()
        if kind != "BASE TABLE":
            return Found(problem=f"{shown} is of type {kind}, which is not supported. Add it to ignore-tables.")
        try:
            return Found(describe_table(self._source, name), int(rows or 0))
        except SqlError as error:
            if error.is_temporary:
                raise
            remedy = grant if error.code in DENIED else "Repair it"
            return Found(
                problem=f"{shown} cannot be read: {error.text}. {remedy}, or add the table to ignore-tables."
            )

    # ---- what to do with a table

    def _settle(self, table: Table, found: Found) -> None:
        """Raises Blocked and SqlError if a user must act."""
        if found.problem:
            raise Blocked(found.problem)
        if (source := found.table) is None:
            self._remove(table)
            return
        target, made = describe_table(self._state, table.target), table.made
        if target is None or self._is_outdated(table, source, target):
            target = self._create(table, source)
            made = target.declaration.fingerprint
            self._state.update([table], made=made)
            (table,) = self._state.tables("id = %s", table.id)
        flaws = [one for one in self._flaws(table, source, target) if one.fatal]
        if fatal := [one for one in flaws if not self._config.ignores(one.item)]:
            raise Blocked(" ".join(map(str, fatal)), table=table.name)
        mapping = Mapping(
            table.name, list(source.definition.columns), self._rules.destination(table.name), target.definition
        )
        warning = printable(self._warning(table, mapping, flaws), DOUBT_CHARS)
        seen = target.declaration.fingerprint
        fields = {"status": "followed", "keyless": not mapping.key, "warning": warning, "made": made, "seen": seen}
        with self._state.transaction():
            if table.status == "new" or (table.status == "aside" and not has_rows(self._state, table.target)):
                self._begin_copy(table, found.rows, fields)
                return
            if table.status == "aside" or table.problem:
                self._state.doubt([table.target], table.doubt or "its definition was corrected", has_missed=True)
            elif table.seen not in ("", seen):
                self._state.doubt([table.target], "a user has altered its target", has_missed=False)
            self._state.update([table], compare="", problem="", **fields)

    def _flaws(self, table: Table, source: Described, target: Described) -> Iterator[Flaw]:
        destination = self._rules.destination(table.name)
        yield from self._comparer.flaws(source, target, destination)
        if self._comparer.repeats_cascades:
            yield from cascade_flaws(self._rules, source, lambda name: self._catalog.real_table(name) or name)
        # Indexes do not change rows, so only a table that is already in use waits for them.
        if table.made and table.status == "followed" and not self._catalog.is_merged(table):
            yield from self._comparer.missing_indexes(source, target, destination)

    def _is_outdated(self, table: Table, source: Described, target: Described) -> bool:
        """Whether the job created the target with the wrong definition, and may recreate it."""
        if table.status == "aside" and not table.problem:
            return self._catalog.is_replaceable(table)
        if table.compare != "same" or not self._catalog.is_replaceable(table):
            return False
        # A new copy would have the same generated columns.
        flaws = [one for one in self._flaws(table, source, target) if one.fatal and one.item != "time_zone"]
        reasons = [one.problem for one in flaws if not self._config.ignores(one.item)]
        reasons += self._comparer.deviations(source, target, self._rules.destination(table.name))
        if reasons:
            self._catalog.log.warning("table_copied_again", table=show_table(table.name), reason=reasons[0])
        return bool(reasons)

    def _create(self, table: Table, source: Described) -> Described:
        """Create the target of a table, replacing any existing target."""
        state, name = self._state, table.name
        try:
            sql = self._catalog.translator(name).create(ddl.parse(tokenize(source.declaration.sql), name[0]))
            if table.status == "followed":
                self._catalog.set_aside([table], "its target is created again")
            self._catalog.create_schema(name[0], table.target[0])
            state.run(f"DROP TABLE IF EXISTS {quote_table(table.target)}")
            with state.session_like({"explicit_defaults_for_timestamp": "1"}):
                state.run(sql)
        except (SqlError, ddl.NotFollowed) as error:
            if isinstance(error, SqlError) and error.is_temporary:
                raise
            raise Blocked(
                f"{show_table(table.target)} cannot be created in the target: {error}. Create it there yourself, or "
                f"add {show_table(name)} to ignore-tables."
            ) from None
        state.forget_retired_shards(table.target)
        state.update(state.shards(table.target), owned=True)
        state.doubt([table.target], "its target was created again", has_missed=True)
        created = describe_table(state, table.target)
        assert created is not None
        return created

    def _warning(self, table: Table, mapping: Mapping, ignored: list[Flaw]) -> str:
        shown = show_table(table.name)
        if not mapping.key:
            later = "It is recopied in full at growing intervals, for each check, and at the cut-over."
            if table.keeps_rows or self._rules.skips_rows(table.name):
                later = "Its changes do not reach the target, since a new copy would ignore the filters."
            elif table.status == "followed" and not table.owned:
                later = "Only `tiflow replicate check <job> --repair` copies it again, until it is equal once."
            return f"{shown} is set aside, because it has no primary key or unique index of NOT NULL columns. {later}"
        if self._rules.skips_writes(table.name):
            return f"{shown} cannot be checked, because filters skip some of its inserts or updates."
        for flaw in ignored:
            if flaw.item != "index":
                return f"{flaw.problem}. The cut-over checks all its rows again."
        return ""

    def _begin_copy(self, table: Table, rows: int, fields: dict[str, object]) -> None:
        origin = self._catalog.origin_of_rows(table.name)
        is_checked = self._config.check_after_copy or table.status == "aside"
        doubt = "it was copied" if is_checked else ""
        id_ = self._catalog.add(table.name, overwrite=1, doubt=doubt, rows_estimated=rows, **origin, **fields)
        self._state.add_chunk(id_, table.source, check_id=0)
        others = self._state.shards(table.target)  # their check has not seen the rows of this shard
        self._state.update(others, verified=False, check_id=0)

    def _remove(self, table: Table) -> None:
        """Forget a table that has left the source in a way that was not followed."""
        if self._catalog.alterations(table):
            raise Blocked(
                f"{show_table(table.name)} is missing in the source, where an online schema change is replacing it. "
                "If that was abandoned, drop its temporary table."
            )
        if table.status != "new" and fingerprint(self._state, table.target):
            if self._catalog.is_merged(table) and not self._rules.keeps_rows(table.name):
                self._state.doubt([table.target], f"{show_table(table.name)} is gone", has_missed=True)
            elif self._rules.keeps_rows(table.name):
                self._state.keep_rows(self._state.shards(table.target))
            elif self._catalog.is_replaceable(table):
                self._state.run(f"DROP TABLE {quote_table(table.target)}")
            else:
                shown = show_table(table.name), show_table(table.target)
                raise Blocked("{} no longer exists in the source. Drop or rename {} in the target.".format(*shown))
        self._state.remove_table(table)
        if table.status != "new" and self._comparer.repeats_cascades:
            self._state.ask_for_review(table.source)  # it may be the parent of other tables
