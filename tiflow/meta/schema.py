"""The schema version of the metadata database, and its migrations. All functions block."""

import io
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from alembic.config import Config
from alembic.runtime.environment import EnvironmentContext
from alembic.runtime.migration import MigrationContext
from alembic.script import ScriptDirectory

from tiflow.errors import FailedPrecondition, InvalidArgument, Unavailable
from tiflow.meta.tables import open_engine, reason

LOCK_NAME: Final = "tiflow-metadata-schema"
LOCK_WAIT_S: Final = 30  #: maximum wait for another migration, in seconds
STEP_S_MAX: Final = 3_600  #: time limit of one statement, in seconds; large tables take long
BASE: Final = "base"  #: an empty database
#: The newest version only adds what the previous release ignores. The database records it as the version before, so
#: that masters of that release continue to use it during an upgrade. It is recognized by the table that it adds.
COMPATIBLE, RECORDED_AS, ADDED_TABLE = "0004", "0003", "job_archive_parts"


class NewerSchema(Exception):
    """The schema of the database is newer than this release."""


@cache
def known() -> tuple[str, ...]:
    """Return all schema versions that this release knows, the oldest first."""
    return tuple(script.revision for script in _scripts().walk_revisions())[::-1]


def current(engine: sa.Engine) -> str:
    """Return the schema version of the database; BASE if it is empty or was created before schema versions
    existed."""
    with engine.connect() as connection:
        return _current(connection)


def ensure(engine: sa.Engine) -> str:
    """Upgrade the database to the newest known version. Return its previous version. Raises NewerSchema,
    SQLAlchemyError."""
    before = current(engine)
    newest = known()[-1]
    if before == newest:
        return before
    _check_known(before)
    return migrate(engine, newest)


def migrate(engine: sa.Engine, to: str) -> str:
    """Upgrade or downgrade the database to version `to`. Return its previous version. Only one migration runs at a
    time. Raises InvalidArgument (unknown version), NewerSchema, SQLAlchemyError."""
    target = _target(to)
    with _locked(engine) as connection:
        before = _current(connection)
        _check_known(before)
        _run(before, target, connection=connection)
    return before


def sql(engine: sa.Engine, to: str) -> str:
    """Return the SQL that `migrate` would execute."""
    target, before = _target(to), current(engine)
    _check_known(before)
    out = io.StringIO()
    _run(before, target, dialect_name=engine.dialect.name, out=out)
    return out.getvalue()


def refuse(error: Exception) -> FailedPrecondition | Unavailable:
    """Convert an error of this module or of the database to a TiflowError."""
    if isinstance(error, NewerSchema):
        return FailedPrecondition(str(error))
    return Unavailable(f"the metadata database does not answer: {reason(error)}")


def _scripts() -> ScriptDirectory:
    here = Path(__file__).parent / "migrations"
    return ScriptDirectory(str(here), version_locations=[str(here / "versions")])


def _current(connection: sa.Connection) -> str:
    recorded = MigrationContext.configure(connection).get_current_revision() or BASE
    return COMPATIBLE if recorded == RECORDED_AS and sa.inspect(connection).has_table(ADDED_TABLE) else recorded


def _target(to: str) -> str:
    versions = known()
    if to == "head":
        return versions[-1]
    if to != BASE and to not in versions:
        raise InvalidArgument(f"--to {to}: unknown version; must be base, {', '.join(versions)} or head")
    return to


def _check_known(version: str) -> None:
    versions = known()
    if version != BASE and version not in versions:
        raise NewerSchema(
            f"the database has schema {version}, but this release only knows {versions[-1]}; upgrade this master, or "
            "downgrade the database with the newer release (`tiflow metadata migrate --to`)"
        )


def _run(before: str, target: str, **options: Any) -> None:
    scripts, order = _scripts(), [BASE, *known()]
    up = order.index(target) >= order.index(before)
    out = options.pop("out", None)

    def steps(revision: Any, _context: MigrationContext) -> Any:
        return scripts._upgrade_revs(target, revision) if up else scripts._downgrade_revs(target, revision)

    printed = {"as_sql": True, "starting_rev": before if before != BASE else None} if out is not None else {}
    with EnvironmentContext(Config(), scripts, fn=steps, destination_rev=target, **printed) as run:
        # MySQL commits each DDL statement anyway, and on SQLite the lock already is a transaction
        run.configure(transactional_ddl=False, output_buffer=out, **options)
        if before == COMPATIBLE != target:
            run.execute(f"UPDATE alembic_version SET version_num = '{COMPATIBLE}'")
        if before != target:
            run.run_migrations()
        if before != COMPATIBLE == target:
            run.execute(f"UPDATE alembic_version SET version_num = '{RECORDED_AS}'")


@contextmanager
def _locked(engine: sa.Engine) -> Iterator[sa.Connection]:
    """Open a connection that holds the migration lock."""
    with ExitStack() as stack:
        migration_engine = open_engine(engine.url, answer_timeout_s=STEP_S_MAX)
        stack.callback(migration_engine.dispose)
        connection = stack.enter_context(migration_engine.connect().execution_options(isolation_level="AUTOCOMMIT"))
        if engine.dialect.name == "sqlite":
            connection.exec_driver_sql("BEGIN EXCLUSIVE")  # waits for other writers until the driver's timeout
            try:
                yield connection
            except BaseException:
                connection.exec_driver_sql("ROLLBACK")
                raise
            connection.exec_driver_sql("COMMIT")
            return
        name = sa.func.concat(LOCK_NAME, ".", sa.func.database())
        if connection.scalar(sa.select(sa.func.get_lock(name, LOCK_WAIT_S))) != 1:
            raise sa.exc.OperationalError("GET_LOCK", None, TimeoutError("another master is migrating the database"))
        try:
            yield connection
        finally:
            connection.scalar(sa.select(sa.func.release_lock(name)))
