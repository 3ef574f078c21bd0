"""The cut-over ends a replication only if the target can take the place of the source."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from packages.replicate.tests.system.in_threads import Replication, crash, fill, job, once, servers
from packages.replicate.tests.system.servers import Servers, Session
from tests.support.cluster import eventually
from tiflow_replicate.chunks.ranges import Side
from tiflow_replicate.database import SqlError
from tiflow_replicate.state import State
from tiflow_replicate.user_requests import Cutover, Requests

pytestmark = pytest.mark.mysql
__all__ = ["job", "servers"]


@pytest.fixture
def shop(job: Replication) -> Iterator[Replication]:
    job.configure(check_after_copy=True)
    job.source.run("""
        CREATE TABLE orders (id INT AUTO_INCREMENT PRIMARY KEY); CREATE TABLE log (n INT);
        CREATE VIEW newest AS SELECT MAX(id) FROM orders; CREATE PROCEDURE buy() INSERT INTO orders VALUES ();
        CREATE TRIGGER audit AFTER INSERT ON orders FOR EACH ROW INSERT INTO log VALUES (NEW.id)""")
    fill(job, "orders", "n", 30)
    job.start()
    job.wait()
    yield job
    job.source.run("SET GLOBAL read_only = OFF")


def cut_over(job: Replication, **options: Any) -> dict[str, Any]:
    return job.request(lambda requests: requests.begin_cutover(Cutover(**options)))


def objects_in_target(job: Replication) -> tuple[Any, ...]:
    return job.target.query("""
        SELECT TRIGGER_NAME FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA = 'd' UNION
        SELECT TABLE_NAME FROM information_schema.VIEWS WHERE TABLE_SCHEMA = 'd' UNION
        SELECT ROUTINE_NAME FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = 'd'
    """)


def test_the_target_takes_over_without_reading_the_verified_tables_again(shop: Replication, monkeypatch):
    shop.source.run("CALL buy(); BEGIN; CALL buy(); ROLLBACK")
    with pytest.raises(ValueError, match="still accepts writes to d"):
        cut_over(shop)
    assert cut_over(shop, dry_run=True)["objects"] == ["procedure d.buy", "view d.newest", "trigger d.audit"]
    assert objects_in_target(shop) == ()

    shop.source.run("CALL buy(); BEGIN; CALL buy(); ROLLBACK; SET GLOBAL read_only = ON")
    read, checksum = set(), Side.checksum
    monkeypatch.setattr(Side, "checksum", lambda side, *rest: read.add(side.name) or checksum(side, *rest))
    assert cut_over(shop)["passed"]
    assert read == {("d", "log")}
    assert shop.overview().is_cut_over
    shop.assert_equal(is_followed=False)

    shop.source.run("CALL buy(); CALL buy()")  # an administrator can still write, but the target no longer follows
    shop.target.run("CALL d.buy()")
    shop.stop()
    assert shop.target.query("SELECT * FROM d.newest JOIN d.log ON n > 33") == ((35, 35),)


@pytest.mark.parametrize("stage", ["_begin_checks", "_create_objects"])
def test_a_write_during_the_cut_over_makes_it_fail_and_does_no_harm(shop: Replication, monkeypatch, stage: str):
    def write() -> None:
        shop.source.run("CALL buy()")
        shop.wait(copied=False)

    shop.source.run("SET GLOBAL read_only = ON")
    once(monkeypatch, Requests, stage, lambda request: request.stage != "listing", write)
    report = cut_over(shop)
    assert not report["passed"]
    assert "was written to during the cut-over" in report["problems"][0]
    assert objects_in_target(shop) == ()
    shop.source.run("CALL buy()")
    assert cut_over(shop)["passed"]
    shop.assert_equal(may_repair=True, is_followed=False)


def test_a_cut_over_continues_after_a_crash_of_the_job_master(shop: Replication, monkeypatch):
    shop.source.run("SET GLOBAL read_only = ON")
    once(monkeypatch, State, "take_over", lambda role: "lane 1" in role, crash)
    with pytest.raises(SqlError):
        cut_over(shop)
    assert shop.report()["passed"]


def test_a_table_that_may_differ_must_be_accepted_by_name(shop: Replication):
    shop.target.run("ALTER TABLE d.log MODIFY n SMALLINT")
    shop.source.run("SET GLOBAL read_only = ON")
    report = cut_over(shop)
    assert (report["passed"], report["tables"][0]["table"]) == (False, "d.log")
    with pytest.raises(ValueError, match="no such table or object is selected"):
        cut_over(shop, accept=("log",))
    assert cut_over(shop, accept=("d.log",), without_objects=True)["passed"]
    assert shop.target.query("SHOW TRIGGERS FROM d") == ()


def test_a_dry_run_finds_what_is_in_the_way_and_repairs_nothing_that_a_user_has_written(shop: Replication):
    shop.source.run("CREATE DEFINER = nobody TRIGGER late BEFORE DELETE ON orders FOR EACH ROW DO 1")
    assert "CREATE USER `nobody`" in cut_over(shop, dry_run=True)["problems"][0]
    shop.target.run("CREATE VIEW d.newest AS SELECT 1")
    assert "view d.newest exists" in cut_over(shop, dry_run=True, accept=("d.late",))["problems"][0]
    assert cut_over(shop, dry_run=True, accept=("d.late", "d.newest"))["passed"]
    assert objects_in_target(shop) == (("newest",),)

    shop.target.run("INSERT INTO d.orders VALUES (99)")
    assert not shop.check()["passed"]
    shop.source.run("ALTER TABLE orders ADD n INT")
    assert cut_over(shop, dry_run=True)["tables"][0]["keys"] == ["id = 99: extra"]
    assert (99, None) in shop.rows("d.orders")


def test_a_table_without_a_key_that_keeps_changing_passes_a_check(shop: Replication, monkeypatch):
    checksum = Side.checksum

    def write_first(side: Side, *rest: Any) -> tuple[int, int]:
        if side.name == ("d", "log"):
            shop.source.run("INSERT INTO log VALUES (0)")
        return checksum(side, *rest)

    monkeypatch.setattr(Side, "checksum", write_first)
    report = shop.check()
    assert report["passed"]
    assert "d.log has no key, and has changed since" in report["notes"][0]


def test_a_cut_over_that_was_interrupted_notices_the_writes_since(shop: Replication, monkeypatch):
    monkeypatch.setattr("tiflow_replicate.user_requests.FOLLOWER_WAIT_S", 0)
    shop.source.run("SET GLOBAL read_only = ON")
    with State(shop.config) as state:
        Requests(shop.config, state).begin_cutover(Cutover())
    eventually(lambda: shop.overview().request.stage == "confirming")
    shop.stop()
    shop.source.run("CALL buy()")
    assert "not applied yet" in shop.report()["problems"][0]
    assert objects_in_target(shop) == ()


def test_open_transactions_in_either_server_keep_the_cut_over_from_passing(shop, servers: Servers, monkeypatch):
    monkeypatch.setattr("tiflow_replicate.chunks.servers.LOCK_WAIT_S", 1)
    with closing(Session(servers.sources[0].server, "d")) as session:
        session.run("SET sql_log_bin = 0; XA START 'x'; CALL buy(); XA END 'x'; XA PREPARE 'x'")
        try:
            shop.source.run("SET GLOBAL read_only = ON")
            with pytest.raises(ValueError, match="prepared XA transaction"):
                cut_over(shop)
        finally:
            session.run("XA ROLLBACK 'x'")
    with closing(Session(servers.target, "d")) as session:
        session.run("BEGIN; SELECT * FROM orders")
        assert "AUTO_INCREMENT of d.orders cannot be raised" in cut_over(shop)["tables"][0]["skipped"]
    assert cut_over(shop)["passed"]


def test_a_target_that_a_user_has_created_anew_is_not_trusted(shop: Replication):
    shop.target.run("DROP TABLE d.orders; CREATE TABLE d.orders (id BIGINT AUTO_INCREMENT PRIMARY KEY)")
    shop.source.run("SET GLOBAL read_only = ON")
    assert cut_over(shop)["passed"]
    assert shop.target.query("SELECT COUNT(*) FROM d.orders") == ((30,),)
