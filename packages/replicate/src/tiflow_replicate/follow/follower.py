"""Follows the binary log of one source, from before its tables are copied.

The work is done in sessions. Each begins with new connections and with what the target has committed, and ends with
the first error. So there is one way to recover, whether a statement, a server or this process has failed.
"""

import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from tiflow_replicate.binlog.events import Begin, End, Rows, Statement, Unsupported
from tiflow_replicate.binlog.position import Position, has_gtids
from tiflow_replicate.binlog.stream import Stream
from tiflow_replicate.config import Config, Source
from tiflow_replicate.database import BINLOG_UNREADABLE, Again, Blocked, Database, SqlError, connect
from tiflow_replicate.follow.catalog import Catalog
from tiflow_replicate.follow.changes import Shape
from tiflow_replicate.follow.lag import Lag
from tiflow_replicate.follow.lanes import Lanes
from tiflow_replicate.follow.schema_changes import SchemaChanges
from tiflow_replicate.problems import Activity, Problem, start_over
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import State

BATCH_S = 0.05  #: the least time between two commits, unless a batch is full
BATCH_CHARS = 2 << 20  #: of literals
ROW_CHARS = 200  #: counted for each row, for the time that it takes
IDLE_S = 1.0  #: between two commits of nothing but a position
CHORES_S = 0.25
SAMPLE_S = 0.1
EXPECT_S = 3.0
SOURCE_TIMEOUT_S = 30.0


class Follower:
    """What lasts from one session to the next. Other threads may read the attributes."""

    def __init__(self, config: Config, source_id: str, log: Any, stopping: threading.Event) -> None:
        self.config, self.source, self.log, self.stopping = config, config.source(source_id), log, stopping
        self.rules = Rules(config, self.source)
        self.lag = Lag()
        self.problem = Problem(source_id, log)  #: why the binary log is not followed
        self.table_problems: list[Blocked] = []  #: why tables are not copied
        self.changes = 0  #: applied by this process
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
                self.stopping.wait(self.problem.note(self._explained(error)))

    def _run_session(self, resources: ExitStack) -> None:
        state = resources.enter_context(State(self.config))
        state.take_over(f"{state.schema} follower of {self.source.source_id}")
        source = resources.enter_context(self.connect(SOURCE_TIMEOUT_S))
        if self.config.task_mode != "full":
            _prepare_positions(self.config, self.source, source, state)
            _Session(self, Catalog(self.config, self.rules, source, state), resources).run()
            return
        catalog = Catalog(self.config, self.rules, source, state)
        catalog.search()
        catalog.add_found()
        if catalog.problems:
            raise catalog.problems[0]
        self.problem.clear()
        self.stopping.wait()

    def connect(self, timeout_s: float) -> Database:
        return Database(self.source.server, f"the source {self.source.source_id}", timeout_s=timeout_s)

    def _explained(self, error: Blocked | SqlError) -> Blocked | SqlError:
        if isinstance(error, SqlError) and error.code == BINLOG_UNREADABLE:
            return Blocked(
                f"cannot read the binary log from {self.lag.position} on: {error.text}. If it was purged, keep it "
                f"for longer in future, and {start_over(self.config)}"
            )
        return error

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


def _prepare_positions(config: Config, settings: Source, source: Database, state: State) -> None:
    """Save the first position. Later, raise Blocked if the saved one belongs to another server."""
    source_id, start = settings.source_id, settings.meta
    server = " ".join(source.variables("server_id", "server_uuid").values())
    if positions := state.positions(source_id):
        if server == state.value("SELECT server FROM sources WHERE source = %s", source_id):
            return
        if positions[0].gtids is None or not all(map(source.position(use_gtid=True).covers, positions)):
            raise Blocked(
                f"{settings.server} is another server than before, and does not have the position {positions[0]}. "
                f"Name a server that has it, or {start_over(config)}"
            )
    state.run("UPDATE sources SET server = %s WHERE source = %s", server, source_id)
    if positions:
        return
    if start is not None:
        position = Position(start.binlog_name, start.binlog_pos, start.binlog_gtid)
    else:
        with source.errors():
            use_gtid = has_gtids(source.connection) if settings.enable_gtid is None else settings.enable_gtid
        position = source.position(use_gtid)
    state.reset_positions(source_id, position, config.worker_count)


class _Session:
    def __init__(self, follower: Follower, catalog: Catalog, resources: ExitStack) -> None:
        self._follower, self._catalog = follower, catalog
        self._source, self._state, self._source_id = catalog.source, catalog.state, follower.source.source_id
        self._schema_changes = SchemaChanges(catalog, follower.activity)
        self._lanes = Lanes(
            follower.config, follower.rules, self._state, resources, self._on_applied, follower.activity
        )
        self._saved = self._lanes.start  #: the end of the last batch that the lanes have got
        follower.lag.see_applied(self._saved)
        self._skipped = self._state.value("SELECT skipped FROM sources WHERE source = %s", self._source_id)
        #: the monotonic clock minus that of the source
        self._clock_s = time.monotonic() - float(self._source.value("SELECT UNIX_TIMESTAMP(NOW(6))"))
        with self._source.errors():
            stream = Stream(partial(connect, follower.source.server), self._saved, catalog.follows)
        self._stream = resources.enter_context(closing(stream))
        self._batch: list[tuple[Shape, Rows]] = []  #: of transactions that have ended
        self._open: list[tuple[Shape, Rows]] = []  #: of the transaction that is being read
        self._transaction = ""  #: its id
        self._chars = self._open_chars = 0
        self._is_split = False  #: whether a part of the open transaction is written
        self._begun_s: float | None = None  #: when the first transaction after `_saved` was written
        self._commit_s = self._save_s = self._chores_s = 0.0  #: when each of these is due
        self._has_chunks = True
        self._expected = 0.0, self._saved  #: a time from which an idle stream must have reached a position
        #: work that waits until the changes up to a position are applied
        self._pending: dict[str, tuple[Position, Callable[[], None]]] = {}

    def run(self) -> None:
        follower = self._follower
        with self._source.errors():
            for event in self._stream:
                if isinstance(event, End):
                    self._end(event)
                    if follower.stopping.is_set():
                        return
                elif isinstance(event, Begin):
                    self._transaction = event.id
                    if self._begun_s is None:
                        self._begin_batch(event.time_s + self._clock_s)
                else:
                    self._change(event)

    def _begin_batch(self, written_s: float) -> None:
        self._begun_s = written_s
        if self._lanes.is_free():
            self._follower.lag.see_written(written_s)

    def _change(self, event: Rows | Statement | Unsupported) -> None:
        transaction = self._transaction
        skip = transaction == self._skipped
        try:
            if isinstance(event, Statement):
                self._commit(wait=True)
                if sql := self._schema_changes.apply(event, transaction, skip=skip):
                    self._follower.log.info("schema_changed", transaction=transaction, statement=sql[:1_000])
            elif skip:
                pass
            elif isinstance(event, Unsupported):
                raise Blocked(
                    f"stopped at the transaction {transaction}: {event.reason}\nRun `tiflow replicate skip <job>`, "
                    "and then `tiflow replicate check <job> --repair`.",
                    statement=f"transaction {transaction}",
                )
            elif (shape := self._catalog.shape(event)) is not None:
                self._add(shape, shape.converted(event))
        except Blocked as error:
            error.transaction = transaction
            self._commit(wait=True)  # stop exactly before this transaction
            raise

    def _add(self, shape: Shape, rows: Rows) -> None:
        self._open.append((shape, rows))
        for before, after in rows.changes:
            self._open_chars += ROW_CHARS + sum(map(len, before or ())) + sum(map(len, after or ()))
        if self._open_chars > BATCH_CHARS:  # a transaction may be larger than the memory
            self._commit()
            self._lanes.write(self._open, None)
            self._open, self._open_chars, self._is_split = [], 0, True

    def _end(self, event: End) -> None:
        self._batch += self._open
        self._chars += self._open_chars
        self._open, self._open_chars, now_s = [], 0, time.monotonic()
        if self._is_split:
            self._is_split = False
            self._commit()
        elif self._chars > BATCH_CHARS or (self._lanes.is_recovering and self._lanes.joins_at(self._stream.position)):
            self._commit()
        elif (now_s >= self._commit_s or event.idle) and self._lanes.is_free():
            # Only chunks wait for the position. If the target is the source, each commit causes another one.
            if self._batch or self._has_chunks or now_s >= self._save_s:
                self._commit()
            else:
                self._on_applied(self._stream.position, 0)
                self._commit_s, self._begun_s = now_s + BATCH_S, None
            if event.idle and self._lanes.is_free():
                self._follower.problem.clear()
        if now_s >= self._chores_s and not self._lanes.is_recovering:
            self._do_chores(now_s)
        if event.idle and now_s >= self._expected[0]:
            if not self._stream.position.covers(self._expected[1]):
                raise Again  # GTIDs were added that are in no log; the source says so to a new stream
            self._expected = now_s + EXPECT_S, self._source.position(self._saved.gtids is not None)

    def _commit(self, *, wait: bool = False) -> None:
        """Write the transactions that have ended, unless a part of the next one is written."""
        if not self._is_split and (position := self._stream.position) != self._saved:
            self._lanes.write(self._batch, position)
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

    def _do_chores(self, now_s: float) -> None:
        catalog, state = self._catalog, self._state
        for name, (position, work) in list(self._pending.items()):
            if self._stream.position.covers(position):
                self._commit(wait=True)
                work()
                del self._pending[name]
        if "search" not in self._pending and catalog.search_at_s is not None and now_s >= catalog.search_at_s:
            catalog.search()
            self._after_now("search", self._add_found)
        copying = state.open_tables("copy")
        self._has_chunks = bool(copying or state.open_tables("check"))
        if "settle" not in self._pending:
            written = [t for t in state.tables("source = %s AND overwrite", self._source_id) if t.id not in copying]
            if written:
                self._after_now("settle", partial(self._settle, {table.id: table.overwrite for table in written}))
        self._chores_s = time.monotonic() + (BATCH_S if "search" in self._pending else CHORES_S)

    def _after_now(self, name: str, work: Callable[[], None]) -> None:
        self._pending[name] = self._source.position(self._saved.gtids is not None), work

    def _add_found(self) -> None:
        self._catalog.add_found()
        self._follower.table_problems = self._catalog.problems

    def _settle(self, overwrites: dict[int, int]) -> None:
        """Let duplicate keys be errors again: all changes that a chunk of these tables may have seen are applied."""
        for table_id, overwrite in overwrites.items():
            self._state.run("UPDATE `tables` SET overwrite = 0 WHERE id = %s AND overwrite = %s", table_id, overwrite)
        self._catalog.reload()
