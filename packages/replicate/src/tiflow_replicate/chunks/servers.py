"""The connections of a worker that copies and checks chunks."""

import time
from collections.abc import Iterable
from contextlib import ExitStack

from tiflow_replicate.binlog.position import Position
from tiflow_replicate.chunks.ranges import Shard
from tiflow_replicate.config import Config
from tiflow_replicate.database import Again, Database
from tiflow_replicate.follow.lanes import earliest
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import State, Table
from tiflow_replicate.tables import read_target
from tiflow_replicate.visibility import wait_until_visible

FOLLOWER_WAIT_S = 2.0
VISIBLE_WAIT_S = 2.0
POLL_S = 0.01
LOCK_WAIT_S = 2  #: shorter than the lanes' timeout, so that a chunk gives way to changes


class Servers:
    """The connections of a worker, and the definitions that it has read."""

    def __init__(self, config: Config, name: str, resources: ExitStack) -> None:
        self.config, self._resources = config, resources
        self.rules = {source.source_id: Rules(config, source) for source in config.mysql_instances}
        self.state = resources.enter_context(State(config))  #: runs the chunk's transaction
        self.state.take_over(f"{self.state.schema} {name}")
        self.state.run(f"SET SESSION innodb_lock_wait_timeout = {LOCK_WAIT_S}, wait_timeout = 600")
        self.target = resources.enter_context(State(config))  #: for reads; holds no locks that block schema changes
        self.target.run(f"SET SESSION lock_wait_timeout = {LOCK_WAIT_S}")
        self.waited_s = 0.0  #: the total time spent waiting for followers
        self._sources: dict[str, Database] = {}
        self._shards: dict[int, Shard] = {}
        self._applied: dict[str, Position] = {}

    def source(self, source_id: str) -> Database:
        if source_id not in self._sources:
            database = Database(self.config.source(source_id).server, f"the source {source_id}")
            self._sources[source_id] = self._resources.enter_context(database)
        return self._sources[source_id]

    def shard(self, table: Table) -> Shard:
        known = self._shards.get(table.id)
        # A user may have altered the target between two checks.
        if known is None or (known.table.version, known.table.check_id) != (table.version, table.check_id):
            destination = self.rules[table.source].destination(table.name)
            known = Shard(self.source(table.source), table, destination, read_target(self.target, table.target))
            self._shards[table.id] = known
        known.table = table
        return known

    def forget_definitions(self) -> None:
        self._shards = {}

    def position(self, source_id: str) -> Position | None:
        """Return the end of a source's binary log, or None if changes are not followed."""
        if self.config.task_mode == "full":
            return None
        if source_id not in self._applied:
            self._applied[source_id] = earliest(self.target.positions(source_id))
        return self.source(source_id).position(self._applied[source_id].gtids is not None)

    def wait_for_followers(self, tables: Iterable[Table]) -> None:
        """Wait until the target has caught up with the current position of these tables' sources. Raises Behind."""
        start_s = time.monotonic()
        for source_id in {table.source for table in tables}:
            if (position := self.position(source_id)) is None:
                return
            while not self._applied[source_id].covers(position):
                if time.monotonic() > start_s + FOLLOWER_WAIT_S:
                    raise Behind
                time.sleep(POLL_S)
                self._applied[source_id] = earliest(self.target.positions(source_id))
        self.waited_s += time.monotonic() - start_s

    def wait_until_visible(self, tables: Iterable[Table]) -> None:
        """Wait until every change that the target may have received is visible in the sources. Raises Blocked."""
        if self.config.task_mode != "full":
            start_s = time.monotonic()
            for source_id in {table.source for table in tables}:
                wait_until_visible(self.source(source_id), VISIBLE_WAIT_S)
            self.waited_s += time.monotonic() - start_s

    def is_unchanged(self, table: Table) -> bool:
        """Whether the table's schema has certainly not changed since the table was read from the state."""
        try:
            self.wait_for_followers([table])
        except Behind:
            return False
        return [one.version for one in self.target.tables("id = %s", table.id)] == [table.version]


class Behind(Again):
    """A follower has not reached a position in time."""
