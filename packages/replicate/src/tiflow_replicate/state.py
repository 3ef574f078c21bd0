"""The state of a replication: a schema in the target, so that it changes in the same transactions as the data.

If the target loses its last transactions or is restored from a backup, the state goes back with the data.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Literal, TypeAlias

from msgspec import Struct, json

from tiflow.framework import Final
from tiflow_replicate.binlog.events import Name, Place, Row
from tiflow_replicate.binlog.position import Position
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config
from tiflow_replicate.database import NO_SUCH_TABLE, Database, SqlError
from tiflow_replicate.problems import printable

FORMAT = 2
#: The fields of `Table` explain most columns of `tables`.
_TABLES = {
    "sources": """
        source VARCHAR(64) PRIMARY KEY,
        server VARCHAR(100) NOT NULL DEFAULT '' COMMENT 'the server to which files and offsets belong',
        asked INT NOT NULL DEFAULT 1 COMMENT 'grows to make the follower list and compare all tables',
        answered INT NOT NULL DEFAULT 0 COMMENT 'the last request that the follower has caught up with',
        left_out TEXT COMMENT 'the temporary tables of online schema changes',
        gap TEXT COMMENT 'why the binary log cannot be followed any further',
        resync BOOL NOT NULL DEFAULT FALSE COMMENT 'whether a user has told to continue at the end of the log',
        skipped VARCHAR(600) NOT NULL DEFAULT '' COMMENT 'the transaction that a user has told to skip',
        schema_change MEDIUMTEXT COMMENT 'how far the last schema change has got'""",
    "positions": """
        source VARCHAR(64), lane INT, position MEDIUMTEXT NOT NULL, mark TEXT NOT NULL,
        divisions MEDIUMTEXT COMMENT 'how the last batch was divided among the lanes', PRIMARY KEY (source, lane)""",
    "prepared": """
        source VARCHAR(64), xid VARCHAR(300) COMMENT 'an XA transaction that is neither committed nor rolled back',
        changes LONGTEXT NOT NULL, PRIMARY KEY (source, xid)""",
    "tables": """
        id BIGINT AUTO_INCREMENT PRIMARY KEY,
        source VARCHAR(64) NOT NULL, source_schema VARCHAR(64) NOT NULL, source_table VARCHAR(64) NOT NULL,
        target_schema VARCHAR(64) NOT NULL, target_table VARCHAR(64) NOT NULL,
        status VARCHAR(8) NOT NULL, version BIGINT NOT NULL DEFAULT 0, overwrite BIGINT NOT NULL DEFAULT 0,
        keeps_rows BOOL NOT NULL DEFAULT FALSE, owned BOOL NOT NULL DEFAULT FALSE,
        keyless BOOL NOT NULL DEFAULT FALSE, made VARCHAR(64) NOT NULL DEFAULT '',
        seen VARCHAR(64) NOT NULL DEFAULT '', rules VARCHAR(64) NOT NULL DEFAULT '',
        compare VARCHAR(4) NOT NULL DEFAULT '', problem VARCHAR(2000) NOT NULL DEFAULT '',
        warning VARCHAR(1000) NOT NULL DEFAULT '', doubt VARCHAR(1000) NOT NULL DEFAULT '',
        verified BOOL NOT NULL DEFAULT FALSE, verdict VARCHAR(2000) NOT NULL DEFAULT '',
        check_id BIGINT NOT NULL DEFAULT 0, doubts BIGINT NOT NULL DEFAULT 0,
        doubts_checked BIGINT NOT NULL DEFAULT 0,
        tries INT NOT NULL DEFAULT 0 COMMENT 'checks in a row after which there was a doubt again',
        due_s BIGINT NOT NULL DEFAULT 0 COMMENT 'the earliest time of the next automatic check',
        alterations MEDIUMTEXT COMMENT 'the statements of an online schema change that has not swapped yet',
        rows_copied BIGINT NOT NULL DEFAULT 0, rows_estimated BIGINT NOT NULL DEFAULT 0,
        rows_repaired BIGINT NOT NULL DEFAULT 0,
        KEY (source, source_schema, source_table), KEY (target_schema, target_table), KEY (check_id)""",
    "chunks": """
        id BIGINT AUTO_INCREMENT PRIMARY KEY, table_id BIGINT NOT NULL, source VARCHAR(64) NOT NULL,
        check_id BIGINT NOT NULL COMMENT '0: it is to be copied', size BIGINT NOT NULL DEFAULT 0, bounds MEDIUMTEXT,
        error VARCHAR(2000) NOT NULL DEFAULT '' COMMENT 'why it has failed repeatedly', KEY (table_id)""",
    "checks": """
        id BIGINT AUTO_INCREMENT PRIMARY KEY, table_id BIGINT NOT NULL COMMENT 'the first of its shards',
        mode VARCHAR(8) NOT NULL, is_open BOOL NOT NULL DEFAULT TRUE,
        rows_estimated BIGINT NOT NULL, rows_checked BIGINT NOT NULL DEFAULT 0,
        different BIGINT NOT NULL DEFAULT 0, repaired BIGINT NOT NULL DEFAULT 0, examples MEDIUMTEXT NOT NULL,
        is_requested BOOL NOT NULL COMMENT 'whether a user has asked for it',
        repaired_before BIGINT NOT NULL COMMENT 'by earlier checks for the same request',
        kept BIGINT NOT NULL DEFAULT 0 COMMENT 'rows that only the target has, and is meant to have',
        next_id DECIMAL(20) NOT NULL DEFAULT 0 COMMENT 'to which AUTO_INCREMENT was raised', KEY (is_open)""",
    "awaited": """
        table_id BIGINT COMMENT 'a shard that has yet to make a schema change that another one has made',
        digest CHAR(64), statement TEXT NOT NULL, PRIMARY KEY (table_id, digest), KEY (digest)""",
    "job": """
        format INT PRIMARY KEY, owner VARCHAR(300) NOT NULL COMMENT 'the job that runs this replication',
        request MEDIUMTEXT COMMENT 'the last check or cut-over that a user has asked for',
        report MEDIUMTEXT COMMENT 'its results by table',
        is_urgent BOOL NOT NULL DEFAULT FALSE COMMENT 'whether the writes to the sources are stopped for it',
        cut_over BOOL NOT NULL DEFAULT FALSE COMMENT 'whether the followers must stop'""",
}
DOUBT_CHARS = 1_000
_RETIRED = "{} (retired)"  #: no source can have this id

#: The lane that writes all rows of a table, or the indexes of the values whose hash picks each row's lane.
Division: TypeAlias = int | tuple[int, ...]
#: What a check does: "compare" rows, also "repair" them, or only raise the "counter" of a verified table.
Mode: TypeAlias = Literal["compare", "repair", "counter"]


class Table(Struct, frozen=True):
    """A selected table of a source.

    A table is trusted only while it is `verified`: a check has found it equal, and since then the follower has
    applied all its changes as rows. Whatever breaks this chain is a `doubt`, which queues another check.
    """

    name: Name
    target: Name
    id: int
    source: str
    #: Changes are applied only to a "followed" table. A "new" table was never followed; an "aside" table once was.
    status: Literal["new", "followed", "aside"]
    version: int  #: grows before and after each schema change
    overwrite: int  #: not 0: the target may have a row that a change will insert
    #: Whether the target is meant to have rows that no followed shard has: a filter of any shard has kept them, or
    #: they are from a retired shard. This is derived from all shards, so it must never be written back.
    keeps_rows: bool
    owned: bool  #: whether all target rows came from this replication, so the job may repair them unasked
    keyless: bool  #: if so, its rows are not followed; it is copied again as a whole
    made: str  #: the target's fingerprint as the job left it; "" if a user defined the target
    seen: str  #: the last fingerprint of the target that the job knows of
    rules: str  #: the signature of the rules under which it was followed
    #: which comparison of definitions is due: whether the target can hold the rows, or also that it is identical
    compare: Literal["", "fit", "same"]
    problem: str  #: what a user must change in the definitions or the privileges
    warning: str  #: why its rows cannot be trusted between two checks
    doubt: str  #: why a check is due
    verified: bool
    verdict: str  #: what the last check has left different
    check_id: int  #: the id of the last check
    doubts: int  #: grows with each doubt
    doubts_checked: int  #: the value of `doubts` when the last check began


_KEEPS_ROWS = (
    "EXISTS (SELECT 1 FROM `tables` AS shard WHERE shard.target_schema = `tables`.target_schema AND "
    "shard.target_table = `tables`.target_table AND shard.status <> 'new' AND "
    "(shard.keeps_rows OR shard.source NOT IN %s))"
)
_FIELDS = ", ".join(Table.__struct_fields__[2:]).replace("keeps_rows", _KEEPS_ROWS)
_COLUMNS = f"source_schema, source_table, target_schema, target_table, {_FIELDS}"


class Mark(Struct, frozen=True):
    """What is saved beside a position."""

    server: str = ""
    place: Place = Place()  #: in the binary log of this server
    changed_by: str = ""  #: the last transaction that has concerned a selected table
    finished_xid: str = ""  #: the XA transaction that has ended exactly at the position
    has_trusted: bool = False  #: whether a statement was found not to use a view, a trigger or a function


class Bounds(Struct, frozen=True):
    """The rows with low < key <= high. None is unlimited."""

    order: str = ""  #: describes the key when the range was cut; after a change of the key, the range has no meaning
    low: Row | None = None
    high: Row | None = None


WHOLE = Bounds()


class Chunk(Struct, frozen=True):
    """Rows that have yet to be copied or checked."""

    id: int
    table_id: int
    check_id: int  #: 0: they are to be copied
    size: int  #: the number of rows when it was cut; 0: it is the rest of the table
    bounds: Bounds


class State(Database):
    """A connection to the target that uses the state schema by default."""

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
                raise Final(
                    f"the schema {self.schema} has format {found}, not {FORMAT}; use the release that made it"
                )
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

    def marks(self, source: str) -> list[Mark]:
        """Return the mark of each lane."""
        rows = self.rows("SELECT mark FROM positions WHERE source = %s ORDER BY lane", source)
        return [json.decode(text, type=Mark) for (text,) in rows]

    def reset_positions(self, source: str, position: Position, mark: Mark, lanes: int) -> None:
        """Give all lanes the same position. Call it in a transaction."""
        self.run("DELETE FROM positions WHERE source = %s", source)
        for lane in range(lanes):
            self.run("INSERT INTO positions VALUES %s", (source, lane, as_json(position), as_json(mark), "{}"))

    def save_position(
        self, source: str, lane: int, position: Position, mark: Mark, divisions: dict[int, Division]
    ) -> None:
        self.run(
            "UPDATE positions SET position = %s, mark = %s, divisions = %s WHERE source = %s AND lane = %s",
            *(as_json(position), as_json(mark), as_json(divisions), source, lane),
        )

    def divisions(self, source: str, lane: int) -> dict[int, Division]:
        """Return how the tables in the last batch of a lane were divided, by their ids."""
        text = self.value("SELECT divisions FROM positions WHERE source = %s AND lane = %s", source, lane)
        return json.decode(text, type=dict[int, Division])

    # ---- tables

    def tables(self, condition: str = "TRUE", *values: Any) -> list[Table]:
        """Return the tables of the configured sources for which an SQL condition holds."""
        query = f"SELECT {_COLUMNS} FROM `tables` WHERE source IN %s AND ({condition}) ORDER BY id"
        rows = self.rows(query, self.source_ids, self.source_ids, *values)
        return [Table(row[:2], row[2:4], *row[4:]) for row in rows]

    def has_tables(self, condition: str) -> bool:
        return bool(
            self.rows(f"SELECT 1 FROM `tables` WHERE source IN %s AND ({condition}) LIMIT 1", self.source_ids)
        )

    def is_listing(self) -> bool:
        """Whether a follower has yet to list its tables and to catch up."""
        return bool(self.rows("SELECT 1 FROM sources WHERE answered < asked AND source IN %s", self.source_ids))

    def ask_for_review(self, source: str) -> None:
        """Make a follower list and compare all its tables."""
        self.run("UPDATE sources SET asked = asked + 1 WHERE source = %s", source)

    def shards(self, target: Name) -> list[Table]:
        """Return all tables that have written to this target."""
        return self.tables("target_schema = %s AND target_table = %s AND status <> 'new'", *target)

    def keep_rows(self, tables: Iterable[Table]) -> None:
        """Note that a filter keeps rows in the targets of these tables. That is never taken back."""
        self.update(tables, keeps_rows=True)

    def retire(self, table: Table) -> None:
        """Stop replicating a shard whose rows stay in the merged table, like the rows of a removed source."""
        self.run("DELETE FROM awaited WHERE table_id = %s", table.id)
        self.update([table], source=_RETIRED.format(table.source))

    def end_retirement(self, source: str, name: Name, target: Name) -> None:
        """Take back a retired shard. Its old rows may be outdated or the only copy, so a user decides about them."""
        where = "WHERE (source, source_schema, source_table, target_schema, target_table) = %s"
        key = _RETIRED.format(source), *name, *target
        if found := self.rows(f"SELECT keeps_rows FROM `tables` {where}", key):
            self.run(f"DELETE FROM `tables` {where}", key)
            if any(has_kept for (has_kept,) in found):
                self.keep_rows(self.shards(target))
            self.update(self.shards(target), owned=False, check_id=0)
            self.doubt([target], f"the shard {'.'.join(name)} has returned", has_missed=False)

    def forget_retired_shards(self, target: Name) -> None:
        query = "DELETE FROM `tables` WHERE (target_schema, target_table) = %s AND source NOT IN %s"
        self.run(query, target, self.source_ids)

    def has_retired_shards(self, target: Name) -> bool:
        query = (
            "SELECT 1 FROM `tables` WHERE (target_schema, target_table) = %s AND source NOT IN %s AND status <> 'new'"
        )
        return bool(self.rows(query, target, self.source_ids))

    def add_table(self, source: str, name: Name, target: Name, **fields: Any) -> int:
        """Add a table with these other columns, and return its id."""
        names = ", ".join(["source, source_schema, source_table, target_schema, target_table", *fields])
        self.run(f"INSERT INTO `tables` ({names}) VALUES %s", (source, *name, *target, *fields.values()))
        return int(self.value("SELECT LAST_INSERT_ID()"))

    def update(self, tables: Iterable[Table], **fields: Any) -> None:
        """Set columns of tables."""
        if ids := [table.id for table in tables]:
            assignments = ", ".join(f"{name} = %s" for name in fields)
            self.run(f"UPDATE `tables` SET {assignments} WHERE id IN %s", *fields.values(), ids)

    def doubt(self, targets: Collection[Name], reason: str, *, has_missed: bool) -> None:
        """Stop trusting the rows of these targets, and queue their checks.

        With `has_missed`, changes were not applied. Later changes then overwrite the rows that they find, unless
        a filter may have kept those.
        """
        if not targets:
            return
        where = "(target_schema, target_table) IN %s AND status <> 'new'"
        overwritten = [table.id for table in self.tables(where, list(targets)) if has_missed and not table.keeps_rows]
        self.run(
            "UPDATE `tables` SET doubt = %s, doubts = doubts + 1, verified = FALSE, "
            f"overwrite = overwrite + (id IN %s) WHERE {where}",
            *(printable(reason, DOUBT_CHARS), [0, *overwritten], list(targets)),
        )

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
        """Make all chunks of these tables that are now in progress fail."""
        for target in targets:
            self.run(
                "UPDATE `tables` SET version = version + 1 WHERE target_schema = %s AND target_table = %s", *target
            )

    # ---- chunks

    def add_chunk(self, table_id: int, source: str, check_id: int, size: int = 0, bounds: Bounds = WHOLE) -> None:
        self.run(
            "INSERT INTO chunks (table_id, source, check_id, size, bounds) VALUES %s",
            (table_id, source, check_id, size, as_json(bounds)),
        )

    def claim_chunk(self, except_tables: Sequence[int]) -> Chunk | None:
        """Lock an unclaimed chunk until the end of the transaction."""
        rows = self.rows(
            "SELECT id, table_id, check_id, size, bounds FROM chunks FORCE INDEX (PRIMARY) WHERE source IN %s AND "
            "table_id NOT IN %s ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
            *(self.source_ids, [0, *except_tables]),
        )
        return Chunk(*rows[0][:4], json.decode(rows[0][4], type=Bounds)) if rows else None  # type: ignore[call-arg]

    def open_tables(self, condition: str = "TRUE") -> dict[int, str]:
        """Return the ids of the tables that have chunks `c` for which an SQL condition holds.

        Each id maps to an error if all these chunks keep failing, and otherwise to "".
        """
        query = (
            "SELECT t.id, MIN(c.error) FROM chunks c JOIN `tables` t ON t.id = c.table_id "
            f"WHERE t.source IN %s AND c.check_id IN (0, t.check_id) AND {condition} GROUP BY t.id"
        )
        return dict(self.rows(query, self.source_ids))

    def copying(self) -> dict[int, str]:
        """Return the `open_tables` whose copy is not complete."""
        return self.open_tables("c.check_id = 0")


def as_json(value: Any) -> str:
    return json.encode(value).decode()
