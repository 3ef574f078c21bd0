"""The cut-over ends a replication only if the target can take the place of the source."""

from collections.abc import Iterator
from typing import Any

import pytest

from packages.replicate.tests.system.in_threads import Replication, crash, fill, job, once, servers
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


def test_the_target_takes_over_without_reading_the_verified_tables_again(shop: Replication, monkeypatch):
    shop.source.run("CALL buy(); BEGIN; CALL buy(); ROLLBACK")
    with pytest.raises(ValueError, match="still accepts writes to d"):
        cut_over(shop)
    assert cut_over(shop, dry_run=True)["objects"] == ["procedure d.buy", "view d.newest", "trigger d.audit"]
    assert shop.target.query("SHOW TRIGGERS FROM d") == ()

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
    assert shop.target.query("SHOW TRIGGERS FROM d") == ()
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
    with pytest.raises(ValueError, match="no such table is selected"):
        cut_over(shop, accept=("log",))
    assert cut_over(shop, accept=("d.log",), without_objects=True)["passed"]
    assert shop.target.query("SHOW TRIGGERS FROM d") == ()
