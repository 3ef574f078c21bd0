"""What a replication does to real servers. test_replicate.py has the job around it, and kills."""

from collections.abc import Callable
from threading import Event
from typing import Any

import pytest

from packages.replicate.tests.system.in_threads import Replication, crash, fill, job, once, servers, wait_until_strict
from tests.support.cluster import eventually
from tests.support.mysql import MYSQL_ROOT
from tiflow_replicate.chunks import checking
from tiflow_replicate.chunks.ranges import Side
from tiflow_replicate.chunks.servers import Servers as Connections
from tiflow_replicate.chunks.worker import ChunkWorker
from tiflow_replicate.database import Database, SqlError
from tiflow_replicate.follow import follower
from tiflow_replicate.follow.schema_changes import SchemaChanges
from tiflow_replicate.prechecks import run_prechecks
from tiflow_replicate.state import State

pytestmark = pytest.mark.mysql
__all__ = ["job", "servers"]


@pytest.mark.parametrize("gtid", [True, False])
def test_tables_with_all_kinds_of_keys_are_copied_followed_and_checked(job: Replication, gtid: bool):
    job.settings["mysql-instances"][0]["enable-gtid"] = gtid
    job.source.run("""
        CREATE TABLE plain (id INT AUTO_INCREMENT PRIMARY KEY, v TEXT, n INT AS (LENGTH(v)), e ENUM('a', 'b'));
        CREATE TABLE words (k VARCHAR(9) CHARSET latin1 PRIMARY KEY, u INT UNIQUE) ENGINE = MyISAM;
        CREATE TABLE `a ``pair` (e ENUM('z', 'a') NOT NULL, b VARBINARY(9) NOT NULL, `%s` FLOAT, UNIQUE (e, b))""")
    fill(job, "plain (id, v)", "n, REPEAT('é', n)", 100)
    fill(job, "words", "CONCAT(IF(n % 2, 'é', 'E'), n), n", 100)
    fill(job, "`a ``pair`", "1 + n % 2, CHAR(n, 0, 26), n / 7", 100)
    job.source.run("INSERT IGNORE INTO plain (id, e) VALUES (-1, 'invalid')")
    job.start()
    wait_until_strict(job)
    job.source.run("""
        BEGIN; UPDATE plain SET id = id + 1000 WHERE id < 9; DELETE FROM plain WHERE id % 3 = 0; COMMIT;
        UPDATE plain SET v = 'x' WHERE id = 999; INSERT IGNORE INTO plain (v, e) VALUES ('', 'invalid');
        UPDATE words SET u = -u WHERE u < 3; UPDATE words SET u = 3 + u WHERE u < 0; UPDATE words SET k = LOWER(k);
        UPDATE `a ``pair` SET `%s` = `%s` * 1.1""")
    job.assert_equal()
    assert job.check()["different"] == 0


@pytest.mark.parametrize("index", ["", "UNIQUE"])
def test_rows_that_change_while_their_chunk_is_copied_are_not_brought_back(job, monkeypatch, index: str):
    job.source.run(f"CREATE TABLE t (k VARCHAR(9) PRIMARY KEY, u INT {index})")
    fill(job, "t", "CHAR(96 + n), n", 6)

    def change() -> None:
        job.source.run(
            "DELETE FROM t WHERE k = 'a'; UPDATE t SET u = 1 WHERE k = 'b'; UPDATE t SET k = 'x' WHERE u = 3"
        )
        job.wait(copied=False)
        done.append(True)

    done: list[bool] = []
    once(monkeypatch, Connections, "wait_for_followers", lambda _: True, change)
    job.start()
    eventually(lambda: done)
    job.assert_equal()


def test_a_key_that_changes_only_its_case_during_the_copy_is_kept(job, monkeypatch):
    job.source.run("CREATE TABLE t (k VARCHAR(9) PRIMARY KEY); INSERT INTO t VALUES ('a')")
    done: list[Any] = []

    def change() -> None:
        job.source.run("UPDATE t SET k = 'A'")
        done.append(job.wait(copied=False))

    once(monkeypatch, Connections, "wait_for_followers", lambda _: True, change)
    job.start()
    eventually(lambda: done)
    assert job.rows("d.t") == [("A",)]


@pytest.mark.parametrize(
    "change",
    [
        "TRUNCATE t",
        "ALTER TABLE t CHANGE v w INT, ADD v INT DEFAULT 5",
        "ALTER TABLE t DROP PRIMARY KEY, ADD PRIMARY KEY (v)",
        "CREATE TABLE u LIKE t; RENAME TABLE t TO old, u TO t",
    ],
)
def test_a_schema_change_in_the_middle_of_a_chunk_is_followed(job, monkeypatch, change: str):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, v INT NOT NULL)")
    fill(job, "t", "n, -n", 60)
    calls, done = iter(range(1000)), []

    def interfere() -> None:
        job.source.run(change)
        done.append(job.wait(copied=False))

    once(monkeypatch, Connections, "wait_for_followers", lambda _: next(calls) == 2, interfere)
    job.start()
    eventually(lambda: done)
    job.assert_equal()


def swap_during_chunk(job: Replication, monkeypatch, is_due: Callable[[], Any], change: str) -> Event:
    """Make a change after a chunk has waited for the follower, and then swap the tables t and u.

    The follower applies the change at once, but the swap only after the chunk has ended, which sets the event.
    """
    swapped, ended = Event(), Event()

    def interfere() -> None:
        job.source.run(change)
        job.wait(copied=False)
        swapped.set()
        job.source.run("RENAME TABLE t TO x, u TO t, x TO u")

    once(monkeypatch, Connections, "wait_for_followers", lambda _: is_due(), interfere)
    once(monkeypatch, SchemaChanges, "parse", lambda *_: swapped.is_set(), lambda: eventually(ended.is_set))
    once(monkeypatch, ChunkWorker, "_take_chunk", lambda _: swapped.is_set(), ended.set)
    return ended


@pytest.mark.parametrize(
    ("other_rows", "change"),
    [("(3)", "DO 0"), ("(1), (2)", "DELETE FROM t WHERE id = 1")],
    ids=["a row would be lost", "a row would come back"],
)
def test_a_copy_is_not_misled_by_a_swap_that_the_follower_has_yet_to_apply(job, monkeypatch, other_rows, change):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    job.source.run(f"CREATE TABLE u LIKE t; INSERT INTO u VALUES {other_rows}")
    ended = swap_during_chunk(job, monkeypatch, lambda: True, change)
    job.start(chunks=False)
    job.wait(copied=False)
    job.start_chunks()
    eventually(ended.is_set)
    job.assert_equal()


def test_a_check_is_not_misled_by_a_swap_that_the_follower_has_yet_to_apply(job: Replication, monkeypatch):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, v INT); CREATE TABLE u LIKE t; INSERT INTO t VALUES (1, 1)")
    job.start()
    job.wait()
    job.target.run("UPDATE d.t SET v = 99")
    found = Event()
    once(monkeypatch, checking._Comparison, "_in_sources", lambda _: True, found.set)
    ended = swap_during_chunk(job, monkeypatch, found.is_set, "DO 0")
    job.check(repair=True)
    assert ended.is_set()
    job.assert_equal(may_repair=True)


def test_a_repair_is_not_misled_by_a_swap_that_the_follower_has_yet_to_apply(job: Replication, monkeypatch):
    job.configure(safe_mode=True)
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY); CREATE TABLE u LIKE t")
    job.start()
    job.wait()
    job.target.run("INSERT INTO d.t VALUES (1)")
    found = Event()
    once(monkeypatch, checking._Comparison, "compare", lambda _: True, found.set)
    ended = swap_during_chunk(job, monkeypatch, found.is_set, "INSERT INTO t VALUES (1)")
    job.check(repair=True)
    assert ended.is_set()
    job.assert_equal()


def test_the_usual_schema_changes_are_followed(job: Replication):
    job.start()
    job.wait()
    job.source.run("""
        CREATE TABLE t (id INT PRIMARY KEY, v VARCHAR(5) /* ; */ COMMENT 'a, (b') PARTITION BY HASH (id) PARTITIONS 2;
        INSERT INTO t VALUES (1, 'a'), (2, 'b');
        ALTER TABLE d.t ADD (a INT DEFAULT 3, at DATETIME(6) DEFAULT NOW(6)), ADD b CHAR(2) FIRST, ALGORITHM = COPY;
        CREATE UNIQUE INDEX i ON t (id, v(2)) ALGORITHM = COPY; CREATE INDEX j USING BTREE ON t (a);
        DROP INDEX j ON t;
        ALTER TABLE t MODIFY v VARCHAR(9), RENAME COLUMN a TO c, DROP b; UPDATE t SET v = 'more than';
        ALTER TABLE t TRUNCATE PARTITION p0; ALTER TABLE t REMOVE PARTITIONING;
        CREATE DATABASE d2 CHARSET latin1; CREATE TABLE d2.like_t LIKE t; INSERT INTO d2.like_t SELECT * FROM t;
        CREATE TABLE IF NOT EXISTS d2.made (PRIMARY KEY (id)) SELECT id, v FROM t;
        CREATE TABLE IF NOT EXISTS t (x INT);
        ALTER TABLE d2.made ADD w TEXT, RENAME TO d.moved; INSERT INTO moved VALUES (9, 'é', 'é');
        CREATE VIEW v AS SELECT 1; CREATE TEMPORARY TABLE t (x INT); DROP TEMPORARY TABLE t; OPTIMIZE TABLE t;
        CREATE DATABASE IF NOT EXISTS other; CREATE TABLE other.x (id INT PRIMARY KEY);
        INSERT INTO other.x VALUES (1);
        RENAME TABLE other.x TO d.x; CREATE DATABASE d3; CREATE TABLE d3.t LIKE t; DROP DATABASE d3;
        SET sql_mode = 'ANSI_QUOTES'; CREATE TABLE "q" ("id" INT PRIMARY KEY); SET sql_mode = DEFAULT;
        CREATE TABLE gone LIKE t; DROP TABLE IF EXISTS gone, never""")
    job.assert_equal()
    assert job.target.query("SHOW DATABASES LIKE 'd3'") == ()


@pytest.mark.tier(1)
@pytest.mark.parametrize("verb", ["RENAME TABLE", "ALTER TABLE", "CREATE TABLE `d`"])
def test_a_schema_change_runs_once_although_the_follower_crashes_after_it(job, monkeypatch, verb: str):
    job.source.run("CREATE TABLE a (id INT PRIMARY KEY); CREATE TABLE b LIKE a; INSERT INTO a VALUES (1)")
    job.start()
    job.wait()
    pending = once(monkeypatch, Database, "run_encoded", lambda sql: sql.decode().startswith(verb), crash)
    job.source.run(
        "RENAME TABLE a TO x, b TO a, x TO b; ALTER TABLE a ADD INDEX (id); "
        "CREATE TABLE c (PRIMARY KEY (id)) SELECT * FROM b"
    )
    job.assert_equal()
    assert not pending


def test_a_rejected_row_is_named_and_no_change_is_lost_or_repeated_after_the_remedy(job: Replication):
    """The other lanes commit their parts. The remedy changes how the table would be divided among the lanes."""
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, v INT); CREATE TABLE u LIKE t")
    job.start()
    wait_until_strict(job)
    job.stop()
    job.target.run("ALTER TABLE d.t ADD UNIQUE only_here (v)")
    job.source.run("BEGIN")
    fill(job, "t", "n, IF(n = 77, 1, n)", 100)
    fill(job, "u", "n, n", 100)
    job.source.run("COMMIT")
    job.configure(worker_count=3)
    job.start()
    assert (job.blocked().table, job.blocked().key) == (("d", "t"), "id = 77")
    assert 0 < len(job.target.query("SELECT * FROM d.u")) < 100
    job.target.run("ALTER TABLE d.t DROP INDEX only_here")
    job.assert_equal()


def test_a_transaction_that_is_larger_than_a_batch_is_atomic(job: Replication, monkeypatch):
    monkeypatch.setattr(follower, "BATCH_CHARS", 2_000)
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY)")
    job.start()
    wait_until_strict(job)
    seen: list[Any] = []

    def look_and_crash() -> None:
        (open_,) = job.target.query("SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_rows_modified")
        assert open_ == (1,), "several lanes with open transactions can wait for each other unnoticed"
        seen.append(job.target.query("SELECT COUNT(*) FROM d.t")[0][0])
        crash()

    once(monkeypatch, Database, "run", lambda sql, *_: "(55)" in sql, look_and_crash)
    job.source.run("BEGIN;" + "".join(f"INSERT INTO t VALUES ({n});" for n in range(99)) + "COMMIT")
    assert eventually(lambda: seen) == [0]
    job.assert_equal()


def test_foreign_keys_cascade_in_the_target_as_they_have_in_the_source(job: Replication):
    job.source.run("""
        CREATE TABLE p (id INT PRIMARY KEY, v INT);
        CREATE TABLE c (id INT PRIMARY KEY, p INT,
            FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE ON UPDATE CASCADE);
        CREATE TABLE g (id INT PRIMARY KEY, c INT, FOREIGN KEY (c) REFERENCES c (id) ON DELETE SET NULL)""")
    for table in "pcg":
        fill(job, table, "n, n", 9)
    job.start()
    wait_until_strict(job)
    job.source.run("""
        BEGIN; INSERT INTO c VALUES (10, 1); DELETE FROM p WHERE id = 1; INSERT INTO p VALUES (1, 0);
        INSERT INTO c VALUES (1, 1); UPDATE p SET id = 20, v = 7 WHERE id = 2; UPDATE p SET v = 0 WHERE id = 3;
        COMMIT;
        SET foreign_key_checks = 0; DELETE FROM p WHERE id = 4""")
    job.assert_equal()


def test_a_check_finds_and_repairs_each_kind_of_difference(job: Replication):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, v VARCHAR(9), u INT UNIQUE)")
    fill(job, "t", "n, 'a', n", 100)
    job.start()
    job.wait()
    job.target.run("""
        UPDATE d.t SET v = 'A' WHERE id = 1; UPDATE d.t SET v = 'a ' WHERE id = 50; DELETE FROM d.t WHERE id = 60;
        INSERT INTO d.t VALUES (500, '', 60)""")
    keys = ["id = 1: different", "id = 50: different", "id = 60: missing", "id = 500: extra"]
    found = job.check()
    assert (found["rows"], found["different"], found["repaired"], found["tables"][0]["keys"]) == (100, 4, 0, keys)
    assert job.check(repair=True)["repaired"] >= 2
    job.assert_equal(may_repair=True)


def test_a_check_does_not_take_changes_on_their_way_for_differences(job: Replication, monkeypatch):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, v INT); INSERT INTO t VALUES (1, 0), (2, 0)")
    job.start()
    job.wait()
    original = Side.listing

    def change_first(self: Side, *arguments: Any) -> str:
        if isinstance(self.database, State):  # the target is newer than what was read in the source
            job.source.run("UPDATE t SET v = v + 1 WHERE id = 1; INSERT INTO t SELECT MAX(id) + 1, 0 FROM t")
            job.wait(copied=False)
        return original(self, *arguments)

    monkeypatch.setattr(Side, "listing", change_first)
    job.target.run("UPDATE d.t SET v = 9 WHERE id = 2")
    assert job.check(repair=True)["tables"][0]["keys"] == ["id = 2: different"]
    job.assert_equal(may_repair=True)


def two_sources(job: Replication, **route: Any) -> None:
    """Merge d1.t_1 and d1.t_2 of one source, and d2.t_1 of another."""
    server = job.settings["mysql-instances"][0]["from"]
    job.configure(
        mysql_instances=[{"source-id": name, "from": server, "block-allow-list": name} for name in ("d1", "d2")],
        block_allow_list={name: {"do-dbs": [name]} for name in ("d1", "d2")},
        routes={
            "t": {"schema-pattern": "d?", "table-pattern": "t_*", "target-schema": "d", "target-table": "t"} | route
        },
    )
    job.source.run("CREATE DATABASE d1; CREATE DATABASE d2")
    for table in SHARDS:
        job.source.run(f"CREATE TABLE {table} (id INT PRIMARY KEY, old INT NOT NULL)")


SHARDS = ("d1.t_1", "d1.t_2", "d2.t_1")


def test_shards_are_merged_and_may_change_their_schemas_one_after_the_other(job: Replication):
    two_sources(job)
    for number, table in enumerate(SHARDS):
        fill(job, table, f"3 * n + {number}, 1", 20)
    job.start()
    job.wait()
    for change in ("ADD new INT NOT NULL", "DROP old"):
        for table in SHARDS:
            job.source.run(f"ALTER TABLE {table} {change}")
            for other in SHARDS:
                job.source.run(f"UPDATE {other} SET id = id + 300 ORDER BY id LIMIT 1")
            job.wait()
    job.source.run("CREATE TABLE d2.t_2 LIKE d2.t_1; INSERT INTO d2.t_2 VALUES (0, 5)")
    union = " UNION ALL ".join(f"SELECT * FROM {table}" for table in (*SHARDS, "d2.t_2"))
    assert job.rows("d.t") == sorted(job.source.query(union))
    assert (job.check()["rows"], job.check()["different"]) == (61, 0)
    job.source.run("TRUNCATE d1.t_1")
    assert "rows of other shards" in str(job.blocked())


def test_rows_of_a_shard_that_lacks_a_column_get_the_default_with_which_it_is_added(job: Replication):
    two_sources(job)
    job.start()
    job.wait()
    for number, table in enumerate(SHARDS):  # as Django adds a field
        job.source.run(
            f"ALTER TABLE {table} ADD new INT NOT NULL DEFAULT 5; ALTER TABLE {table} ALTER new DROP DEFAULT"
        )
        job.wait()
        job.source.run(f"INSERT IGNORE INTO {SHARDS[-1]} (id, old) SELECT {number}, 0 FROM DUAL WHERE {number} < 2")
    assert job.rows("d.t") == [(0, 0, 5), (1, 0, 5)]


def test_a_repair_that_displaces_the_row_of_another_shard_does_not_count(job: Replication):
    two_sources(job)
    job.configure(safe_mode=True)
    job.source.run("".join(f"ALTER TABLE {table} ADD UNIQUE (old);" for table in SHARDS))
    job.start()
    job.wait()
    job.source.run("INSERT INTO d1.t_1 VALUES (1, 7); INSERT INTO d2.t_1 VALUES (2, 7)")
    found = job.check(repair=True)
    assert (found["passed"], found["repaired"]) == (False, 0)
    assert "A repair does not help" in str(job.blocked())


def test_shards_with_the_same_key_stop_the_copy(job: Replication):
    two_sources(job)
    job.source.run("INSERT INTO d1.t_1 VALUES (7, 1); INSERT INTO d2.t_1 VALUES (7, 2)")
    job.start()
    assert job.blocked().key == "id = 7"
    job.source.run("UPDATE d2.t_1 SET id = 8")
    job.check(repair=True)
    assert job.rows("d.t") == [(7, 1), (8, 2)]


def test_the_name_of_a_shard_can_become_part_of_the_key(job: Replication):
    extracts = {
        "extract-source": {"target-column": "s"},
        "extract-table": {"table-regexp": "_(.)", "target-column": "n"},
    }
    two_sources(job, **extracts)
    for table in SHARDS:
        job.source.run(f"INSERT INTO {table} VALUES (1, 0), (2, 0)")
    job.start()
    wait_until_strict(job)
    job.source.run("DELETE FROM d1.t_1 WHERE id = 1; DELETE FROM d1.t_2; UPDATE d2.t_1 SET old = 5 WHERE id = 2")
    assert job.rows("d.t", "s, n, id, old") == [("d1", "1", 2, 0), ("d2", "1", 1, 0), ("d2", "1", 2, 5)]
    assert job.check()["different"] == 0


def test_columns_are_renamed_and_left_out_also_in_schema_changes(job: Replication):
    columns = {"rename-columns": {"id": "nr", "date": "day"}, "ignore-columns": ["secret"]}
    job.configure(routes={"t": {"schema-pattern": "d", "target-schema": "d_copy", **columns}})
    job.source.run("""
        CREATE TABLE t (id INT PRIMARY KEY, secret CHAR(9), date DATE, KEY (secret), KEY (date), CHECK (id > 0));
        INSERT INTO t VALUES (1, 'x', '2020-01-01')""")
    job.start()
    job.wait()
    job.source.run("""
        ALTER TABLE t MODIFY secret CHAR(20), ADD a DATE AFTER secret, MODIFY date DATE NOT NULL,
            ADD b INT AFTER date;
        INSERT INTO t VALUES (2, 'y', NULL, '2020-01-02', 3)""")
    assert job.rows("d_copy.t", "nr, DAY(day), b") == [(1, 1, None), (2, 2, 3)]
    assert "secret" not in job.target.query("SHOW CREATE TABLE d_copy.t")[0][1]
    assert job.check()["different"] == 0


def test_filters_and_expressions_skip_changes(job: Replication):
    job.configure(
        filters={"keep": {"schema-pattern": "d", "events": ["delete", "truncate table"], "action": "Ignore"}},
        expression_filter={
            "even": {"schema": "d", "table": "t", "insert-value-expr": "id % 2 = 0 OR at = '2020-01-01'"},
            "done": {
                "schema": "d",
                "table": "t",
                "update-old-value-expr": "v = 'A'",
                "update-new-value-expr": "v IS NULL",
            },
        },
    )
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, v CHAR(1), at DATETIME)")
    job.start()
    wait_until_strict(job)
    job.source.run("""
        INSERT INTO t VALUES (1, 'a', NULL), (2, 'a', NULL), (3, 'b', NULL), (5, 'a', '2020-01-01 00:00:00');
        UPDATE t SET v = 'c' WHERE id = 2; UPDATE t SET v = NULL; DELETE FROM t WHERE id = 1; TRUNCATE t""")
    assert job.rows("d.t", "id, v") == [(1, "a"), (3, None)]
    assert job.check(repair=True)["tables"][0]["skipped"]


def test_a_table_that_an_update_selects_is_copied_if_its_target_is_empty(job: Replication):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1)")
    everything = job.settings["block-allow-list"]
    job.start()
    job.wait()
    job.stop()
    job.configure(block_allow_list={"a": {"do-dbs": ["d"], "ignore-tables": [{"db-name": "d", "tbl-name": "t"}]}})
    job.source.run("UPDATE t SET id = 2")
    job.start()
    assert job.rows("d.t") == [(1,)]
    job.stop()
    job.configure(block_allow_list=everything)
    job.start()
    assert "has rows. Drop or empty it" in str(job.blocked())
    job.target.run("DROP TABLE d.t")
    job.assert_equal()


def test_an_incremental_replication_starts_at_a_position_and_a_full_one_only_copies(job: Replication):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1)")
    job.configure(task_mode="full")
    job.start()
    job.assert_equal()
    job.stop()
    with job.followers[0].connect(10) as source:
        start = source.position(use_gtid=False)
    job.source.run("INSERT INTO t VALUES (2); RENAME TABLE t TO u; UPDATE u SET id = 3 WHERE id = 1")
    job.settings["mysql-instances"][0] |= {
        "enable-gtid": False,
        "meta": {"binlog-name": start.file, "binlog-pos": start.offset},
    }
    job.configure(name="second", task_mode="incremental", ignore_checking_items=["table_schema"])
    job.start()
    job.assert_equal()


def test_rows_larger_than_a_chunk_are_copied_and_one_larger_than_a_packet_is_named(job: Replication):
    job.source.run("CREATE TABLE t (id INT PRIMARY KEY, v LONGBLOB)")
    fill(job, "t", "n, REPEAT('x', IF(n = 5, 700000, 200000))", 7)
    job.target.run("SET GLOBAL max_allowed_packet = 1048576")
    job.start()
    try:
        assert job.blocked().key == "id = 5"
    finally:
        job.target.run("SET GLOBAL max_allowed_packet = DEFAULT")
    job.assert_equal()


def test_the_prechecks_report_all_problems_at_once(job: Replication):
    job.source.run("""
        CREATE TABLE no_key (a INT UNIQUE); CREATE TABLE t (id BIGINT PRIMARY KEY, v TEXT); CREATE VIEW v AS SELECT 1;
        DROP USER IF EXISTS weak; CREATE USER weak; GRANT SELECT ON d.* TO weak;
        SET GLOBAL binlog_row_image = MINIMAL""")
    job.target.run("""
        CREATE DATABASE d; CREATE TABLE d.t (id INT PRIMARY KEY, v TEXT CHARSET latin1);
        INSERT INTO d.t VALUES (1, '');
        DROP USER IF EXISTS weak; CREATE USER weak; GRANT SELECT ON d.* TO weak""")
    source = job.settings["mysql-instances"][0]
    for server in (source["from"], job.settings["target-database"]):
        server |= {"user": "weak", "password": ""}
    job.settings["mysql-instances"].append({"source-id": "b", "from": source["from"] | {"password": "wrong"}})
    job.configure(expression_filter={"x": {"schema": "d", "table": "t", "insert-value-expr": "nothing = 1"}})
    try:
        findings = run_prechecks(job.config)
    finally:
        job.source.run("SET GLOBAL binlog_row_image = FULL")
    assert {one.item for one in findings if one.fatal} == {
        *("binlog_row_image", "replication_privilege", "narrower_column", "rules", "connection"),
        *("target_privilege", "target_empty", "character_set"),
    }
    assert any("d.no_key has no primary key" in str(one) for one in findings)
    assert all(one.remedy for one in findings)
    assert any(
        "SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER, DROP on the schema tiflow_test" in str(one)
        for one in findings
    )


def test_a_new_connection_ends_the_transaction_of_the_one_that_had_its_role(job: Replication):
    with State(job.config, use=False) as old, State(job.config, use=False) as new:
        old.create("job", claim=True)
        old.take_over("role")
        old.run("BEGIN")
        old.run("UPDATE job SET owner = 'old'")
        new.take_over("role")
        assert new.value("SELECT owner FROM tiflow_test.job FOR UPDATE NOWAIT") == "job"
        with pytest.raises(SqlError):
            old.run("COMMIT")


def test_new_tables_get_the_collation_of_their_schema_in_the_source(job: Replication):
    job.source.run("ALTER DATABASE d COLLATE utf8mb4_bin")
    job.target.run("CREATE DATABASE d CHARSET latin1")
    job.start()
    job.wait()
    job.source.run("CREATE TABLE t (k VARCHAR(9) PRIMARY KEY); INSERT INTO t VALUES ('a'), ('A')")
    assert job.rows("d.t") == [("A",), ("a",)]


def test_a_repair_keeps_the_rows_of_a_statement_that_a_filter_has_skipped(job: Replication):
    job.configure(filters={"keep": {"schema-pattern": "d", "sql-pattern": ["DROP PARTITION"], "action": "Ignore"}})
    job.source.run("""
        CREATE TABLE t (id INT PRIMARY KEY)
            PARTITION BY RANGE (id) (PARTITION a VALUES LESS THAN (5), PARTITION b VALUES LESS THAN (9));
        INSERT INTO t VALUES (1), (6)""")
    job.start()
    job.wait()
    job.source.run("ALTER TABLE t DROP PARTITION a")
    assert job.check(repair=True)["different"] == 0
    assert job.rows("d.t") == [(1,), (6,)]


@pytest.mark.skipif(bool(MYSQL_ROOT), reason="not applicable: only MariaDB has these")
def test_uuids_and_bytes_that_are_not_utf_8_arrive_unchanged(job: Replication):
    job.source.run("""
        CREATE TABLE t (id UUID PRIMARY KEY, ip INET6); INSERT INTO t VALUES (UUID(), '::1'), (UUID(), NULL);
        CREATE TABLE u (id INT PRIMARY KEY, b BINARY(2) DEFAULT X'FFFE', v VARCHAR(9));
        INSERT INTO u (id, v) VALUES (1, X'EDA080')""")
    job.target.run("CREATE DATABASE d; CREATE TABLE d.t (id CHAR(36) PRIMARY KEY, ip VARCHAR(45))")
    job.start()
    wait_until_strict(job)
    job.source.run("UPDATE t SET ip = '::ffff:1.2.3.4' WHERE ip IS NULL; ALTER TABLE u ADD w INT")
    assert job.rows("d.t") == sorted(job.source.query("SELECT * FROM t"))
    assert job.rows("d.u", "HEX(b), HEX(v)") == [("FFFE", "EDA080")]


@pytest.mark.skipif(not MYSQL_ROOT, reason="not applicable: only MySQL has gtid_purged")
def test_transactions_that_are_in_no_binary_log_stop_the_follower(job: Replication, monkeypatch):
    monkeypatch.setattr(follower, "EXPECT_S", 0.2)
    job.start()
    job.wait()
    job.source.run("SET GLOBAL gtid_purged = '+aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa:1-5'")
    assert "has a gap" in str(job.blocked())
