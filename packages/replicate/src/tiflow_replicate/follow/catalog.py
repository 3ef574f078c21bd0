"""The tables of a source as its follower sees them, and what happens to a table whose changes cannot be applied."""

from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import Struct, json

from tiflow_replicate.binlog.events import Name, Rows, Statement
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config
from tiflow_replicate.database import Again, Blocked, Database, SqlError
from tiflow_replicate.definitions import Comparer, fingerprint
from tiflow_replicate.follow import ddl
from tiflow_replicate.follow.changes import Shape
from tiflow_replicate.follow.transactions import miss_in_prepared
from tiflow_replicate.problems import printable
from tiflow_replicate.rules import Destination, Rules, originals
from tiflow_replicate.state import State, Table
from tiflow_replicate.tables import (
    ForeignKey,
    Mapping,
    has_rows,
    read_definition,
    read_foreign_keys,
    read_held_definition,
    read_target,
)

_COLLATION = "SELECT DEFAULT_COLLATION_NAME FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = %s"
_KEYLESS = "its rows have changed"
_NAMES_MAX = 10_000  #: how many unselected tables are remembered


class Alteration(Struct, frozen=True):
    """An ALTER TABLE of the temporary table of an online schema change."""

    table: Name
    statement: Statement


class Catalog:
    """The tables of one source. Only the connection that has taken over the source may add or remove them.

    `reload` replaces all shapes, and a batch must use only one shape per table. Any code that changes a table in
    the middle of a batch therefore raises Again, and the next session rereads the batch.
    """

    def __init__(self, config: Config, rules: Rules, source: Database, state: State, log: Any) -> None:
        self.config, self.rules, self.source, self.state, self.log = config, rules, source, state, log
        self.comparer = Comparer(source, state, follows=config.task_mode != "full")
        self.tables: dict[Name, Table] = {}
        #: selected tables that the binary log has named since the last `flush`, and whose rows were dropped
        self.unfollowed: set[Name] = set()
        self._missed: dict[str, set[Name]] = {}  #: since the last `flush`, by reason
        self._is_incremental = config.task_mode == "incremental"
        self._unwanted: set[Name] = set()
        self._keyless: set[Name] = set()
        self._shapes: dict[tuple[Name, tuple[str, ...], str], Shape | None] = {}
        self._foreign_keys: list[ForeignKey] | None = None
        with state.transaction():
            for table in state.tables("source = %s", rules.source_id):
                self._apply_rules(table)
        self.reload()

    def _apply_rules(self, table: Table) -> None:
        """A user may have updated the rules since the last session."""
        state, rules, name = self.state, self.rules, table.name
        if not name[1]:
            return  # this entry represents the hidden tables of a schema
        if not rules.wants(name) or rules.destination(name).table != table.target:
            if table.status != "new" and self.is_merged(table):
                state.retire(table)
            else:
                state.remove_table(table)
            state.ask_for_review(table.source)  # it may be the parent of other tables
        elif table.rules != rules.signature(name):
            if rules.skips_deletes(name):
                state.keep_rows([table])
            state.update([table], rules=rules.signature(name), compare=table.compare or "fit")
            state.doubt([table.target], "its rules have changed", has_missed=True)
            state.invalidate_chunks([table.target])
            miss_in_prepared(state, table.source, {name})

    def reload(self) -> None:
        """Reread the tables, and forget everything derived from their definitions."""
        self._read_tables()
        self._shapes, self._keyless, self._unwanted, self._foreign_keys = {}, set(), set(), None

    def _read_tables(self) -> None:
        self.tables = {table.name: table for table in self.state.tables("source = %s", self.rules.source_id)}

    def wants(self, name: Name) -> bool:
        """Whether a table is replicated under its own name."""
        return self.rules.wants(name) and self.real_table(name) is None

    def real_table(self, name: Name) -> Name | None:
        """If this is an excluded temporary table of an online schema change, return the table being altered.

        Such a temporary table is replicated like any other table if it can replace the real table in the target. It
        cannot if rules or a user have made the target differ. In that case, only its ALTER TABLE is repeated.
        """
        if name in self.tables:
            return None
        for original in originals(name):
            if (table := self.tables.get(original)) is not None:
                is_plain = self.rules.is_plain(original) and self.rules.is_plain(name) and not self.is_merged(table)
                is_users = table.status != "new" and not table.made
                return None if is_plain and self.rules.wants(name) and not is_users else original
        return None

    def alterations(self, table: Table) -> list[Alteration]:
        """Return what an online schema change has done so far to the table that is to replace this one."""
        text = self.state.value("SELECT alterations FROM `tables` WHERE id = %s", table.id)
        return json.decode(text or "[]", type=list[Alteration])

    def follows(self, name: Name) -> bool:
        """Whether a table's rows in the binary log are needed. Earlier rows are covered by the table's copy."""
        if name in self._unwanted:
            return False
        if self.table(name) is not None:
            return True
        if name in self.tables or self.wants(name):
            self.unfollowed.add(name)
        elif len(self._unwanted) < _NAMES_MAX:
            self._unwanted.add(name)
        return False

    def table(self, name: Name) -> Table | None:
        """Return a followed table. If the job makes no copy, every selected table in the target is followed."""
        table = self.tables.get(name)
        if table is None and self._is_incremental and self.wants(name):
            exists = read_definition(self.state, self.rules.destination(name).table) is not None
            self.add(name, status="followed" if exists else "new", compare="fit")
            self._read_tables()
            table = self.tables[name]
        return table if table is not None and table.status == "followed" else None

    def add(self, name: Name, **fields: Any) -> int:
        """Add a table to the state, replacing any table with this name. Return its id."""
        if name in self.tables:
            self.state.remove_table(self.tables[name])
        fields["keeps_rows"] = fields.get("keeps_rows") or self.rules.skips_deletes(name)
        fields["rules"] = self.rules.signature(name)
        state, source, target = self.state, self.rules.source_id, self.rules.destination(name).table
        id_ = state.add_table(source, name, target, **fields)
        if fields["status"] != "new":
            state.end_retirement(source, name, target)
        return id_

    def discover(self, names: Iterable[Name]) -> None:
        """Note the selected tables that are unknown, for the next review."""
        unknown = [name for name in sorted(names) if name not in self.tables and self.wants(name)]
        for name in unknown:
            if self.table(name) is None and name not in self.tables:
                self.add(name, status="new", compare="fit")
        if unknown:
            self._read_tables()

    # ---- rows

    def shape(self, rows: Rows) -> Shape | None:
        """Return how to write these rows, or None if they are not written. Raises Again and Blocked."""
        key = rows.table, rows.columns, rows.action
        if key not in self._shapes:
            self._shapes[key] = None if self.rules.skips(rows.table, rows.action) else self._shape(rows)
        if rows.table in self._keyless:
            self._missed.setdefault(_KEYLESS, set()).add(rows.table)
        return self._shapes[key]

    def _shape(self, rows: Rows) -> Shape | None:
        for action in ("insert", "update", "delete"):  # the net effect of changes is computed for each shape
            if known := self._shapes.get((rows.table, rows.columns, action)):
                return known
        name, table = rows.table, self.tables[rows.table]
        try:
            mapping = Mapping(name, rows.columns, self.rules.destination(name), read_target(self.state, table.target))
        except Blocked as error:
            if not self.is_repairable(table) and fingerprint(self.state, table.target):
                raise
            self.set_aside([table], str(error))
            raise Again from None
        if not mapping.key:
            self._keyless.add(name)
            return None
        definition = read_held_definition(self.source, name)  # changes must not wait for a lock in the source
        types = {key: column.type for key, column in definition.columns.items()} if definition else {}
        return Shape(
            table.id,
            mapping,
            rows.columns,
            self._cascading_keys(),
            types=types,
            overwrite=self.config.safe_mode or bool(table.overwrite),
            is_partial=self.rules.skips(name, "insert")
            or any(e.insert_value_expr for e in self.rules.expressions(name)),
        )

    def _cascading_keys(self) -> list[ForeignKey]:
        if self._foreign_keys is None:
            schemas = {one.target[0] for one in self.tables.values() if self.comparer.repeats_cascades}
            found = read_foreign_keys(self.state, schemas)
            self._foreign_keys = found if any(one.cascades for one in found) else []
        return self._foreign_keys

    # ---- changes that are not applied

    def is_repairable(self, table: Table) -> bool:
        """Whether a check can make up for missed changes. A check cannot restore data that was only in the log."""
        return bool(table.owned) and not self.keeps_rows(table) and not self.rules.skips_writes(table.name)

    def keeps_rows(self, table: Table) -> bool:
        return bool(table.keeps_rows) or self.rules.keeps_rows(table.name)

    def is_merged(self, table: Table) -> bool:
        has_others = any(one.id != table.id for one in self.state.shards(table.target))
        return has_others or self.state.has_retired_shards(table.target)

    def is_replaceable(self, table: Table) -> bool:
        """Whether nothing is lost if the target of a table is dropped and copied again."""
        if self.rules.destination(table.name).ignored:  # such a column may have another name by now
            return False
        is_untouched = bool(table.made) and table.made == fingerprint(self.state, table.target)
        return is_untouched and self.is_repairable(table) and not self.is_merged(table)

    def followed(self, names: Iterable[Name] | None = None) -> list[Table]:
        """Return the followed tables among `names`, or all followed tables by default."""
        if names is None:
            names = self.tables
        tables = [self.table(name) for name in list(names)]
        return [table for table in tables if table]

    def miss(self, tables: Sequence[Table], reason: str) -> None:
        """Note that a change of these tables is not applied. Raises Again unless they overwrite rows already."""
        self._missed.setdefault(reason, set()).update(table.name for table in tables)
        if not all(table.overwrite or table.keeps_rows for table in tables):
            self.log.warning("changes_missed", reason=printable(reason), tables=len(tables))
            self.flush()
            raise Again

    def set_aside(self, tables: Sequence[Table], reason: str) -> None:
        """Stop following tables, until a review has copied them again or found that their targets fit."""
        for table in tables:
            self.log.warning("table_set_aside", table=".".join(table.name), reason=printable(reason))
        with self.state.transaction():
            self.state.doubt([table.target for table in tables], reason, has_missed=True)
            self.state.update(tables, status="aside", compare="fit", due_s=0)
            self.state.invalidate_chunks([table.target for table in tables])

    @property
    def needs_flush(self) -> bool:
        return bool(self._missed or self.unfollowed)

    def flush(self) -> None:
        """Save what was not applied. This must happen before a position after it is saved."""
        for reason, names in self._missed.items():
            tables = [self.tables[name] for name in names if name in self.tables]
            self.state.doubt([table.target for table in tables], reason, has_missed=True)
            if reason != _KEYLESS:  # it may have been a schema change
                self.state.update([table for table in tables if not table.compare], compare="fit")
        self.discover(self.unfollowed)
        self._missed, self.unfollowed = {}, set()

    # ---- new tables

    def origin_of_rows(self, name: Name) -> dict[str, bool]:
        """Return `owned` and `keeps_rows` for a new table. Raises Blocked if its target has unknown rows."""
        target = self.rules.destination(name).table
        if shards := [
            one for one in self.state.shards(target) if (one.source, one.name) != (self.rules.source_id, name)
        ]:
            return {"owned": all(one.owned for one in shards)}
        if not has_rows(self.state, target):
            return {"owned": True}
        if self.rules.keeps_rows(name):
            return {"owned": True, "keeps_rows": True}
        if self.config.ignores("target_empty") or self._is_incremental or self.state.has_retired_shards(target):
            return {"owned": False}
        shown = ".".join(name), ".".join(target)
        raise Blocked(
            "{} is to be copied, but {} in the target has rows. Drop or empty it.".format(*shown), table=name
        )

    def create_schema(self, source_schema: str, target_schema: str) -> None:
        """Create a schema in the target unless it exists, using the source schema's default collation."""
        if self.state.value(_COLLATION, target_schema) is None:
            create = f"CREATE DATABASE IF NOT EXISTS {quote_name(target_schema)}"
            try:
                self.state.run(f"{create} COLLATE {self.inherited_collation(source_schema, target_schema)}")
            except SqlError:  # its tables name their collations anyway
                self.state.run(create)

    def inherited_collation(self, source_schema: str, target_schema: str) -> str:
        """Return the default collation for new tables in the source, or "" if the target has the same default."""
        collation = self.source.value(_COLLATION, source_schema) or ""
        collation = self.comparer.collations.get(collation, collation)
        return "" if collation == self.state.value(_COLLATION, target_schema) else collation

    def translator(self, name: Name) -> ddl.Translator:
        def sees_cascades(parent: Name) -> bool:
            rules, parent = self.rules, self.real_table(parent) or parent
            is_filtered = rules.skips_rows(name) or rules.skips_rows(parent)
            return not self.comparer.repeats_cascades or (rules.wants(parent) and not is_filtered)

        def destination_of(table: Name) -> Destination:
            return self.rules.destination(self.real_table(table) or table)

        return ddl.Translator(name, destination_of, self.comparer.collations, sees_cascades)
