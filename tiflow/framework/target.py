"""Stores the cursors of partitions in the database that their steps write to, in the same transaction as the data.

A transaction locks the row of its partition before it reads the cursor. So the steps of a partition form one
sequence, even if an old attempt still runs somewhere, or if the answer to a commit was lost.
"""

from collections.abc import Callable
from contextlib import suppress

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from tiflow.framework.member import Final

CURSORS = sa.Table(
    "tiflow_cursors",
    sa.MetaData(),
    sa.Column("run_id", sa.String(32), primary_key=True),
    sa.Column("partition_index", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("position", sa.LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb"), nullable=False),
)
IDLE_MARGIN_S = 2
#: The statement, by dialect, that makes the server close a connection after the given idle seconds. Without it, the
#: transaction of a frozen or lost machine would keep its locks for hours.
_LIMIT_IDLE = {
    "mysql": "SET SESSION wait_timeout = {}",
    "mariadb": "SET SESSION wait_timeout = {}",
    "postgresql": "SET LOCAL idle_in_transaction_session_timeout = '{}s'",
}


class Target:
    """The target database of a worker. Its methods block. Raises Final if the URL is invalid."""

    def __init__(self, url: str, run_id: str, step_timeout_s: float | None = None) -> None:
        try:
            self._engine = sa.create_engine(url, pool_pre_ping=True)
        except (sa.exc.ArgumentError, ValueError, ImportError) as error:
            reason = f" ({error})" if isinstance(error, ImportError) else ""  # other errors may contain the password
            raise Final(
                f"target_url must return a URL such as mysql+pymysql://USER:PASSWORD@HOST/DB{reason}"
            ) from None
        self.connection: sa.Connection | None = None  #: the transaction of the current step
        self._run_id = run_id
        statement = _LIMIT_IDLE.get(self._engine.dialect.name, "")
        self._limit_idle = statement.format(int(step_timeout_s) + IDLE_MARGIN_S) if step_timeout_s else ""
        self._has_row: set[int] = set()
        sa.event.listen(self._engine, "commit", self._refuse_commit)

    def advance(self, index: int, first: bytes, step: Callable[[bytes], bytes]) -> bytes:
        """Replace the position of a partition with `step(position)` in a transaction, and return the new position."""
        if index not in self._has_row:
            self._add_row(index, first)
        own = (CURSORS.c.run_id == self._run_id, CURSORS.c.partition_index == index)
        with self._engine.connect() as connection, connection.begin() as transaction:
            if self._limit_idle:
                connection.exec_driver_sql(self._limit_idle)
            connection.execute(CURSORS.update().where(*own).values(position=CURSORS.c.position))  # locks the row
            before = connection.execute(sa.select(CURSORS.c.position).where(*own).with_for_update()).scalar_one()
            savepoint = connection.begin_nested()
            self.connection = connection
            try:
                after = step(before)
            except BaseException:
                connection.invalidate()  # rolls back, and keeps the error of the step if the savepoint is gone
                raise
            finally:
                self.connection = None
            if not transaction.is_active:
                raise Final(_ENDED)
            try:
                savepoint.commit()
            except sa.exc.OperationalError as error:
                # unless the connection was lost, the server has ended the transaction
                if error.connection_invalidated:
                    raise
                raise Final(_ENDED) from error
            if after != before:
                connection.execute(CURSORS.update().where(*own).values(position=after))
        return after

    def close(self) -> None:
        self._engine.dispose()

    def _add_row(self, index: int, first: bytes) -> None:
        if not self._has_row:
            try:
                CURSORS.create(self._engine, checkfirst=True)
            except sa.exc.DatabaseError:  # another worker may have been faster
                CURSORS.create(self._engine, checkfirst=True)
        with suppress(sa.exc.IntegrityError), self._engine.begin() as connection:
            connection.execute(CURSORS.insert().values(run_id=self._run_id, partition_index=index, position=first))
        self._has_row.add(index)

    def _refuse_commit(self, connection: sa.Connection) -> None:
        if connection is self.connection:
            raise Final(_ENDED)


_ENDED = (
    "the transaction of self.target ended within a step; a step must not commit, roll back, catch a deadlock or, on "
    "MySQL, create or alter tables (do that in partitions)"
)
