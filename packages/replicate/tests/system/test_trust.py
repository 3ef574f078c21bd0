"""The target is equal to the source, or the job says that it is not: whatever happens that is not a plain row."""

import threading
from contextlib import closing, contextmanager

import pytest

from packages.replicate.tests.system.in_threads import Replication, crash, fill, job, once, servers, wait_until_strict
from packages.replicate.tests.system.servers import Servers, Session
from tests.support.cluster import eventually
from tests.support.mysql import MYSQL_ROOT
from tiflow_replicate.chunks.ranges import Watch
from tiflow_replicate.chunks.servers import Servers as Connections
from tiflow_replicate.database import Again, Database
from tiflow_replicate.follow import follower
from tiflow_replicate.state import State
from tiflow_replicate.user_requests import Requests

pytestmark = pytest.mark.mysql
__all__ = ["job", "servers"]
only_mariadb = pytest.mark.skipif(bool(MYSQL_ROOT), reason="not applicable: only MariaDB does this")
only_mysql = pytest.mark.skipif(not MYSQL_ROOT, reason="not applicable: only MySQL does this")

KEEP = {"schema-pattern": "d", "table-pattern": "orders*", "action": "Ignore"}
HISTORY = {"keep": KEEP | {"events": ["delete", "truncate table", "drop table"]}}
COLLISION = 1_617_036_372, 1_607_232_126  #: the rows (1, first) and (2, second) have the same CRC32
PARTITIONS = "PARTITION BY RANGE (id) (PARTITION a VALUES LESS THAN (5), PARTITION b VALUES LESS THAN (99))"


def begin(job: Replication, statements: str) -> None:
    job.source.run(statements)
    job.start()
    wait_until_strict(job)


def failures(report: dict) -> dict[str, str]:
    """Return why a check has failed, by table."""
    tables = [one for one in report["tables"] if one["skipped"] or one["different"] > one["repaired"]]
    found = {one["table"]: one["skipped"] or "; ".join(one["keys"]) for one in tables}
    assert report["passed"] == (not found and not report["problems"])
    return found


# ---- changes that the log does not have as rows


@pytest.mark.parametrize(
    "statements",
    [
        "CREATE VIEW v AS SELECT * FROM t; SET binlog_format = STATEMENT; INSERT INTO v VALUES (7, 7); "
        "DELETE FROM t WHERE id = 1",
        "SET binlog_row_image = MINIMAL; UPDATE t SET n = 9; DELETE FROM t WHERE id = 1",
        f"CREATE DATABASE IF NOT EXISTS other; DROP TABLE IF EXISTS other.p; CREATE TABLE other.p LIKE t; "
        f"ALTER TABLE other.p {PARTITIONS}; INSERT INTO other.p VALUES (3, 3); "
        "ALTER TABLE other.p EXCHANGE PARTITION a WITH TABLE d.t",
        "CREATE DATABASE IF NOT EXISTS other; DROP TABLE IF EXISTS other.t; RENAME TABLE t TO other.t; "
        "CREATE TABLE t LIKE other.t",
        pytest.param("ALTER TABLE t ADD u CHAR(36) DEFAULT (UUID())", marks=only_mariadb),
        pytest.param("UPDATE t SET n = 0; ALTER IGNORE TABLE t ADD UNIQUE (n)", marks=only_mariadb),
        pytest.param("SET binlog_format = MIXED; ANALYZE DELETE FROM t WHERE id = 1", marks=only_mariadb),
    ],
)
def test_a_table_is_repaired_after_a_change_that_cannot_be_followed(job: Replication, statements: str):
    begin(
        job, "CREATE TABLE t (id INT PRIMARY KEY, n INT); INSERT INTO t VALUES (1, 1), (2, 2); CREATE TABLE u LIKE t"
    )
    job.source.run(statements)
    job.source.close()
    job.source.run("INSERT IGNORE INTO d.t (id, n) VALUES (1, 5); INSERT INTO d.u VALUES (1, 1)")
    job.assert_equal(may_repair=True)


def test_a_statement_stops_the_source_and_fails_the_check_if_only_the_log_has_the_history(job: Replication):
    job.configure(filters=HISTORY)
    begin(job, "CREATE TABLE orders (id INT PRIMARY KEY); INSERT INTO orders VALUES (1)")
    job.source.run("""
        DELETE FROM orders; SET binlog_format = STATEMENT; INSERT INTO orders VALUES (2); SET binlog_format = ROW;
        INSERT INTO orders VALUES (3)""")
    assert "INSERT INTO orders VALUES (2)\nIt cannot be followed" in str(job.blocked())
    assert job.target.query("SELECT * FROM d.orders") == ((1,),)
    assert not job.request(lambda requests: requests.begin_check(repair=False))["passed"]
    job.skip()
    assert job.rows("d.orders") == [(1,), (2,), (3,)]
    assert job.check()["passed"]


def test_a_statement_that_only_reads_the_replicated_tables_changes_nothing(job: Replication):
    job.source.run("CREATE DATABASE IF NOT EXISTS other; CREATE TABLE IF NOT EXISTS other.sums (n INT)")
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1)")
    job.source.run("SET binlog_format = STATEMENT; REPLACE INTO other.sums (n) SELECT COUNT(*) FROM d.t")
    job.assert_equal()


@only_mariadb
def test_a_temporary_table_is_not_taken_for_the_real_one(job: Replication):
    job.configure(filters={"keep": KEEP | {"events": ["delete"]}})
    begin(job, "CREATE TABLE orders (id INT PRIMARY KEY); INSERT INTO orders VALUES (1), (2)")
    job.source.run("""
        DELETE FROM orders WHERE id = 1; SET binlog_format = MIXED; CREATE TEMPORARY TABLE orders (id INT);
        TRUNCATE orders; ALTER TABLE orders ADD x INT""")
    assert job.rows("d.orders") == [(1,), (2,)]


@only_mariadb
@pytest.mark.parametrize("batch_chars", [10**6, 500])
def test_rows_that_are_logged_although_they_were_rolled_back_do_not_stay(job, monkeypatch, batch_chars: int):
    monkeypatch.setattr(follower, "BATCH_CHARS", batch_chars)
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY)")
    job.source.run("""
        BEGIN; INSERT INTO t VALUES (1); SAVEPOINT `a B`; CREATE TEMPORARY TABLE scratch (i INT);
        INSERT INTO t VALUES (2), (3), (4), (5); ROLLBACK TO `A b`; INSERT INTO t VALUES (2); COMMIT;
        BEGIN; INSERT INTO t VALUES (6); DROP TEMPORARY TABLE scratch; ROLLBACK""")
    job.assert_equal(may_repair=batch_chars == 500)


def test_an_xa_transaction_counts_when_it_is_committed(job: Replication, servers: Servers, monkeypatch):
    def prepare(xid: str, statement: str) -> Session:
        session = Session(servers.sources[0].server, "d")
        session.run(f"XA START '{xid}'; {statement}; XA END '{xid}'; XA PREPARE '{xid}'")
        return session

    job.source.run("CREATE TABLE t (id INT PRIMARY KEY)")
    with closing(prepare("early", "INSERT INTO t VALUES (9)")) as early:
        begin(job, "DO 0")
        with (
            closing(prepare("a", "INSERT INTO t VALUES (1)")) as a,
            closing(prepare("b", "INSERT INTO t VALUES (2)")) as b,
        ):
            assert job.check(repair=True)["passed"]
            assert job.rows("d.t") == []
            job.stop()
            a.run("XA COMMIT 'a'; XA START 'a'; INSERT INTO t VALUES (3); XA END 'a'; XA PREPARE 'a'; XA COMMIT 'a'")
            b.run("XA ROLLBACK 'b'; XA START 'c'; INSERT INTO t VALUES (4); XA END 'c'; XA COMMIT 'c' ONE PHASE")
        pending = once(monkeypatch, Database, "run", lambda sql, *_: sql.startswith("REPLACE INTO prepared"), crash)
        job.start()
        job.assert_equal()
        assert not pending
        early.run("XA COMMIT 'early'")
    job.assert_equal(may_repair=True)
    assert job.target.query("SELECT * FROM tiflow_test.prepared") == ()


@pytest.mark.parametrize(
    "statements",
    [
        "INSERT INTO t VALUES (1)",
        "INSERT INTO other.x VALUES (1); DROP TRIGGER other.g",
        pytest.param("CREATE TEMPORARY TABLE z AS SELECT f()", marks=only_mariadb),
    ],
)
def test_a_statement_may_reach_any_table_through_a_trigger_or_a_function(job: Replication, statements: str):
    begin(
        job,
        """
        DROP DATABASE IF EXISTS other; CREATE DATABASE other; CREATE DATABASE d2; CREATE TABLE t (id INT PRIMARY KEY);
        CREATE TABLE d2.audit LIKE t; CREATE TABLE other.x LIKE t;
        CREATE TRIGGER g AFTER INSERT ON t FOR EACH ROW INSERT INTO d2.audit VALUES (1);
        CREATE TRIGGER other.g AFTER INSERT ON other.x FOR EACH ROW INSERT INTO d2.audit VALUES (2);
        CREATE FUNCTION f() RETURNS INT DETERMINISTIC BEGIN INSERT INTO d2.audit VALUES (3); RETURN 1; END
    """,
    )
    job.stop()
    job.source.run(f"SET binlog_format = STATEMENT; {statements}")
    job.start()
    job.assert_equal(may_repair=True)


def test_a_repair_is_not_misled_by_two_rows_with_the_same_checksum(job: Replication):
    first, second = COLLISION
    begin(job, f"CREATE TABLE t (id INT PRIMARY KEY, n INT); INSERT INTO t VALUES (1, 0), (2, {second})")
    assert job.source.query(f"SELECT CRC32('1,{first}') = CRC32('2,{second}')") == ((1,),)
    job.source.run(f"SET binlog_row_image = MINIMAL; UPDATE t SET n = IF(id = 1, {first}, 0)")
    job.assert_equal(may_repair=True)


# ---- logged, but not yet visible


@contextmanager
def invisible(job: Replication, servers: Servers, statement: str):
    """Commit a statement that the follower applies, while the source waits for a semi-synchronous replica."""
    job.source.run("""
        SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC, GLOBAL rpl_semi_sync_master_timeout = 600000,
            GLOBAL rpl_semi_sync_master_enabled = ON""")
    with closing(Session(servers.sources[0].server, "d")) as session:
        thread = threading.Thread(target=session.run, args=(statement,))
        thread.start()
        try:
            eventually(lambda: job.source.query("SHOW STATUS LIKE 'Rpl_semi_sync_master_wait_sessions'")[0][1] != "0")
            yield
        finally:
            job.source.run("SET GLOBAL rpl_semi_sync_master_enabled = OFF")
            thread.join()


@only_mariadb
@pytest.mark.parametrize("work", ["repair", "copy"])
def test_nothing_is_written_from_a_view_that_is_behind_the_log(job: Replication, servers: Servers, monkeypatch, work):
    monkeypatch.setattr("tiflow_replicate.chunks.servers.VISIBLE_WAIT_S", 0.1)
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, n INT); INSERT INTO t VALUES (1, 100)")
    if work == "repair":
        job.start()
        job.wait()
    with invisible(job, servers, "UPDATE t SET id = 2, n = 50"):
        if work == "copy":
            job.start()
        report = job.request(lambda requests: requests.begin_check(repair=True))
        assert "not yet visible" in failures(report)["d.t"]
    job.assert_equal()


@only_mariadb
def test_a_chunk_does_not_bring_back_a_row_whose_deletion_is_not_yet_visible(job, servers: Servers, monkeypatch):
    monkeypatch.setattr("tiflow_replicate.chunks.servers.VISIBLE_WAIT_S", 0.1)
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1)")
    has_read, may_go_on = threading.Event(), threading.Event()
    once(monkeypatch, Connections, "wait_for_followers", lambda _: True, lambda: (has_read.set(), may_go_on.wait()))
    job.start()
    eventually(has_read.is_set)
    with invisible(job, servers, "DELETE FROM t"):
        job.wait(copied=False)
        may_go_on.set()
        assert "not yet visible" in str(job.blocked())
    job.assert_equal()


# ---- gaps


@pytest.mark.parametrize("gtid", [True, False])
@pytest.mark.parametrize("loss", ["reset", "purge"])
def test_a_gap_is_final_until_a_resync(job: Replication, gtid: bool, loss: str):
    reset = "RESET BINARY LOGS AND GTIDS" if MYSQL_ROOT else "RESET MASTER"
    job.settings["mysql-instances"][0]["enable-gtid"] = gtid
    eventually(
        lambda: job.source.run(f"SET timestamp = 1000; {reset}; SET timestamp = DEFAULT") == 0, retry=(Exception,)
    )
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY); CREATE TABLE gone LIKE t; INSERT INTO t VALUES (1), (2)")
    job.stop()
    job.source.run("DELETE FROM t WHERE id = 1; ALTER TABLE t ADD n INT DEFAULT 3; RENAME TABLE gone TO new")
    if loss == "reset":  # the new log then grows beyond the saved position
        ((begun_s,),) = job.source.query("SELECT UNIX_TIMESTAMP()")
        eventually(lambda: job.source.query("SELECT UNIX_TIMESTAMP()") > ((begun_s,),))
        eventually(lambda: job.source.run(reset) == 0, retry=(Exception,))
    else:
        job.source.run("FLUSH BINARY LOGS")
        last = job.source.query("SHOW BINARY LOGS")[-1][0]
        eventually(
            lambda: job.source.run(f"PURGE BINARY LOGS TO '{last}'") or len(job.source.query("SHOW BINARY LOGS")) == 1
        )
    job.source.run("".join(f"INSERT INTO t (id) VALUES ({number});" for number in range(10, 40)))
    job.start()
    assert "has a gap" in str(job.blocked())
    assert job.target.query("SELECT * FROM d.t") == ((1,), (2,))
    job.target.run("UPDATE tiflow_test.positions SET mark = '{}'")  # nothing but the saved gap remembers it
    job.stop()
    job.start()
    assert "has a gap" in str(job.blocked())

    job.resync()
    assert job.report()["passed"]
    job.source.run("INSERT INTO new VALUES (1)")
    job.assert_equal(may_repair=True)


def test_a_resync_neither_deletes_nor_accepts_rows_that_a_filter_may_have_kept(job: Replication):
    job.configure(filters={"keep": KEEP | {"events": ["truncate table"]}})
    begin(job, "CREATE TABLE orders (id INT PRIMARY KEY); INSERT INTO orders VALUES (1)")
    job.stop()
    job.source.run("TRUNCATE orders")
    job.target.run("UPDATE tiflow_test.sources SET gap = 'the log was purged'")
    job.start()
    job.blocked()
    job.resync()
    assert failures(job.report()) == {"d.orders": "id = 1: extra"}
    job.source.run("INSERT INTO orders VALUES (1)")
    assert eventually(lambda: job.followers[0].problem.error).key == "id = 1"


# ---- the check


def test_a_check_fails_for_each_table_that_it_cannot_vouch_for(job: Replication):
    job.configure(expression_filter={"x": {"schema": "d", "table": "filtered", "insert-value-expr": "id = 0"}})
    tables = ("good", "filtered", "narrow", "no_index", "triggered", "wide")
    create = "CREATE TABLE {} (id INT PRIMARY KEY, price DECIMAL(8, 3), at DATETIME, KEY (at));"
    begin(job, "".join(map(create.format, tables)) + "INSERT INTO wide VALUES (1, 1.5, '2020-01-01')")
    job.target.run("""
        ALTER TABLE d.narrow MODIFY price DECIMAL(8, 2); ALTER TABLE d.no_index DROP INDEX at;
        CREATE TRIGGER d.x BEFORE INSERT ON d.triggered FOR EACH ROW SET NEW.price = 0;
        ALTER TABLE d.wide MODIFY id BIGINT, MODIFY price DECIMAL(12, 5), MODIFY at DATETIME(6), ADD more INT""")
    job.source.run("SET sql_log_bin = 0; CREATE TABLE unlogged (id INT PRIMARY KEY); INSERT INTO unlogged VALUES (1)")
    found = failures(job.check())
    assert sorted(found) == ["d.filtered", "d.narrow", "d.no_index", "d.triggered"], found
    assert "cannot hold every decimal(8,3)" in found["d.narrow"]
    assert job.rows("d.unlogged") == [(1,)]

    job.source.run("SET sql_log_bin = 1; INSERT INTO narrow VALUES (1, 1.234, NULL)")
    job.wait()
    job.target.run("ALTER TABLE d.narrow MODIFY price DECIMAL(8, 3)")
    eventually(lambda: job.rows("d.narrow") == list(job.source.query("SELECT * FROM narrow")))


def test_a_table_that_the_user_cannot_read_is_reported(job: Replication):
    job.source.run("""
        CREATE TABLE a (id INT PRIMARY KEY); CREATE TABLE b LIKE a; INSERT INTO b VALUES (1);
        DROP USER IF EXISTS narrow; CREATE USER narrow;
        GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO narrow; GRANT SELECT ON d.a TO narrow""")
    job.settings["mysql-instances"][0]["from"] |= {"user": "narrow", "password": ""}
    with pytest.raises(AssertionError, match="cannot see all tables of the schema d"):
        job.start()
    job.configure(ignore_checking_items=["dump_privilege"])
    job.start()
    job.wait()
    job.source.run("INSERT INTO a VALUES (1); INSERT INTO b VALUES (2)")
    assert "d.b cannot be read" in str(job.blocked())
    assert list(failures(job.check())) == ["d.b"]
    job.source.run("GRANT SELECT ON d.b TO narrow")
    job.assert_equal()


def test_a_generated_column_that_depends_on_the_time_zone_is_refused_and_compared(job: Replication):
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY, paid TIMESTAMP NULL)")
    job.source.run("""
        SET time_zone = '+08:00'; ALTER TABLE t ADD day DATE AS (DATE(paid)) STORED;
        INSERT INTO t (id, paid) VALUES (1, '2026-01-01 03:00')""")
    assert "depends on the time zone" in str(job.blocked())
    job.stop()
    job.configure(ignore_checking_items=["time_zone"])
    job.start()
    assert failures(job.check(repair=True)) == {"d.t": "id = 1: different"}
    job.target.run("ALTER TABLE d.t MODIFY day DATE")
    assert failures(job.check(repair=True)) == {}


# ---- definitions


def test_a_table_is_created_again_if_its_statement_has_meant_something_else_in_the_target(job: Replication):
    begin(job, "ALTER DATABASE d COLLATE utf8mb4_bin")
    job.stop()
    job.source.run("""
        CREATE TABLE t (k VARCHAR(9) PRIMARY KEY); INSERT INTO t VALUES ('a'), ('A');
        CREATE TABLE u (id INT PRIMARY KEY, v TEXT); INSERT INTO u VALUES (1, 'é');
        ALTER DATABASE d CHARSET latin1""")
    job.start()
    job.assert_equal(may_repair=True)


def test_statements_keep_their_bytes_and_odd_names(job: Replication):
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1)")
    job.source.run(
        "SET NAMES latin1; ALTER TABLE t ADD a VARBINARY(9) DEFAULT 'é', ADD b CHAR(9) DEFAULT _utf8mb4'é'"
    )
    job.source.run("SET NAMES utf8mb4; CREATE TABLE IF NOT EXISTS t (id INT)")
    if not MYSQL_ROOT:
        job.source.run("ALTER TABLE .t ADD d.t.c DECIMAL(3, 1) DEFAULT .5 AFTER id, MODIFY t.id BIGINT")
    job.assert_equal()


@only_mysql
def test_a_read_only_schema_stays_writable_in_the_target(job: Replication):
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY)")
    job.source.run("ALTER DATABASE READ ONLY = 1 COLLATE utf8mb4_bin")
    try:
        job.wait()
        job.target.run("INSERT INTO d.t VALUES (1)")
    finally:
        job.source.run("ALTER DATABASE d READ ONLY = 0")


def test_a_table_without_a_key_is_set_aside_and_copied_as_a_whole(job: Replication, monkeypatch):
    monkeypatch.setattr("tiflow_replicate.chunks.keyless.STATEMENT_CHARS", 100)
    job.source.run("CREATE TABLE log (n INT, v TEXT); CREATE TABLE t (id INT PRIMARY KEY)")
    fill(job, "log", "n % 7, IF(n % 2, 'é', NULL)", 50)
    begin(job, "DO 0")
    job.source.run("CREATE TABLE saved AS SELECT * FROM log; DELETE FROM log LIMIT 3; INSERT INTO t VALUES (1)")
    assert job.check()["passed"]
    job.assert_equal()
    assert [text.split()[:4] for text in job.overview().warnings] == [
        [f"d.{name}", "is", "set", "aside,"] for name in ("log", "saved")
    ]

    job.target.run("DROP TABLE d.saved; DELETE FROM d.log LIMIT 1")
    assert list(failures(job.check())) == ["d.log"]
    assert job.check(repair=True)["passed"]
    job.source.run("DELETE FROM log; INSERT INTO log VALUES (1, ''); ALTER TABLE log ADD PRIMARY KEY (n)")
    job.source.run("INSERT INTO log VALUES (2, '')")
    job.assert_equal(may_repair=True)


# ---- online schema changes and filters


GH_OST = """
    CREATE TABLE _{0}_gho LIKE {0}; ALTER TABLE _{0}_gho ADD m INT DEFAULT 4; CREATE INDEX m ON _{0}_gho (m);
    INSERT INTO _{0}_gho (id, card) SELECT id, card FROM {0}; INSERT INTO {0} VALUES ({1}, 'x');
    INSERT INTO _{0}_gho VALUES ({1}, 'x', 5); RENAME TABLE {0} TO _{0}_del, _{0}_gho TO {0}"""
PT_OSC = GH_OST.replace("_{0}_gho", "__{0}_new").replace("_del", "_old")


@pytest.mark.parametrize("tool", [GH_OST, PT_OSC])
def test_an_online_schema_change_keeps_the_history_and_leaks_no_column(job: Replication, monkeypatch, tool: str):
    route = {"schema-pattern": "d", "table-pattern": "orders*", "ignore-columns": ["card"]}
    job.configure(filters=HISTORY, routes={"r": route})
    begin(
        job, "CREATE TABLE orders (id INT PRIMARY KEY, card CHAR(16)); INSERT INTO orders VALUES (1, 'a'), (2, 'b')"
    )
    pending = once(monkeypatch, Database, "run_encoded", lambda sql: b"ADD m" in sql, crash)
    job.source.run("DELETE FROM orders WHERE id = 1;" + tool.format("orders", 3))
    assert job.rows("d.orders") == [(1, 4), (2, 4), (3, 5)]
    assert job.target.query("SHOW TABLES FROM d") == (("orders",),)
    assert not pending
    report = job.check(repair=True)
    assert report["passed"]
    assert "d._orders_" in report["notes"][0]


def test_an_online_schema_change_of_a_plain_table_is_replicated_as_it_is(job: Replication):
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY, card CHAR(16)); INSERT INTO t VALUES (1, 'a')")
    job.source.run(GH_OST.format("t", 2))
    job.assert_equal()


def test_shards_are_altered_online_and_narrowed_only_with_the_last(job: Replication):
    job.configure(routes={"r": {"schema-pattern": "d", "table-pattern": "t_?", "target-table": "t"}})
    begin(
        job,
        """
        CREATE TABLE t_1 (id INT PRIMARY KEY, card DECIMAL(10, 4), KEY card (card)); CREATE TABLE t_2 LIKE t_1;
        INSERT INTO t_1 VALUES (1, 1.5); INSERT INTO t_2 VALUES (2, 1.2345)""",
    )
    job.source.run("ALTER TABLE t_1 MODIFY card DECIMAL(10, 2)")
    assert job.rows("d.t", "card * 1e0") == [(1.2345,), (1.5,)]
    for number in (1, 2):
        job.source.run(GH_OST.replace("'x'", "0").format(f"t_{number}", 10 + number))
    for number in (1, 2):
        job.source.run(f"ALTER TABLE t_{number} DROP INDEX card, DROP COLUMN card")
    assert job.rows("d.t") == [(1, 4), (2, 4), (11, 5), (12, 5)]


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER TABLE orders TRUNCATE PARTITION a",
        "ALTER TABLE orders DROP PARTITION a",
        "DROP DATABASE d",
        pytest.param("CREATE OR REPLACE TABLE orders (id INT PRIMARY KEY)", marks=only_mariadb),
        "DROP TABLE orders; CREATE TABLE orders (id INT PRIMARY KEY)",
    ],
)
def test_a_filter_keeps_rows_whichever_statement_removes_them(job: Replication, statement: str):
    job.configure(filters={"keep": KEEP | {"events": ["truncate table", "drop table"]}})
    begin(job, f"CREATE TABLE orders (id INT PRIMARY KEY) {PARTITIONS}; INSERT INTO orders VALUES (1), (6)")
    job.source.run(statement)
    assert job.check(repair=True)["passed"]
    assert job.rows("d.orders") == [(1,), (6,)]


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER TABLE orders MODIFY price DECIMAL(8, 0)",
        "ALTER TABLE orders DROP PRIMARY KEY",
        "ALTER TABLE orders REORGANIZE PARTITION a, b INTO (PARTITION b VALUES IN (2, 3))",
        "ALTER TABLE orders EXCHANGE PARTITION a WITH TABLE t",
        "ALTER TABLE orders RENAME COLUMN card TO pan",
        "RENAME TABLE orders TO old_orders",
        "CREATE TABLE new_orders LIKE orders",
        "SET binlog_format = STATEMENT; INSERT INTO t VALUES (1, 1, '')",
    ],
)
def test_a_statement_stops_the_source_before_kept_rows_change_or_an_ignored_column_leaks(job, statement: str):
    route = {"schema-pattern": "d", "table-pattern": "orders*", "ignore-columns": ["card"]}
    job.configure(filters=HISTORY, routes={"r": route})
    begin(
        job,
        """
        CREATE TABLE t (id INT PRIMARY KEY, price DECIMAL(8, 2), card CHAR(16)); CREATE TABLE orders LIKE t;
        ALTER TABLE orders PARTITION BY LIST (id) (PARTITION a VALUES IN (1), PARTITION b VALUES IN (2));
        INSERT INTO orders VALUES (1, 1.25, 'x'); CREATE TRIGGER g AFTER INSERT ON t FOR EACH ROW DELETE FROM orders
    """,
    )
    job.source.run(f"DELETE FROM orders; {statement}")
    assert job.blocked().statement
    assert job.target.query("SELECT id, price * 1e0 FROM d.orders") == ((1, 1.25),)
    assert job.target.query("SHOW TABLES FROM d") == (("orders",), ("t",))


@pytest.mark.parametrize(
    "statements",
    [
        "CREATE TABLE IF NOT EXISTS orders (id INT PRIMARY KEY)",
        "CREATE DATABASE IF NOT EXISTS other; CREATE TABLE IF NOT EXISTS other.model (id INT PRIMARY KEY); "
        "CREATE TABLE orders LIKE other.model",
        "CREATE TABLE staged (id INT PRIMARY KEY); RENAME TABLE staged TO orders",
    ],
)
def test_a_new_table_keeps_its_history_from_the_first_row_on(job: Replication, statements: str):
    job.configure(filters=HISTORY)
    begin(job, "DO 0")
    job.stop()
    job.source.run(f"{statements}; INSERT INTO orders VALUES (1), (2); DELETE FROM orders WHERE id = 1")
    job.start()
    assert job.check(repair=True)["passed"]
    assert job.rows("d.orders") == [(1,), (2,)]


@pytest.mark.parametrize("first_step", ["DROP TABLE orders", "RENAME TABLE orders TO _orders_old"])
def test_a_swap_in_two_steps_keeps_the_history(job: Replication, first_step: str):
    job.configure(filters={"keep": KEEP | {"events": ["delete"]}})
    begin(job, "CREATE TABLE orders (id INT PRIMARY KEY); INSERT INTO orders VALUES (1)")
    job.source.run("DELETE FROM orders; CREATE TABLE _orders_new LIKE orders; ALTER TABLE _orders_new ADD m INT")
    job.source.run(first_step)
    assert "is replacing it" in str(job.blocked())
    job.source.run("RENAME TABLE _orders_new TO orders; INSERT INTO orders VALUES (2, 2)")
    assert job.rows("d.orders") == [(1, None), (2, 2)]


def test_a_prepared_transaction_brings_no_ignored_value_into_the_target(job: Replication):
    job.configure(routes={"r": {"schema-pattern": "d", "ignore-columns": ["card"]}})
    begin(job, "CREATE TABLE t (id INT PRIMARY KEY, card CHAR(16))")
    job.source.run("XA START 'x'; INSERT INTO t VALUES (1, 'secret'); XA END 'x'; XA PREPARE 'x'")
    job.wait()
    ((stored,),) = job.target.query("SELECT changes FROM tiflow_test.prepared")
    job.source.run("XA COMMIT 'x'")
    assert "secret" not in stored
    assert job.rows("d.t") == [(1,)]


# ---- changed rules


def update(job: Replication, **settings: object) -> None:
    job.stop()
    job.configure(**settings)
    job.start()
    job.check()


def ignoring(table: str) -> dict:
    return {"all": {"do-dbs": ["d"], "ignore-tables": [{"db-name": "d", "tbl-name": table}]}}


def test_a_table_is_repaired_when_a_filter_is_removed(job: Replication):
    begin(job, "CREATE TABLE orders (id INT PRIMARY KEY)")
    update(job, filters={"f": KEEP | {"events": ["insert"]}})
    job.source.run("INSERT INTO orders VALUES (1)")
    assert job.rows("d.orders") == []
    update(job, filters={})
    job.assert_equal(may_repair=True)


def test_the_rows_of_a_shard_that_is_no_longer_selected_stay_until_it_returns(job: Replication):
    job.configure(routes={"r": {"schema-pattern": "d", "table-pattern": "t_?", "target-table": "t"}})
    begin(job, "CREATE TABLE t_1 (id INT PRIMARY KEY); CREATE TABLE t_2 LIKE t_1; INSERT INTO t_2 VALUES (2)")
    update(job, block_allow_list=ignoring("t_2"))
    job.source.run("ALTER TABLE t_1 ADD n INT")
    assert job.check(repair=True)["tables"][0]["kept"] == 1
    assert job.rows("d.t") == [(2, None)]
    job.source.run("ALTER TABLE t_2 ADD n INT; UPDATE t_2 SET id = 3")
    job.wait()
    update(job, block_allow_list=ignoring("none"))
    assert failures(job.check()) == {"d.t": "id = 2: extra"}
    assert job.check(repair=True)["passed"]
    assert job.rows("d.t") == [(3, None)]


@pytest.mark.parametrize(
    "statement",
    ["SET binlog_format = STATEMENT; DELETE FROM t_1", "ALTER TABLE t_1 MODIFY id TINYINT", "RENAME TABLE t_1 TO u"],
)
def test_the_rows_of_a_shard_that_is_no_longer_selected_are_protected_like_kept_ones(job, statement: str):
    job.configure(routes={"r": {"schema-pattern": "d", "table-pattern": "t_?", "target-table": "t"}})
    begin(job, "CREATE TABLE t_1 (id INT PRIMARY KEY); CREATE TABLE t_2 LIKE t_1; INSERT INTO t_2 VALUES (999)")
    update(job, block_allow_list=ignoring("t_2"))
    job.source.run(statement)
    assert job.blocked().statement


def test_updates_of_one_shard_do_not_expose_the_kept_rows_of_another(job: Replication):
    def only_in_t_2(event: str) -> dict:
        return {"f": {"schema-pattern": "d", "table-pattern": "t_2", "events": [event], "action": "Ignore"}}

    route = {"schema-pattern": "d", "table-pattern": "t_?", "target-table": "t"}
    job.configure(routes={"r": route}, filters=only_in_t_2("update"))
    begin(job, "CREATE TABLE t_1 (id INT PRIMARY KEY); CREATE TABLE t_2 LIKE t_1; INSERT INTO t_1 VALUES (1)")
    update(job, block_allow_list=ignoring("t_1"), filters={})
    assert job.rows("d.t") == [(1,)]
    update(job, filters=only_in_t_2("delete"))
    update(job, block_allow_list=ignoring("none"))
    job.source.run("INSERT INTO t_2 VALUES (2); DELETE FROM t_2")
    assert job.check(repair=True)["passed"]
    assert job.rows("d.t") == [(1,), (2,)]


def test_a_child_is_reported_when_the_cascades_of_its_parent_no_longer_arrive(job: Replication):
    if job.source.query("SHOW VARIABLES LIKE 'innodb_native_foreign_keys'"):
        pytest.skip("not applicable: this server logs cascades")
    begin(
        job,
        """
        CREATE TABLE p (id INT PRIMARY KEY);
        CREATE TABLE c (id INT PRIMARY KEY, p INT, FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE)
    """,
    )
    update(job, block_allow_list=ignoring("p"))
    assert "Replicate both tables" in str(job.blocked())


def test_the_copy_obeys_its_limit(job: Replication, monkeypatch):
    job.configure(max_rows_per_second=10, pool_size=2)
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY)")
    fill(job, "t", "n", 20)
    waits: list[float] = []

    class Stopping(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            waits.append(timeout or 0)
            return super().wait(0.01)

    monkeypatch.setattr("tiflow_replicate.chunks.worker.time", type("Clock", (), {"monotonic": lambda: 0.0}))
    job.start(chunks=False)
    job.start_chunks(Stopping())
    job.assert_equal()
    assert [one for one in waits if one > 0.1] == [1.0] * 4


@pytest.mark.tier(3)
def test_a_check_of_more_shards_than_the_source_can_cache_names_the_setting(job: Replication, monkeypatch):
    def evicted(self: Watch) -> None:
        raise Again

    route = {"schema-pattern": "d", "table-pattern": "t_*", "target-schema": "d", "target-table": "t"}
    job.configure(routes={"t": route})
    tables = "".join(f"CREATE TABLE t_{number} (id INT PRIMARY KEY, v INT);" for number in range(201))
    begin(job, f"SET GLOBAL table_definition_cache = 400; {tables} INSERT INTO t_0 VALUES (1, 1)")
    job.target.run("UPDATE d.t SET v = 9")
    monkeypatch.setattr(Watch, "holding", evicted)
    with State(job.config) as state:
        Requests(job.config, state).begin_check(repair=True)

    assert "SET GLOBAL table_definition_cache = 402" in str(job.blocked())
