"""A write load on the sources, which continues when a source is killed and started again."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Self

import pymysql
from pymysql.constants import CR, ER

from packages.replicate.tests.system.servers import Session, Source
from packages.replicate.tests.system.tables import Changes

WRITERS = 2  #: connections per source; they use the same keys
DOWN = {CR.CR_CONNECTION_ERROR, CR.CR_CONN_HOST_ERROR, CR.CR_SERVER_GONE_ERROR, CR.CR_SERVER_LOST}
CONFLICT = {ER.DUP_ENTRY, ER.LOCK_DEADLOCK, ER.LOCK_WAIT_TIMEOUT}
#: errors of DDL whose previous step was lost in a crash
STEP_LOST = {ER.BAD_TABLE_ERROR, ER.NO_SUCH_TABLE, ER.DUP_FIELDNAME, ER.DUP_KEYNAME, ER.CANT_DROP_FIELD_OR_KEY}


class Threads:
    """Threads that run until the end of a `with` block, which then raises their first exception."""

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []
        self._stopped = threading.Event()
        self._errors: list[Exception] = []

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        if self._errors:
            raise self._errors[0]

    def _add(self, function: Callable[..., None], *args: object) -> None:
        def run() -> None:
            try:
                function(*args)
            except Exception as error:  # noqa: BLE001
                self._errors.append(error)

        self._threads.append(threading.Thread(target=run, daemon=True))


class Load(Threads):
    """Small transactions, large transactions and DDL."""

    def __init__(
        self, sources: list[Source], rows: int, seed: int, *, rate: float, large_every_s: float, ddl_every_s: float
    ) -> None:
        """`rate`: small transactions per second of all sources together. The intervals apply to each source."""
        super().__init__()
        self.committed: Counter[str] = Counter()  #: number of transactions by their kind
        self.history: list[tuple[float, str]] = []  #: time and kind of large transactions and DDL
        self._lock = threading.Lock()
        for source in sources:
            large, ddl, *small = (Changes(source, rows, f"{seed} {source.id} {n}") for n in range(WRITERS + 2))
            self._add(self._write, source, _of_kind("large", iter(large.large, None)), large_every_s)
            self._add(self._write, source, _of_kind("DDL", ddl.schema_changes()), ddl_every_s)
            for changes in small:
                self._add(self._write, source, iter(changes.transaction, None), WRITERS * len(sources) / rate)

    def _write(self, source: Source, transactions: Iterable[tuple[str, str]], every_s: float) -> None:
        due = time.monotonic()
        with closing(Session(source.server, source.schema)) as session:
            for kind, sql in transactions:
                due = max(due + every_s, time.monotonic() - 0.1)  # no burst after an outage
                if self._stopped.wait(due - time.monotonic()):
                    return
                try:
                    session.run(sql)
                except pymysql.Error as error:
                    if error.args[0] in DOWN:
                        self._stopped.wait(0.05)
                    elif error.args[0] not in (CONFLICT | STEP_LOST if kind == "DDL" else CONFLICT):
                        raise RuntimeError(f"the load failed: {sql}") from error
                    continue
                with self._lock:
                    self.committed[kind] += 1
                    if kind in ("large", "DDL"):
                        self.history.append((time.monotonic(), kind))


def _of_kind(kind: str, statements: Iterable[str]) -> Iterable[tuple[str, str]]:
    return ((kind, sql) for sql in statements)
