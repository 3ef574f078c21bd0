"""The connections of a worker that copies and checks chunks."""

import time
from collections.abc import Iterable
from contextlib import ExitStack

from tiflow.job_types.replicate.binlog.position import Position
from tiflow.job_types.replicate.config import Config
from tiflow.job_types.replicate.database import Again, Database
from tiflow.job_types.replicate.lanes import earliest
from tiflow.job_types.replicate.ranges import Shard
from tiflow.job_types.replicate.rules import Rules
from tiflow.job_types.replicate.state import State, Table
from tiflow.job_types.replicate.tables import read_target

FOLLOWER_WAIT_S = 2.0
LOCK_WAIT_S = 2  #: shorter than that of the lanes, so that a chunk gives way to changes


class Servers:
    """The connections of a worker, and the definitions that it has read."""

    def __init__(self, config: Config, name: str, resources: ExitStack) -> None:
        self.config, self._resources = config, resources
        self.rules = {source.source_id: Rules(config, source) for source in config.mysql_instances}
        self.state = resources.enter_context(State(config))  #: has the transaction of the chunk
        self.state.take_over(f"{self.state.schema} {name}")
        self.state.run(f"SET SESSION innodb_lock_wait_timeout = {LOCK_WAIT_S}, wait_timeout = 600")
        self.target = resources.enter_context(State(config))  #: reads, and keeps no locks that a schema change needs
        self.waited_s = 0.0  #: for followers, in total
        self._sources: dict[str, Database] = {}
        self._shards: dict[int, Shard] = {}
        self._applied: dict[str, Position] = {}

    def shard(self, table: Table) -> Shard:
        known = self._shards.get(table.id)
        if known is None or known.table.version != table.version:
            if table.source not in self._sources:
                server = self.config.source(table.source).server
                self._sources[table.source] = self._resources.enter_context(
                    Database(server, f"the source {table.source}")
                )
            destination, target = (
                self.rules[table.source].destination(table.name),
                read_target(self.target, table.target),
            )
            known = self._shards[table.id] = Shard(self._sources[table.source], table, destination, target)
        return known

    def forget_definitions(self) -> None:
        self._shards = {}

    def position(self, shard: Shard) -> Position | None:
        """Return the end of the binary log of a source; None: changes are not followed."""
        if self.config.task_mode == "full":
            return None
        if (source := shard.table.source) not in self._applied:
            self._applied[source] = earliest(self.target.positions(source))
        return shard.database.position(self._applied[source].gtids is not None)

    def wait_for_followers(self, shards: Iterable[Shard]) -> None:
        """Wait until the target has all changes that these sources have now. Raises Again if that takes long."""
        start_s = time.monotonic()
        for source, shard in {shard.table.source: shard for shard in shards}.items():
            if (position := self.position(shard)) is None:
                return
            while not self._applied[source].covers(position):
                if time.monotonic() > start_s + FOLLOWER_WAIT_S:
                    raise Behind
                self._applied[source] = earliest(self.target.positions(source))
                if not self._applied[source].covers(position):
                    time.sleep(0.01)
        self.waited_s += time.monotonic() - start_s


class Behind(Again):
    """A follower has not reached a position in time."""
