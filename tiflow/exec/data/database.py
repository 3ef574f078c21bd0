"""A SQLite file that only its own thread uses, so that the event loop never waits for it."""

import asyncio
import os
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import chain
from typing import Any, TypeVar

import structlog

from tiflow.base.parts import in_lists
from tiflow.errors import Unavailable

T = TypeVar("T")

VALUES_MAX = 999  #: in one statement; SQLite allows no more before version 3.32

log = structlog.get_logger()


class Database:
    """Opens the file when it is first needed, and replaces it with an empty file if it is damaged.

    Args:
        name: Names the thread.
        schema: The statements that set up each connection.
        file_format: The statements that precede `schema` in a new file.
        on_loss: Is called in the thread after a damaged file has been removed.
    """

    def __init__(
        self, name: str, path: str, schema: str, file_format: str = "", on_loss: Callable[[], None] = lambda: None
    ) -> None:
        self._name = name
        self._path = path
        self._schema = schema
        self._file_format = file_format
        self._on_loss = on_loss
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"tiflow-{name}")
        self._db: sqlite3.Connection | None = None

    def run(self, work: Callable[[sqlite3.Connection], T]) -> asyncio.Future[T]:
        """Run `work` in a transaction, after all work that was passed earlier. The future raises Unavailable."""
        return asyncio.get_running_loop().run_in_executor(self._thread, self._transaction, work)

    async def close(self) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, self._disconnect)

    def _transaction(self, work: Callable[[sqlite3.Connection], T]) -> T:
        try:
            db = self._db or self._connect()
            with db:
                return work(db)
        except (sqlite3.Error, OSError, OverflowError, UnicodeError) as error:
            log.warning("database_unavailable", throttle=self._name, path=self._path, error=str(error))
            if _is_damage(error):  # for example after a power failure
                self._remove()
            raise Unavailable(f"{self._path}: {error}") from None

    def _connect(self) -> sqlite3.Connection:
        os.close(os.open(self._path, os.O_CREAT | os.O_RDWR, 0o600))  # the user of tasks must not read it
        db = sqlite3.connect(self._path)
        try:
            if not os.path.getsize(self._path):
                db.executescript(self._file_format)
            db.executescript(self._schema)
        except BaseException:
            db.close()
            raise
        self._db = db
        return db

    def _disconnect(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None

    def _remove(self) -> None:
        self._disconnect()
        for path in (f"{self._path}-wal", self._path):
            with suppress(OSError):
                os.unlink(path)
        self._on_loss()


def for_rows(db: sqlite3.Connection, statement: str, rows: Sequence[Sequence[Any]]) -> list[Any]:
    """Execute a statement in which `{rows}` stands for a list of values, and return what it selects.

    Unlike `executemany`, this passes many rows at once, because each execution hands the GIL to the event loop and
    back."""
    if not rows:
        return []
    marks = f"({','.join('?' * len(rows[0]))})"
    rows_max = VALUES_MAX // len(rows[0])
    selected = []
    for part in in_lists(rows, rows_max):
        selected += db.execute(statement.format(rows=",".join([marks] * len(part))), [*chain(*part)]).fetchall()
    return selected


def _is_damage(error: Exception) -> bool:
    """Whether the error was caused by a corrupt file, and not by the disk or the request."""
    code = getattr(error, "sqlite_errorname", "")  # the error code of a damaged schema or header
    return type(error) in (sqlite3.DatabaseError, UnicodeDecodeError) or code in ("SQLITE_ERROR", "SQLITE_READONLY")
