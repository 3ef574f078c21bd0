"""Repeats the schema changes of a source in the target.

A schema change cannot be part of a transaction. So the state first gets a fingerprint of the tables, then the
statement runs, then the state records that. After a crash in between, the fingerprint shows whether it has run.
"""

import re
from hashlib import sha256

from msgspec import Struct, json
from msgspec.structs import replace

from tiflow_replicate.binlog.events import Name, Statement
from tiflow_replicate.columns import quote_name
from tiflow_replicate.database import NO_SUCH_TABLE, Blocked, SqlError, quote_table, show_table
from tiflow_replicate.follow import ddl
from tiflow_replicate.follow.catalog import Catalog
from tiflow_replicate.problems import Activity
from tiflow_replicate.sql import Token, render, tokenize
from tiflow_replicate.state import Table, as_json
from tiflow_replicate.tables import has_rows

SHOWN_CHARS = 1_000  #: of a statement
_SKIP = "then run `tiflow replicate skip <job>`."
_REMEDIES = {
    "rename table": f"Drop or rename the old table in the target, {_SKIP} A table with a new name is copied again.",
    "unknown": "Run `tiflow replicate skip <job>`, and then `tiflow replicate check <job> --repair`.",
}
_BY_HAND = f"Make the change in the target yourself, if it is needed there, {_SKIP} Check the table afterwards."


class Progress(Struct, frozen=True):
    """How far the last schema change of a source has got."""

    id: str = ""
    fingerprint: str = ""  #: of its tables before it; "": it is complete


class Plan(Struct):
    """What a statement of the source means for the target and for the state."""

    sql: str = ""
    targets: list[Name] = []  #: the tables that `sql` changes
    added: list[Name] = []
    moved: list[Table] = []  #: with their new names
    removed: list[Table] = []
    keeping: list[Name] = []  #: targets that keep rows which the statement has removed in the source
    #: for a merged table: the digest of the change, and the ids of the shards that have yet to make it
    awaited: tuple[str, set[int]] | None = None


class SchemaChanges:
    def __init__(self, catalog: Catalog, activity: Activity) -> None:
        self._activity = activity
        self._catalog, self._rules, self._state = catalog, catalog.rules, catalog.state
        self._folds_names = catalog.source.value("SELECT @@lower_case_table_names") == 1
        self._marker = self._state.schema, f"rename_{_digest(self._rules.source_id)[:16]}"
        if not self._progress().fingerprint:  # otherwise the statement may have dropped them
            catalog.forget_dropped()

    def apply(self, statement: Statement, transaction: str, *, skip: bool) -> str:
        """Follow a statement, after all earlier changes are committed. Return what has run in the target.

        Args:
            statement: From the binary log.
            transaction: The id of its transaction.
            skip: Whether a user has dealt with it.

        Raises:
            Blocked: It cannot be followed.
        """
        tokens = tokenize(
            statement.sql, ansi_quotes=statement.ansi_quotes, backslash_escapes=statement.backslash_escapes
        )
        change = self._folded(ddl.parse(tokens, statement.schema))
        tables = self._concerned(change, tokens, statement.schema)
        if not tables:
            return ""
        id_ = f"{transaction} {_digest(statement.sql)}"
        with self._state.exclusive(f"{self._state.schema} schema"):
            progress = self._progress()
            if progress == Progress(id_):
                return ""
            try:
                followed = [t for t in tables if not skip and not self._rules.skips(t, change.event, statement.sql)]
                plan = self._plan(change, tables, followed)
                if change.removes_rows and not skip:
                    plan.keeping = [self._rules.destination(one).table for one in tables if one not in followed]
                if plan.sql:
                    self._run(plan, statement, id_, progress.fingerprint if progress.id == id_ else "")
            except (ddl.NotFollowed, SqlError) as error:
                if isinstance(error, SqlError) and error.is_temporary:
                    raise
                self._save(Progress())  # a user may change the tables now
                raise _blocked(statement, change, tables[0], error) from None
            self._record(plan, id_, statement.sql)
        self._catalog.reload()
        self._catalog.note_change(change)
        return plan.sql

    def _folded(self, change: ddl.Change) -> ddl.Change:
        """Return the change with the names that the server uses in events of rows."""

        def fold(name: Name) -> Name:
            return (name[0].lower(), name[1].lower()) if self._folds_names else name

        tables, new_names = tuple(map(fold, change.tables)), tuple(map(fold, change.new_names))
        return replace(change, tables=tables, new_names=new_names, like=change.like and fold(change.like))

    def _concerned(self, change: ddl.Change, tokens: list[Token], schema: str) -> list[Name]:
        """Return the selected tables and schemas that a statement may change."""
        known = self._catalog.tables
        if change.event == "unknown":
            named = {token.name.lower() for token in tokens}
            # It may write through a view or a function, so it is enough that it is near a table.
            schemas = {schema.lower(), *named}
            near = [name for name in known if name[0].lower() in schemas]
            return [name for name in near if name[1].lower() in named] or near
        if change.event.endswith("database"):
            inside = [name for name in known if (name[0], "") in change.tables and change.event == "drop database"]
            return [*inside, *(name for name in change.tables if self._rules.wants_schema(name[0]))]
        return [name for name in change.tables + change.new_names if self._rules.wants(name)]

    # ---- what to do

    def _plan(self, change: ddl.Change, names: list[Name], followed: list[Name]) -> Plan:
        """`followed`: those of `names` for which the statement is not skipped. Raises NotFollowed and Blocked."""
        if change.event == "create table":
            return self._create(change) if followed else Plan()
        tables = [table for name in dict.fromkeys(names) if (table := self._catalog.table(name))]
        if change.event in ("drop table", "drop database"):
            return self._drop(change, tables, followed)
        if followed != names:  # under its new name, a table is found and copied again
            return Plan(targets=[table.target for table in tables], removed=tables if change.new_names else [])
        if change.event == "unknown":
            raise ddl.NotFollowed("it was logged as a statement, not as rows; all sessions need binlog_format = ROW")
        if change.event.endswith("database"):
            return self._database(change)
        if change.event == "rename table":
            return self._rename(change)
        if not tables or tables[0].name != change.tables[0]:
            return Plan()
        if change.event == "truncate table":
            self._refuse_merged(tables[0])
            return Plan(f"TRUNCATE TABLE {quote_table(tables[0].target)}", [tables[0].target])
        return self._alter(change, tables[0])

    def _database(self, change: ddl.Change) -> Plan:
        if (schema := self._rules.target_schema(change.tables[0][0])) is None:
            return Plan()
        options = render(self._catalog.translator(change.tables[0]).general(list(change.body)))
        if change.event == "create database":
            return Plan(f"CREATE DATABASE IF NOT EXISTS {quote_name(schema)} {options}")
        self._catalog.create_schema(change.tables[0][0], schema)
        return Plan(f"ALTER DATABASE {quote_name(schema)} {options}")

    def _create(self, change: ddl.Change) -> Plan:
        catalog, name = self._catalog, change.tables[0]
        target = self._rules.destination(name).table
        if (known := catalog.tables.get(name)) is not None:
            if change.flag != "OR REPLACE":
                return Plan()
            self._refuse_merged(known)
        elif change.flag == "IF NOT EXISTS" and not catalog.is_complete and not catalog.follows(name):
            return Plan()  # it may have existed, with rows; the search will find it
        elif not catalog.needs_creating(name):
            return Plan(added=[name])
        if change.like is None:
            catalog.create_schema(name[0], target[0])
            sql = catalog.translator(name).create(change, catalog.inherited_collation(name[0], target[0]))
        elif (model := catalog.table(change.like)) is not None and self._has_same_columns(model.name, name):
            sql = (
                f"CREATE {'OR REPLACE' if known else ''} TABLE {quote_table(target)} LIKE {quote_table(model.target)}"
            )
        elif known is None and not catalog.follows(name):
            return Plan()  # the search will find it
        else:
            raise ddl.NotFollowed(f"{show_table(change.like)} is not replicated with the same columns")
        catalog.create_schema(name[0], target[0])
        return Plan(sql, [target], added=[] if known else [name])

    def _drop(self, change: ddl.Change, tables: list[Table], followed: list[Name]) -> Plan:
        dropped = [table for table in tables if table.name in followed]
        for table in dropped:
            self._refuse_merged(table)
        targets = [table.target for table in dropped]
        plan = Plan(f"DROP TABLE IF EXISTS {', '.join(map(quote_table, targets))}" if targets else "", targets)
        plan.removed = tables
        if change.event == "drop database" and change.tables[0] in followed:
            schema = self._rules.target_schema(change.tables[0][0]) or ""
            query = "SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s"
            if (
                schema
                and set(self._state.rows(query, schema)) <= set(targets)
                and {schema} >= {t[0] for t in targets}
            ):
                plan.sql = f"DROP DATABASE IF EXISTS {quote_name(schema)}"  # it has nothing that is not from there
        return plan

    def _rename(self, change: ddl.Change) -> Plan:
        current = {name: table for name in change.tables if (table := self._catalog.table(name))}
        ids = {table.id for table in current.values()}
        plan, pairs = Plan(), []
        for old, new in zip(change.tables, change.new_names, strict=True):
            if (table := current.pop(old, None)) is None:
                continue  # the search will find it
            if not self._rules.wants(new):
                raise ddl.NotFollowed(f"the new name {show_table(new)} is not replicated")
            if not self._has_same_columns(old, new):
                raise ddl.NotFollowed(f"the routes of {show_table(new)} give it other columns")
            if (target := self._rules.destination(new).table) != table.target:
                if any(one.id not in ids for one in self._state.shards(table.target) + self._state.shards(target)):
                    raise ddl.NotFollowed("it moves a shard into or out of a merged table")
                self._catalog.create_schema(new[0], target[0])
                pairs.append(f"{quote_table(table.target)} TO {quote_table(target)}")
                plan.targets += [table.target, target]
            current[new] = replace(table, name=new, target=target)
        plan.sql, plan.moved = "RENAME TABLE " + ", ".join(pairs) if pairs else "", list(current.values())
        return plan

    def _alter(self, change: ddl.Change, table: Table) -> Plan:
        plan = self._rename(change) if change.new_names else Plan()
        clauses = self._catalog.translator(table.name).alter(change)
        if ddl.is_volatile(clauses) and (has_rows(self._state, table.target) or self._state.open_tables("copy")):
            raise ddl.NotFollowed("the values of the new column would differ from those in the source")
        parts = [*map(render, clauses), *(f"RENAME TO {quote_table(target)}" for target in plan.targets[1:])]
        plan.sql = f"ALTER TABLE {quote_table(table.target)} {', '.join(parts)}" if parts else ""
        plan.targets = plan.targets or [table.target]
        if clauses and (others := {one.id for one in self._state.shards(table.target)} - {table.id}):
            words = [token.name.upper() or token.text for one in clauses for token in one if token.word != "COLUMN"]
            digest = _digest((table.target, words))
            awaited = {row[0] for row in self._state.rows("SELECT table_id FROM awaited WHERE digest = %s", digest)}
            is_first = table.id not in awaited
            plan.awaited = digest, others if is_first else others & awaited
            if not (is_first if ddl.turn_among_shards(clauses) == "first" else not plan.awaited[1]):
                plan.sql = ""
        return plan

    def _has_same_columns(self, first: Name, second: Name) -> bool:
        one, other = self._rules.destination(first), self._rules.destination(second)
        return one == replace(other, table=one.table)

    def _refuse_merged(self, table: Table) -> None:
        if len(self._state.shards(table.target)) > 1:
            raise ddl.NotFollowed(
                f"{show_table(table.target)} has the rows of other shards, too (a filter can ignore such statements)"
            )

    # ---- doing it

    def _run(self, plan: Plan, statement: Statement, id_: str, saved_fingerprint: str) -> None:
        sql = plan.sql
        if sql.startswith("RENAME"):
            # Tables with the same definition may change places. So the statement also renames an empty table.
            marker, renamed = quote_table(self._marker), quote_table((self._marker[0], f"{self._marker[1]}_done"))
            sql += f", {marker} TO {renamed}"
            if not saved_fingerprint:
                self._state.run(f"DROP TABLE IF EXISTS {renamed}")
                self._state.run(f"CREATE TABLE IF NOT EXISTS {marker} (id INT PRIMARY KEY) ENGINE = InnoDB")
        fingerprint = self._fingerprint(plan)
        if saved_fingerprint not in ("", fingerprint):
            return
        with self._state.transaction():
            self._state.invalidate_chunks(plan.targets)
            self._save(Progress(id_, fingerprint))
        running = f"this statement is running in the target, and later changes wait for it:\n{plan.sql[:SHOWN_CHARS]}"
        with self._activity.during(running), self._state.session_like(statement.session):
            if zone := statement.session.get("time_zone"):  # it is logged if it affects the result
                self._state.run(f"SET SESSION time_zone = {self._zone_in_target(zone, statement)}")
            self._state.run(sql)

    def _zone_in_target(self, zone: str, statement: Statement) -> str:
        """Return the offset that the zone of the source's machine had, if the target's machine has another zone."""
        source, query = self._catalog.source, "SELECT @@system_time_zone"
        if zone != "'SYSTEM'" or source.value(query) == self._state.value(query):
            return zone
        time = f"FROM_UNIXTIME({statement.session['timestamp']})"
        minutes = source.value(f"SELECT TIMESTAMPDIFF(MINUTE, {time}, CONVERT_TZ({time}, '+00:00', 'SYSTEM'))")
        return f"'{'-' if minutes < 0 else '+'}{abs(minutes) // 60}:{abs(minutes) % 60:02}'"

    def _fingerprint(self, plan: Plan) -> str:
        parts: list[object] = []
        for target in map(quote_table, plan.targets + [self._marker] * plan.sql.startswith("RENAME")):
            try:
                parts.append(
                    re.sub(r" AUTO_INCREMENT=\d+", "", self._state.rows(f"SHOW CREATE TABLE {target}")[0][1])
                )
            except SqlError as error:
                if error.code not in NO_SUCH_TABLE:
                    raise
                parts.append(None)
        return _digest(parts)

    def _record(self, plan: Plan, id_: str, sql: str) -> None:
        state, source = self._state, self._rules.source_id
        with state.transaction():
            for table in plan.removed:
                state.remove_table(table)
            for target in plan.keeping:
                state.run("UPDATE `tables` SET keeps_rows = TRUE WHERE (target_schema, target_table) = %s", target)
            for table in plan.moved:
                state.move_table(table)
            for name in plan.added:
                state.add_table(source, name, self._rules.destination(name).table, copy_rows=None)
            if plan.awaited is not None:
                digest, ids = plan.awaited
                state.run("DELETE FROM awaited WHERE digest = %s", digest)
                for table_id in ids:
                    state.run("INSERT INTO awaited VALUES (%s, %s, %s)", table_id, digest, sql[:SHOWN_CHARS])
            state.invalidate_chunks(plan.targets)
            self._save(Progress(id_))

    def _progress(self) -> Progress:
        saved = self._state.value("SELECT schema_change FROM sources WHERE source = %s", self._rules.source_id)
        return json.decode(saved or "{}", type=Progress)

    def _save(self, progress: Progress) -> None:
        query = "UPDATE sources SET schema_change = %s WHERE source = %s"
        self._state.run(query, as_json(progress), self._rules.source_id)


def _blocked(statement: Statement, change: ddl.Change, table: Name, error: Exception) -> Blocked:
    shown = " ".join(statement.sql.split())[:SHOWN_CHARS]
    remedy = _REMEDIES.get(change.event, _BY_HAND)
    if isinstance(error, SqlError):
        reason = f"The target rejects it: {error.text} (error {error.code})."
        remedy = f"Remove the cause, and it runs again. Or: {remedy}"
    else:
        reason = f"It cannot be followed: {error}."
    return Blocked(f"stopped at this statement:\n{shown}\n{reason} {remedy}", table=table, statement=shown)


def _digest(value: object) -> str:
    return sha256(repr(value).encode()).hexdigest()
