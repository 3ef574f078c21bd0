"""A check or a cut-over that a user has asked for. It advances in stages, and survives the job master.

1. "listing": the followers list and compare all tables, and catch up with their sources.
2. "checking": all tables are checked. A cut-over checks only those that are not verified.
3. "creating": a cut-over creates views, routines and triggers. A dry run and a failure drop them again.
4. "confirming": a cut-over makes sure that nothing was written to the sources since the first stage.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Literal

from msgspec import Struct, json
from msgspec.structs import replace

from tiflow_replicate.config import Config
from tiflow_replicate.database import Blocked, Database, SqlError, show_table
from tiflow_replicate.follow.lanes import earliest
from tiflow_replicate.objects import (
    StoredObject,
    create_objects,
    drop_objects,
    missing_objects,
    note_events,
    read_objects,
    writable_schemas,
)
from tiflow_replicate.problems import printable
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import State, as_json
from tiflow_replicate.verification import TABLES_MAX, Verifier, has_failed
from tiflow_replicate.visibility import wait_until_visible

SOURCE_TIMEOUT_S = 10.0
FOLLOWER_WAIT_S = 10.0
POLL_S = 0.02
ROUNDS = 3  #: the most rounds of checks for tables that are doubted again in the meantime


class Cutover(Struct, frozen=True, forbid_unknown_fields=True):
    """The options of `tiflow replicate cutover`."""

    dry_run: bool = False
    without_objects: bool = False
    accept: tuple[str, ...] = ()  #: tables that need not be equal, and objects that are not copied


class Request(Struct):
    number: int
    repair: bool = False
    cutover: Cutover | None = None
    stage: Literal["listing", "checking", "creating", "confirming", "done"] = "listing"
    changed_by: dict[str, str] = {}  #: by source: its last transaction when the checks began
    rounds: int = 0
    objects: list[StoredObject] = []  #: the objects that the target lacked, without their statements
    totals: dict[str, int] = {}  #: the report's totals
    problems: list[str] = []  #: why it failed; problems with individual tables are in the report
    notes: list[str] = []
    passed: bool = False

    @property
    def switches(self) -> bool:
        return self.cutover is not None and not self.cutover.dry_run

    def summary(self) -> dict[str, Any]:
        state = "done" if self.stage == "done" else "running"
        found = {"number": self.number, "state": state, "repair": self.repair, "passed": self.passed}
        return (
            found
            | {"cutover": self.cutover is not None, "switches": self.switches, "problems": self.problems}
            | self.totals
        )


def read_request(state: State) -> Request | None:
    text = state.value("SELECT request FROM job")
    return None if text is None else json.decode(text, type=Request)


def read_report(state: State) -> dict[str, Any] | None:
    """Return the last request with its results; None: there was none."""
    text, report = state.rows("SELECT request, report FROM job")[0]
    if text is None:
        return None
    request = json.decode(text, type=Request)
    details = {"notes": request.notes, "objects": list(map(str, request.objects))}
    return request.summary() | details | {"tables": json.decode(report or "[]")}


class Requests:
    """Methods raise SqlError for errors in the target. The `begin_*` methods raise ValueError if refused."""

    def __init__(self, config: Config, state: State) -> None:
        self._config, self._state = config, state
        self._verifier = Verifier(config, state)

    def begin_check(self, *, repair: bool) -> int:
        """Return the number of the new check."""
        with self._state.transaction():
            return self._begin(repair=repair)

    def begin_resync(self, source: str) -> int:
        """Let a follower continue at the end of its log. Return the number of the check that repairs the tables."""
        with self._state.transaction():
            number = self._begin()  # the follower doubts all its tables, so they are repaired
            self._state.run("UPDATE sources SET resync = TRUE WHERE source = %s", source)
        return number

    def begin_cutover(self, options: Cutover) -> int:
        if self._config.task_mode == "full":
            raise ValueError('a job with task-mode = "full" ends automatically and has no cut-over')
        try:
            if not options.dry_run:
                self._require_stillness()
            objects = self._read_objects(replace(options, accept=()))
        except Blocked as error:
            raise ValueError(str(error)) from None
        names = [name for table in self._state.tables() for name in (table.name, table.target)]
        for name in set(options.accept) - set(map(show_table, [*names, *(one.name for one in objects)])):
            raise ValueError(f"--accept {name!r:.150}: no such table or object is selected; expected SCHEMA.NAME")
        with self._state.transaction():
            return self._begin(cutover=options)

    def _begin(self, *, repair: bool = False, cutover: Cutover | None = None) -> int:
        state = self._state
        state.run("SELECT 1 FROM job FOR UPDATE")
        last = read_request(state) or Request(0, stage="done")
        if last.stage != "done":
            running = "a cut-over" if last.cutover else f"check {last.number}"
            raise ValueError(f"{running} is running; wait for it to finish")
        state.run("UPDATE sources SET asked = asked + 1")
        state.run("UPDATE job SET report = NULL")
        self._save(Request(last.number + 1, repair, cutover))
        return last.number + 1

    def advance(self, stopped: Sequence[str] = ()) -> None:
        """Do whatever is due, including automatic checks. `stopped` says why sources are not being followed."""
        self._verifier.conclude()
        request = read_request(self._state)
        if request is None or request.stage == "done":
            self._verifier.begin_due()
            return
        try:
            if stopped:
                self._fail(request, list(stopped))
            elif request.stage == "listing":
                self._begin_checks(request)
            elif request.stage == "checking":
                self._end_checks(request)
            elif request.stage == "creating":
                self._create_objects(request)
            else:
                self._confirm(request)
        except (Blocked, SqlError) as error:
            if isinstance(error, SqlError) and error.is_temporary:
                raise
            self._fail(request, [printable(line) for line in str(error).splitlines()])

    def _begin_checks(self, request: Request) -> None:
        state = self._state
        if state.is_listing() or state.has_tables("compare <> ''") or self._verifier.is_copying():
            return
        request.stage, request.changed_by = "checking", self._changed_by()
        with state.transaction():
            self._verifier.begin_all(repair=request.repair, only_unverified=request.cutover is not None)
            self._save(request)

    def _end_checks(self, request: Request) -> None:
        state = self._state
        if not all(state.open_tables().values()) or state.has_tables("compare <> ''"):
            return
        self._verifier.conclude()
        # A repair or a schema change may call for one more check.
        if request.rounds < ROUNDS and self._verifier.begin_again(repair=request.repair):
            request.rounds += 1
            self._save(request)
            return
        if request.switches:
            self._require_no_change(request)
        failed = self._save_report(request)
        if request.cutover is None or failed:
            request.stage, request.passed = "done", not failed
        else:
            objects = self._read_objects(request.cutover)
            missing = missing_objects(self._config, objects)
            request.stage, request.objects = "creating", list(map(_without_statement, missing))
            request.notes += note_events(objects)
        self._save(request)

    def _save_report(self, request: Request) -> int:
        """Return the number of tables that keep the request from passing."""
        report, accepted = self._verifier.report(), set(request.cutover.accept if request.cutover else ())
        failed = 0
        for entry in report:
            names = {entry["table"].partition(" (")[0], *entry.pop("sources")}
            entry["accepted"] = has_failed(entry) and not accepted.isdisjoint(names)
            failed += has_failed(entry) and not entry["accepted"]
        request.totals = {key: sum(entry[key] for entry in report) for key in ("rows", "different", "repaired")}
        request.totals["not_checked"] = sum(bool(entry["skipped"]) for entry in report)
        request.notes = left_out_notes(self._state) + [
            f"{show_table(table.name)} has no key, and has changed since its check. The cut-over copies it again."
            for table in self._state.tables("keyless AND doubt <> ''")[:100]
        ]
        self._state.run("UPDATE job SET report = %s", as_json(report[:TABLES_MAX]))
        return failed

    def _fail(self, request: Request, problems: list[str]) -> None:
        state = self._state
        if request.stage == "checking":
            self._save_report(request)
        if request.stage in ("creating", "confirming"):
            drop_objects(self._config, request.objects)
            state.run("UPDATE job SET cut_over = FALSE")
            if request.switches and self._changed_by() != request.changed_by:
                targets = [table.target for table in state.tables()]
                state.doubt(targets, "it was written to while the target had triggers", has_missed=True)
        request.stage, request.problems, request.objects = "done", problems, []
        self._save(request)

    def _save(self, request: Request) -> None:
        is_urgent = request.switches and request.stage != "done"
        self._state.run("UPDATE job SET request = %s, is_urgent = %s", as_json(request), is_urgent)

    # ---- the cut-over

    def _create_objects(self, request: Request) -> None:
        assert request.cutover is not None
        if request.switches:
            self._require_no_change(request)
        current = {_without_statement(one): one for one in self._read_objects(request.cutover)}
        objects = [current[one] for one in request.objects if one in current]
        request.notes += create_objects(self._config, objects, is_trial=not request.switches)
        if not request.switches:
            drop_objects(self._config, objects)
            request.stage, request.passed = "done", True
            self._save(request)
            return
        request.stage = "confirming"
        self._save(request)

    def _confirm(self, request: Request) -> None:
        state = self._state
        request.notes += self._require_stillness()
        for source_id in state.source_ids:
            self._wait_for_follower(source_id)
        state.run("UPDATE job SET cut_over = TRUE")
        with State(self._config) as fence:  # a change that arrived later would fire the triggers
            for source_id in state.source_ids:
                fence.take_over(f"{state.schema} follower of {source_id}")
                for lane in range(len(state.positions(source_id))):
                    fence.take_over(f"{state.schema} lane {lane} of {source_id}")
            self._require_no_change(request)
            request.stage, request.passed = "done", True
            self._save(request)

    def _wait_for_follower(self, source_id: str) -> None:
        """Wait briefly for a follower to reach its source's current position. Raise Blocked if it does not."""
        with self._source(source_id) as source:
            wait_until_visible(source)
            end = source.position(self._state.positions(source_id)[0].gtids is not None)
        give_up_s = time.monotonic() + FOLLOWER_WAIT_S
        while not earliest(self._state.positions(source_id)).covers(end):
            if time.monotonic() > give_up_s:
                raise Blocked(f"the source {source_id} has changes that are not applied yet; repeat the cut-over")
            time.sleep(POLL_S)

    def _require_stillness(self) -> list[str]:
        """Raise Blocked unless all sources refuse writes, and have no transaction that may still commit.

        Return notes about what could not be seen.
        """
        notes = []
        for source_id in self._state.source_ids:
            schemas = sorted({table.name[0] for table in self._state.tables("source = %s", source_id)})
            with self._source(source_id) as source:
                if writable := writable_schemas(source, schemas):
                    variable = "read_only" if source.is_mariadb else "super_read_only"
                    raise Blocked(
                        f"the source {source_id} still accepts writes to {', '.join(writable[:10])}. Stop the "
                        f"application, run SET GLOBAL {variable} = ON there, and repeat the cut-over."
                    )
                try:
                    prepared = [row[-1] for row in source.rows("XA RECOVER")]
                except SqlError as error:
                    if error.is_temporary:
                        raise
                    prepared = [
                        row[0] for row in self._state.rows("SELECT xid FROM prepared WHERE source = %s", source_id)
                    ]
                    notes.append(
                        f"Without XA_RECOVER_ADMIN, the job cannot see XA transactions that {source_id} has "
                        "prepared before the job started. If you use XA, look for them with XA RECOVER."
                    )
            if prepared:
                raise Blocked(
                    f"the source {source_id} has the prepared XA transaction {printable(prepared[0], 200)}. "
                    "Commit it or roll it back, and repeat the cut-over."
                )
        return notes

    def _require_no_change(self, request: Request) -> None:
        for source_id, transaction in self._changed_by().items():
            if transaction != request.changed_by.get(source_id):
                raise Blocked(
                    f"the source {source_id} was written to during the cut-over, by the transaction {transaction}. "
                    "Administrators and replicas can write despite read_only. Stop them, and try again."
                )

    def _changed_by(self) -> dict[str, str]:
        """Return the last transaction of each source that has changed the target."""
        marks = {source_id: self._state.marks(source_id) for source_id in self._state.source_ids}
        return {source_id: " and ".join(sorted({one.changed_by for one in own})) for source_id, own in marks.items()}

    def _read_objects(self, options: Cutover) -> list[StoredObject]:
        objects: list[StoredObject] = []
        for settings in () if options.without_objects else self._config.mysql_instances:
            with self._source(settings.source_id) as source:
                found, reasons = read_objects(source, Rules(self._config, settings))
            if reasons:
                raise Blocked(" ".join([*reasons[:5], "With --without-objects, the cut-over creates none."]))
            objects += [one for one in found if show_table(one.name) not in options.accept]
        return objects

    @contextmanager
    def _source(self, source_id: str) -> Iterator[Database]:
        try:
            server = self._config.source(source_id).server
            with Database(server, f"the source {source_id}", timeout_s=SOURCE_TIMEOUT_S) as source:
                yield source
        except SqlError as error:  # do not wait for a source while the application is stopped
            raise Blocked(str(error)) from None


def _without_statement(one: StoredObject) -> StoredObject:
    return StoredObject(one.kind, one.name, table=one.table)


def left_out_notes(state: State) -> list[str]:
    return [
        f"these tables of the source {source} count as temporary tables of an online schema change, and are not "
        f"replicated: {names}. Drop them, or rename them."
        for source, names in state.rows("SELECT source, left_out FROM sources WHERE left_out <> ''")
    ]
