"""Takes chunks of tables from the state, one at a time, and copies or checks them.

A chunk is locked, written and deleted in one transaction of the target. So a worker may die at any moment.
"""

import math
import threading
import time
from contextlib import ExitStack
from functools import partial
from typing import Any

from msgspec.structs import replace

from tiflow_replicate.chunks.checking import check_chunk, mode_of, raise_counter
from tiflow_replicate.chunks.copying import copy_chunk
from tiflow_replicate.chunks.keyless import check_whole, copy_whole
from tiflow_replicate.chunks.ranges import Shard, Side, TooLarge
from tiflow_replicate.chunks.servers import Behind, Servers
from tiflow_replicate.config import Config
from tiflow_replicate.database import DISCONNECTED, Again, Blocked, SqlError, too_large
from tiflow_replicate.problems import RETRY_S, Problem, describe
from tiflow_replicate.state import WHOLE, Chunk, State, Table, as_json
from tiflow_replicate.tables import show_key

FIRST_ROWS, ROWS_MAX = 2_000, 20_000  #: the initial and the maximum number of rows per chunk
CHUNK_S = 0.25  #: how long a chunk's statements should take; they block changes to the chunk's rows
PIECES = 4  #: how many chunks are split off the rest of a table at a time
IDLE_S = 0.05
SHOWN_S = 5.0  #: how long a table's last failure is shown; another worker may have finished the chunk since


class ChunkWorker:
    """Other threads may call `problems` and read `rows`."""

    def __init__(self, config: Config, name: str, log: Any, stopping: threading.Event) -> None:
        self._config, self._name, self._log, self._stopping = config, name, log, stopping
        self.rows = 0  #: the number of rows that this process has copied
        self._problem = Problem("", log)  #: tracks connection errors
        self._failed: dict[int, tuple[Problem, float]] = {}  #: by table: its problem, and when it is tried again
        self._sizes: dict[
            tuple[int, bool], int
        ] = {}  #: by table and whether it is checked: the rows of the next chunks
        #: this worker's share of `max-rows-per-second`
        self._rows_per_s = config.max_rows_per_second / config.pool_size or math.inf
        self._races: dict[int, int] = {}  #: the number of races lost, by chunk

    def problems(self) -> list[Problem]:
        now_s = time.monotonic()
        return [
            self._problem,
            *(problem for problem, due_s in list(self._failed.values()) if now_s < due_s + SHOWN_S),
        ]

    def run(self) -> None:
        """Work until `stopping` is set."""
        while not self._stopping.is_set():
            try:
                with ExitStack() as resources:
                    servers = Servers(self._config, self._name, resources)
                    while not self._stopping.is_set():
                        has_worked = self._take_chunk(servers)
                        self._problem.clear()
                        if not has_worked:
                            self._stopping.wait(IDLE_S)
            except Again:
                pass
            except (Blocked, SqlError) as error:
                self._stopping.wait(self._problem.note(error))

    def _take_chunk(self, servers: Servers) -> bool:
        """Work on a chunk. Return whether there was one."""
        state, now_s = servers.state, time.monotonic()
        chunk = table = None
        try:
            with state.transaction():
                chunk = state.claim_chunk([id_ for id_, (_, due_s) in self._failed.items() if now_s < due_s])
                if chunk is None:
                    self._forget_solved(state)
                    return False
                # A table may have been set aside or dropped, and a check may have been replaced by another.
                condition = "id = %s AND status = 'followed' AND %s IN (0, check_id)"
                table = next(iter(state.tables(condition, chunk.table_id, chunk.check_id)), None)
                rows = 0 if table is None else self._work(servers, chunk, table)
                state.run("DELETE FROM chunks WHERE id = %s", chunk.id)
            if not chunk.check_id:
                self.rows += rows
            self._races.pop(chunk.id, None)
            self._limit_load(servers, rows, now_s)
        except (Again, Blocked, SqlError) as error:
            if chunk is None or table is None or (isinstance(error, SqlError) and error.code in DISCONNECTED):
                raise
            servers.forget_definitions()
            if isinstance(error, Again) or (isinstance(error, SqlError) and error.is_temporary):
                self._races[chunk.id] = self._races.get(chunk.id, 0) + (not isinstance(error, Behind))
                self._stopping.wait(IDLE_S)
                return True
            if not servers.is_unchanged(table):  # the definitions may differ just because the follower is behind
                return True
            problem, due_s = self._failed.get(table.id, (None, 0.0))
            problem = problem if problem and now_s < due_s + SHOWN_S else Problem(table.source, self._log)
            self._failed[table.id] = problem, time.monotonic() + max(problem.note(error), RETRY_S)
            if problem.error is not None:
                state.run("UPDATE chunks SET error = %s WHERE id = %s", describe(error), chunk.id)
            raise Again from None  # new connections see what a user has changed, for example max_allowed_packet
        return True

    def _forget_solved(self, state: State) -> None:
        if self._failed:
            open_tables = state.open_tables()
            self._failed = {id_: failure for id_, failure in self._failed.items() if id_ in open_tables}

    def _limit_load(self, servers: Servers, rows: int, start_s: float) -> None:
        if self._config.max_rows_per_second and not servers.target.value("SELECT is_urgent FROM job"):
            self._stopping.wait(max(0.0, start_s + rows / self._rows_per_s - time.monotonic()))

    def _work(self, servers: Servers, chunk: Chunk, table: Table) -> int:
        """Process a chunk, or split it into smaller chunks. Return its number of rows."""
        state, shard = servers.state, servers.shard(table)
        if chunk.bounds.order not in ("", shard.order):
            whole = "SELECT 1 FROM chunks WHERE table_id = %s AND check_id = %s AND bounds = %s"
            if not state.rows(whole, table.id, chunk.check_id, as_json(WHOLE)):
                state.add_chunk(table.id, table.source, chunk.check_id)
            return 0
        if chunk.check_id and chunk.bounds == WHOLE:
            raise_counter(servers, shard, chunk)
            if mode_of(servers, chunk) == "counter":
                return 0
        if shard.key:
            rows = self._work_on_range(servers, chunk, shard)
        elif chunk.check_id:
            rows = check_whole(servers, shard, chunk, partial(self._limit_load, servers))
        else:
            rows = copy_whole(servers, shard, partial(self._limit_load, servers))
        # A schema change that the chunk may have seen before its last wait for the follower is applied by now, and
        # has raised the version. A `Watch` has guarded the later reads.
        if not state.rows(
            "SELECT 1 FROM `tables` WHERE id = %s AND version = %s FOR UPDATE", table.id, table.version
        ):
            raise Again
        if not chunk.check_id:
            state.run("UPDATE `tables` SET rows_copied = rows_copied + %s WHERE id = %s", rows, table.id)
        return rows

    def _work_on_range(self, servers: Servers, chunk: Chunk, shard: Shard) -> int:
        state, sizes, kind = servers.state, self._sizes, (chunk.table_id, bool(chunk.check_id))
        if not chunk.size:
            self._cut(state, chunk, shard, shard, sizes.get(kind, FIRST_ROWS))
            return 0
        if self._races.get(chunk.id, 0) >= 3 and chunk.size > 1:
            self._cut(state, chunk, shard, shard, chunk.size // PIECES)
            return 0
        start_s = time.monotonic() - servers.waited_s
        state.run("SAVEPOINT chunk")
        try:
            rows = (check_chunk if chunk.check_id else copy_chunk)(servers, shard, chunk)
        except TooLarge as large:
            if large.rows <= 1:
                key = large.side.key_after(shard.key, chunk.bounds, 1)
                raise too_large(shard.name, show_key(shard.key, key) if key else "") from None
            state.run("ROLLBACK TO chunk")
            sizes[kind] = max(1, min(large.rows // PIECES, ROWS_MAX))
            self._cut(state, chunk, shard, large.side, sizes[kind])
            return 0
        fitting = int(rows * CHUNK_S / max(time.monotonic() - servers.waited_s - start_s, 1e-3))
        sizes[kind] = max(1, min(ROWS_MAX, 4 * chunk.size, max(fitting, chunk.size // 2)))
        return rows

    def _cut(self, state: State, chunk: Chunk, shard: Shard, side: Side, rows: int) -> None:
        """Split a chunk into a few pieces of `rows` rows of `side` each, plus one chunk for the rest."""
        table, rest = shard.table, replace(chunk.bounds, order=shard.order)
        rows = max(1, int(min(rows, self._rows_per_s)))
        for _ in range(PIECES):
            high = side.key_after(shard.key, rest, rows)
            if high is None or high == rest.high:
                state.add_chunk(table.id, table.source, chunk.check_id, rows, rest)
                return
            state.add_chunk(table.id, table.source, chunk.check_id, rows, replace(rest, high=high))
            rest = replace(rest, low=high)
        state.add_chunk(table.id, table.source, chunk.check_id, 0, rest)
