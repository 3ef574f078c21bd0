"""Writes batches of changes to the target, on several connections at once.

Each lane commits its part of a batch together with its position. After a crash, some lanes may be one batch ahead of
the others. Those lanes stay idle until the others catch up, so each change is written exactly once.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack

from msgspec.structs import replace

from tiflow_replicate.binlog.events import Rows
from tiflow_replicate.binlog.position import Position
from tiflow_replicate.config import Config
from tiflow_replicate.database import Again, Blocked, SqlError, rejected_row, too_large
from tiflow_replicate.follow.changes import Shape, Step, plan
from tiflow_replicate.follow.expressions import without_skipped
from tiflow_replicate.problems import Activity
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import Division, Mark, State

LOCK_WAIT_S = 4  #: breaks deadlocks that the server cannot detect, because part of the cycle is in a worker
_FOREIGN_KEY_FAILS = (1451, 1452)
_SLOW = "still waiting for the target to apply a batch of changes. Look for locks there with SHOW PROCESSLIST."


def earliest(positions: list[Position]) -> Position:
    """Return the position up to which all lanes have applied their changes."""
    found = positions[0]
    for position in positions[1:]:
        if position != found and found.covers(position):
            found = position
    return found


class Lanes:
    """The lanes of a source. One batch is written while the caller prepares the next.

    Args:
            config: The job's configuration.
            rules: The source's rules.
        state: The connection that has taken over the source.
        resources: Closes the connections.
        on_applied: Called in another thread with a position and a number of changes, when all lanes have committed.
            activity: Notified when a batch is written.
    """

    def __init__(
        self,
        config: Config,
        rules: Rules,
        state: State,
        resources: ExitStack,
        on_applied: Callable[[Position, int], None],
        activity: Activity,
    ) -> None:
        self._activity = activity
        self._source, self._rules, self._on_applied = rules.source_id, rules, on_applied
        self._wanted = config.worker_count
        self._connections = [resources.enter_context(State(config)) for _ in state.positions(self._source)]
        for lane, connection in enumerate(self._connections):
            connection.take_over(f"{state.schema} lane {lane} of {self._source}")
            connection.run(f"SET SESSION innodb_lock_wait_timeout = {LOCK_WAIT_S}")
        positions = state.positions(self._source)  # now that no earlier attempt can commit
        self.start = earliest(positions)
        self.mark = state.marks(self._source)[positions.index(self.start)]  #: saved with the next positions
        self._ahead = {lane: one for lane, one in enumerate(positions) if not self.start.covers(one)}
        #: The rest of their batch must be divided as it was, even if a user has changed an index meanwhile.
        self._divisions: dict[int, Division] = {}
        for lane in self._ahead:
            self._divisions |= state.divisions(self._source, lane)
        if not self._ahead and len(positions) != self._wanted:
            with state.transaction():
                state.reset_positions(self._source, self.start, self.mark, self._wanted)
            raise Again
        self._threads = resources.enter_context(ThreadPoolExecutor(len(positions) + 1, "lane"))
        self._writing: Future[None] | None = None
        self._changes = 0  #: written, but not yet committed

    @property
    def is_recovering(self) -> bool:
        return bool(self._ahead)

    def joins_at(self, position: Position) -> bool:
        """Whether a batch must end here, because a lane that is ahead continues here."""
        return any(map(position.covers, self._ahead.values()))

    def is_free(self) -> bool:
        """Whether `write` would not wait. Raises the error of the last batch."""
        if self._writing is not None and self._writing.done():
            self.finish()
        return self._writing is None

    def finish(self) -> None:
        """Wait until the last batch is written. Raises Blocked, SqlError and Again."""
        if self._writing is not None:
            self._writing.result()
            self._writing = None

    def write(self, batch: list[tuple[Shape, Rows]], position: Position | None, mark: Mark) -> None:
        """Start writing a batch that ends at `position`. None means a partial batch, which is not committed."""
        self.finish()
        self.mark = mark
        self._writing = self._threads.submit(self._write, batch, position)
        if self._ahead:
            self.finish()

    def _write(self, batch: list[tuple[Shape, Rows]], position: Position | None) -> None:
        batch = without_skipped(batch, self._rules, self._connections[0])
        # A lane that keeps its transaction open for the next part could hold a lock on a gap that another one needs.
        is_split = position is None or self._changes > 0
        for shape, rows in batch:
            self._divisions.setdefault(shape.table_id, 0 if is_split else shape.division)
            self._changes += len(rows.changes)
        parts = [
            self._threads.submit(self._write_lane, lane, steps, position)
            for lane, steps in enumerate(plan(batch, self._divisions, len(self._connections)))
            if lane not in self._ahead
        ]
        with self._activity.during(_SLOW):
            wait(parts)
        for part in parts:
            part.result()
        if position is None:
            return
        self._on_applied(position, self._changes)
        self._changes = 0
        self._ahead = {lane: one for lane, one in self._ahead.items() if not position.covers(one)}
        if not self._ahead:
            self._divisions = {}
            if len(self._connections) != self._wanted:
                raise Again

    def _write_lane(self, lane: int, steps: list[Step], position: Position | None) -> None:
        target = self._connections[lane]
        try:
            if steps and not target.in_transaction:
                target.run("BEGIN")
            for step in steps:
                _run(target, step)
            if position is not None:
                target.save_position(self._source, lane, position, self.mark, self._divisions)
                if target.in_transaction:
                    target.run("COMMIT")
        except BaseException:
            target.close()  # other lanes may wait for its locks
            raise


def _run(target: State, step: Step) -> None:
    """Run a step. If the target rejects it, run its halves, to find the row."""
    sql, source = step.sql(), step.shape.mapping.source
    try:
        if not target.fits(sql):
            raise too_large(source, step.key())
        if step.cascades:
            _run_with_foreign_keys(target, sql, is_incomplete=step.shape.overwrite)
        else:
            target.write(sql, step.count_invalid_enums)
    except (SqlError, Blocked) as error:
        if isinstance(error, SqlError) and (error.is_temporary or not target.is_still_in_transaction()):
            raise
        if len(step.rows) == 1:
            raise rejected_row(source, step.key(), error) if isinstance(error, SqlError) else error from None
        middle = len(step.rows) // 2
        _run(target, replace(step, rows=step.rows[:middle]))
        _run(target, replace(step, rows=step.rows[middle:]))


def _run_with_foreign_keys(target: State, sql: str, *, is_incomplete: bool) -> None:
    target.run("SET foreign_key_checks = 1")
    try:
        target.run(sql)
    except SqlError as error:
        if not is_incomplete or error.code not in _FOREIGN_KEY_FAILS:
            raise
        target.run("SET foreign_key_checks = 0")  # the row that it refers to has not been copied yet
        target.run(sql)
    target.run("SET foreign_key_checks = 0")
