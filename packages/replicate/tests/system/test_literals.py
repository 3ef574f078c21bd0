"""Values of all types survive as literals: those from the binary log, and those that a server computes."""

import json
import re
from collections.abc import Iterator
from itertools import combinations
from typing import Any
from zlib import crc32

import pymysql
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from pymysql.converters import escape_string

from packages.replicate.tests.system.sources import STRICT, Source, running_source
from tests.support.mysql import MYSQL_ROOT
from tiflow_replicate.binlog.events import Begin, Rows
from tiflow_replicate.binlog.json import finish_literals
from tiflow_replicate.columns import (
    COLUMNS_SQL,
    Column,
    blank,
    can_order,
    digest_sql,
    literal_sql,
    marked_literal_sql,
)
from tiflow_replicate.narrowing import is_narrower

pytestmark = pytest.mark.mysql


def quoted(*texts: str) -> list[str]:
    return [f"'{escape_string(text)}'" for text in texts]


def integers(bits: int, signed: bool) -> list[str]:
    low = -(2 ** (bits - 1)) if signed else 0
    return [str(number) for number in (low, low + 2**bits - 1, low + 2**bits - 2, 1)]


TEXTS = quoted("", "NULL", "a'b\\c\"d\0\n\r\x1a%_", "é ", "Z", "😀", "z" * 70)
BYTES = ["X''", "X'00'", "X'ff00'", "X'27205c'", "X'6120'"]
CLOCKS = ("00:00:00", "-00:00:00.000001", "-00:00:01.5", "-838:59:59", "838:59:59", "-01:02:03.456789", "1:2:3.0405")
DATES = ("0000-00-00", "2020-00-00", "2023-02-31", "0001-01-01", "9999-12-31")
MOMENTS = ("0000-00-00", "1970-01-01 00:00:01", "2038-01-19 03:14:06.123456", "2024-02-29 23:59:58.000900")
ODD_KEYS = ("", "*", "*/", "/*", "\\/", "a.b[0]", "'", '"', "\\", "\0\n\x1a", "é😀", " 1.50,", "%s")
DOCUMENTS = [
    *quoted("null", '""', "[]", "{}", "1.0", "[1e14, 1e15, 1e-15, 1e-16, 1234567890123456.5, -0.0, 1.5e300]"),
    *quoted(json.dumps({"b": [True, False, None, -1, 40000, 2**31, -(2**63), 2**64 - 1], "é'\"": "\\\n\x1f\x7f😀"})),
    *quoted(json.dumps([{"k": "x" * 70000, "l": [70000]}, -70000, 7, True])),
]
#: SQL expressions for edge values, by type. The types of columns that can be keys come first.
KEYS: dict[str, list[str]] = {
    "YEAR": ["0", "1901", "2000", "2155"],
    **{
        f"{name} {'SIGNED' if signed else 'UNSIGNED'}": integers(bits, signed)
        for name, bits in (("TINYINT", 8), ("SMALLINT", 16), ("MEDIUMINT", 24), ("INT", 32), ("BIGINT", 64))
        for signed in (True, False)
    },
    "INT(8) ZEROFILL": ["0", "10"],
    "BIT(1)": ["0", "1"],
    "BIT(13)": ["0", "49", "8191"],
    "BIT(64)": integers(64, signed=False),
    "FLOAT": ["0", "0.1", "16777215", "1e-45", "-3.4028234e38", "1.2345678", "-1.2345678e-35"],
    "FLOAT(7,3)": ["0.1", "-9999.999", "1.234"],
    "DOUBLE": ["0.1", "5e-324", "-1.7976931348623157e308", "-1.2345678901234567e-15", "-2.2250738585072014e-308"],
    "DOUBLE(20,2)": ["0.1", "-123456789012345.67"],
    "DECIMAL(65,30)": ["0", "9" * 35 + "." + "9" * 30, "-" + "9" * 35 + "." + "9" * 30, "-0." + "0" * 29 + "1"],
    "DECIMAL(9,9)": ["0", "-0.000000001", "0.999999999"],
    "DECIMAL(20,0)": ["0", "-1000000000", "9" * 20, "9" * 19 + "8"],
    "DATE": quoted(*DATES),
    **{f"TIME({digits})": quoted(*CLOCKS) for digits in (0, 1, 4, 6)},
    **{f"DATETIME({digits})": quoted(*DATES[1:], *MOMENTS) for digits in (0, 2, 3, 6)},
    **{f"TIMESTAMP({digits})": quoted(*MOMENTS) for digits in (0, 1, 5)},
    "CHAR(100)": TEXTS,
    "VARCHAR(100) COLLATE utf8mb4_bin": TEXTS,
    "VARCHAR(9) CHARSET utf8mb3": quoted("", "é€", "F"),
    "VARCHAR(9) COLLATE latin1_german2_ci": [*quoted("ä", "ad", "af", "€", "Z"), "X'81'"],
    "CHAR(9) CHARSET cp1251": quoted("я", "a"),
    "VARCHAR(9) CHARSET cp932": [*quoted("表", "\\"), "X'ed40'", "X'fa5c'"],
    "VARCHAR(9) CHARSET gbk": quoted("中", "'"),
    "CHAR(9) CHARSET ucs2": quoted("", "a", "é", "Ġ"),
    "VARCHAR(9) CHARSET utf16": quoted("a ", "😀"),
    "CHAR(9) CHARSET utf32": quoted("a", "😀"),
    "BINARY(4)": BYTES,
    "VARBINARY(300)": BYTES,
    "ENUM('it''s', '3', '1', 'a\\\\b', 'é')": ["1", "2", "3", "4", "5"],
    "ENUM('é', 'a') CHARSET latin1": ["1", "2"],
    f"ENUM({', '.join(quoted(*map(str, range(300, 0, -1))))})": ["1", "300"],
    "SET('2', '1', 'é')": ["0", "1", "2", "7"],
    "SET('', 'a')": ["0", "1", "2", "3"],
    "SET('é', 'a') CHARSET utf16": ["0", "3"],
    f"SET({', '.join(quoted(*map('m{}'.format, range(64))))})": quoted("m63", "m0,m8,m63"),
}
if not MYSQL_ROOT:
    KEYS |= {
        "UUID": quoted(*(f"{n}2345678-9abc-{v}ef0-8234-{9 - n}6789abcde00" for n, v in ((1, 1), (2, 4), (3, 7)))),
        "INET4": quoted("0.0.0.0", "10.0.0.0", "9.1.2.3"),
        "INET6": quoted("::", "1::", "::ffff:1.2.3.4"),
    }
TYPES = KEYS | {
    # first, because only MariaDB logs a character set for it, which shifts those of the next columns
    "GEOMETRY": ["ST_GeomFromText('POINT(1 2)', 4326)", "ST_GeomFromText('LINESTRING(0 0, 1.5 1)')"],
    "BIGINT(1)": integers(64, signed=True),
    "CHAR(0)": ["''"],
    "CHAR(1)": quoted("'", "😀"),
    "VARCHAR(3) CHARSET utf8mb3": quoted("'''"),
    "SET('''''''', '''')": ["3"],
    "TINYTEXT CHARSET latin1": quoted("a", "é" * 255),
    "TINYTEXT": quoted("'" * 255),
    "TINYTEXT CHARSET utf32": quoted("'" * 63),
    "TINYBLOB": quoted("'" * 255),
    "BLOB": ["REPEAT('a', 65535)"],
    "TEXT": [*TEXTS, *quoted("'" * 65535)],
    "MEDIUMBLOB": [*BYTES, "REPEAT(X'fe', 70000)"],
    "LONGTEXT": ["REPEAT('''é', 40000)"],
    "JSON": DOCUMENTS,
}
if MYSQL_ROOT:
    TYPES["DOUBLE"].append("-0e0")
    DOCUMENTS += [
        "JSON_ARRAY(-1.50, 0.5, DATE'2020-01-02', TIME'-1:2:3.4', TIMESTAMP'2020-01-02 03:04:05.06', X'00ff')",
        "JSON_OBJECT('a', CAST(REPEAT('x', 100) AS BINARY))",
        "CAST(123456789.0123456789 AS JSON)",
        "JSON_ARRAY(18446744073709551616, 18446744073709551615, -9223372036854775809, -9223372036854775808, 0.00)",
        f"JSON_ARRAY(-{'9' * 35}.{'9' * 30}, 0.{'0' * 29}1, 1000000000000000.0, '[1.50]', JSON_ARRAY(1, 10.10))",
        "JSON_ARRAY(0.9999999999999999e0, 0.011000000000000001e0, 1.2345678901234567e-200, 1e23, 5e-324)",
        "JSON_ARRAY('a, 1.50, b')",
        "JSON_OBJECT(" + ", ".join(f"{key}, JSON_OBJECT({key}, 1.50)" for key in quoted(*ODD_KEYS)) + ")",
        "JSON_ARRAY(" * 99 + "1.50" + ")" * 99,
    ]
else:
    TYPES |= {"VARCHAR(255) COMPRESSED CHARSET latin1": ["''", "'é'", "REPEAT('é', 255)"], "BLOB COMPRESSED": BYTES}


@pytest.fixture(scope="module")
def server() -> Iterator[Source]:
    with running_source() as source:
        yield source


@pytest.fixture
def source(server: Source) -> Iterator[Source]:
    with server.session():
        yield server


def types_of(source: Source) -> dict[str, list[str]]:
    """Return `TYPES`, with VECTOR if the server is MySQL 9 or later."""
    ((version,),) = source.run("SELECT VERSION()")
    if MYSQL_ROOT and not version.startswith("8."):
        return TYPES | {"VECTOR(2)": ["TO_VECTOR('[1.5, -2]')"]}
    return TYPES


def columns_of(source: Source, table: str) -> list[Column]:
    return [Column.of(row) for row in source.run(COLUMNS_SQL % ("'d'", f"'{table}'"))]


def create(source: Source, types: list[str]) -> None:
    """Create the table `t`, and `followed` and `copied` for its copies."""
    columns = ", ".join(f"c{index} {kind} NULL" for index, kind in enumerate(types))
    source.run(*(f"CREATE TABLE {name} (id INT PRIMARY KEY, {columns})" for name in ("t", "followed", "copied")))


def contents(source: Source, table: str) -> dict[tuple[int, str], Any]:
    """Return all values by row and column, in a form that tells any two apart."""
    found = {}
    columns = columns_of(source, table)[1:]
    forms = {"float": "{0} * 1e0", "double": "{0} * 1e0", "enum": "{0} + 0", "set": "HEX({0} + 0)"}
    values = ", ".join(forms.get(column.type, "CAST({0} AS BINARY)").format(column.name) for column in columns)
    for key, *row in source.run(f"SELECT id, {values} FROM {table}"):
        found |= {(key, f"{c.name} {c.full_type[:30]}"): repr(value) for c, value in zip(columns, row, strict=True)}
    return found


def copy_rows(source: Source, table: str, copy: str) -> None:
    """Fill a table from the literals that the server computes."""
    literals = ", ',', ".join(map(marked_literal_sql, columns_of(source, table)))
    ((rows,),) = source.run(f"SELECT GROUP_CONCAT('(', {literals}, ')') FROM {table}")
    source.run(f"INSERT INTO {copy} VALUES {finish_literals(rows)}")


def replicate(source: Source, *statements: str) -> None:
    """Change `t`, fill its copies from both kinds of literals, and compare them."""
    start = source.position()
    source.run(*statements)
    known: dict[str, tuple[str, ...]] = {}
    for event in source.events(start):
        if isinstance(event, Begin):
            continue
        assert isinstance(event, Rows), event
        for before, after in event.changes:
            if before:
                assert known.pop(before[0]) == before
            if after:
                known[after[0]] = after
    source.run("INSERT INTO followed VALUES " + ", ".join(f"({', '.join(row)})" for row in known.values()))
    columns = columns_of(source, "t")
    copy_rows(source, "t", "copied")
    expected = contents(source, "t")
    digests = f"SELECT id, {digest_sql(columns)} FROM {{}} ORDER BY id"
    for copy in "followed", "copied":
        found = contents(source, copy)
        assert {key: (value[:99], found[key][:99]) for key, value in expected.items() if value != found[key]} == {}
        assert found.keys() == expected.keys()
        assert source.run(digests.format(copy)) == source.run(digests.format("t"))


def test_edge_values_of_all_types_survive(source: Source) -> None:
    types = types_of(source)
    create(source, list(types))
    count = max(map(len, types.values())) + 1
    rows = [", ".join([*values, *["NULL"] * count][index] for values in types.values()) for index in range(count)]
    inserts = [f"INSERT INTO t VALUES ({key}, {row})" for key, row in enumerate(rows + rows)]
    replicate(source, *inserts, "UPDATE t SET id = id + 100", f"DELETE FROM t WHERE id >= {100 + count}")


def test_random_values_survive(source: Source) -> None:
    def text(strategy: st.SearchStrategy[Any]) -> st.SearchStrategy[str]:
        return strategy.map(lambda value: quoted(str(value))[0])

    doubles = st.floats(allow_nan=False, allow_infinity=False)
    clocks = st.tuples(st.sampled_from("- "), *(st.integers(0, most) for most in (837, 59, 59, 999999)))
    documents = st.recursive(
        st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | doubles | st.text(),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
        max_leaves=6,
    )
    types = {
        "FLOAT": st.floats(allow_nan=False, allow_infinity=False, width=32).map("{:.17e}".format),
        "DOUBLE": doubles.map("{:.17e}".format),
        "DECIMAL(31,12)": st.integers(1 - 10**31, 10**31 - 1).map("{} * 0.000000000001".format),
        "TIME(3)": text(clocks.map(lambda parts: "{}{}:{}:{}.{:06}".format(*parts))),
        "DATETIME(6)": text(st.datetimes().map(lambda moment: moment.replace(year=max(moment.year, 1000)))),
        "TIMESTAMP(4)": st.integers(10**4, 2**31 * 10**4 - 1).map("FROM_UNIXTIME({} / 10000)".format),
        "TEXT": text(st.text()),
        "TEXT CHARSET latin1": st.binary().map(lambda value: f"X'{value.hex()}'"),
        "BINARY(5)": st.binary(max_size=5).map(lambda value: f"X'{value.hex()}'"),
        "JSON": text(documents.map(json.dumps)),
    }
    create(source, list(types))

    @settings(max_examples=8, deadline=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    @given(st.lists(st.tuples(*types.values()), min_size=10, max_size=10))
    def check(rows: list[tuple[str, ...]]) -> None:
        source.run("DELETE FROM t", "DELETE FROM followed", "DELETE FROM copied")
        values = ", ".join(f"({key}, {', '.join(row)})" for key, row in enumerate(rows))
        replicate(source, f"INSERT INTO t VALUES {values}")

    check()


def test_json_is_the_text_that_the_server_prints(source: Source) -> None:
    source.run("CREATE TABLE t (j JSON)")
    start = source.position()
    source.run("INSERT INTO t VALUES " + ", ".join(f"({document})" for document in DOCUMENTS))
    literals = [row[0] for e in source.events(start) if isinstance(e, Rows) for _, row in e.changes if row]
    assert source.run(f"SELECT {', '.join(literals)}")[0] == tuple(row[0] for row in source.run("SELECT j FROM t"))


def test_numbers_in_json_keep_their_digits_in_both_kinds_of_target(source: Source) -> None:
    members = [f"{json.dumps(key, ensure_ascii=False)}: [1.50]" for key in ODD_KEYS]
    texts = ["12345678901234567.89", "[0.9999999999999999, 1e-300]", *(f"{{{member}}}" for member in members)]
    source.run("CREATE TABLE t (id INT PRIMARY KEY, j JSON, t TEXT)")
    for key, text in enumerate(texts):
        source.run(finish_literals(f"INSERT INTO t VALUES ({key}, \0{text}\0, \0{text}\0)"))
    assert source.run("SELECT j, t FROM t ORDER BY id") == [(text, text) for text in texts]


def test_the_invalid_value_of_an_enum_survives_only_without_strict_mode(source: Source) -> None:
    create(source, ["ENUM('a', '0')", "ENUM('', 'a')"])
    source.run("SET sql_mode = ''")
    replicate(source, "INSERT INTO t VALUES (1, 'x', 'x'), (2, '0', '')")
    source.run(f"SET sql_mode = '{STRICT}'")
    ((literal,),) = source.run(f"SELECT {literal_sql(columns_of(source, 't')[1])} FROM t WHERE id = 1")
    assert source.run("CREATE INDEX i ON t (c0)", f"SELECT id FROM t FORCE INDEX (i) WHERE c0 IN ({literal})") == [
        (1,)
    ]
    with pytest.raises(pymysql.DataError):
        source.run(f"INSERT INTO t (id, c0) VALUES (3, {literal})")


def test_text_is_converted_to_the_character_set_of_the_target(source: Source) -> None:
    source.run("CREATE TABLE t (a CHAR(5) CHARSET latin1, b ENUM('я') CHARSET cp1251, c TEXT CHARSET utf16)")
    source.run("CREATE TABLE u (a CHAR(5), b ENUM('я'), c TEXT)")
    start = source.position()
    source.run("INSERT INTO t VALUES ('é€', 'я', '😀')")
    (followed,) = (event.changes[0][1] for event in source.events(start) if isinstance(event, Rows))
    (copied,) = source.run(f"SELECT {', '.join(map(literal_sql, columns_of(source, 't')))} FROM t")
    source.run(*(f"INSERT INTO u VALUES ({', '.join(row)})" for row in (followed or (), copied)))
    assert source.run("SELECT * FROM u") == [("é€", "я", "😀")] * 2
    assert len({source.run(f"SELECT {digest_sql(columns_of(source, name))} FROM {name}")[0] for name in "tu"}) == 1


def test_literals_of_keys_find_their_rows_in_the_order_of_the_index(source: Source) -> None:
    start = source.position()
    for number, (kind, values) in enumerate(KEYS.items()):
        source.run(f"CREATE TABLE t{number} (k {kind} NOT NULL PRIMARY KEY, n INT)")
        source.run(f"INSERT IGNORE INTO t{number} VALUES " + ", ".join(f"({v}, {n})" for n, v in enumerate(values)))
    for kind, event in zip(KEYS, (event for event in source.events(start) if isinstance(event, Rows)), strict=True):
        table = event.table[1]
        followed = {int(row[1]): row[0] for _, row in event.changes if row}
        column = columns_of(source, table)[0]
        rows = source.run(f"SELECT {literal_sql(column)}, n FROM {table} ORDER BY k")
        order = [(n,) for _, n in rows]
        for literals in [literal for literal, _ in rows], [followed[n] for _, n in rows]:
            select = f"SELECT n FROM {table} {{}} WHERE k {{}} ORDER BY k"
            for hint in "FORCE INDEX (PRIMARY)", "IGNORE INDEX (PRIMARY)":
                assert source.run(select.format(hint, f"IN ({', '.join(literals)})")) == order, kind
                for index, literal in enumerate(literals):
                    assert source.run(select.format(hint, f"IN ({literal})")) == [order[index]], (kind, literal)
                    if can_order(column):
                        assert source.run(select.format(hint, f"> {literal}")) == order[index + 1 :], (kind, literal)
                        assert source.run(select.format(hint, f"<= {literal}")) == order[: index + 1], (kind, literal)
            if can_order(column):
                explain = "EXPLAIN FORMAT=TRADITIONAL " + select.format("FORCE INDEX (PRIMARY)", f"> {literals[0]}")
                assert "range" in source.run(explain)[0], kind


def test_digests_differ_exactly_when_values_do(source: Source) -> None:
    pairs = ["NULL, ''", "'', NULL", "'', ''", "'NULL', ''", "'N', ''", "'a', ''", "'', 'a'", "'A', ''", "'a ', ''"]
    rows = [f"({pair}, 1, 23, 1)" for pair in pairs] + ["('', '', 12, 3, 1)", "('', '', 1, 23, 1.0000001)"]
    doubles = ("NULL", "0", "2", "-1", "1.0000000000000002", "5e-324", "1e-323", "1.7976931348623157e308")
    rows += [f"('', '', 1, 23, {double})" for double in (*doubles, "1.7976931348623155e308")]
    source.run("CREATE TABLE t (a VARCHAR(9), b TEXT, c TINYINT ZEROFILL, d INT, e DOUBLE)")
    source.run("CREATE TABLE u (a TEXT CHARSET utf16, b TEXT CHARSET latin1, c BIGINT, d TINYINT, e DOUBLE)")
    source.run(*(f"INSERT INTO {table} VALUES {', '.join(rows)}" for table in "tu"))
    digests = [source.run(f"SELECT {digest_sql(columns_of(source, 't'))} FROM {table}") for table in "tu"]
    assert digests[0] == digests[1]
    assert len(set(digests[0])) == len(rows)


def test_digests_depend_on_values_and_not_on_types(source: Source) -> None:
    decimals = ["DECIMAL(8,4)", "DECIMAL(65,30)", "DECIMAL(9,5) ZEROFILL"]
    numbers = [*decimals, "TINYINT", "BIGINT ZEROFILL", "DECIMAL(5)", "BIT(9)"]
    moments = ["DATETIME(1)", "DATETIME(6)", "TIMESTAMP(3)"]
    days = ["DATE", "DATETIME", "DATETIME(4)"]
    texts = ["VARCHAR(50) CHARSET latin1", "TEXT CHARSET utf16"]
    uuid = "'12345678-9abc-4ef0-8234-56789abcde00'"
    # Each case has a literal, the text that all servers must digest for it, and types that hold its value.
    cases = [
        *((number, number, numbers) for number in ("0", "1", "10", "100")),
        *((number, number, decimals) for number in ("0.5", "1.23", "1.2345", "10.01")),
        ("-1.5", "-1.5", decimals[:2]),
        ("1.5", f"{3 << 55}p0", ["FLOAT", "DOUBLE", "FLOAT(5,2)", "DOUBLE(9,4) ZEROFILL"]),
        *((f"'{day}'", f"{day} 00:00:00", days) for day in DATES),
        *((f"'{day}'", f"{day} 00:00:00", [*days, *moments, "TIMESTAMP"]) for day in ("0000-00-00", "2020-10-10")),
        *((f"'{moment}'", moment, moments) for moment in ("2020-10-10 00:00:00.7", "2020-10-10 00:00:10")),
        *((f"'{clock}'", clock, ["TIME", "TIME(1)", "TIME(6)"]) for clock in ("00:00:00", "-100:00:10")),
        ("'-00:00:00.7'", "-00:00:00.7", ["TIME(1)", "TIME(6)"]),
        ("'é'", crc32("é".encode()), [*texts, "CHAR(3)", "ENUM('a', 'é')", "SET('a', 'é') CHARSET latin1"]),
        ("'é '", crc32("é ".encode()), texts),
        ("'[1, 2.5]'", crc32(b"[1, 2.5]"), [*texts, "JSON"]),
        ("X'6100'", crc32(b"a\0"), ["BINARY(2)", "VARBINARY(9)", "BLOB"]),
    ]
    if not MYSQL_ROOT:
        addresses = {"UUID": uuid, "INET4": "'10.0.0.1'", "INET6": "'1::2'"}
        cases += [(text, crc32(text[1:-1].encode()), [*texts, kind]) for kind, text in addresses.items()]
    cells = [(literal, text, kind) for literal, text, kinds in cases for kind in kinds]
    create(source, [kind for _, _, kind in cells])
    source.run(f"INSERT INTO t VALUES (1, {', '.join(literal for literal, _, _ in cells)})")
    (digests,) = source.run(f"SELECT {', '.join(digest_sql([one]) for one in columns_of(source, 't')[1:])} FROM t")
    assert [cell for cell, digest in zip(cells, digests, strict=True) if digest != crc32(str(cell[1]).encode())] == []


def test_blank_is_the_value_that_a_new_column_gives_old_rows(source: Source) -> None:
    types = [kind for kind in TYPES if kind != "GEOMETRY" and (MYSQL_ROOT or kind != "JSON")]
    added = ", ".join(f"ADD c{index} {kind} NOT NULL" for index, kind in enumerate(types))
    source.run(
        "CREATE TABLE t (id INT)", "INSERT INTO t VALUES (0)", f"ALTER TABLE t {added}", "CREATE TABLE u LIKE t"
    )
    source.run(f"INSERT INTO u VALUES ({', '.join(map(blank, columns_of(source, 't')))})")
    assert contents(source, "u") == contents(source, "t")


def test_columns_say_whether_an_insert_may_omit_them(source: Source) -> None:
    source.run(
        "CREATE TABLE t (a INT NOT NULL, b INT AUTO_INCREMENT PRIMARY KEY, c CHAR(2) CHARSET latin1, "
        "d DATETIME NOT NULL DEFAULT NOW(), e INT AS (a + 1), f BLOB INVISIBLE)"
    )
    assert [(c.name, c.type, c.charset, c.nullable, c.generated, c.has_default) for c in columns_of(source, "t")] == [
        ("a", "int", "", False, False, False),
        ("b", "int", "", False, False, True),
        ("c", "char", "latin1", True, False, True),
        ("d", "datetime", "", False, False, True),
        ("e", "int", "", True, True, True),
        ("f", "blob", "", True, False, True),
    ]


def test_columns_have_their_defaults_and_expressions(source: Source) -> None:
    source.run(
        "CREATE TABLE t (a INT AUTO_INCREMENT PRIMARY KEY, b INT NOT NULL DEFAULT 7, c INT AS (-b), "
        "d INT AS (-b) STORED, e CHAR(1) CHARSET utf8 COLLATE utf8_bin NOT NULL DEFAULT '')"
    )
    a, b, c, d, e = columns = columns_of(source, "t")
    assert [one for one in columns if one.auto_increment] == [a]
    assert [one for one in columns if one.stored] == [d]
    assert [one for one in columns if "`b`" in one.expression] == [c, d]
    assert (a.default, b.default, b.expression) == (None, "7", "")
    assert (e.charset, e.collation, e.has_default) == ("utf8mb3", "utf8mb3_bin", True)


#: more types with their extreme values, chosen to be near the limits of other types
NEIGHBOURS = {
    "DECIMAL(2)": ["-99", "99"],
    "DECIMAL(3) UNSIGNED": ["999"],
    "DECIMAL(4,2)": ["-99.99", "10.00"],
    "DECIMAL(5,2)": ["-999.99"],
    "DECIMAL(5,3)": ["99.999"],
    "BIT(8)": ["255"],
    "FLOAT UNSIGNED": ["0.1"],
    "FLOAT(8,3)": ["99999.99"],
    "DOUBLE(7,3)": ["-0.001", "9999.999"],
    "CHAR(3)": quoted("😀" * 3),
    "VARCHAR(3)": quoted("😀" * 3, "a  "),
    "VARCHAR(63)": quoted("😀" * 63),
    "VARCHAR(64)": quoted("😀" * 64),
    "VARCHAR(63) CHARSET ascii": quoted("[" * 63),
    "VARCHAR(64) CHARSET ascii": quoted("[" * 64),
    "VARCHAR(85) CHARSET latin1": quoted("€" * 85),
    "VARCHAR(86) CHARSET latin1": quoted("€" * 86),
    "TINYTEXT CHARSET utf8mb3": quoted("€" * 85, "a" * 255),
    "TINYTEXT CHARSET ucs2": quoted("€" * 127),
    "BINARY(5)": ["X'0102030405'"],
    "VARBINARY(4)": BYTES,
    "ENUM('a', 'b')": ["1", "2"],
    "ENUM('b', 'long', 'a')": ["1", "2", "3"],
    "ENUM('', 'a')": ["1", "2"],
    "SET('a', 'b')": ["0", "3"],
    "SET('b', 'a')": ["3"],
    "SET('a', 'c', 'b')": ["7"],
    "SET('', 'a', 'b')": ["1", "7"],
    "SET('', 'b', 'a')": ["1", "7"],
    "POINT": ["POINT(1, 2)"],
    "GEOMETRYCOLLECTION": ["GEOMETRYCOLLECTION(POINT(1, 2))"],
}


def test_values_arrive_unchanged_in_every_type_that_is_not_narrower(source: Source) -> None:
    if not MYSQL_ROOT:
        source.run("SET check_constraint_checks = 0")  # the JSON of MariaDB is a LONGTEXT with a constraint
    types = types_of(source) | NEIGHBOURS
    create(source, list(types))
    columns = columns_of(source, "t")[1:]
    for column, (kind, values) in zip(columns, types.items(), strict=True):
        wider = [one for one in columns if not is_narrower(column, one)]
        assert column in wider, kind
        rows = ", ".join(f"({key}, {value})" for key, value in enumerate(values))
        source.run("BEGIN", f"INSERT INTO t (id, {column.name}) VALUES {rows}")
        for key, marked in source.run(f"SELECT id, {marked_literal_sql(column)} FROM t"):
            assignments = ", ".join(f"{one.name} = {finish_literals(marked)}" for one in wider)
            source.run(f"INSERT INTO copied SET id = {key}, {assignments}")
        expected = source.run(f"SELECT {', '.join([digest_sql([column])] * len(wider))} FROM t ORDER BY id")
        found = source.run(f"SELECT {', '.join(digest_sql([one]) for one in wider)} FROM copied ORDER BY id")
        assert found == expected, (kind, [one.full_type for one in wider])
        source.run("ROLLBACK")


def test_usual_changes_of_a_type_are_classified(source: Source) -> None:
    # Each type is wider than the one before it.
    chains = [
        ["TINYINT UNSIGNED", "SMALLINT", "INT(3)", "DECIMAL(10)", "BIGINT", "DECIMAL(21,2)", "DECIMAL(23,4)"],
        ["BIT(1)", "BIT(8)", "INT ZEROFILL"],
        ["YEAR", "SMALLINT"],
        ["FLOAT(5,2)", "FLOAT(6,2)", "FLOAT", "DOUBLE"],
        ["DATE", "DATETIME", "DATETIME(6)"],
        ["TIMESTAMP", "TIMESTAMP(3)", "DATETIME(3)"],
        ["TIME", "TIME(1)"],
        ["CHAR(3) CHARSET ascii", "CHAR(3) CHARSET latin1", "CHAR(3)", "VARCHAR(3)", "TINYTEXT", "VARCHAR(255)"],
        ["TEXT CHARSET utf8mb3", "TEXT", "MEDIUMTEXT"],
        ["LONGTEXT CHARSET latin1", "LONGTEXT"],
        ["BINARY(4)", "VARBINARY(4)", "TINYBLOB", "VARBINARY(256)", "LONGBLOB"],
        ["ENUM('a', 'it''s')", "ENUM('it''s', 'b', 'a')", "CHAR(4)"],
        ["SET('a', 'b')", "SET('a', 'c', 'b')", "VARCHAR(5)"],
        ["POINT", "GEOMETRY"],
        ["JSON", "LONGTEXT"] if MYSQL_ROOT else ["UUID", "CHAR(36) CHARSET ascii"],
    ]
    for chain in chains:
        source.run("CREATE TABLE t (" + ", ".join(f"c{index} {kind} NULL" for index, kind in enumerate(chain)) + ")")
        for narrow, wide in combinations(columns_of(source, "t"), 2):
            assert (is_narrower(narrow, wide), is_narrower(wide, narrow)) == (False, True), (narrow, wide)
        source.run("DROP TABLE t")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("int(10) unsigned", "int unsigned"),
        ("year(4)", "year"),
        ("datetime(3) /* mariadb-5.3 */", "datetime(3)"),
        ("blob /*M!100301 COMPRESSED*/", "blob"),
        ("geometrycollection", "geomcollection"),
    ],
)
def test_the_spelling_of_a_type_does_not_count_but_not_null_does(one: str, other: str) -> None:
    first, second = (Column("c", re.split(r"\W", kind)[0], kind, "", True, False, True) for kind in (one, other))
    assert not is_narrower(first, second)
    assert not is_narrower(second, first)
    assert is_narrower(first, replace(second, nullable=False))
    assert not is_narrower(replace(first, nullable=False), second)
