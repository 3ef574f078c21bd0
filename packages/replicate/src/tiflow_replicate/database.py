"""A connection to a source or the target, and the errors that make a replication wait."""

import os
import re
import socket
import ssl
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from decimal import Decimal
from hashlib import sha256
from typing import Any, ClassVar, Self

import pymysql
from pymysql.constants import CLIENT
from pymysql.constants.FIELD_TYPE import NEWDECIMAL
from pymysql.constants.SERVER_STATUS import SERVER_STATUS_IN_TRANS

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.binlog.position import Position, current_position
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Security, Server

CONNECT_S = 5
DEAD_PEER_S = 6  #: a machine that acknowledges no packets for this long is considered dead
#: Strict, so that a value that does not fit is an error, but still accepts any value that a source may contain.
SQL_MODE = "STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES,NO_ENGINE_SUBSTITUTION"

# error numbers of the servers
DUPLICATE_KEY, BINLOG_UNREADABLE, TRUNCATED, DEPRECATED = 1062, 1236, 1265, 1287
NO_SUCH_TABLE = (1049, 1051, 1146)
DENIED = (1044, 1045, 1142, 1143, 1227, 1698)
CONFLICT = (1205, 1213, 1412)  # a lock was not granted, or the table has changed
DISCONNECTED = (1040, 1053, 1317, 1927, 2003, 2006, 2013, 4031)
_WRONG_HOST = (62, 64)  #: OpenSSL's codes for a certificate that lacks the host name, or the IP address


class Blocked(Exception):
    """The work cannot continue until something changes. The message says what, and how a user can fix it."""

    def __init__(self, text: str, *, table: Name | None = None, key: str = "", statement: str = "") -> None:
        super().__init__(text)
        self.table, self.key = table, key
        self.statement = statement  #: what a user may skip; "": a skip is not the remedy
        self.transaction = ""  #: the id of the transaction that has this statement


class Again(Exception):
    """A piece of work has lost a race, and is repeated."""


class SqlError(Exception):
    """An error of a server or of the connection to it."""

    def __init__(self, where: str, cause: Exception) -> None:
        numbered = len(cause.args) == 2 and isinstance(cause.args[0], int) and cause.args[0] > 0
        self.code: int = cause.args[0] if numbered else 2013
        self.text = str(cause.args[1] if numbered else cause)[:500] or "the connection is closed"
        super().__init__(f"{where}: {self.text} (error {self.code})")

    @property
    def is_temporary(self) -> bool:
        return self.code in CONFLICT or self.code in DISCONNECTED


def quote_table(table: Name) -> str:
    return f"{quote_name(table[0])}.{quote_name(table[1])}"


def show_table(table: Name) -> str:
    return f"{table[0]}.{table[1]}"


def rejected_row(table: Name, key: str, error: SqlError) -> Blocked:
    """Return the reason for a row that the target does not accept."""
    remedy = "Change the table in the target, or the privileges of its user, so that it accepts the row."
    if error.code == DUPLICATE_KEY:
        remedy = (
            "Delete or change the other row in the target, or drop a unique index that the source does not have. "
            "If the other row is from another shard, change its key there. With safe-mode = true it is overwritten."
        )
    row = f"the row {key}" if key else "a row"
    text = f"the target rejects {row} of {show_table(table)}: {error.text} (error {error.code}). {remedy}"
    return Blocked(text, table=table, key=key)


def too_large(table: Name, key: str) -> Blocked:
    return Blocked(
        f"the row {key} of {show_table(table)} is too large for max_allowed_packet, which must be twice the size of "
        "a row. Raise it on source and target: SET GLOBAL max_allowed_packet = 1073741824.",
        table=table,
        key=key,
    )


class _Connection(pymysql.Connection):
    """A connection that never falls back to plain text if it was given a TLS context."""

    _unverified: ClassVar[Any] = None

    def __init__(self, *, tls: ssl.SSLContext | None, **options: Any) -> None:
        self._needs_tls = tls is not None
        super().__init__(ssl=tls, **options)

    def _request_authentication(self) -> None:
        # PyMySQL 1.1 would log in without TLS.
        if self._needs_tls and not self.server_capabilities & CLIENT.SSL:  # type: ignore[attr-defined]
            raise Blocked(
                f"security of {self.host}:{self.port}: the server does not offer TLS, so the password was not sent; "
                "enable TLS on the server, or remove security"
            )
        super()._request_authentication()  # type: ignore[misc]

    def _create_ssl_ctx(self, options: Any) -> Any:
        """For TLS without verification, PyMySQL would read all public CAs for each connection, which takes 20 ms."""
        if options:
            return super()._create_ssl_ctx(options)  # type: ignore[misc]
        _Connection._unverified = _Connection._unverified or super()._create_ssl_ctx(options)  # type: ignore[misc]
        return _Connection._unverified


def _tls_context(security: Security) -> ssl.SSLContext:
    """Raises OSError if a file is missing or invalid."""
    # Unlike create_default_context() since Python 3.13, this accepts the certificates that MySQL generates.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = security.ssl_mode == "VERIFY_IDENTITY"
    context.load_verify_locations(security.ssl_ca)
    if security.ssl_cert:
        context.load_cert_chain(security.ssl_cert, security.ssl_key or None)
    return context


def _rejected_certificate(server: Server, error: ssl.SSLCertVerificationError) -> Blocked:
    remedy = "set ssl-ca to the certificate of the CA that signed it, or renew it if it has expired"
    if error.verify_code in _WRONG_HOST:
        remedy = 'set host to a name in the certificate, or set ssl-mode = "VERIFY_CA" to verify only who signed it'
    reason = error.verify_message.rstrip(".")
    return Blocked(f"security of {server}: the server's certificate was rejected ({reason}); {remedy}")


def connect(server: Server, **options: Any) -> "pymysql.Connection[Any]":
    """Open a connection with autocommit. Raises Blocked, and the errors of PyMySQL."""
    if server.password_env and server.password_env not in os.environ:
        raise Blocked(
            f'password-env = "{server.password_env}": this variable is not set; add it to [secrets] of the job file, '
            "and export it for `tiflow replicate precheck`"
        )
    password = os.environ[server.password_env] if server.password_env else server.password
    try:
        connection = _Connection(
            tls=_tls_context(server.security) if server.security else None,
            host=server.host,
            port=server.port,
            user=server.user,
            password=password.encode(),  # PyMySQL would take Latin-1
            charset="utf8mb4",
            autocommit=True,
            connect_timeout=CONNECT_S,
            max_allowed_packet=1 << 30,
            **options,
        )
    except OSError as error:
        raise Blocked(f"security of {server}: {error}; specify files that exist on the executors") from None
    except pymysql.OperationalError as error:
        if isinstance(error.__context__, ssl.SSLCertVerificationError):
            raise _rejected_certificate(server, error.__context__) from None
        raise
    # A statement may take hours, so only the kernel can tell that the other machine is gone.
    for name, value in (("KEEPIDLE", 2), ("KEEPINTVL", 1), ("KEEPCNT", DEAD_PEER_S - 2), ("USER_TIMEOUT", 60_000)):
        if hasattr(socket, f"TCP_{name}"):
            connection._sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{name}"), value)  # type: ignore[attr-defined]
    return connection


class Database:
    """A connection whose session is set up for row literals.

    It never reconnects, so locks are never lost unnoticed. All methods block, and raise SqlError.
    """

    def __init__(self, server: Server, role: str, *, timeout_s: float | None = None) -> None:
        """Connect. `role` names the server in errors. `timeout_s` limits the wait for each answer."""
        self.where = f"{role} ({server})"
        self.warnings = 0  #: the number of warnings from the last statement
        with self.errors():
            self.connection = connect(server, read_timeout=timeout_s)
        self.connection.decoders[NEWDECIMAL] = lambda value: Decimal(_decoded(value))
        try:
            self.version, packet = self.rows("SELECT VERSION(), @@max_allowed_packet")[0]
            self.is_mariadb = "MariaDB" in self.version
            self.packet_bytes = int(packet) - 4096  #: the largest statement or value
            self.reset_session()
            self.run("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")  # locks no gaps between rows
        except BaseException:
            self.close()
            raise

    def reset_session(self) -> None:
        unlimited = "max_statement_time = 0" if self.is_mariadb else "max_execution_time = 0"
        self.run(
            f"SET NAMES utf8mb4, SESSION sql_mode = '{SQL_MODE}', time_zone = '+00:00', timestamp = DEFAULT, "
            f"{unlimited}, foreign_key_checks = 0, sql_safe_updates = 0, sql_select_limit = 18446744073709551615, "
            f"wait_timeout = 86400, group_concat_max_len = {self.packet_bytes}"
        )

    @contextmanager
    def session_like(self, variables: dict[str, str]) -> Iterator[None]:
        """Temporarily set session variables to these literals, skipping any that this server lacks or rejects."""

        def set_all(literals: dict[str, str]) -> None:
            for name, literal in literals.items():
                with suppress(SqlError):  # a lost connection also fails the next statement
                    self.run(f"SET SESSION {name} = {literal}")

        set_all(variables)
        try:
            yield
        finally:
            set_all(dict.fromkeys(variables, "DEFAULT"))
            self.reset_session()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        with suppress(pymysql.Error):
            self.connection.close()

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Turn the errors of PyMySQL into SqlError."""
        try:
            yield
        except pymysql.Error as error:
            raise SqlError(self.where, error) from None

    def run(self, sql: str, *values: Any) -> int:
        """Run a statement, and return the number of rows that it has changed."""
        return self._execute(sql, values)[0]

    def run_encoded(self, sql: bytes) -> None:
        """Run a statement that is in the character set of the client."""
        with self.errors():
            self.connection.query(sql)

    def write(self, sql: str, count_invalid_enums: Callable[[], int]) -> int:
        """Run a statement that writes rows, in a transaction. Return the number of rows that it has changed.

        A source may contain the invalid empty value of an ENUM, which strict mode rejects. That error is therefore
        tolerated for as many values as `count_invalid_enums` returns.
        """
        try:
            return self.run(sql)
        except SqlError as error:
            if error.code != TRUNCATED or not (expected := count_invalid_enums()):
                raise
            self.run("SAVEPOINT strict")
            with self.session_like({"sql_mode": repr(SQL_MODE.removeprefix("STRICT_ALL_TABLES,"))}):
                count = self.run(sql)
                warnings = self.warnings
                notes = sum(row[1] == DEPRECATED for row in self.rows("SHOW WARNINGS"))
            if warnings - notes <= expected:
                return count
            self.run("ROLLBACK TO strict")
            raise

    def rows(self, sql: str, *values: Any) -> list[tuple[Any, ...]]:
        return self._execute(sql, values)[1]

    def stream(self, sql: str, chars: int) -> Generator[list[tuple[Any, ...]], None, None]:
        """Yield the rows of a large result in parts, whose first values have about `chars` characters together."""
        connection: Any = self.connection
        part, size = [], 0
        with self.errors():
            connection.use_unicode = False
            try:
                cursor = connection.cursor(pymysql.cursors.SSCursor)
                cursor.execute(sql.encode(errors="surrogateescape"))
            finally:
                connection.use_unicode = True
            with cursor:
                for row in cursor:
                    part.append(tuple(map(_decoded, row)))
                    size += len(row[0] or "") + 3
                    if size >= chars:
                        yield part
                        part, size = [], 0
        if part:
            yield part

    def value(self, sql: str, *values: Any) -> Any:
        """Return the first value of the first row, or None."""
        rows = self.rows(sql, *values)
        return rows[0][0] if rows else None

    def _execute(self, sql: str, values: tuple[Any, ...]) -> tuple[int, list[tuple[Any, ...]]]:
        """Bytes that are not UTF-8, which MariaDB may have in defaults and in text, pass through unchanged."""
        connection: Any = self.connection
        with self.errors(), connection.cursor() as cursor:
            query = cursor.mogrify(sql, values or None).encode(errors="surrogateescape")
            connection.use_unicode = False
            try:
                count = cursor.execute(query)
            finally:
                connection.use_unicode = True
            self.warnings = cursor.warning_count
            return count, [tuple(map(_decoded, row)) for row in cursor.fetchall()]

    def fits(self, sql: str) -> bool:
        """Whether the server accepts a statement of this size. Otherwise it would close the connection."""
        return 4 * len(sql) < self.packet_bytes or len(sql.encode(errors="replace")) < self.packet_bytes

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction was open after the last successful statement."""
        return bool(self.connection.server_status & SERVER_STATUS_IN_TRANS)  # type: ignore[attr-defined]

    def is_still_in_transaction(self) -> bool:
        """Whether an error has undone only its statement."""
        self.run("DO 0")
        return self.in_transaction

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self.run("BEGIN")
        try:
            yield
        except BaseException:
            with suppress(SqlError):
                self.run("ROLLBACK")
            raise
        self.run("COMMIT")

    @contextmanager
    def snapshot(self) -> Iterator[None]:
        """Run all queries in the block on the same snapshot."""
        self.run("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        with self.transaction():
            yield

    def position(self, use_gtid: bool) -> Position:
        """Return the end of the binary log. Raises Blocked if its GTIDs are not supported."""
        try:
            with self.errors():
                return current_position(self.connection, use_gtid)
        except ValueError as error:
            raise Blocked(f"{self.where}: {error}") from None

    def variables(self, *names: str) -> dict[str, str]:
        """Return the values of these global variables, omitting any that this server lacks."""
        return dict(self.rows("SHOW GLOBAL VARIABLES WHERE Variable_name IN %s", names))

    def take_over(self, role: str) -> None:
        """Become the only connection with this role, until it closes.

        The previous holder of the role is killed, and its transaction has ended by the time this method returns. The
        previous process, which may be frozen or cut off, therefore holds no locks and cannot write.
        """
        name = _lock_name(role)
        while not self.value("SELECT GET_LOCK(%s, 0)", name):
            if holder := self.value("SELECT IS_USED_LOCK(%s)", name):
                try:
                    self.run(f"KILL {int(holder)}")
                except SqlError as error:
                    if error.code not in (1094, 1095):  # it has ended meanwhile, or belongs to the former user
                        raise
            if self.value("SELECT GET_LOCK(%s, 1)", name):
                return

    @contextmanager
    def exclusive(self, role: str) -> Iterator[None]:
        """Wait until no other connection is in such a block."""
        while not self.value("SELECT GET_LOCK(%s, 60)", _lock_name(role)):
            pass
        try:
            yield
        finally:
            with suppress(SqlError):
                self.run("DO RELEASE_LOCK(%s)", _lock_name(role))

    @property
    def release(self) -> tuple[int, ...]:
        """The server version, for example (8, 4, 2)."""
        return tuple(map(int, re.findall(r"\d+", self.version)[:3]))


def _decoded(value: Any) -> Any:
    return value.decode(errors="surrogateescape") if isinstance(value, bytes) else value


def _lock_name(role: str) -> str:
    return "tiflow:" + sha256(role.encode()).hexdigest()[:40]  # names have at most 64 characters
