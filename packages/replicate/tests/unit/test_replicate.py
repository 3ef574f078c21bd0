"""The parts of `replicate` that need no server. ../system has the others."""

import re
import sqlite3
from contextlib import closing
from io import BytesIO
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pymysql
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiflow_replicate.binlog import source
from tiflow_replicate.binlog.events import Rows
from tiflow_replicate.binlog.position import Position
from tiflow_replicate.columns import Column
from tiflow_replicate.config import Config
from tiflow_replicate.follow import ddl
from tiflow_replicate.follow.changes import Shape, plan
from tiflow_replicate.follow.lag import Lag
from tiflow_replicate.rules import Destination, Rules
from tiflow_replicate.sql import render, tokenize
from tiflow_replicate.tables import Definition, Mapping, Unique

SOURCE = {"source-id": "a", "from": {"user": "u"}}
LEAST = {"name": "n", "target-database": {"user": "u"}, "mysql-instances": [SOURCE]}
TABLE, COLUMNS = ("main", "t"), ("id", "u", "v")
SMALL = st.integers(0, 4)


@given(
    edits=st.lists(st.tuples(SMALL, st.none() | st.tuples(SMALL, SMALL, SMALL)), max_size=30),
    start=st.integers(0, 10),
    has_unique=st.booleans(),
    overwrite=st.booleans(),
    order=st.permutations(range(3)),
)
def test_the_lanes_of_a_batch_give_the_rows_of_the_source_in_any_order(edits, start, has_unique, overwrite, order):
    """Each edit replaces the row with a key, unless that violates a key. The target has seen the first `start`."""
    rows: dict[int, tuple[int, ...]] = {}
    old, changes = {}, []
    for number, (key, after) in enumerate(edits):
        others = [row for row in rows.values() if row[0] != key]
        if after and any(row[0] == after[0] or (has_unique and row[1] == after[1]) for row in others):
            continue
        before = rows.pop(key, None)
        rows |= {after[0]: after} if after else {}
        if number < start:
            old = dict(rows)
        elif before or after:
            changes.append(tuple(row and tuple(map(str, row)) for row in (before, after)))
    if overwrite:  # some rows are not yet copied
        touched = {int(row[0]) for change in changes for row in change if row}
        old = {key: row for key, row in old.items() if key % 2 or key not in touched}
    uniques = (Unique(("id",), False), Unique(("u",), False))[: 1 + has_unique]
    target = Definition(
        TABLE, {name: Column(name, "int", "int", "", False, False, False) for name in COLUMNS}, uniques
    )
    shape = Shape(1, Mapping(TABLE, COLUMNS, Destination(TABLE), target), COLUMNS, overwrite=overwrite)

    lanes = plan([(shape, Rows(TABLE, COLUMNS, "update", changes))], {1: shape.division}, 3)

    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"CREATE TABLE t (id PRIMARY KEY, u {'UNIQUE' * has_unique}, v)")
        database.executemany("INSERT INTO t VALUES (?, ?, ?)", old.values())
        for step in (step for lane in order for step in lanes[lane]):
            sql = step.sql().replace("ON DUPLICATE KEY UPDATE", "ON CONFLICT (id) DO UPDATE SET")
            database.execute(re.sub(r"VALUES\((`\w+`)\)", r"excluded.\1", sql))
        assert sorted(database.execute("SELECT * FROM t")) == sorted(rows.values())


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"name": "a b"}, "name = 'a b': must be 1 to 40"),
        ({"pool_size": 2}, "unknown key pool_size; did you mean pool-size?"),
        ({"pool-size": 0}, "pool-size = 0"),
        ({"task-mode": "dump"}, "task-mode = 'dump': must be one of all, full, incremental"),
        ({"mysql-instances": [{"source-id": "a"}]}, "mysql-instances[0].from: is missing"),
        ({"mysql-instances": [SOURCE, SOURCE]}, "mysql-instances[1].source-id = 'a': is used twice"),
        ({"mysql-instances": [SOURCE | {"route-rules": ["r"]}]}, "there is no [config.routes.r]"),
        ({"mysql-instances": [SOURCE | {"meta": {"binlog-gtid": "x"}}]}, "meta.binlog-gtid: invalid GTIDs"),
        ({"routes": {"r": {"schema-pattern": "~("}}}, "routes.r: '(' is not a regular expression"),
        (
            {"filters": {"f": {"schema-pattern": "*", "events": ["drop"], "action": "Do"}}},
            "filters.f.events = 'drop'",
        ),
        ({"target-database": {"user": "u", "password": 123456}}, "target-database.password"),
        ({"target-database": {"user": "u", "host": "a..b"}}, "host = 'a..b': expected a host name"),
        ({"target-database": {"user": "u", "host": "mysql://u:123456@db:3306"}}, "host = 'db:3306'"),
        ({"target-database": "mysql://u:123456@host"}, "target-database"),
    ],
)
def test_a_mistake_in_the_config_names_its_key_and_no_password(change: dict[str, Any], message: str):
    with pytest.raises(ValueError, match=re.escape(message)) as raised:
        Config.of(LEAST | change)
    assert "123456" not in str(raised.value)


def test_a_rule_applies_to_the_sources_that_name_it_or_else_to_all():
    routes = {
        "named": {"schema-pattern": "Shop_?", "table-pattern": "~^o", "target-table": "orders"},
        "general": {"schema-pattern": "shop_*", "target-schema": "shop"},
    }
    sources = [SOURCE | {"route-rules": ["named"]}, SOURCE | {"source-id": "b"}]
    config = Config.of(LEAST | {"routes": routes, "mysql-instances": sources})
    first, second = (Rules(config, source) for source in config.mysql_instances)

    assert first.destination(("shop_1", "o1")).table == ("shop", "orders")
    assert second.destination(("shop_1", "o1")).table == ("shop", "o1")
    assert [first.wants((schema, "t")) for schema in ("any", "mysql", "tiflow_n")] == [True, False, False]


def translate(sql: str) -> list[Any]:
    destination = Destination(("x", "t"), {"key": "k", "int": "n"}, frozenset({"secret"}), {"shard": "1"})
    change = ddl.parse(tokenize(sql), "d")
    return ddl.Translator(change.tables[0], lambda _: destination).alter(change)


@pytest.mark.parametrize(
    ("sql", "clauses"),
    [
        ("alter table t add `key` int after `int`, lock=none", ["add `k` int after `n`"]),
        ("ALTER TABLE t ADD KEY (`key`(3), a), DROP secret, ADD KEY (secret)", ["ADD KEY (`k`(3), a)"]),
        ("/* app */ ALTER /*!80000 TABLE */ d.t ADD a CHAR(1) DEFAULT ',' -- , b", ["ADD a CHAR(1) DEFAULT ','"]),
        ("CREATE UNIQUE INDEX i ON t (a) LOCK = NONE", ["ADD UNIQUE INDEX i (a, `shard`)"]),
        ("ALTER TABLE t ENGINE Aria TRANSACTIONAL = 1 ROW_FORMAT = PAGE", ["ENGINE = InnoDB"]),
        ("ALTER TABLE t WAIT 3 ADD CHECK (engine = 'v8')", ["ADD CHECK (engine = 'v8')"]),
        (
            "ALTER TABLE t ADD FOREIGN KEY (a) REFERENCES p (b)",
            ["ADD FOREIGN KEY (a, `shard`) REFERENCES `x`.`t` (b, `shard`)"],
        ),
        ("SET STATEMENT lock_wait_timeout = 1 FOR ALTER TABLE t ENGINE = MyISAM", ["ENGINE = InnoDB"]),
    ],
)
def test_only_the_names_of_columns_are_translated(sql: str, clauses: list[str]):
    assert list(map(render, translate(sql))) == clauses


@pytest.mark.parametrize(
    "sql",
    [
        "ALTER TABLE t EXCHANGE PARTITION p WITH TABLE u",
        "ALTER IGNORE TABLE t ADD UNIQUE (a)",
        "ALTER TABLE t NOWAIT IMPORT TABLESPACE",
        "ALTER TABLE t RENAME COLUMN secret TO public",
    ],
)
def test_a_change_that_would_give_other_rows_is_not_followed(sql: str):
    with pytest.raises(ddl.NotFollowed):
        translate(sql)


@given(events=st.lists(st.binary(max_size=20), max_size=6), block_bytes=st.integers(1, 40), cut=st.integers(0, 200))
def test_a_stream_yields_only_whole_events_wherever_its_blocks_and_the_connection_end(events, block_bytes, cut):
    packet_bytes, data, ends = 7, b"", []
    for event in events:
        payload = b"\0" + event
        for start in range(0, len(payload) + 1, packet_bytes):  # a full packet announces another one
            part = payload[start : start + packet_bytes]
            data += len(part).to_bytes(4, "little") + part
        ends.append(len(data))
    found: list[bytes] = []

    with (
        patch.multiple(source, _BLOCK_BYTES=block_bytes, _PACKET_BYTES_MAX=packet_bytes),
        pytest.raises(pymysql.OperationalError),
    ):
        found.extend(source.read_events(SimpleNamespace(_rfile=BytesIO(data[:cut]))))

    assert found == [event for event, end in zip(events, ends, strict=True) if end <= cut]


def test_the_lag_is_the_time_since_the_source_last_had_nothing_that_the_target_lacks():
    lag = Lag()
    lag.see_applied(Position("log.1", 10))
    lag.see_source(Position("log.1", 20), 100)
    assert lag.seconds(100) is None
    lag.see_written(40)
    assert lag.seconds(100) == 60
    for now_s, offset in ((101, 20), (102, 30), (103, 40)):
        lag.see_source(Position("log.1", offset), now_s)
    lag.see_applied(Position("log.1", 20))
    assert lag.seconds(103) == 2
    lag.see_applied(Position("log.2", 4))
    assert (lag.seconds(103), lag.seconds(110)) == (0, 7)
