"""Follows the binary log of one source, from before its tables are copied.

The work is done in sessions. Each begins with new connections and with what the target has committed, and ends with
the first error. So there is one way to recover, whether a statement, a server or this process has failed.
"""

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from tiflow_replicate.binlog.events import Begin, Control, End, Name, Rows, Statement, Unsupported
from tiflow_replicate.binlog.position import Position
from tiflow_replicate.binlog.stream import Stream
from tiflow_replicate.config import Config
from tiflow_replicate.database import BINLOG_UNREADABLE, Again, Blocked, Database, SqlError, connect, show_table
from tiflow_replicate.follow.catalog import Catalog
from tiflow_replicate.follow.changes import Shape
from tiflow_replicate.follow.continuity import note_gap, prepare_positions
from tiflow_replicate.follow.lag import Lag
from tiflow_replicate.follow.lanes import Lanes
from tiflow_replicate.follow.review import Review
from tiflow_replicate.follow.schema_changes import SchemaChanges, shortened
from tiflow_replicate.follow.transactions import Prepared, Transaction, delete_prepared, load_prepared
from tiflow_replicate.follow.writes import tables_at_risk
from tiflow_replicate.problems import Activity, Problem
from tiflow_replicate.rules import Rules
from tiflow_replicate.sql import tokenize
from tiflow_replicate.state import Mark, State, Table

BATCH_S = 0.05  #: the minimum time between commits, unless a batch is full
BATCH_CHARS = 2 << 20  #: the total length of a full batch's literals
IDLE_S = 1.0  #: the time between commits that save only a position
CHORES_S = 0.25
SAMPLE_S = 0.1
EXPECT_S = 3.0
SOURCE_TIMEOUT_S = 30.0
_NO_TRANSACTION = Transaction("")


class Follower:
    """The state that outlives a session. Other threads may read the attributes."""

    def __init__(self, config: Config, source_id: str, log: Any, stopping: threading.Event) -> None:
        self.config, self.source, self.log, self.stopping = config, config.source(source_id), log, stopping
        self.rules = Rules(config, self.source)
        self.lag = Lag()
        self.problem = Problem(source_id, log)  #: why the binary log is not followed
        self.changes = 0  #: the number of changes that this process has applied
        self.activity = Activity()

    def run(self) -> None:
        """Follow the source until `stopping` is set. If only a copy is wanted, just find its tables."""
        threading.Thread(target=self._sample, daemon=True).start()
        while not self.stopping.is_set():
            try:
                with ExitStack() as resources:
                    self._run_session(resources)
            except Again:
                pass
            except (Blocked, SqlError) as error:
                self.stopping.wait(self.problem.note(error))

    def _run_session(self, resources: ExitStack) -> None:
        state = resources.enter_context(State(self.config))
        if not state.value("SELECT cut_over FROM job"):
            state.take_over(f"{state.schema} follower of {self.source.source_id}")
        if state.value("SELECT cut_over FROM job"):  # from now on, a cut-over would end this connection
            self.stopping.wait(CHORES_S)
            return
        source = resources.enter_context(self.connect(SOURCE_TIMEOUT_S))
        source.run("SET SESSION lock_wait_timeout = 1")
        if self.config.task_mode != "full":
            server = prepare_positions(self.config, self.source, source, state)
            _Session(self, Catalog(self.config, self.rules, source, state, self.log), server, resources).run()
            return
        review = Review(Catalog(self.config, self.rules, source, state, self.log))
        while not self.stopping.is_set():
            if review.look():
                review.settle()
            self.problem.clear()
            self.stopping.wait(CHORES_S)

    def connect(self, timeout_s: float) -> Database:
        return Database(self.source.server, f"the source {self.source.source_id}", timeout_s=timeout_s)

    def _sample(self) -> None:
        while not self.stopping.wait(SAMPLE_S):
            if (applied := self.lag.position) is None:
                continue
            try:
                with self.connect(timeout_s=5) as source:
                    while True:
                        now_s = time.monotonic()
                        self.lag.see_source(source.position(applied.gtids is not None), now_s)
                        if self.stopping.wait(SAMPLE_S):
                            return
            except (Blocked, SqlError):
                pass  # the session reports it


class _Session:
    def __init__(self, follower: Follower, catalog: Catalog, server: str, resources: ExitStack) -> None:
        self._follower, self._catalog, self._server = follower, catalog, server
        self._source, self._state, self._source_id = catalog.source, catalog.state, follower.source.source_id
        self._review = Review(catalog)
        self._schema_changes = SchemaChanges(catalog, follower.activity)
        self._lanes = Lanes(
            follower.config, follower.rules, self._state, resources, self._on_applied, follower.activity
        )
        self._saved = self._lanes.start  #: the end of the last batch handed to the lanes
        self._changed_by = self._lanes.mark.changed_by
        self._has_trusted = self._lanes.mark.has_trusted
        self._finished_xid = ""
        delete_prepared(self._state, self._source_id, self._lanes.mark.finished_xid)
        follower.lag.see_applied(self._saved)
        self._skipped = self._state.value("SELECT skipped FROM sources WHERE source = %s", self._source_id)
        #: the offset of the monotonic clock from the source's clock
        self._clock_s = time.monotonic() - float(self._source.value("SELECT UNIX_TIMESTAMP(NOW(6))"))
        self._stream = resources.enter_context(closing(self._open_stream()))
        self._batch: list[tuple[Shape, Rows]] = []  #: the changes of completed transactions
        self._chars = 0
        self._open = _NO_TRANSACTION  #: the transaction being read
        self._begun_s: float | None = None  #: when the first transaction after `_saved` was written
        self._commit_s = self._save_s = self._chores_s = 0.0  #: when each of these is due
        self._has_chunks = True
        self._expected = 0.0, self._saved  #: a time from which an idle stream must have reached a position
        #: work that waits until the changes up to a position are applied
        self._pending: dict[str, tuple[Position, Callable[[], None]]] = {}

    def _open_stream(self) -> Stream:
        try:
            with self._source.errors():
                return Stream(partial(connect, self._follower.source.server), self._saved, self._catalog.follows)
        except SqlError as error:
            if error.code != BINLOG_UNREADABLE:
                raise
            reason = f"the source no longer has the position {self._saved}: {error.text}"
            raise note_gap(self._state, self._source_id, reason) from None

    def run(self) -> None:
        try:
            with self._source.errors():
                self._read_events()
        except Blocked as error:
            if error.key and error.table:
                self._set_aside_if_unproven(error.table, str(error))
            raise
        except SqlError as error:
            if error.code != BINLOG_UNREADABLE:
                raise
            remedy = "If this persists, run `tiflow replicate skip <job> --resync`."
            raise Blocked(f"cannot read the binary log after {self._saved}: {error.text}. {remedy}") from None

    def _read_events(self) -> None:
        for event in self._stream:
            if isinstance(event, End):
                self._end(event)
                if self._follower.stopping.is_set():
                    return
            elif isinstance(event, Begin):
                self._open = Transaction(event.id)
                if self._begun_s is None:
                    self._begin_batch(event.time_s + self._clock_s)
            else:
                self._change(event)

    def _set_aside_if_unproven(self, name: Name, reason: str) -> None:
        """The target has rejected a row. The cause may be a schema change that has had another effect there."""
        for table in self._state.tables("source = %s AND (source_schema, source_table) = %s", self._source_id, name):
            is_unproven = table.compare == "same" or (table.doubt and not table.overwrite)
            if is_unproven and self._catalog.is_replaceable(table):
                self._catalog.set_aside([table], reason)
                raise Again

    def _begin_batch(self, written_s: float) -> None:
        self._begun_s = written_s
        if self._lanes.is_free():
            self._follower.lag.see_written(written_s)

    # ---- within a transaction

    def _change(self, event: Rows | Statement | Unsupported | Control) -> None:
        try:
            if isinstance(event, Rows):
                self._add(event)
            elif isinstance(event, Statement):
                self._apply_statement(event)
            elif isinstance(event, Control):
                self._control(event)
            else:
                self._miss(self._catalog.followed(event.table and [event.table]), event.reason)
        except Blocked as error:
            error.transaction = self._open.id
            self._commit(wait=True)  # stop exactly before this transaction
            raise

    def _add(self, rows: Rows) -> None:
        transaction = self._open
        if transaction.id == self._skipped:
            self._miss(self._catalog.followed([rows.table]), "a user has skipped a transaction")
            return
        if transaction.xa is not None:
            transaction.add(None, rows)
        else:
            self._changed_by = transaction.id
            if (shape := self._catalog.shape(rows)) is not None:
                transaction.add(shape, shape.converted(rows))
        if transaction.chars > BATCH_CHARS:
            self._commit()
            if changes := transaction.take():
                self._lanes.write(changes, None, self._lanes.mark)

    def _apply_statement(self, statement: Statement) -> None:
        tokens = tokenize(
            statement.sql, ansi_quotes=statement.ansi_quotes, backslash_escapes=statement.backslash_escapes
        )
        change = self._schema_changes.parse(tokens, statement.schema)
        if change.event == "unknown":
            probable, possible = tables_at_risk(self._catalog, tokens, statement.schema)
            reason = "a statement was logged as text, not as rows; all sessions need binlog_format = ROW"
            self._miss(probable, reason, also=possible, statement=shortened(statement.sql))
            self._has_trusted |= len(probable) + len(possible) < len(self._catalog.tables)
        elif change.event == "harmless":
            # We saw the source's objects as they were at a later time, possibly after this statement.
            words = [token.word for token in tokens]
            is_about_code = not {"TRIGGER", "VIEW", "FUNCTION"}.isdisjoint(words)
            if self._has_trusted and is_about_code and words[0] in ("CREATE", "ALTER", "DROP"):
                reason = "a statement that was logged as text may have used an object that has changed since"
                self._miss([], reason, also=self._catalog.followed())
                self._has_trusted = False
        else:
            self._commit(wait=True)
            self._review.forget(change)
            if self._schema_changes.apply(statement, change, self._open.id, skip=self._open.id == self._skipped):
                self._changed_by, self._chores_s = self._open.id, 0.0

    def _control(self, event: Control) -> None:
        transaction, catalog = self._open, self._catalog
        if event.verb == "SAVEPOINT":
            transaction.save(event.name)
        elif event.verb in ("ROLLBACK", "ROLLBACK TO"):
            too_late = transaction.roll_back(event.name if event.verb == "ROLLBACK TO" else None)
            self._miss(catalog.followed(too_late), "a large transaction was logged although it was rolled back")
        elif event.verb == "XA START":
            self._commit(wait=True)  # anything added to `unfollowed` from now on is from this transaction
            transaction.xa = Prepared()
        elif event.verb == "XA PREPARE":
            prepared, transaction.xa = transaction.xa or Prepared(), None
            prepared.missed |= catalog.unfollowed
            prepared.hide_ignored_columns(catalog.rules)
            prepared.store(self._state, self._source_id, event.name)
        elif event.verb == "XA ONE PHASE":
            prepared, transaction.xa, transaction.chars = transaction.xa or Prepared(), None, 0
            self._apply_prepared(prepared)
        else:
            self._commit(wait=True)
            if event.verb == "XA COMMIT":
                self._apply_prepared(load_prepared(self._state, self._source_id, event.name))
            self._finished_xid = event.name

    def _apply_prepared(self, prepared: Prepared | None) -> None:
        if prepared is None:
            self._miss(self._catalog.followed(), "an XA transaction was prepared before the job could see it")
            return
        self._miss(self._catalog.followed(prepared.missed), "the rows of an XA transaction could not be kept")
        for rows in prepared.changes:
            if self._catalog.table(rows.table) is not None:
                self._add(rows)

    def _miss(self, tables: Sequence[Table], reason: str, also: Iterable[Table] = (), statement: str = "") -> None:
        """Skip a change to `tables` and let checks repair them. Raise Blocked if checks cannot repair them."""
        transaction = self._open
        for table in tables:
            if not self._catalog.is_repairable(table) and not table.keyless and transaction.id != self._skipped:
                shown = statement or f"transaction {transaction.id}"
                raise Blocked(
                    f"stopped at this statement:\n{shown}\nIt cannot be followed: {reason}. The job cannot repair "
                    f"{show_table(table.name)} itself, because filters apply to it or it has rows from elsewhere. "
                    "Make the change in the target yourself, then run `tiflow replicate skip <job>`.",
                    table=table.name,
                    statement=shown,
                )
        if not (tables := [*tables, *also]):
            return
        if transaction.xa is not None:
            transaction.xa.missed.update(table.name for table in tables)
        else:
            self._changed_by = transaction.id
            self._catalog.miss(tables, reason)

    # ---- at the end of a transaction

    def _end(self, event: End) -> None:
        transaction, self._open = self._open, _NO_TRANSACTION
        self._batch += transaction.changes
        self._chars += transaction.chars
        now_s = time.monotonic()
        if transaction.taken or self._finished_xid:
            self._commit(wait=bool(self._finished_xid))
        elif self._chars > BATCH_CHARS or (self._lanes.is_recovering and self._lanes.joins_at(self._stream.position)):
            self._commit()
        elif (now_s >= self._commit_s or event.idle) and self._lanes.is_free():
            # Only chunks wait for the position. If the target is the source, each commit causes another one.
            if self._batch or self._has_chunks or self._catalog.needs_flush or now_s >= self._save_s:
                self._commit()
            else:
                self._on_applied(self._stream.position, 0)
                self._commit_s, self._begun_s = now_s + BATCH_S, None
            if event.idle and self._lanes.is_free():
                self._follower.problem.clear()
        if self._finished_xid:
            delete_prepared(self._state, self._source_id, self._finished_xid)
            self._finished_xid = ""
        if (now_s >= self._chores_s or (event.idle and self._pending)) and not self._lanes.is_recovering:
            self._do_chores()
        if event.idle and now_s >= self._expected[0]:
            self._check_idle_stream(now_s)

    def _check_idle_stream(self, now_s: float) -> None:
        if not self._stream.position.covers(self._expected[1]):
            raise Again  # some GTIDs are in no log; the source reports this to a new stream
        self._expected = now_s + EXPECT_S, self._source.position(self._saved.gtids is not None)

    def _commit(self, *, wait: bool = False) -> None:
        """Write the completed transactions, unless part of the next transaction has already been written."""
        if self._open.xa is None:
            self._catalog.flush()
        position = self._stream.position
        mark = Mark(self._server, self._stream.place, self._changed_by, self._finished_xid, self._has_trusted)
        if (position != self._saved or mark != self._lanes.mark) and not self._open.taken:
            self._lanes.write(self._batch, position, mark)
            if self._begun_s is not None:
                self._follower.lag.see_written(self._begun_s)
            self._batch, self._chars, self._saved, self._begun_s = [], 0, position, None
            self._commit_s, self._save_s = time.monotonic() + BATCH_S, time.monotonic() + IDLE_S
        if wait:
            self._lanes.finish()

    def _on_applied(self, position: Position, changes: int) -> None:
        if position != self._follower.lag.position:
            self._follower.problem.clear()
        self._follower.lag.see_applied(position)
        self._follower.changes += changes

    # ---- between two transactions

    def _do_chores(self) -> None:
        state = self._state
        if state.value("SELECT resync FROM sources WHERE source = %s", self._source_id):
            raise Again
        for name, (position, work) in list(self._pending.items()):
            if self._stream.position.covers(position):
                self._commit(wait=True)
                work()
                del self._pending[name]
        if "review" not in self._pending and self._review.look():
            self._after_now("review", self._review.settle)
        open_tables = state.open_tables()
        self._has_chunks = bool(open_tables)
        if "settle" not in self._pending:
            query = "SELECT id, overwrite FROM `tables` WHERE source = %s AND overwrite AND doubt = ''"
            written = state.rows(query, self._source_id)
            if overwrites := {id_: overwrite for id_, overwrite in written if id_ not in open_tables}:
                self._after_now("settle", partial(self._settle, overwrites))
        self._chores_s = time.monotonic() + CHORES_S

    def _after_now(self, name: str, work: Callable[[], None]) -> None:
        self._pending[name] = self._source.position(self._saved.gtids is not None), work

    def _settle(self, overwrites: dict[int, int]) -> None:
        """Let duplicate keys be errors again: all changes that a chunk of these tables may have seen are applied."""
        for table_id, overwrite in overwrites.items():
            self._state.run("UPDATE `tables` SET overwrite = 0 WHERE id = %s AND overwrite = %s", table_id, overwrite)
        self._catalog.reload()
