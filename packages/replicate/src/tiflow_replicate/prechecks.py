"""Checks servers and tables before a replication begins. All findings are returned at once. Nothing is changed."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial

from msgspec import Struct

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.binlog.position import Position, has_gtids
from tiflow_replicate.binlog.stream import Stream
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config, Server, Source
from tiflow_replicate.database import DENIED, Blocked, Database, SqlError, connect, quote_table
from tiflow_replicate.definitions import Flaw
from tiflow_replicate.rules import Rules
from tiflow_replicate.table_checks import TableChecks

TIMEOUT_S = 60.0
#: The oldest versions with SKIP LOCKED and column names in the binary log. The key is True for MariaDB.
_OLDEST = {True: (10, 6), False: (8, 0, 14)}
_PERSIST = "and set it in the server's configuration file so that it survives a restart"
#: the value that each variable must have, if the server has it, and the name of its check
_VARIABLES = {
    "binlog_format": ("ROW", "binlog_format"),
    "binlog_row_image": ("FULL", "binlog_row_image"),
    "binlog_row_metadata": ("FULL", "binlog_row_metadata"),
    "binlog_row_value_options": ("", "binlog_options"),
    "binlog_transaction_compression": ("OFF", "binlog_options"),
}
_DURABLE = ("sync_binlog", "innodb_flush_log_at_trx_commit")


class Finding(Struct, frozen=True):
    """Something that keeps a replication from working, or that a user should know."""

    item: str  #: the name for `ignore-checking-items`; "connection" cannot be ignored
    where: str
    problem: str
    remedy: str
    fatal: bool = True
    is_temporary: bool = False  #: whether a server did not answer

    def __str__(self) -> str:
        return f"{self.where}: {self.problem.rstrip('.')}. {self.remedy}".rstrip()


def run_prechecks(config: Config, sources: Sequence[Source] | None = None) -> list[Finding]:
    """Return the findings about the target and these sources, by default all, the fatal ones first."""
    findings: list[Finding] = []

    def collect(where: str, flaws: Callable[[], Iterator[Flaw]]) -> None:
        try:
            for flaw in flaws():
                findings.append(Finding(flaw.item, where, flaw.problem, flaw.remedy, flaw.fatal))  # noqa: PERF401
        except Blocked as error:
            findings.append(Finding("connection", where, str(error), ""))
        except SqlError as error:
            remedy = "Check host and port, and that the server is running." if error.is_temporary else ""
            remedy = "Check user and password." if error.code in (1045, 1698) else remedy
            problem = f"{error.text} (error {error.code})"
            findings.append(Finding("connection", where, problem, remedy, is_temporary=error.is_temporary))

    with ExitStack() as resources:
        opened: dict[str, Database] = {}

        def open_(role: str, server: Server) -> Iterator[Flaw]:
            opened[role] = database = resources.enter_context(Database(server, role, timeout_s=TIMEOUT_S))
            if database.release < (oldest := _OLDEST[database.is_mariadb]):
                remedy = f"Upgrade it to {'.'.join(map(str, oldest))} or later."
                yield Flaw("version", f"version {database.version} is too old", remedy)

        where = f"target ({config.target_database})"
        collect(where, partial(open_, "target", config.target_database))
        target = opened.pop("target", None)
        tables = TableChecks(config, target)
        for source in config.mysql_instances if sources is None else sources:
            role, rules = f"source {source.source_id}", Rules(config, source)
            collect(at := f"{role} ({source.server})", partial(open_, role, source.server))
            if (database := opened.get(role)) is not None:
                if config.task_mode != "full":
                    collect(at, partial(_binary_log, source, database))
                    collect(at, partial(_reading_binary_log, source, rules, database))
                collect(at, partial(tables.of_source, rules, database))
        if target is not None:
            collect(where, partial(_target, config, target, {name[0] for name in tables.targets}))
            collect(where, tables.of_target)
    return sorted(
        (one for one in findings if one.item == "connection" or not config.ignores(one.item)), key=_is_warning
    )


def _is_warning(finding: Finding) -> bool:
    return not finding.fatal


def _binary_log(source: Source, database: Database) -> Iterator[Flaw]:
    found = database.variables("log_bin", "server_id", "gtid_mode", *_VARIABLES, *_DURABLE)
    if found["log_bin"] != "ON":
        yield Flaw(
            "binlog_enable", "the binary log is off", "Restart the server with log_bin in its configuration file."
        )
    if found["server_id"] == "0":
        yield Flaw("server_id", "server_id = 0", f"Run SET GLOBAL server_id = 1, {_PERSIST}.")
    for name, (wanted, item) in _VARIABLES.items():
        if found.get(name, wanted) != wanted:
            yield Flaw(item, f"{name} = {found[name]}", f"Run SET GLOBAL {name} = '{wanted}', {_PERSIST}.")
    wants_gtids = source.enable_gtid or (source.meta is not None and source.meta.binlog_gtid is not None)
    if wants_gtids and found.get("gtid_mode", "ON") != "ON":
        yield Flaw("meta_position", f"gtid_mode = {found['gtid_mode']}", "Switch it on, or remove enable-gtid.")
    if lax := [f"{name} = {found[name]}" for name in _DURABLE if found[name] != "1"]:
        problem = (
            f"with {' and '.join(lax)}, a power failure can roll back changes that the target has already applied"
        )
        yield Flaw(
            "durability",
            problem,
            "Set the value to 1, or run `tiflow replicate skip ID --resync` after a power failure.",
            fatal=False,
        )


def _reading_binary_log(source: Source, rules: Rules, database: Database) -> Iterator[Flaw]:
    if database.variables("log_bin")["log_bin"] != "ON":
        return
    client = "BINLOG MONITOR" if database.is_mariadb else "REPLICATION CLIENT"
    grant = f"Run GRANT REPLICATION SLAVE, {client} ON *.* TO {_user(database)}."
    try:
        is_new = not database.is_mariadb and database.release >= (8, 2)
        status = database.rows("SHOW BINARY LOG STATUS" if is_new else "SHOW MASTER STATUS")[0]
        if status[2] or any(map(rules.wants_schema, filter(None, status[3].split(",")))):
            options = f"binlog_do_db = {status[2]!r}, binlog_ignore_db = {status[3]!r}"
            problem = f"the binary log has only some schemas: {options}"
            yield Flaw(
                "binlog_db",
                problem,
                "Remove these options, or ignore this precheck if the log covers everything that you replicate.",
            )
        with database.errors():
            start = database.position(source.enable_gtid is not False and has_gtids(database.connection))
            if (meta := source.meta) is not None:
                start = Position(meta.binlog_name, meta.binlog_pos, meta.binlog_gtid)
            with closing(Stream(partial(connect, source.server), start, lambda _: False)) as stream:
                next(iter(stream))
    except SqlError as error:
        if error.is_temporary:
            raise
        if error.code in DENIED:
            yield Flaw("replication_privilege", "the user is not allowed to read the binary log", grant)
        else:
            yield Flaw("meta_position", f"the binary log cannot be read: {error.text}", "Correct this source's meta.")


def _target(config: Config, target: Database, schemas: set[str]) -> Iterator[Flaw]:
    if target.value("SELECT @@read_only") not in (0, "OFF"):
        yield Flaw("target_privilege", "the server is read-only", "Use the primary, or run SET GLOBAL read_only = 0.")
    for schema in sorted(schemas | {config.state_schema}):
        if missing := list(_missing_privileges(target, (schema, f"tiflow_{os.urandom(8).hex()}"))):
            remedy = f"Run GRANT ALL ON {quote_name(schema)}.* TO {_user(target)}."
            yield Flaw("target_privilege", f"the user lacks {', '.join(missing)} on the schema {schema}", remedy)


def _missing_privileges(target: Database, absent: Name) -> Iterator[str]:
    """Try statements on a missing table. The server checks privileges first, including privileges from roles."""
    table = quote_table(absent)
    for privilege, sql in {
        "SELECT": f"SELECT 1 FROM {table}",
        "INSERT": f"INSERT INTO {table} VALUES ()",
        "UPDATE": f"UPDATE {table} SET a = 1",
        "DELETE": f"DELETE FROM {table}",
        "CREATE": f"CREATE TABLE {table} LIKE {quote_table((absent[0], absent[1] + '_'))}",
        "ALTER": f"ALTER TABLE {table} ADD a INT",
        "DROP": f"TRUNCATE TABLE {table}",
    }.items():
        try:
            target.run(sql)
        except SqlError as error:
            if error.is_temporary:
                raise
            if error.code in DENIED:
                yield privilege


def _user(database: Database) -> str:
    user, _, host = database.value("SELECT CURRENT_USER()").rpartition("@")
    return f"'{user}'@'{host}'"
