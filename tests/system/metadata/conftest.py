"""A database of each kind, and a small substitute for the source of the projector."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

import pytest
import sqlalchemy as sa

from tests.support.mysql import Server
from tiflow.meta import projector
from tiflow.meta.queries import History
from tiflow.meta.records import Batch, EventRow, JobRow, JobVersion, Position
from tiflow.meta.tables import METADATA, TERMINAL, open_engine
from tiflow.sched.state import model

CLUSTER = "c0ffee"


@pytest.fixture(params=["sqlite", pytest.param("mysql", marks=pytest.mark.mysql)])
def url(request: pytest.FixtureRequest, tmp_path: object) -> str:
    """An empty database."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/metadata.db"
    return create_database(request.getfixturevalue("mysql"))


@pytest.fixture
def server(mysql: Server) -> Iterator[Server]:
    """The MySQL server, for tests that stop or reconfigure it."""
    yield mysql
    if not mysql.running:
        mysql.start()


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {
        "PAUSE_S": 0.005,
        "CHECK_INTERVAL_S": 0.1,
        "BACKOFF_S_MIN": 0.05,
        "BACKOFF_S_MAX": 0.1,
    }.items():
        monkeypatch.setattr(projector, name, seconds)
    monkeypatch.setattr(projector, "REFUSED_RETRY_S", 0.05)


def backup(url: str) -> dict[sa.Table, list[dict[str, Any]]]:
    engine = open_engine(url)
    with engine.connect() as connection:
        saved = {
            table: list(map(dict, connection.execute(sa.select(table)).mappings()))
            for table in METADATA.sorted_tables
        }
    engine.dispose()
    return saved


def revert(url: str, saved: dict[sa.Table, list[dict[str, Any]]]) -> None:
    engine = open_engine(url)
    with engine.begin() as connection:
        for table, rows in saved.items():
            connection.execute(table.delete())
            if rows:
                connection.execute(table.insert(), rows)
    engine.dispose()


def drop_tables(url: str) -> None:
    """Drop all tables, as if the database had just been created."""
    engine = open_engine(url)
    with engine.begin() as connection:
        for table in sa.inspect(engine).get_table_names():
            connection.execute(sa.text(f"DROP TABLE {table}"))
    engine.dispose()


@contextmanager
def refusing_large(url: str, server: Callable[[], Server]) -> Iterator[None]:
    """Make the database reject bodies of more than 512 KiB until the end of the context."""
    engine = open_engine(url)
    if engine.dialect.name == "sqlite":
        for when in ("INSERT", "UPDATE"):
            with engine.begin() as connection:
                connection.exec_driver_sql(
                    f"CREATE TRIGGER large_{when} BEFORE {when} ON jobs WHEN length(NEW.spec) > 524288 "
                    "BEGIN SELECT RAISE(ABORT, 'too large'); END"
                )
        yield
        for when in ("INSERT", "UPDATE"):
            with engine.begin() as connection:
                connection.exec_driver_sql(f"DROP TRIGGER large_{when}")
    else:
        before = server().execute("SELECT @@global.max_allowed_packet")[0][0]
        server().execute("SET GLOBAL max_allowed_packet = 524288")  # applies to new connections
        try:
            yield
        finally:
            server().execute(f"SET GLOBAL max_allowed_packet = {before}")
    engine.dispose()


def create_database(mysql: Server) -> str:
    return mysql.create_database(f"tiflow_{uuid4().hex[:12]}")


class State:
    """The state of the masters: each command is a revision, and each record has the revision of its last write."""

    def __init__(self, cluster_id: str = CLUSTER) -> None:
        self.cluster_id = cluster_id
        self.revision = 0
        self.jobs: dict[int, JobRow] = {}
        self.deleted: dict[int, int] = {}  #: uid -> revision
        self.restores: tuple[model.History, ...] = ()
        self.asked: list[int] = []

    def put(self, id: str, uid: int = 0, **fields: object) -> int:
        self.revision += 1
        uid = uid or self.revision
        values: dict[str, object] = {
            "state": "waiting",
            "type": "command",
            "info": b"info",
            "spec": b"\x00spec\xff",
            "priority": 50,
            "total": 10,
            "succeeded": 0,
            "failed": 0,
            "canceled": 0,
            "submitted_at_ms": 1_700_000_000_000,
        }
        self.jobs[uid] = JobRow(id=id, uid=uid, mod_revision=self.revision, **(values | fields))  # type: ignore[arg-type]
        return uid

    def delete(self, uid: int) -> None:
        self.revision += 1
        del self.jobs[uid]
        self.deleted[uid] = self.revision

    def tick(self) -> None:
        """Apply a command that changes no job."""
        self.revision += 1

    def position(self) -> Position:
        return Position(self.revision)

    def origin(self) -> str:
        return "origin"

    def histories(self) -> tuple[model.History, ...]:
        return self.restores

    async def unknown(self, uids: Collection[int]) -> list[int]:
        return [uid for uid in uids if uid not in self.jobs]

    async def version(self, uid: int) -> JobVersion | None:
        return self._version(self.jobs[uid]) if uid in self.jobs else None

    async def batch(self, after: Position) -> Batch:
        self.asked.append(after.revision)
        return self.changes(after.revision)

    def changes(self, after: int = 0) -> Batch:
        written = tuple(self._version(row) for row in self.jobs.values() if row.mod_revision > after)
        return Batch(self.position(), written, tuple(uid for uid, at in self.deleted.items() if at > after))

    def _version(self, row: JobRow) -> JobVersion:
        return JobVersion(row.uid, row, (self.event(row),), self.archive(row))

    @staticmethod
    def event(row: JobRow) -> EventRow:
        return EventRow(row.uid, row.mod_revision, 1, row.submitted_at_ms, "written", "☃", "löwe@home")

    @staticmethod
    def archive(row: JobRow) -> bytes | None:
        return row.id.encode() if row.state in TERMINAL else None


@contextmanager
def history_of(url: str, cluster_id: str = CLUSTER) -> Iterator[History]:
    engine = open_engine(url)
    try:
        yield History(engine, cluster_id)
    finally:
        engine.dispose()
