"""What the archive and the mirror have in common: plain SQL that both SQLite and MySQL understand.

The archive uses Python's `sqlite3`. Only the mirror needs SQLAlchemy, which costs a master a third of its memory.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import chain
from typing import Any, Protocol

from tiflow.base.parts import in_lists
from tiflow.views.job_filter import STATES

#: maximum number of keys in one statement: SQLite accepts 32,766 variables, and MySQL limits packets
CHUNK_KEYS = 500
#: The numbers of rows that one statement inserts into SQLite. There are few, because each is compiled and cached.
STATEMENT_ROWS = (100, 25, 5, 1)

TERMINAL = ("canceled", "failed", "succeeded")
UNFINISHED = tuple(state for state in STATES if state not in TERMINAL)


class SqlConnection(Protocol):
    """A connection within a transaction. Statements mark their parameters with `?`, and rows are tuples."""

    is_sqlite: bool

    def execute(self, statement: str, parameters: Sequence[Any] = (), /) -> Iterable[Any]: ...

    def executemany(self, statement: str, rows: Sequence[tuple[Any, ...]], /) -> object: ...


#: Begins a transaction in which all queries see the same version. The errors of the database become Unavailable.
Reading = Callable[[], AbstractContextManager[SqlConnection]]


def marks(values: Collection[Any]) -> str:
    """Return a list with a parameter for each value, such as `(?, ?)`. MySQL accepts no empty list."""
    return f"({', '.join('?' * len(values))})"


def names(columns: Iterable[str]) -> str:
    """Return a list of columns. They are quoted, because MySQL reserves some of their names."""
    return ", ".join(f"`{column}`" for column in columns)


def scalar(connection: SqlConnection, statement: str, *parameters: Any) -> Any:
    """Return the first value of the first row; None if there are no rows."""
    for row in connection.execute(statement, parameters):
        return row[0]
    return None


def select_in(connection: SqlConnection, statement: str, keys: Iterable[Any]) -> list[Any]:
    """Return the rows of a query for any number of keys. `{keys}` in the statement is replaced with their list."""
    rows: list[Any] = []
    for part in chunks(keys):
        rows += connection.execute(statement.format(keys=marks(part)), part)
    return rows


def delete_in(connection: SqlConnection, table: str, column: str, keys: Iterable[Any]) -> None:
    for part in chunks(keys):
        connection.execute(f"DELETE FROM {table} WHERE {column} IN {marks(part)}", part)


def write_rows(
    connection: SqlConnection, table: str, columns: Sequence[str], rows: Sequence[tuple[Any, ...]]
) -> None:
    """Insert rows, or overwrite those that exist."""
    if not rows:
        return
    head, values = f"REPLACE INTO {table} ({names(columns)}) VALUES ", marks(columns)
    if not connection.is_sqlite:
        connection.executemany(head + values, rows)  # the driver joins them into few statements
        return
    # The driver of SQLite gives up the interpreter's lock for each statement, and a busy event loop is slow to return
    # that lock. So one statement has many rows.
    written = 0
    for count in STATEMENT_ROWS:
        while len(rows) - written >= count:
            parameters = tuple(chain.from_iterable(rows[written : written + count]))
            connection.execute(head + ", ".join([values] * count), parameters)
            written += count


def chunks(values: Iterable[Any]) -> Iterator[list[Any]]:
    """Split values into lists that fit into one statement."""
    return in_lists(list(values), CHUNK_KEYS)


def reason(error: Exception) -> str:
    """Return the driver's message in one line, without the statement and the link that SQLAlchemy adds."""
    of_driver = getattr(error, "orig", None)
    text = str(error) or type(error).__name__
    if of_driver is not None and of_driver.args:
        text = str(of_driver.args[-1])  # PyMySQL puts the error number first
    return text.partition("\n")[0]
