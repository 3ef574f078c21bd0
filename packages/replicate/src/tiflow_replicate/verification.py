"""Begins and concludes the checks of tables. The job master calls it; the workers in `chunks` compare the rows.

A check covers the shards of one target that cannot be told apart there. The job automatically checks each table that
has a doubt, and repairs any differences. A user's request (`user_requests`) starts a check of every table.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeAlias

from msgspec import json

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.config import Config
from tiflow_replicate.database import show_table
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import Mode, State, Table
from tiflow_replicate.tables import read_foreign_keys

TRIES = 3  #: repair attempts; one row may displace another from a unique index
WAIT_MAX_S = 60  #: the longest pause between automatic checks of a table whose changes keep being missed
KEYLESS_WAIT_MAX_S = 3_600
TABLES_MAX = 10_000  #: in a report

# conditions for tables
IS_RUNNING = "check_id IN (SELECT id FROM checks WHERE is_open)"
_HAS_DOUBT = "doubt <> '' AND status = 'followed' AND problem = ''"
#: A check is still to come. A table without a key may always be waiting for one, so it counts only when that is due.
#: No check starts while another shard of the same target is waiting for a user.
IS_AWAITED = (
    f"{_HAS_DOUBT} AND (NOT keyless OR due_s <= UNIX_TIMESTAMP()) AND (target_schema, target_table) NOT IN "
    "(SELECT target_schema, target_table FROM `tables` WHERE problem <> '' AND status <> 'new')"
)

ChooseMode: TypeAlias = Callable[[Sequence[Table]], Mode]


class Verifier:
    def __init__(self, config: Config, state: State) -> None:
        self._state = state
        self._rules = {source.source_id: Rules(config, source) for source in config.mysql_instances}

    def is_copying(self) -> bool:
        """Whether a copy is in progress. Checks wait for it, because cascades reach a child only if its parent
        exists."""
        state = self._state
        return state.has_tables("status = 'new' AND compare <> ''") or not all(state.copying().values())

    def begin_due(self) -> None:
        """Begin the checks of the tables that have a doubt."""
        is_due = f"{_HAS_DOUBT} AND due_s <= UNIX_TIMESTAMP() AND compare = '' AND NOT {IS_RUNNING}"
        if self._state.has_tables(is_due) and not self.is_copying():
            self._begin_doubted(is_due, self._own_mode, is_requested=False)

    def begin_again(self, *, repair: bool) -> bool:
        """Recheck the tables that were doubted during a request. Return whether there were any."""
        is_due = f"{_HAS_DOUBT} AND NOT keyless AND NOT {IS_RUNNING}"
        if not self._state.has_tables(is_due):
            return False
        self._begin_doubted(is_due, lambda group: "repair" if repair else self._own_mode(group), is_requested=True)
        return True

    def _begin_doubted(self, is_due: str, mode: ChooseMode, *, is_requested: bool) -> None:
        state = self._state
        with state.transaction():
            self._doubt_children(table for group in self._ready_groups(is_due) for table in group if table.overwrite)
            self._begin(self._ready_groups(is_due), mode, is_requested=is_requested)

    def _ready_groups(self, condition: str = "TRUE") -> list[list[Table]]:
        """Return the groups that can be checked now, and in which a table satisfies an SQL condition."""
        state = self._state
        due, copying = {table.id: table.target for table in state.tables(condition)}, state.copying()
        groups = self._groups(state.tables("(target_schema, target_table) IN %s", [("", ""), *due.values()]))
        return [
            group
            for group in groups
            if any(table.id in due for table in group)
            and all(table.status == "followed" and not table.problem and table.id not in copying for table in group)
        ]

    def _doubt_children(self, parents: Iterable[Table]) -> None:
        """Cascades stop at rows that the target lacks, and do not happen for changes that were not applied."""
        children = self._children(table.target for table in parents)
        self._state.doubt(children, "cascades from its parent may have been missed", has_missed=False)

    def begin_all(self, *, repair: bool, only_unverified: bool) -> None:
        """Begin the checks of all tables, in place of those that are running. Call it in a transaction."""
        state = self._state
        self._doubt_children(state.tables("doubt <> '' AND overwrite"))
        keyless = {table.target for table in state.tables("keyless")}
        if keyless and only_unverified:  # a cascade may have raced with the last copy
            children = self._children(table.target for table in state.tables())
            state.doubt(keyless & children, "cascades reach it", has_missed=False)
        unfinished = "SELECT id FROM checks WHERE is_open AND different"
        state.run(f"UPDATE `tables` SET verified = FALSE WHERE check_id IN ({unfinished})")
        state.run("UPDATE `tables` SET check_id = 0")

        def mode(group: Sequence[Table]) -> Mode:
            # A warning means that a table can go wrong unnoticed, but each change of a keyless one is noticed.
            if only_unverified and all(one.verified and (one.keyless or not one.warning) for one in group):
                return "counter"
            if repair:
                return "repair"
            if any(one.doubt for one in group):  # the job would do that anyway
                return self._own_mode(group)
            return "compare"

        self._begin(self._ready_groups(), mode, is_requested=True)

    def _own_mode(self, group: Sequence[Table]) -> Mode:
        return "repair" if all(table.owned for table in group) else "compare"

    def _begin(self, groups: Iterable[list[Table]], mode: ChooseMode, *, is_requested: bool) -> None:
        """The report of a request also shows what its earlier checks of the same tables have repaired."""
        state = self._state
        for group in groups:
            ids, first = [table.id for table in group], group[0]
            rows = state.value("SELECT SUM(GREATEST(rows_copied, rows_estimated)) FROM `tables` WHERE id IN %s", ids)
            chosen: Mode = "counter" if self._is_filtered(group) else mode(group)
            earlier = []
            if is_requested:
                query = "SELECT repaired_before + repaired AS n, examples FROM checks WHERE id = %s HAVING n > 0"
                earlier = state.rows(query, first.check_id)
            estimate = 0 if chosen == "counter" else rows or 0
            values = first.id, chosen, is_requested, estimate, *next(iter(earlier), (0, "[]"))
            columns = "table_id, mode, is_requested, rows_estimated, repaired_before, examples"
            state.run(f"INSERT INTO checks ({columns}) VALUES %s", values)
            check_id = state.value("SELECT LAST_INSERT_ID()")
            for table in group:  # this check does not settle a doubt raised since `group` was read
                state.update([table], check_id=check_id, doubts_checked=table.doubts)
            state.add_chunk(first.id, first.source, check_id)

    def conclude(self) -> None:
        """Save the outcome of the checks that have no chunks left."""
        state = self._state
        finished = state.rows(
            "SELECT id, table_id, mode, different, repaired FROM checks WHERE is_open AND "
            "id NOT IN (SELECT check_id FROM chunks WHERE source IN %s)",
            state.source_ids,
        )
        for id_, first_id, mode, different, repaired in finished:
            with state.transaction():
                state.run("UPDATE checks SET is_open = FALSE WHERE id = %s", id_)
                group = state.tables("check_id = %s", id_)
                if not group or group[0].id != first_id or any(table.status != "followed" for table in group):
                    state.update(group, check_id=0)  # its chunks were dropped
                elif mode != "counter":
                    self._conclude(group, mode, different, repaired)
                elif self._is_filtered(group):
                    state.run("UPDATE `tables` SET doubt = '' WHERE check_id = %s", id_)
        if finished:
            state.run("DELETE FROM checks WHERE NOT is_open AND id NOT IN (SELECT check_id FROM `tables`)")

    def _conclude(self, group: list[Table], mode: Mode, different: int, repaired: int) -> None:
        state, first = self._state, group[0]
        ids = [table.id for table in group]
        is_stale, tries = state.rows(
            "SELECT MAX(doubts <> doubts_checked), MAX(tries) + 1 FROM `tables` WHERE id IN %s FOR UPDATE", ids
        )[0]
        state.run("UPDATE `tables` SET rows_repaired = rows_repaired + %s WHERE id = %s", repaired, first.id)
        # A table without a key is copied as a whole each time, so its pauses grow even if all goes well.
        wait_s = min(2 ** min(tries, 20) - 2, KEYLESS_WAIT_MAX_S if first.keyless else WAIT_MAX_S)
        due_s = state.value("SELECT UNIX_TIMESTAMP()") + wait_s
        remaining = different - repaired
        if is_stale:
            state.update(group, tries=tries, due_s=due_s)
        elif remaining and mode == "repair" and tries < TRIES and not first.keyless:
            state.update(group, tries=tries, due_s=0, verified=False, doubt="a repair was incomplete")
        elif remaining:
            # Someone else may have written these rows, so only a user decides to repair them.
            verdict = _verdict(first, mode, remaining)
            state.update(group, tries=0, verified=False, owned=False, doubt="", verdict=verdict)
        else:
            pause = {"tries": tries, "due_s": due_s} if first.keyless else {"tries": 0}
            state.update(group, verified=True, owned=True, doubt="", verdict="", **pause)
        if repaired:
            self._doubt_children([first])

    def report(self) -> list[dict[str, Any]]:
        """Return the last check of each table, those that have failed first."""
        state = self._state
        counts = "rows_checked, different + repaired_before, repaired + repaired_before"
        columns = f"id, mode, is_open, {counts}, examples, next_id, kept"
        checks = {row[0]: row[1:] for row in state.rows(f"SELECT {columns} FROM checks")}
        open_tables = state.open_tables()
        tables = state.tables()
        found = []
        for group in [*self._groups(tables), *([table] for table in tables if table.status == "new")]:
            first = group[0]
            mode, is_open, rows, different, repaired, examples, next_id, kept = checks.get(first.check_id, _NO_CHECK)
            errors = [open_tables[table.id] for table in group if table.id in open_tables]
            skipped = self._why_not_checked(group)
            if not skipped and (errors or is_open):
                skipped = max(errors, default="") or "its copy or its check has not ended"
            elif not skipped and not mode:
                skipped = "it has changed during the check"
            found.append(
                {
                    "table": self._name(first),
                    "sources": [show_table(table.name) for table in group[:100]],
                    "rows": rows,
                    "different": different,
                    "repaired": repaired,
                    "keys": json.decode(examples),
                    "skipped": skipped,
                    "trusted": mode == "counter" and not skipped,
                    "kept": kept,
                    "next_id": int(next_id),
                }
            )
        return sorted(
            found, key=lambda one: (not has_failed(one), not one["different"], one["trusted"], one["table"])
        )

    def _why_not_checked(self, group: Sequence[Table]) -> str:
        for table in group:
            if table.problem:
                return table.problem
            if table.status != "followed":
                return f"it is set aside: {table.doubt or 'it is new'}"
            if table.doubts != table.doubts_checked and table.check_id and not table.keyless:
                return f"it needs another check; reason: {table.doubt}"
        return "filters skip some of its inserts or updates" if self._is_filtered(group) else ""

    def _is_filtered(self, group: Sequence[Table]) -> bool:
        return any(self._rules[table.source].skips_writes(table.name) for table in group)

    def _name(self, table: Table) -> str:
        if table.status == "new":
            return show_table((table.name[0], table.name[1] or "*"))
        constants = self._rules[table.source].destination(table.name).constants
        return " ".join([show_table(table.target), *(f"({key} = {text})" for key, text in constants.items())])

    def _groups(self, tables: Iterable[Table]) -> list[list[Table]]:
        groups: dict[object, list[Table]] = {}
        for table in tables:
            if table.status != "new":
                constants = self._rules[table.source].destination(table.name).constants
                groups.setdefault((table.target, *sorted(constants.items())), []).append(table)
        return list(groups.values())

    def _children(self, parents: Iterable[Name]) -> set[Name]:
        """Return the targets that cascades from these targets can reach."""
        reached, found = set(parents), set[Name]()
        if not reached:
            return found
        schemas = [row[0] for row in self._state.rows("SELECT DISTINCT target_schema FROM `tables`")]
        keys = [key for key in read_foreign_keys(self._state, schemas) if key.cascades]
        while reached := {key.child for key in keys if key.parent in reached} - found:
            found |= reached
        return found


_NO_CHECK = ("", False, 0, 0, 0, "[]", 0, 0)


def has_failed(entry: dict[str, Any]) -> bool:
    """Whether a report entry fails to prove that a table is equal."""
    return bool(entry["skipped"]) or entry["different"] > entry["repaired"]


def _verdict(table: Table, mode: Mode, rows: int) -> str:
    count = "1 row" if rows == 1 else f"{rows:,} rows"
    text = f"{show_table(table.target)} differs from the source in {count}."
    if mode != "repair":
        return f"{text} Run `tiflow replicate check <job> --repair`."
    return (
        f"{text} A repair does not help. Look for a unique index that only the target has, or for a column that "
        "changes the values written to it. Then run `tiflow replicate check <job> --repair`, which lists the keys."
    )
