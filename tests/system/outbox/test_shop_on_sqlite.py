"""The orders on SQLite. `with_database_servers.py` repeats them on PostgreSQL and MySQL."""

import sqlite3
from contextlib import closing

from tests.system.outbox.orders import check_orders


def test_each_committed_order_has_exactly_one_job(new_cluster, tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("PRAGMA journal_mode = WAL")

    check_orders(new_cluster(masters=3, executors=1, slots=2), tmp_path, f"sqlite:///{tmp_path}/shop.db", 2_000)
