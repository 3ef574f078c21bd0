"""The schema version of the metadata database, and its migrations. All functions block."""

import io
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from alembic.script import ScriptDirectory

from tiflow.errors import FailedPrecondition, InvalidArgument, Unavailable
from tiflow.meta.tables import METADATA, open_engine, reason

LOCK_NAME: Final = "tiflow-metadata-schema"
LOCK_WAIT_S: Final = 30  #: maximum wait for another migration, in seconds
STEP_S_MAX: Final = 3_600  #: time limit of one statement, in seconds; migrating large tables is slow
BASE: Final = "base"  #: an empty database


class UnknownSchema(Exception):
    """This release cannot use the tables of the database."""


@cache
def known() -> tuple[str, ...]:
    """Return all schema versions that this release knows, the oldest first."""
    return tuple(script.revision for script in _scripts().walk_revisions())[::-1]


def current(engine: sa.Engine) -> str:
    """Return the schema version of the database, or BASE if it has no tiflow tables."""
    with engine.connect() as connection:
        return _current(connection)


def ensure(engine: sa.Engine) -> str:
    """Upgrade the database to the newest known version. Return its previous version. Raises UnknownSchema,
    SQLAlchemyError."""
    before = current(engine)
    newest = known()[-1]
    if before == newest:
        return before
    _check_known(before)
    return migrate(engine, newest)


def migrate(engine: sa.Engine, to: str) -> str:
    """Upgrade or downgrade the database to version `to`. Return its previous version. Only one migration runs at a
    time. Raises InvalidArgument (unknown version), UnknownSchema, SQLAlchemyError."""
    target = _target(to)
    with _locked(engine) as connection:
        before = _current(connection)
        _check_known(before)
        if before == BASE != target:
            _check_no_foreign_tables(connection)
        _run(MigrationContext.configure(connection), before, target)
    return before


def sql(engine: sa.Engine, to: str) -> str:
    """Return the SQL that `migrate` would execute."""
    target, before = _target(to), current(engine)
    _check_known(before)
    out = io.StringIO()
    options: dict[str, Any] = {"as_sql": True, "output_buffer": out}
    if before != BASE:
        options["starting_rev"] = before
    _run(MigrationContext.configure(dialect_name=engine.dialect.name, opts=options), before, target)
    return out.getvalue()


def refuse(error: Exception) -> FailedPrecondition | Unavailable:
    """Convert an error of this module or of the database to a TiflowError."""
    if isinstance(error, UnknownSchema):
        return FailedPrecondition(str(error))
    return Unavailable(f"the metadata database does not answer: {reason(error)}")


def _scripts() -> ScriptDirectory:
    here = Path(__file__).parent / "migrations"
    return ScriptDirectory(str(here), version_locations=[str(here / "versions")])


def _current(connection: sa.Connection) -> str:
    return MigrationContext.configure(connection).get_current_revision() or BASE


def _target(to: str) -> str:
    versions = known()
    if to == "head":
        return versions[-1]
    if to != BASE and to not in versions:
        raise InvalidArgument(f"--to {to}: unknown version; must be base, {', '.join(versions)} or head")
    return to


def _check_known(version: str) -> None:
    versions = known()
    if version == BASE or version in versions:
        return
    if version.startswith("0"):
        raise UnknownSchema(
            f"the database has schema {version} of a development version, which cannot be migrated; set "
            "[metadata] url to a new, empty database"
        )
    raise UnknownSchema(
        f"the database has schema {version}, but this release only knows {versions[-1]}; upgrade this master, or "
        "downgrade the database with the newer release (`tiflow metadata migrate --to`)"
    )


def _check_no_foreign_tables(connection: sa.Connection) -> None:
    """Refuse an unversioned database in which a table has one of our names, but different columns."""
    inspector = sa.inspect(connection)
    for name in sorted(METADATA.tables.keys() & inspector.get_table_names()):
        columns = {column["name"] for column in inspector.get_columns(name)}
        if columns != set(METADATA.tables[name].columns.keys()):
            raise UnknownSchema(
                f"the database has a table {name} from another program; set [metadata] url to a new, empty database"
            )


def _run(context: MigrationContext, before: str, target: str) -> None:
    """Run the scripts between two versions, and record the version after each script."""
    scripts, order = _scripts(), [BASE, *known()]
    start, stop = order.index(before), order.index(target)
    for index in range(start + 1, stop + 1):
        scripts.get_revision(order[index]).module.upgrade(Operations(context))
        context.stamp(scripts, order[index])
    for index in range(start, stop, -1):
        scripts.get_revision(order[index]).module.downgrade(Operations(context))
        context.stamp(scripts, order[index - 1])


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
