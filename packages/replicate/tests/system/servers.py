"""Sources and a target for the job type `replicate`, and the config of a job between them."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pymysql
from pymysql.constants import CLIENT

from tests.support import mysql
from tests.support.cluster import REPOSITORY, eventually
from tests.support.mysql import PASSWORD, USER, Server

SHARED = "shop"  #: the schema that all sources have; the target gets the rows of all of them
NAME = "test"  #: name of the job's state in the target


@dataclass(frozen=True)
class Source:
    """One of `shards` sources."""

    server: Server
    number: int
    shards: int

    @property
    def id(self) -> str:
        return chr(ord("a") + self.number)

    @property
    def schema(self) -> str:
        """The schema that only this source has."""
        return f"hot_{self.id}"


@dataclass(frozen=True)
class Servers:
    sources: list[Source]
    target: Server
    gtid: bool

    @property
    def schemas(self) -> list[str]:
        return [SHARED, *(source.schema for source in self.sources)]

    def config(self) -> dict[str, Any]:
        """Return the config of a job. It does not check after the copy, because the repair would hide errors."""
        return {
            "name": NAME,
            "task-mode": "all",
            "check-after-copy": False,
            "target-database": _address(self.target),
            "mysql-instances": [
                {"source-id": source.id, "from": _address(source.server), "enable-gtid": self.gtid}
                for source in self.sources
            ],
            "block-allow-list": {"test": {"do-dbs": self.schemas}},
        }

    def clear_target(self) -> None:
        for schema in *self.schemas, f"tiflow_{NAME}":
            self.target.execute(f"DROP DATABASE IF EXISTS {schema}")


def use_server(kind: str) -> None:
    """Select the kind of all later servers: "mariadb" or "mysql"."""
    root = os.environ.get("TIFLOW_TEST_MYSQL") or str(REPOSITORY / ".tools" / "mysql")
    if kind == "mysql" and not Path(root).exists():
        raise SystemExit(f"{root} does not exist: run scripts/mysql-server.sh")
    mysql.MYSQL_ROOT = root if kind == "mysql" else ""


@contextmanager
def start_servers(
    shards: int = 1, *, gtid: bool = True, production: bool = False, directory: Path | None = None
) -> Iterator[Servers]:
    """Start empty sources and a target, which has no binary log.

    Args:
        production: durable commits, a buffer pool of 1 GiB, and a redo log of 256 MiB. Otherwise servers are small.
        directory: where their data stays afterwards; None: it is removed.
    """
    with ExitStack() as stack:

        def start(name: str, *options: str) -> Server:
            own = None if directory is None else directory / name
            if own is not None:
                own.mkdir()
            if production:
                options += ("--innodb-buffer-pool-size=1G", "--innodb-flush-log-at-trx-commit=1", "--sync-binlog=1")
            server = mysql.new_server(*options, redo_mb=256 if production else 16, directory=own, sync=production)
            stack.callback(server.remove)
            server.start()
            return server

        binlog = ["--log-bin=binlog", "--binlog-format=ROW", "--binlog-row-metadata=FULL"]
        if mysql.MYSQL_ROOT:  # MariaDB always has GTIDs
            binlog += [f"--gtid-mode={'ON' if gtid else 'OFF'}", "--enforce-gtid-consistency=ON"]
        target = start("target", "--skip-log-bin", "--server-id=100")
        sources = [Source(start(f"source-{n}", *binlog, f"--server-id={n + 1}"), n, shards) for n in range(shards)]
        yield Servers(sources, target, gtid)


def crash(server: Server) -> None:
    """Kill a server, start it again, and wait until it answers queries."""
    server.restart()
    eventually(lambda: server.execute("SELECT 1"), within_s=120, retry=(pymysql.OperationalError,))


class Session:
    """A connection as root, for one thread. After an error, the next call connects again."""

    def __init__(self, server: Server, schema: str | None = None) -> None:
        self._server = server
        self._schema = schema
        self._connection: pymysql.Connection | None = None

    def run(self, statements: str) -> int:
        """Execute statements that are separated by semicolons. Return the number of changed rows."""
        with self._cursor() as cursor:
            rows = cursor.execute(statements)
            while cursor.nextset():
                rows += cursor.rowcount
            return rows

    def query(self, statement: str) -> tuple[tuple[Any, ...], ...]:
        with self._cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    @contextmanager
    def _cursor(self) -> Iterator[pymysql.cursors.Cursor]:
        if self._connection is None:
            self._connection = pymysql.connect(
                user="root",
                unix_socket=str(self._server.socket_path),
                database=self._schema,
                autocommit=True,
                ssl_disabled=True,
                client_flag=CLIENT.MULTI_STATEMENTS,
            )
        try:
            yield self._connection.cursor()
        except pymysql.Error:
            self.close()  # this also rolls back
            raise


def _address(server: Server) -> dict[str, Any]:
    return {"host": "127.0.0.1", "port": server.port, "user": USER, "password": PASSWORD}
