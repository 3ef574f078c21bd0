"""Repeats a source's schema changes in the target, and queues checks of their effects.

A schema change cannot be part of a transaction. So we save a fingerprint of the tables in the state, run the
statement, and then record that it ran. After a crash in between, the fingerprint shows whether the statement ran.

The same statement may have another effect in the target, for more reasons than can be listed. So afterwards the
definitions are compared, and the rows are checked unless the statement is known to leave them alone.
"""

from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256

from msgspec import Struct, json
from msgspec.structs import replace

from tiflow_replicate.binlog.events import Name, Statement
from tiflow_replicate.binlog.statements import encode
from tiflow_replicate.columns import quote_name
from tiflow_replicate.database import Blocked, SqlError, quote_table, show_table
from tiflow_replicate.definitions import describe_table, fingerprint
from tiflow_replicate.follow import ddl
from tiflow_replicate.follow.catalog import Alteration, Catalog
from tiflow_replicate.narrowing import is_narrower
from tiflow_replicate.problems import Activity, printable
from tiflow_replicate.sql import Reader, Token, render, tokenize
from tiflow_replicate.state import Table, as_json
from tiflow_replicate.tables import has_rows, read_target

_HAS_LISTED = "SELECT answered FROM sources WHERE source = %s"
_OTHER_COLUMNS = "the routes give {} other columns; extend them first, or ignored columns are copied"
SHOWN_CHARS = 1_000  #: how much of a statement is shown
#: `Table.made` of a target that the job has created and a user has altered since
ALTERED = "altered"


class Progress(Struct, frozen=True):
    """The progress of a source's last schema change."""

    id: str = ""
    fingerprint: str = ""  #: the fingerprint of its tables beforehand; "" once the change is complete


class Plan(Struct):
    """What a statement of the source means for the target and for the state."""

    sql: str = ""
    targets: list[Name] = []  #: the tables that `sql` changes
    added: dict[Name, dict[str, bool]] = {}  #: with the origins of their rows
    moved: list[Table] = []  #: with their new names
    removed: list[Table] = []
    keeping: list[Name] = []  #: targets that keep rows which the statement has removed in the source
    left_alone: list[Table] = []  #: tables whose definitions will differ, because a filter or a user wants that
    named: list[int] = []  #: the ids of all tables that the statement names
    #: for a merged table: the digest of the change, and the ids of the shards that have yet to make it
    awaited: tuple[str, set[int]] | None = None


class SchemaChanges:
    def __init__(self, catalog: Catalog, activity: Activity) -> None:
        self._activity = activity
        self._catalog, self._rules, self._state = catalog, catalog.rules, catalog.state
        self._folds_names = catalog.source.value("SELECT @@lower_case_table_names") == 1
        self._marker = self._state.schema, f"rename_{_digest(self._rules.source_id)[:16]}"

    def parse(self, tokens: Sequence[Token], schema: str) -> ddl.Change:
        """Return the meaning of a statement, with the names that the server uses in events of rows."""
        change = ddl.parse(tokens, schema)
        if not self._folds_names:
            return change

        def fold(names: Sequence[Name]) -> tuple[Name, ...]:
            return tuple((schema.lower(), table.lower()) for schema, table in names)

        like = change.like and fold([change.like])[0]
        names = {key: fold(getattr(change, key)) for key in ("tables", "new_names", "partners")}
        return replace(change, like=like, **names)

    def apply(self, statement: Statement, change: ddl.Change, transaction: str, *, skip: bool) -> bool:
        """Follow a statement, after all earlier changes are committed. Return whether it concerns the job.

        Args:
            statement: From the binary log.
            change: Its meaning.
            transaction: The id of its transaction.
            skip: Whether a user has dealt with it.

        Raises:
            Blocked: It cannot be followed, and its tables cannot be copied again.
        """
        id_ = f"{transaction} {_digest(statement.sql)}"
        with self._state.exclusive(f"{self._state.schema} schema"):
            if self._progress() == Progress(id_):
                return True
            rest, has_swapped = self._without_online_changes(statement, change, id_, skip=skip)
            is_followed = self._follow(statement, rest, id_, skip=skip)
            self._catalog.discover(change.remaining)
            return is_followed or has_swapped

    def _follow(self, statement: Statement, change: ddl.Change, id_: str, *, skip: bool) -> bool:
        catalog = self._catalog
        if not (names := self._concerned(change)):
            return False
        tables = catalog.followed(dict.fromkeys(names))
        if tables and change.flag == "IF NOT EXISTS":
            return False  # applications repeat such a CREATE TABLE at each start
        progress = self._progress()
        try:
            plan = self._plan(statement, change, names, tables, skip=skip)
            if plan.sql:
                self._run(plan, statement, id_, progress.fingerprint if progress.id == id_ else "")
        except (ddl.NotFollowed, SqlError, Blocked) as error:
            if isinstance(error, SqlError) and error.is_temporary:
                raise
            self._save(Progress())  # a user may change the tables now
            self._give_up(statement, change, tables, error)
            plan = Plan()
        plan.named = [catalog.tables[name].id for name in names if name in catalog.tables]
        self._record(plan, change, statement, id_, skip=skip)
        if plan.sql:
            catalog.log.info("schema_changed", transaction=id_.split()[0], statement=shortened(plan.sql))
        return True

    def _concerned(self, change: ddl.Change) -> list[Name]:
        """Return the selected tables and schemas that a statement may change."""
        if change.event.endswith("database"):
            inside = [name for name in self._catalog.tables if (name[0], "") in change.tables and name[1]]
            schemas = [name for name in change.tables if self._rules.wants_schema(name[0])]
            return inside + schemas if change.event == "drop database" else schemas
        return [name for name in change.tables + change.new_names + change.partners if self._catalog.wants(name)]

    def _give_up(self, statement: Statement, change: ddl.Change, tables: list[Table], error: Exception) -> None:
        """Set the tables of a statement aside. Raises Blocked if that would lose changes for good."""
        catalog, shown = self._catalog, shortened(statement.sql)
        if isinstance(error, SqlError):
            reason = f"The target rejects it: {error.text} (error {error.code})."
        else:
            reason = f"It cannot be followed: {str(error).rstrip('.')}."
        lasting = [one.name for one in tables if not catalog.is_repairable(one) or catalog.is_merged(one)]
        # A new copy would ignore the filters, and bring along an ignored column that has got another name.
        named = [*(one.name for one in tables), *filter(None, [change.like])]
        lasting += [name for name in named if self._rules.destination(name).ignored]
        is_filtered = change.event == "create table" and self._is_filtered(change.tables[0])
        if is_filtered or change.event == "alter database":
            lasting += change.tables
        if lasting:
            remedy = "If the target needs the change, make it yourself. Then run `tiflow replicate skip <job>`."
            if isinstance(error, SqlError):
                remedy = f"Fix the cause, and the statement is retried. Alternatively: {remedy}"
            raise Blocked(
                f"stopped at this statement:\n{shown}\n{reason} {remedy}", table=lasting[0], statement=shown
            )
        catalog.set_aside(tables, f"{shown[:200]}: {reason}")

    # ---- online schema changes

    def _without_online_changes(
        self, statement: Statement, change: ddl.Change, id_: str, *, skip: bool
    ) -> tuple[ddl.Change, bool]:
        """Handle what a statement does to temporary tables that are left out.

        Return the rest of the statement, and whether such a table has taken the place of its real one.
        """
        real_table = self._catalog.real_table
        if statement.is_temporary and change.event == "rename table":
            return change, False
        if change.event != "rename table":
            for name in change.tables:
                if (real := real_table(name)) is not None:
                    self._note_alteration(self._catalog.tables[real], name, statement, change, id_)
            if change.event != "drop table":
                return change, False
            # pt-online-schema-change may drop the real table just before it renames the new one.
            replaced = [table for table in self._catalog.followed(change.tables) if self._catalog.alterations(table)]
            self._state.update(replaced, compare="same")
            names = {table.name for table in replaced}
            return replace(change, tables=tuple(name for name in change.tables if name not in names)), bool(replaced)
        pairs, has_swapped = [], False
        for old, new in zip(change.tables, change.new_names, strict=True):
            if real_table(old) == new:
                self._swap(self._catalog.tables[new], old, id_, skip=skip)
                has_swapped = True
            elif real_table(new) == old:  # usually the next pair puts another table in its place
                self._state.update([self._catalog.tables[old]], compare="same")
            else:
                pairs.append((old, new))
        tables, new_names = tuple(old for old, _ in pairs), tuple(new for _, new in pairs)
        return replace(change, tables=tables, new_names=new_names), has_swapped

    def _note_alteration(self, table: Table, name: Name, statement: Statement, change: ddl.Change, id_: str) -> None:
        alterations = self._catalog.alterations(table)
        with self._state.transaction():
            if change.event in ("create table", "drop table"):
                alterations = [one for one in alterations if one.table != name]
            elif change.event != "truncate table":
                alterations.append(Alteration(name, statement))
                self._save(Progress(id_))
            self._state.update([table], alterations=as_json(alterations))

    def _swap(self, table: Table, ghost: Name, id_: str, *, skip: bool) -> None:
        """Apply to `table` the alterations that were made to the temporary table that replaces it."""
        alterations = self._catalog.alterations(table)
        while own := [one for one in alterations if one.table == ghost]:
            statement, part = own[0].statement, f"{id_} {len(own)}"
            if self._progress() != Progress(part):
                tokens = tokenize(
                    statement.sql, ansi_quotes=statement.ansi_quotes, backslash_escapes=statement.backslash_escapes
                )
                change = replace(self.parse(tokens, statement.schema), tables=(table.name,), new_names=())
                self._follow(statement, change, part, skip=skip)
            alterations.remove(own[0])
            self._state.update([table], alterations=as_json(alterations))
        self._state.doubt([table.target], "an online schema change has replaced it", has_missed=False)
        self._state.update([table], compare="same", due_s=0)
        self._state.invalidate_chunks([table.target])
        self._catalog.reload()

    # ---- what to do

    def _plan(
        self, statement: Statement, change: ddl.Change, names: list[Name], tables: list[Table], *, skip: bool
    ) -> Plan:
        """`tables` are the followed tables among `names`. Raises NotFollowed and Blocked."""
        if statement.is_temporary and change.event not in ("create table", "drop table", "drop database"):
            return Plan()
        effects = change.effects
        if change.event == "create table" and not tables:
            effects = {change.event}  # it replaces nothing
        followed = []
        for name in names:
            events = effects if name[1] else {change.event}
            if not skip and not any(self._rules.skips(name, event, statement.sql) for event in events):
                followed.append(name)
        if change.event in ("drop table", "drop database"):
            plan = self._drop(change, tables, followed)
        elif followed == names:
            plan = self._repeat(change, tables)
        else:  # under a new name, a table is found and copied again
            plan = Plan(removed=tables if change.new_names else [], left_alone=tables)
        if change.removes_rows:
            kept = [name for name in names if name not in followed and (not skip or self._rules.keeps_rows(name))]
            plan.keeping = [self._rules.destination(name).table for name in kept]
        return plan

    def _repeat(self, change: ddl.Change, tables: list[Table]) -> Plan:
        if change.event == "create table":
            return self._create(change)
        if change.event.endswith("database"):
            return self._database(change)
        if change.event == "rename table":
            return self._rename(change)
        if tables and change.partners:
            raise ddl.NotFollowed("it moves rows that are not in the binary log")
        if not tables or tables[0].name != change.tables[0]:
            return Plan()
        if change.event == "truncate table":
            self._refuse_merged(tables[0])
            return Plan(f"TRUNCATE TABLE {quote_table(tables[0].target)}", [tables[0].target])
        return self._alter(change, tables[0])

    def _database(self, change: ddl.Change) -> Plan:
        if (schema := self._rules.target_schema(change.tables[0][0])) is None:
            return Plan()
        options = render(self._catalog.translator(change.tables[0]).general(ddl.database_options(change.body)))
        if change.event == "create database":
            return Plan(f"CREATE DATABASE IF NOT EXISTS {quote_name(schema)} {options}")
        if not options:
            return Plan()
        self._catalog.create_schema(change.tables[0][0], schema)
        return Plan(f"ALTER DATABASE {quote_name(schema)} {options}")

    def _create(self, change: ddl.Change) -> Plan:
        """Plan a CREATE TABLE. If the plan omits a table, the next review creates it from the source's definition."""
        catalog, name = self._catalog, change.tables[0]
        target = self._rules.destination(name).table
        known = catalog.table(name)
        origin = {"owned": True}
        if known is not None and change.flag == "OR REPLACE":
            self._refuse_merged(known)
        elif name in catalog.tables and (catalog.tables[name].status != "new" or catalog.tables[name].problem):
            return Plan()
        elif change.flag == "IF NOT EXISTS" and not self._state.value(_HAS_LISTED, self._rules.source_id):
            return Plan()  # it may have existed, with rows
        elif fingerprint(self._state, target) and not self._progress().fingerprint:
            return Plan(added={name: catalog.origin_of_rows(name)})
        if change.like is None:
            catalog.create_schema(name[0], target[0])
            sql = catalog.translator(name).create(change, catalog.inherited_collation(name[0], target[0]))
        elif (model := catalog.table(change.like)) is not None and self._has_same_columns(model.name, name):
            catalog.create_schema(name[0], target[0])
            verb = "CREATE OR REPLACE" if known else "CREATE"
            sql = f"{verb} TABLE {quote_table(target)} LIKE {quote_table(model.target)}"
        elif not self._rules.destination(change.like).ignored <= self._rules.destination(name).ignored:
            raise ddl.NotFollowed(_OTHER_COLUMNS.format(show_table(name)))
        elif known is None and not self._is_filtered(name):
            return Plan()
        elif known is None and (
            found := describe_table(catalog.source, change.like) or describe_table(catalog.source, name)
        ):
            catalog.create_schema(name[0], target[0])
            sql = catalog.translator(name).create(ddl.parse(tokenize(found.declaration.sql), name[0]))
        else:
            raise ddl.NotFollowed(f"{show_table(change.like)} is not replicated with the same columns")
        return Plan(sql, [target], added={name: origin})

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
                # everything in it came from this source schema
                plan.sql = f"DROP DATABASE IF EXISTS {quote_name(schema)}"
        return plan

    def _rename(self, change: ddl.Change) -> Plan:
        current = {name: table for name in change.tables if (table := self._catalog.table(name))}
        ids = {table.id for table in current.values()}
        plan, pairs = Plan(), []
        for old, new in zip(change.tables, change.new_names, strict=True):
            if (table := current.pop(old, None)) is None:
                continue  # the next review finds it
            if not self._catalog.wants(new):
                raise ddl.NotFollowed(f"the new name {show_table(new)} is not replicated")
            if not self._has_same_columns(old, new):
                raise ddl.NotFollowed(_OTHER_COLUMNS.format(show_table(new)))
            if self._rules.keeps_rows(old) and not self._rules.keeps_rows(new):
                raise ddl.NotFollowed(f"no filter keeps the rows of {show_table(new)}")
            if (target := self._rules.destination(new).table) != table.target:
                shards = self._state.shards(table.target) + self._state.shards(target)
                if any(one.id not in ids for one in shards) or self._state.has_retired_shards(table.target):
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
        if clauses and (others := {one.id for one in self._state.shards(table.target)} - {table.id}):
            words = [token.name.upper() or token.text for one in clauses for token in one if token.word != "COLUMN"]
            digest = _digest((table.target, words))
            awaited = {row[0] for row in self._state.rows("SELECT table_id FROM awaited WHERE digest = %s", digest)}
            is_first = table.id not in awaited
            plan.awaited = digest, others if is_first else others & awaited
            is_due = {"first": is_first, "last": not plan.awaited[1]}
            clauses = [clause for clause in clauses if is_due[self._turn(clause, table.target)]]
        clauses = [self._with_constraint_name(clause, table.target) for clause in clauses]
        self._protect_kept_rows(clauses, table)
        parts = [*map(render, clauses), *(f"RENAME TO {quote_table(target)}" for target in plan.targets[1:])]
        plan.sql = f"ALTER TABLE {quote_table(table.target)} {', '.join(parts)}" if parts else ""
        plan.targets = plan.targets or [table.target]
        return plan

    def _turn(self, clause: list[Token], target: Name) -> str:
        """A column may become narrower only with the last shard."""
        turn = ddl.turn_among_shards(clause)
        return "last" if self._loses_values([clause], target) else turn

    def _loses_values(self, clauses: list[list[Token]], target: Name) -> bool:
        """Whether clauses make a column narrower or remove the key. An empty copy of the table shows that."""
        risky = ("MODIFY", "CHANGE", "CONVERT", "DROP PRIMARY", "DROP INDEX", "DROP KEY")
        if not any(Reader(clause).take(*risky) for clause in clauses):
            return False
        trial = self._state.schema, "trial"
        self._state.run(f"DROP TABLE IF EXISTS {quote_table(trial)}")
        self._state.run(f"CREATE TABLE {quote_table(trial)} LIKE {quote_table(target)}")
        tried = [render(clause) for clause in clauses if not Reader(clause).pass_to("FOREIGN KEY", "DROP CONSTRAINT")]
        with suppress(SqlError):  # it may need another clause, and otherwise fails again
            self._state.run(f"ALTER TABLE {quote_table(trial)} {', '.join(tried)}")
        before, after = read_target(self._state, target), read_target(self._state, trial)
        names = ddl.renamed_columns(clauses)
        pairs = [(old, after.columns.get(names.get(name, name), old)) for name, old in before.columns.items()]
        return any(is_narrower(old, new) for old, new in pairs) or (bool(before.row_keys()) and not after.row_keys())

    def _protect_kept_rows(self, clauses: list[list[Token]], table: Table) -> None:
        """Raise NotFollowed if clauses may harm rows that only the target has. No check would notice that."""
        if not self._catalog.keeps_rows(table) or not has_rows(self._state, table.target):
            return
        tokens = [token for clause in clauses for token in clause]
        if Reader(tokens).pass_to("REORGANIZE PARTITION") and Reader(tokens).pass_to("VALUES IN"):
            raise ddl.NotFollowed("it may drop rows that a filter has kept")
        if self._loses_values(clauses, table.target):
            raise ddl.NotFollowed("it narrows a column or removes the key, and a filter keeps rows of this table")

    def _with_constraint_name(self, clause: list[Token], target: Name) -> list[Token]:
        """Each run of pt-online-schema-change adds or removes underscores in front of the names of foreign keys."""
        if not Reader(clause).take("DROP FOREIGN KEY"):
            return clause
        query = (
            "SELECT CONSTRAINT_NAME FROM information_schema.TABLE_CONSTRAINTS WHERE CONSTRAINT_TYPE = 'FOREIGN KEY'"
        )
        names = [row[0] for row in self._state.rows(f"{query} AND TABLE_SCHEMA = %s AND TABLE_NAME = %s", *target)]
        similar = [name for name in names if name.lstrip("_") == clause[-1].name.lstrip("_")]
        if len(similar) != 1:
            return clause
        return [*clause[:-1], Token(quote_name(similar[0]), name=similar[0])]

    def _is_filtered(self, name: Name) -> bool:
        return self._rules.skips_writes(name) or self._rules.keeps_rows(name)

    def _has_same_columns(self, first: Name, second: Name) -> bool:
        one, other = self._rules.destination(first), self._rules.destination(second)
        return one == replace(other, table=one.table)

    def _refuse_merged(self, table: Table) -> None:
        if self._catalog.is_merged(table):
            raise ddl.NotFollowed(
                f"{show_table(table.target)} has the rows of other shards, too (a filter can ignore such statements)"
            )

    # ---- doing it

    def _run(self, plan: Plan, statement: Statement, id_: str, saved_fingerprint: str) -> None:
        state, sql, watched = self._state, plan.sql, plan.targets
        shards = [table for target in dict.fromkeys(plan.targets) for table in state.shards(target)]
        self._refuse_other_zone(statement, shards)
        if sql.startswith("RENAME"):
            # Tables with the same definition may change places. So the statement also renames an empty table.
            marker, renamed = quote_table(self._marker), quote_table((self._marker[0], f"{self._marker[1]}_done"))
            sql, watched = f"{sql}, {marker} TO {renamed}", [*watched, self._marker]
            if not saved_fingerprint:
                state.run(f"DROP TABLE IF EXISTS {renamed}")
                state.run(f"CREATE TABLE IF NOT EXISTS {marker} (id INT PRIMARY KEY) ENGINE = InnoDB")
        fingerprints = {target: fingerprint(state, target) for target in watched}
        if saved_fingerprint not in ("", _digest(fingerprints)):
            return
        charset, encoded = "utf8mb4", sql.encode()
        with suppress(UnicodeEncodeError):  # a route has given it a name that the client could not have written
            charset, encoded = statement.charset, encode(sql, statement.charset)
        with state.transaction():
            state.update([one for one in shards if one.made not in ("", fingerprints[one.target])], made=ALTERED)
            state.invalidate_chunks(plan.targets)
            self._save(Progress(id_, _digest(fingerprints)))
        running = f"this statement is running in the target, and later changes wait for it:\n{shortened(plan.sql)}"
        with (
            self._activity.during(running),
            state.session_like(statement.session | {"character_set_client": charset}),
        ):
            state.run_encoded(encoded)

    def _refuse_other_zone(self, statement: Statement, tables: list[Table]) -> None:
        """Raise NotFollowed if the statement depends on a time zone that the target cannot reproduce.

        A zone is logged only if it affects the result. A check cannot repair rows that exist only in the target.
        """
        zone = statement.session.get("time_zone")
        if zone is None or all(map(self._catalog.is_repairable, tables)):
            return
        query = "SELECT @@system_time_zone"
        if zone == "'SYSTEM'" and self._catalog.source.value(query) != self._state.value(query):
            raise ddl.NotFollowed(
                "it depends on the time zone of the source's machine, which differs from the target's"
            )
        if self._state.value(f"SELECT CONVERT_TZ(NOW(), '+00:00', {zone})") is None:
            raise ddl.NotFollowed(f"it depends on the time zone {zone}, which the target does not know")

    def _record(self, plan: Plan, change: ddl.Change, statement: Statement, id_: str, *, skip: bool) -> None:
        """Save the effects of a statement on the state, and queue the verification of the tables that it names."""
        state, shown = self._state, shortened(statement.sql)
        with state.transaction():
            self._record_tables(plan)
            if skip:  # the rows of a shard may remain; a user decides whether a repair deletes them
                left = [table.target for table in plan.removed]
                state.update([one for target in left for one in state.shards(target)], owned=False)
                state.doubt(left, f"the skipped statement {shown[:200]}", has_missed=False)
            if not change.removes_rows:
                state.update(plan.left_alone, made="")
            if plan.awaited is not None:
                digest, shard_ids = plan.awaited
                state.run("DELETE FROM awaited WHERE digest = %s", digest)
                for table_id in shard_ids:
                    state.run("INSERT INTO awaited VALUES (%s, %s, %s)", table_id, digest, shown)
            tables = state.tables("id IN %s", [0, *plan.named])
            state.update(tables, compare="same", due_s=0, tries=0)
            if not change.keeps_values:
                followed = [table.target for table in tables if table.status == "followed"]
                state.doubt(followed, f"the statement {shown[:200]}", has_missed=skip)
            state.invalidate_chunks([*plan.targets, *(table.target for table in tables)])
            self._catalog.reload()
            self._catalog.discover(change.remaining)
            self._save(Progress(id_))

    def _record_tables(self, plan: Plan) -> None:
        state, catalog = self._state, self._catalog
        for table in plan.removed:
            state.remove_table(table)
        for target in plan.keeping:
            state.keep_rows(state.shards(target))
        for table in plan.moved:
            if (other := catalog.tables.get(table.name)) is not None and other.status != "followed":
                state.remove_table(other)
            state.move_table(table)
            if self._rules.skips_deletes(table.name):
                state.keep_rows([table])
            state.update([table], rules=self._rules.signature(table.name))
            if self._rules.signature(table.name) != table.rules:
                state.doubt([table.target], "other filters apply to its new name", has_missed=True)
        for name, origin in plan.added.items():
            made = ""
            if plan.sql:
                made = fingerprint(state, plan.targets[0])
                state.forget_retired_shards(plan.targets[0])
            plan.named.append(catalog.add(name, status="followed", made=made, **origin))
        for target in dict.fromkeys(plan.targets if plan.sql else ()):
            untouched = [table for table in state.shards(target) if table.made not in ("", ALTERED)]
            state.update(untouched, made=fingerprint(state, target))
            state.update(state.shards(target), seen=fingerprint(state, target))

    def _progress(self) -> Progress:
        saved = self._state.value("SELECT schema_change FROM sources WHERE source = %s", self._rules.source_id)
        return json.decode(saved or "{}", type=Progress)

    def _save(self, progress: Progress) -> None:
        query = "UPDATE sources SET schema_change = %s WHERE source = %s"
        self._state.run(query, as_json(progress), self._rules.source_id)


def shortened(sql: str) -> str:
    """Return the beginning of a statement, on one line."""
    return printable(" ".join(sql[: 4 * SHOWN_CHARS].split()), SHOWN_CHARS)


def _digest(value: object) -> str:
    return sha256(repr(value).encode()).hexdigest()
