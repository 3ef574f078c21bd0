"""Runs the plain statements of `sql` on the metadata database. All functions block."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import sqlalchemy as sa

from tiflow.errors import Unavailable
from tiflow.meta.queries import MirrorReader
from tiflow.meta.sql import SqlConnection, reason
from tiflow.meta.tables import PROJECTION


class PlainConnection:
    """A `SqlConnection` within a transaction of SQLAlchemy. Methods raise SQLAlchemyError."""

    def __init__(self, connection: sa.Connection) -> None:
        self.is_sqlite = connection.dialect.name == "sqlite"
        self._connection = connection

    def execute(self, statement: str, parameters: Sequence[Any] = ()) -> Sequence[Any]:
        result = self._connection.exec_driver_sql(self._for_driver(statement), tuple(parameters))
        return result.all() if result.returns_rows else ()

    def executemany(self, statement: str, rows: Sequence[tuple[Any, ...]]) -> None:
        self._connection.exec_driver_sql(self._for_driver(statement), list(rows))

    def _for_driver(self, statement: str) -> str:
        return statement if self.is_sqlite else statement.replace("?", "%s")


def reader_of(
    engine: sa.Engine, cluster_id: str, hidden: Sequence[int] = (), *, is_indexed: bool = False
) -> MirrorReader:
    """Return a reader whose methods raise Unavailable unless the database belongs to this cluster."""
    return MirrorReader(partial(_reading, engine, cluster_id), hidden, is_indexed=is_indexed)


@contextmanager
def _reading(engine: sa.Engine, cluster_id: str) -> Iterator[SqlConnection]:
    try:
        with engine.begin() as connection:
            if connection.dialect.name == "sqlite":
                connection.exec_driver_sql("BEGIN")  # its driver would begin a transaction only for a write
            owner = connection.scalar(sa.select(PROJECTION.c.cluster_id))
            if owner != cluster_id:
                raise Unavailable(f"the metadata database belongs to {owner or 'no cluster yet'}")
            yield PlainConnection(connection)
    except sa.exc.SQLAlchemyError as error:
        raise Unavailable(f"the database does not answer: {reason(error)}") from error
