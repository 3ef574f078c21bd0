"""Steps of partitioned jobs commit their rows and their cursor together."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
import sqlalchemy as sa

from tests.support.mysql import Server
from tiflow.framework import Final
from tiflow.framework.target import Target


def execute(url: str, statement: str) -> list[int]:
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        result = connection.exec_driver_sql(statement)
        return list(result.scalars()) if result.returns_rows else []


def test_each_step_counts_once_although_steps_fail_and_old_attempts_still_run(url: str):
    execute(url, "CREATE TABLE numbers (n INT)")

    def attempt(fails: bool) -> None:
        def step(cursor: bytes) -> bytes:
            target.connection.exec_driver_sql(f"INSERT INTO numbers VALUES ({int(cursor)})")
            if fails:
                raise KeyError
            return b"%d" % (int(cursor) + 1)

        with closing(Target(url, "run")) as target:
            for _ in range(20):
                with suppress(KeyError):
                    target.advance(0, b"0", step)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(attempt, [False, True, False]))

    assert execute(url, "SELECT n FROM numbers ORDER BY n") == list(range(40))


@pytest.mark.parametrize(
    "end", [sa.Connection.commit, sa.Connection.rollback, lambda it: it.exec_driver_sql("ROLLBACK")]
)
def test_a_step_that_ends_the_transaction_changes_neither_rows_nor_cursor(url: str, end):
    execute(url, "CREATE TABLE numbers (n INT)")

    def step(cursor: bytes) -> bytes:
        target.connection.exec_driver_sql("INSERT INTO numbers VALUES (1)")
        end(target.connection)
        return b"1"

    with closing(Target(url, "run")) as target:
        with pytest.raises(Final, match="must not commit"):
            target.advance(0, b"0", step)
        assert (target.advance(0, b"0", bytes), execute(url, "SELECT n FROM numbers")) == (b"0", [])


@pytest.mark.mysql
def test_the_transaction_of_a_frozen_attempt_ends_after_the_time_limit_of_a_step(mysql: Server):
    url = mysql.create_database("frozen")
    with closing(Target(url, "run", 0.1)) as frozen, closing(Target(url, "run")) as successor:
        with pytest.raises(sa.exc.OperationalError):
            frozen.advance(0, b"0", lambda _: successor.advance(0, b"0", lambda _: b"new") and b"old")
        assert successor.advance(0, b"0", bytes) == b"new"
