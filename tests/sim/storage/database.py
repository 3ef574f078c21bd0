"""The metadata database that all simulated masters share."""

import sqlite3
from functools import cache

import sqlalchemy as sa

from tiflow.meta.connection import PlainConnection
from tiflow.meta.job_records import read_records
from tiflow.meta.tables import METADATA


@cache  # compiling the statements takes longer than a schedule
def _engine():
    engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    METADATA.create_all(engine)
    return engine


class Database:
    """The real tables, on a SQLite database in memory. It can be down, and can be reverted to a backup."""

    def __init__(self, clock):
        self.engine = _engine()
        self.down_until = 0.0
        self._clock = clock
        self._backup = {table: [] for table in METADATA.sorted_tables}
        self.revert()

    def connect(self):
        """The masters use this object as their engine, so only their requests fail while the database is down."""
        self._check_up()
        return self.engine.connect()

    def begin(self):
        self._check_up()
        return self.engine.begin()

    @property
    def url(self):
        return self.engine.url

    def _check_up(self):
        if self._clock.now < self.down_until:
            raise sa.exc.OperationalError(None, None, sqlite3.OperationalError("unable to open database file"))

    def back_up(self):
        with self.engine.connect() as connection:
            for table in self._backup:
                self._backup[table] = list(map(dict, connection.execute(sa.select(table)).mappings()))

    def revert(self):
        with self.engine.begin() as connection:
            for table, rows in self._backup.items():
                connection.execute(table.delete())
                if rows:
                    connection.execute(table.insert(), rows)

    def record(self, uid):
        with self.engine.connect() as connection:
            return read_records(PlainConnection(connection), [uid])[0]
