"""The stream of transactions from a real server: their limits, positions, statements and failures."""

from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

import msgspec
import pymysql
import pytest
from hypothesis import given
from hypothesis import strategies as st

from packages.replicate.tests.system.sources import Source, running_source
from tests.support.mysql import MYSQL_ROOT
from tiflow_replicate.binlog.decoder import Decoder
from tiflow_replicate.binlog.events import Begin, Control, End, Event, Rows, Statement, Unsupported
from tiflow_replicate.binlog.position import Position, has_gtids, parse_gtids
from tiflow_replicate.binlog.source import open_log

pytestmark = pytest.mark.mysql
UUID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"
RESET = "RESET BINARY LOGS AND GTIDS" if MYSQL_ROOT else "RESET MASTER"


@pytest.fixture(scope="module")
def server() -> Iterator[Source]:
    with running_source() as source:
        yield source


@pytest.fixture
def source(server: Source) -> Iterator[Source]:
    with server.session():
        server.run("CREATE TABLE t (id INT PRIMARY KEY, j JSON)")
        yield server


def insert(key: int, table: str = "t") -> str:
    return f"INSERT INTO {table} (id) VALUES ({key})"


def outline(events: list[Event]) -> str:
    """Return | for each Begin, the ids of rows, the first word of statements, controls, and ! for Unsupported."""
    words = []
    for event in events:
        match event:
            case Begin():
                words.append("|")
            case Rows(changes=changes):
                words += [(after or before or "?")[0] for before, after in changes]
            case Statement(sql=sql):
                words.append(sql.split()[0])
            case Control(verb=verb):
                words.append(verb.lower())
            case Unsupported():
                words.append("!")
    return " ".join(words)


@pytest.mark.parametrize("use_gtid", [True, False])
def test_a_stream_from_any_end_yields_the_rest(source: Source, use_gtid: bool) -> None:
    assert has_gtids(source.connection)
    source.run(RESET)
    start = source.position(use_gtid)
    assert start.gtids == ("" if use_gtid else None)
    source.run(
        insert(1),
        "BEGIN",
        insert(2),
        "SAVEPOINT s",
        "UPDATE t SET id = 3 WHERE id = 2",
        "COMMIT",
        "FLUSH BINARY LOGS",
    )
    source.run("CREATE TABLE m (id INT) ENGINE=MyISAM", insert(4, "m"), "SET GLOBAL binlog_checksum = NONE")
    source.run("CREATE TABLE u SELECT * FROM t", "SET GLOBAL binlog_checksum = CRC32")
    other_origin = f"SET gtid_next = '{UUID}:5'" if MYSQL_ROOT else "SET gtid_domain_id = 7"
    source.run(other_origin, insert(5), "SET gtid_next = AUTOMATIC" if MYSQL_ROOT else "SET gtid_domain_id = 0")
    source.run("XA START 'x'", insert(6), "XA END 'x'", "XA COMMIT 'x' ONE PHASE", "DELETE FROM t WHERE id = 1")
    events: list[Event] = []
    ends = {start: 0}
    with source.stream(start) as stream:
        last, inside = stream.position, False
        for event in source.read(stream):
            if isinstance(event, End):
                assert stream.position.covers(last)
                assert not inside or not last.covers(stream.position)
                last, inside = stream.position, False
                ends[last] = len(events)
            else:
                assert (stream.position, inside) == (last, not isinstance(event, Begin))
                inside = True
                events.append(event)
        assert End(idle=True) in islice(stream, 5)
    one_phase = "xa start 6 xa one phase" if MYSQL_ROOT else "6"
    assert outline(events) == f"| 1 | 2 savepoint 3 | CREATE | 4 | CREATE 1 3 | 5 | {one_phase} | 1"
    assert not any("START TRANSACTION" in event.sql for event in events if isinstance(event, Statement))
    for position, count in ends.items():
        assert source.events(msgspec.json.decode(msgspec.json.encode(position), type=Position)) == events[count:]


def test_a_stream_fails_when_its_source_ends_and_a_new_one_continues(server: Source) -> None:
    with server.session():
        server.run("CREATE TABLE t (id INT)")
    starts = [server.position(use_gtid) for use_gtid in (True, False)]
    for key, end in enumerate([server.server.kill, server.server.stop]):
        server.server.execute(insert(key, "d.t"))
        with server.stream(starts[0]) as stream:
            list(server.read(stream))
            end()
            server.server.start()
            with pytest.raises(pymysql.OperationalError):
                list(islice(stream, 100))
    assert [outline(server.events(start)) for start in starts] == ["| 0 | 1"] * 2


def test_a_position_that_the_source_does_not_have_is_an_error(source: Source) -> None:
    starts = [source.position(use_gtid) for use_gtid in (True, False)]
    source.run(insert(1), "FLUSH BINARY LOGS")
    while len(logs := source.run("SHOW BINARY LOGS")) > 1:  # MariaDB keeps a file until its next checkpoint
        source.run(f"PURGE BINARY LOGS TO '{logs[-1][0]}'")
    for start in starts:
        with pytest.raises(pymysql.OperationalError, match="1236"):
            source.events(start)


def test_wanted_is_asked_each_time(source: Source) -> None:
    start = source.position()
    source.run(insert(1), insert(2), insert(3))
    answers = iter([True, False, True])
    assert outline(source.events(start, lambda name: name == ("d", "t") and next(answers))) == "| 1 | | 3"


def test_a_statement_has_the_text_and_variables_of_its_session(source: Source) -> None:
    start = source.position()
    variables = "sql_mode, timestamp, time_zone, collation_server, explicit_defaults_for_timestamp"
    select = "SELECT " + ", ".join(f"@@{name}" for name in variables.split(", "))
    sql = """ALTER TABLE "t" ADD s TIMESTAMP NULL, ADD "é" DATETIME(6) NOT NULL DEFAULT NOW(6) COMMENT '€\\'"""
    source.run(insert(1))
    with source.connect(charset="latin1", database="d") as connection, connection.cursor() as cursor:
        cursor.execute(
            "SET sql_mode = 'ANSI_QUOTES,NO_BACKSLASH_ESCAPES', timestamp = 1700000000.25, time_zone = '+03:00', "
            "collation_server = cp1251_bin, explicit_defaults_for_timestamp = 0"
        )
        cursor.execute(sql)
        cursor.execute("CREATE TABLE u SELECT * FROM t")
        cursor.execute(select)
        expected = list(cursor.fetchall())
    alter, create = (event for event in source.events(start) if isinstance(event, Statement))
    assert (alter.schema, alter.sql, alter.ansi_quotes, alter.backslash_escapes) == ("d", sql, True, False)
    assert '"é"' in create.sql
    assert source.run(*(f"SET SESSION {name} = {value}" for name, value in alter.session.items()), select) == expected


UPDATE = "UPDATE t SET j = JSON_SET(j, '$[0]', 2)"
XA = ["XA START 'x'", insert(2), "XA END 'x'", "XA PREPARE 'x'", "XA COMMIT 'x'"]
#: statements, the outline if the table is wanted and if it is not, and a word of the reason
CASES = {
    "minimal image": (["SET binlog_row_image = MINIMAL", UPDATE], "| !", "|", "binlog_row_image"),
    "no names": (
        ["SET GLOBAL binlog_row_metadata = MINIMAL", UPDATE, "SET GLOBAL binlog_row_metadata = FULL"],
        *("| !", "|", "binlog_row_metadata"),
    ),
    "xa": (XA, "| xa start 2 xa prepare | xa commit", "| xa start xa prepare | xa commit", ""),
    "load data": (
        ["SET binlog_format = STATEMENT", "LOAD DATA LOCAL INFILE '{}' INTO TABLE t (id)"],
        "| !",
        "| !",
        "LOAD",
    ),
}
if MYSQL_ROOT:
    CASES |= {
        "partial JSON": (["SET binlog_row_value_options = PARTIAL_JSON", UPDATE], "| !", "|", "value_options"),
        "compressed": (["SET binlog_transaction_compression = ON", UPDATE], "| !", "| !", "compression"),
    }
else:
    COMPRESS = "SET GLOBAL log_bin_compress_min_len = 10, GLOBAL log_bin_compress = "
    CASES |= {
        "compressed": (
            [COMPRESS + "1", UPDATE, "ALTER TABLE t FORCE", COMPRESS + "0"],
            "| 1 | ALTER",
            "| | ALTER",
            "",
        ),
        "savepoint": (
            [
                "BEGIN",
                insert(2),
                "SAVEPOINT s",
                insert(3),
                "CREATE TEMPORARY TABLE x (id INT)",
                "ROLLBACK TO s",
                "COMMIT",
            ],
            *("| 2 savepoint 3 rollback to", "| savepoint rollback to", ""),
        ),
        "two phases": (["SET binlog_alter_two_phase = 1", "ALTER TABLE t ADD k INT"], "| | ALTER", "| | ALTER", ""),
        "old times": (
            [
                *("SET GLOBAL mysql56_temporal_format = 0", "CREATE TABLE o (id TIME(3))"),
                *("SET GLOBAL mysql56_temporal_format = 1", insert(1, "o")),
            ],
            *("| CREATE | !", "| CREATE |", "FORCE"),
        ),
    }


@pytest.mark.parametrize("case", CASES)
def test_unusual_transactions_are_decoded_or_reported(source: Source, case: str, tmp_path: Path) -> None:
    statements, wanted, unwanted, word = CASES[case]
    (file := tmp_path / "rows").write_text("7\n")
    source.run("INSERT INTO t VALUES (1, JSON_ARRAY(1, REPEAT('x', 999)))")
    start = source.position()
    source.run("SET GLOBAL local_infile = 1")
    with source.connect(database="d", local_infile=True) as connection, connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement.format(file))
    source.run(insert(9))
    events = source.events(start)
    assert outline(events) == wanted + " | 9"
    assert all(word in event.reason for event in events if isinstance(event, Unsupported))
    assert outline(source.events(start, lambda _: False)) == unwanted + " |"


@pytest.mark.skipif(not MYSQL_ROOT, reason="not applicable: only MySQL has tags")
def test_gtids_with_tags_need_positions(source: Source) -> None:
    by_gtid, by_offset = source.position(), source.position(use_gtid=False)
    with source.stream(by_gtid) as stream:
        source.run("SET gtid_next = 'AUTOMATIC:tag'", insert(1), "SET gtid_next = AUTOMATIC")
        with pytest.raises(pymysql.OperationalError, match="enable-gtid = false"):
            list(islice(stream, 20))
    with pytest.raises(ValueError, match="enable-gtid = false"):
        source.position()
    assert outline(source.events(by_offset)) == "| 1"
    source.run(RESET)


@pytest.mark.skipif(not MYSQL_ROOT, reason="not applicable: only MySQL sends heartbeats for what it skips")
def test_a_stream_is_not_idle_before_its_first_transaction(source: Source) -> None:
    start = source.position()
    source.run(insert(1))
    with source.stream(start) as stream:
        assert End(idle=True) not in source.read(stream)


def test_damaged_and_unknown_events_are_never_dropped(source: Source) -> None:
    source.run("SET GLOBAL binlog_checksum = NONE")
    start = source.position(use_gtid=False)
    source.run(insert(1), "SET GLOBAL binlog_checksum = CRC32", insert(2))
    connection, server, first = open_log(source.connect, start)
    raw: list[bytes] = []
    with closing(connection):
        while sum(event[4] == 16 for event in raw) < 2:
            raw.append(connection._read_packet().get_all_data()[1:])  # type: ignore[no-untyped-call]
    kinds = [event[4] for event in raw]
    rows, commit = kinds.index(16) - 1, kinds.index(16)
    begin = next(index for index, kind in enumerate(kinds) if kind in (33, 162))

    def decode(index: int, *replacement: bytes) -> str:
        events = [*raw[:index], *replacement, *raw[index + 1 :]]
        return outline(list(Decoder(server, first, None, lambda _: True).decode(events)))

    def event(kind: int, flags: int = 0) -> bytes:
        return raw[rows][:4] + bytes([kind]) + raw[rows][5:17] + bytes([flags, 0])

    assert decode(rows, event(99)) == decode(rows, raw[rows][:-1]) == "| ! | 2"
    assert decode(rows, event(99, flags=0x80), raw[rows]) == "| 1 | 2"
    assert decode(commit, raw[commit], event(26)) == "| 1 | ! | 2"  # an incident
    with pytest.raises(pymysql.OperationalError, match="has no end"):
        decode(commit)
    with pytest.raises(pymysql.OperationalError, match="inside a transaction"):
        decode(begin)
    with pytest.raises(pymysql.OperationalError, match="wrong checksum"):
        decode(len(raw) - 2, raw[-2][:-5] + b"\x55" + raw[-2][-4:])


@given(*[st.lists(st.tuples(st.integers(1, 12), st.integers(0, 3)), max_size=5)] * 2)
def test_gtid_sets_cover_like_sets(ours: list[tuple[int, int]], theirs: list[tuple[int, int]]) -> None:
    def position(ranges: list[tuple[int, int]]) -> Position:
        text = ",\n".join(f"{UUID.upper()}:{first}-{first + more}" for first, more in ranges)
        return Position(gtids=str(parse_gtids(text)))

    def numbers(ranges: list[tuple[int, int]]) -> set[int]:
        return {first + step for first, more in ranges for step in range(more + 1)}

    assert position(ours).covers(position(theirs)) == (numbers(ours) >= numbers(theirs))


def test_positions_compare_by_number() -> None:
    assert Position("log.1000000", 4).covers(Position("log.999999", 900))
    assert not Position("log.000002", 4).covers(Position("log.000002", 5))
    assert Position(gtids="0-2-10,1-1-3").covers(Position(gtids="0-1-9"))
    assert not Position(gtids="0-2-10").covers(Position(gtids="0-1-9,1-1-3"))


@pytest.mark.parametrize("text", ["x", "0-1", "0-1-2,0-2-3", UUID, f"{UUID}:0", f"{UUID}:3-2", f"0-1-2,{UUID}:1"])
def test_invalid_gtids_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"invalid GTIDs .* such as"):
        parse_gtids(text)
