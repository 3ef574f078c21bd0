"""The state of a replication: a schema in the target, so that it changes in the same transactions as the data.

If the target loses its last transactions or is restored from a backup, the state goes back with the data.
"""

from collections.abc import Sequence
from typing import Any, Literal, TypeAlias

from msgspec import Struct, json

from tiflow.framework import Final
from tiflow_replicate.binlog.events import Name, Row
from tiflow_replicate.binlog.position import Position
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config
from tiflow_replicate.database import NO_SUCH_TABLE, Database, SqlError

FORMAT = 1
_TABLES = {
    "sources": """
        source VARCHAR(64) PRIMARY KEY,
        server VARCHAR(100) NOT NULL DEFAULT '' COMMENT 'the server to which files and offsets belong',
        discovering BOOL NOT NULL DEFAULT TRUE COMMENT 'whether tables of the source may be missing in `tables`',
        skipped VARCHAR(600) NOT NULL DEFAULT '' COMMENT 'the transaction that a user has told to skip',
        schema_change MEDIUMTEXT COMMENT 'how far the last schema change has got'""",
    "positions": """
        source VARCHAR(64), lane INT, position MEDIUMTEXT NOT NULL,
        divisions MEDIUMTEXT COMMENT 'how the last batch was divided among the lanes', PRIMARY KEY (source, lane)""",
    "tables": """
        id BIGINT AUTO_INCREMENT PRIMARY KEY,
        source VARCHAR(64) NOT NULL, source_schema VARCHAR(64) NOT NULL, source_table VARCHAR(64) NOT NULL,
        target_schema VARCHAR(64) NOT NULL, target_table VARCHAR(64) NOT NULL,
        version BIGINT NOT NULL DEFAULT 0 COMMENT 'grows before and after each schema change',
        overwrite BIGINT NOT NULL COMMENT 'not 0: a chunk may have written a row that a change will insert',
        unchecked BOOL NOT NULL COMMENT 'whether no check has begun since its copy',
        keeps_rows BOOL NOT NULL DEFAULT FALSE COMMENT 'whether a filter has skipped a statement that removes rows',
        rows_copied BIGINT NOT NULL DEFAULT 0, rows_estimated BIGINT NOT NULL,
        KEY (source, source_schema, source_table), KEY (target_schema, target_table)""",
    "chunks": """
        id BIGINT AUTO_INCREMENT PRIMARY KEY, table_id BIGINT NOT NULL, source VARCHAR(64) NOT NULL,
        kind VARCHAR(8) NOT NULL, size BIGINT NOT NULL DEFAULT 0, bounds MEDIUMTEXT, KEY (table_id)""",
    "checks": """
        table_id BIGINT PRIMARY KEY, name VARCHAR(300) NOT NULL, skipped TEXT NOT NULL,
        rows_estimated BIGINT NOT NULL, rows_checked BIGINT NOT NULL DEFAULT 0,
        different BIGINT NOT NULL DEFAULT 0, repaired BIGINT NOT NULL DEFAULT 0, examples MEDIUMTEXT NOT NULL""",
    "awaited": """
        table_id BIGINT COMMENT 'a shard that has yet to make a schema change that another one has made',
        digest CHAR(64), statement TEXT NOT NULL, PRIMARY KEY (table_id, digest), KEY (digest)""",
    "job": """
        format INT PRIMARY KEY, owner VARCHAR(300) NOT NULL COMMENT 'the job that runs this replication',
        check_number INT NOT NULL DEFAULT 0, check_repairs BOOL NOT NULL DEFAULT FALSE""",
}
_TABLE = "id, source, source_schema, source_table, target_schema, target_table, version, overwrite, keeps_rows"

Kind: TypeAlias = Literal["copy", "check"]
#: the lane that has all rows of a table, or the indexes of the values whose hash chooses the lane of each row
Division: TypeAlias = int | tuple[int, ...]


class Table(Struct, frozen=True):
    """A table of a source that is replicated. Changes of other tables are not applied."""

    id: int
    source: str
    name: Name
    target: Name
    version: int
    overwrite: int
    keeps_rows: bool


class Bounds(Struct, frozen=True):
    """The rows with low < key <= high. None is unlimited."""

    order: str = ""  #: describes the key when the range was cut; after a change of the key, the range has no meaning
    low: Row | None = None
    high: Row | None = None


class Chunk(Struct, frozen=True):
    """Rows that have yet to be copied or checked."""

    id: int
    table_id: int
    kind: Kind
    size: int  #: the number of rows when it was cut; 0: it is the rest of the table
    bounds: Bounds


class State(Database):
    """A connection to the target whose default schema is that of the state."""

    def __init__(self, config: Config, *, timeout_s: float | None = None, use: bool = True) -> None:
        super().__init__(config.target_database, "the target", timeout_s=timeout_s)
        self.schema = config.state_schema
        self.source_ids = [source.source_id for source in config.mysql_instances]
        try:
            if use:
                self.run(f"USE {quote_name(self.schema)}")
        except BaseException:
            self.close()
            raise

    def known_sources(self) -> set[str]:
        """Return the sources that have passed the prechecks. The state need not exist."""
        try:
            return {row[0] for row in self.rows(f"SELECT source FROM {quote_name(self.schema)}.sources")}
        except SqlError as error:
            if error.code not in NO_SUCH_TABLE:
                raise
            return set()

    def create(self, job_id: str, *, claim: bool) -> None:
        """Create what is missing. With `claim`, take the replication over from any other job."""
        self.run(f"CREATE DATABASE IF NOT EXISTS {quote_name(self.schema)}")
        self.run(f"USE {quote_name(self.schema)}")
        for name in _TABLES.keys() - {row[0] for row in self.rows("SHOW TABLES")}:
            options = "ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin"
            self.run(f"CREATE TABLE IF NOT EXISTS `{name}` ({_TABLES[name]}) {options}")
        with self.transaction():
            if (found := self.value("SELECT format FROM job FOR UPDATE")) not in (None, FORMAT):
                raise Final(f"the schema {self.schema} has format {found}, not {FORMAT}; upgrade the executors")
            self.run("INSERT IGNORE INTO job (format, owner) VALUES (%s, %s)", FORMAT, job_id)
            if claim:
                self.run("UPDATE job SET owner = %s", job_id)
            for source in self.source_ids:
                self.run("INSERT IGNORE INTO sources (source) VALUES (%s)", source)

    # ---- positions

    def positions(self, source: str) -> list[Position]:
        """Return for each lane the position up to which it has applied all its changes."""
        rows = self.rows("SELECT position FROM positions WHERE source = %s ORDER BY lane", source)
        return [json.decode(text, type=Position) for (text,) in rows]

    def reset_positions(self, source: str, position: Position, lanes: int) -> None:
        with self.transaction():
            self.run("DELETE FROM positions WHERE source = %s", source)
            for lane in range(lanes):
                self.run("INSERT INTO positions VALUES (%s, %s, %s, '{}')", source, lane, as_json(position))

    def save_position(self, source: str, lane: int, position: Position, divisions: dict[int, Division]) -> None:
        self.run(
            "UPDATE positions SET position = %s, divisions = %s WHERE source = %s AND lane = %s",
            *(as_json(position), as_json(divisions), source, lane),
        )

    def divisions(self, source: str, lane: int) -> dict[int, Division]:
        """Return how the tables in the last batch of a lane were divided, by their ids."""
        text = self.value("SELECT divisions FROM positions WHERE source = %s AND lane = %s", source, lane)
        return json.decode(text, type=dict[int, Division])

    # ---- tables

    def tables(self, condition: str = "TRUE", *values: Any) -> list[Table]:
        """Return the tables of the configured sources for which an SQL condition holds."""
        query = f"SELECT {_TABLE} FROM `tables` WHERE source IN %s AND {condition} ORDER BY id"
        return [Table(*row[:2], row[2:4], row[4:6], *row[6:]) for row in self.rows(query, self.source_ids, *values)]  # type: ignore[call-arg]

    def is_discovering(self) -> bool:
        """Whether a source may have selected tables that are not yet among `tables`."""
        return bool(self.rows("SELECT 1 FROM sources WHERE discovering AND source IN %s", self.source_ids))

    def shards(self, target: Name) -> list[Table]:
        """Return all tables that have this target."""
        return self.tables("target_schema = %s AND target_table = %s", *target)

    def add_table(self, source: str, name: Name, target: Name, *, copy_rows: int | None) -> None:
        """Begin to replicate a table. `copy_rows`: the estimated number of rows to copy; None: there is no copy."""
        self.run(
            "INSERT INTO `tables` (source, source_schema, source_table, target_schema, target_table, overwrite, "
            "unchecked, rows_estimated) VALUES %s",
            (source, *name, *target, copy_rows is not None, copy_rows is not None, copy_rows or 0),
        )
        if copy_rows is not None:
            self.add_chunk(self.value("SELECT LAST_INSERT_ID()"), source, "copy")

    def move_table(self, table: Table) -> None:
        """Save the new names of a table."""
        self.run(
            "UPDATE `tables` SET source_schema = %s, source_table = %s, target_schema = %s, target_table = %s, "
            "version = version + 1 WHERE id = %s",
            *(*table.name, *table.target, table.id),
        )

    def remove_table(self, table: Table) -> None:
        """Stop replicating a table. Its chunks may be locked; the worker that takes one next deletes it."""
        self.run("DELETE FROM `tables` WHERE id = %s", table.id)
        self.run("DELETE FROM awaited WHERE table_id = %s", table.id)

    def invalidate_chunks(self, targets: Sequence[Name]) -> None:
        """Make all chunks of these tables fail that are at work now."""
        for target in targets:
            self.run(
                "UPDATE `tables` SET version = version + 1 WHERE target_schema = %s AND target_table = %s", *target
            )

    # ---- chunks

    def add_chunk(self, table_id: int, source: str, kind: Kind, size: int = 0, bounds: Bounds | None = None) -> None:
        self.run(
            "INSERT INTO chunks (table_id, source, kind, size, bounds) VALUES (%s, %s, %s, %s, %s)",
            *(table_id, source, kind, size, as_json(bounds or Bounds())),
        )

    def claim_chunk(self, except_tables: Sequence[int]) -> Chunk | None:
        """Lock a chunk that no other worker has, until the end of the transaction."""
        rows = self.rows(
            "SELECT id, table_id, kind, size, bounds FROM chunks FORCE INDEX (PRIMARY) WHERE source IN %s AND "
            "table_id NOT IN %s ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
            *(self.source_ids, [0, *except_tables]),
        )
        return Chunk(*rows[0][:4], json.decode(rows[0][4], type=Bounds)) if rows else None  # type: ignore[call-arg]

    def open_tables(self, kind: Kind) -> set[int]:
        """Return the ids of the tables that have chunks of this kind."""
        query = "SELECT t.id FROM chunks c JOIN `tables` t ON t.id = c.table_id WHERE kind = %s AND t.source IN %s"
        return {row[0] for row in self.rows(query, kind, self.source_ids)}


def as_json(value: Any) -> str:
    return json.encode(value).decode()
