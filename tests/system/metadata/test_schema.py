"""Migrations create and change the tables without losing data."""

import threading
from typing import Any

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext
from structlog.testing import capture_logs

from tests.system.metadata.conftest import CLUSTER, State
from tests.system.metadata.test_projector import in_database, projector_of, running, until
from tiflow.errors import InvalidArgument
from tiflow.meta import schema
from tiflow.meta.tables import METADATA, open_engine
from tiflow.meta.writer import Position, Store

OLD_JOB = {
    "uid": 7,
    "id": "old",
    "cluster_id": CLUSTER,
    "state": "Finished",
    "type": "command",
    "spec": b"\x00\xff" * 30_000,
    "priority": 50,
    "total": 1,
    "succeeded": 1,
    "failed": 0,
    "canceled": 0,
    "submitted_at_ms": 1_700_000_000_000,
    "started_at_ms": 1_700_000_000_001,
    "ended_at_ms": 1_700_000_000_002,
    "mod_revision": 9,
}
OLD_EVENT = {"uid": 7, "revision": 9, "seq": 1, "at_ms": 1_700_000_000_002, "kind": "ended", "message": "☃"}


@pytest.fixture
def engine(url: str) -> Any:
    engine = open_engine(url)
    yield engine
    engine.dispose()


def before_versions(engine: sa.Engine) -> None:
    """Create a database with a job, as the first release did, which had no schema versions."""
    schema.migrate(engine, "0001")
    with engine.begin() as connection:
        connection.execute(sa.text("DROP TABLE alembic_version"))
        connection.execute(
            sa.text("INSERT INTO projection (id, cluster_id, revision) VALUES (1, :id, 9)"), {"id": CLUSTER}
        )
        for table, row in (("jobs", OLD_JOB), ("job_events", OLD_EVENT)):
            values = ", ".join(f":{name}" for name in row)
            connection.execute(sa.text(f"INSERT INTO {table} ({', '.join(row)}) VALUES ({values})"), row)


def old_job(engine: sa.Engine) -> dict[str, Any]:
    with engine.connect() as connection:
        event = connection.execute(sa.text("SELECT * FROM job_events")).mappings().one()
        assert {name: event[name] for name in OLD_EVENT} == OLD_EVENT
        assert event.get("by_whom", "") == ""
        row = connection.execute(sa.text("SELECT * FROM jobs")).mappings().one()
        return {name: row[name] for name in OLD_JOB}


def test_the_migrations_create_the_tables_of_the_code(engine: sa.Engine) -> None:
    assert schema.current(engine) == "base"
    assert schema.ensure(engine) == "base"
    assert schema.current(engine) == schema.known()[-1]
    with engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), METADATA) == []
    assert schema.ensure(engine) == schema.known()[-1], "no migration is needed"


def test_data_survives_upgrades_and_downgrades(engine: sa.Engine) -> None:
    before_versions(engine)
    assert schema.ensure(engine) == "base"
    assert old_job(engine) == OLD_JOB
    store = Store(engine, CLUSTER)
    assert store.position() == Position(0, 0), "all jobs are written again, with their archives"
    for version in schema.known()[-2::-1]:
        schema.migrate(engine, version)
        assert schema.current(engine) == version
        assert old_job(engine) == OLD_JOB
    schema.migrate(engine, "head")
    assert old_job(engine) == OLD_JOB
    schema.migrate(engine, "base")
    assert set(sa.inspect(engine).get_table_names()) <= {"alembic_version"}


def test_an_interrupted_migration_is_repeated(engine: sa.Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """MySQL has committed a part of the migration, but the schema version was not updated."""
    before_versions(engine)
    for version in schema.known():
        schema.migrate(engine, version)
        with engine.begin() as connection:
            earlier = schema.known()[: schema.known().index(version)]
            connection.execute(sa.text("DELETE FROM alembic_version"))
            if earlier:
                connection.execute(
                    sa.text("INSERT INTO alembic_version (version_num) VALUES (:v)"), {"v": earlier[-1]}
                )
        schema.migrate(engine, version)
    assert old_job(engine) == OLD_JOB


def test_only_one_of_many_concurrent_migrations_runs(url: str) -> None:
    before: list[str] = []
    errors: list[Exception] = []

    def run() -> None:
        engine = open_engine(url)
        try:
            before.append(schema.ensure(engine))
        except Exception as error:  # noqa: BLE001
            errors.append(error)
        finally:
            engine.dispose()

    threads = [threading.Thread(target=run) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert sorted(set(before)) in (["base"], [schema.known()[-1], "base"])


def test_the_sql_of_a_migration_can_be_shown(engine: sa.Engine) -> None:
    schema.migrate(engine, "0001")
    text = schema.sql(engine, "head")
    assert "job_archives" in text
    assert "CREATE TABLE IF NOT EXISTS jobs " not in text
    assert "DROP TABLE" in schema.sql(engine, "base")
    assert schema.current(engine) == "0001", "nothing was executed"
    with pytest.raises(InvalidArgument, match="must be base, 0001, 0002, 0003, 0004 or head"):
        schema.sql(engine, "9999")


async def test_the_projector_refuses_a_newer_schema(url: str) -> None:
    state = State()
    state.put("job")
    engine = open_engine(url)
    schema.ensure(engine)
    with engine.begin() as connection:
        connection.execute(sa.text("UPDATE alembic_version SET version_num = '9999'"))
    projector = projector_of(url, state)
    with capture_logs() as logs:
        async with running(projector):
            await until(lambda: not projector.available)
            assert "the database has schema 9999, but this release only knows" in str(projector.last_error)
            with engine.begin() as connection:
                connection.execute(sa.text("UPDATE alembic_version SET version_num = :v"), {"v": schema.known()[-1]})
            await until(lambda: projector.revision == 1)
    engine.dispose()
    assert [entry["event"] for entry in logs] == ["metadata_refused", "metadata_available"]
    assert in_database(url) == state.jobs
