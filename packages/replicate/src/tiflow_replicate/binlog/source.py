"""Asks a server to send its binary log."""

import logging
import secrets
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, TypeAlias

import pymysql
from msgspec import Struct
from pymysql.constants.CR import CR_SERVER_LOST
from pymysqlreplication import BinLogStreamReader
from pymysqlreplication.event import RotateEvent

from tiflow_replicate.binlog.position import Position, server_version

Connection: TypeAlias = "pymysql.Connection[Any]"

HEARTBEAT_S = 0.1
READ_TIMEOUT_S = 5
#: the code of a server's error when it cannot send its log from a position
CANNOT_READ_LOG = 1236
#: The library takes an empty GTID set of MySQL to mean the end of the log. No server has this UUID.
_NO_GTIDS = "00000000-0000-0000-0000-000000000000:1"

# It warns of settings that the prechecks explain better.
logging.getLogger("pymysqlreplication").addHandler(logging.NullHandler())


class Source(Struct, frozen=True):
    """What is needed to know about a server to decode its events."""

    mariadb: bool
    version: tuple[int, ...]
    collations: dict[int, str]  #: names by id
    charsets: dict[int, str]  #: names by the id of a collation


def open_log(connect: Callable[..., Connection], start: Position) -> tuple[Connection, Source, Position]:
    """Return a connection whose next packets are events, its server, and the file and offset of the first event.

    Raises:
        pymysql.OperationalError: the server cannot be reached, or does not have the position.
    """
    if start.gtids is None and start.offset >= 2**32:
        raise pymysql.OperationalError(
            CANNOT_READ_LOG, f"a server cannot send its log from {start}, which is beyond 4 GiB: use GTIDs"
        )
    with ExitStack() as on_error:
        connection = connect(read_timeout=READ_TIMEOUT_S)
        on_error.callback(close, connection)
        source = _describe(connection)
        with connect(read_timeout=READ_TIMEOUT_S) as second:
            second.cursorclass = pymysql.cursors.DictCursor
            first_event = _handshake([connection, second], source, start)
        on_error.pop_all()
    return connection, source, Position(first_event.next_binlog, first_event.position)


def close(connection: Connection) -> None:
    """Close a connection unless it is closed or lost."""
    if connection.open:
        connection.close()


def lost() -> pymysql.OperationalError:
    """Return the error for a log that has ended."""
    return pymysql.OperationalError(CR_SERVER_LOST, "the source has stopped sending its binary log")


def _describe(connection: Connection) -> Source:
    mariadb, version = server_version(connection)
    name, table = "COLLATION_NAME", "COLLATIONS"
    if mariadb and version >= (10, 10):  # its new collations have one id for each character set
        name, table = "FULL_COLLATION_NAME", "COLLATION_CHARACTER_SET_APPLICABILITY"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT ID, {name}, CHARACTER_SET_NAME FROM information_schema.{table}")
        rows = cursor.fetchall()
    return Source(mariadb, version, {row[0]: row[1] for row in rows}, {row[0]: row[2] for row in rows})


def _handshake(connections: list[Connection], source: Source, start: Position) -> Any:
    """Let the library request the log on the first connection, and return the first event, which names the file."""

    def next_connection(**_: object) -> Connection:
        if not connections:  # the library wants to reconnect
            raise lost()
        return connections.pop(0)

    with connections[0].cursor() as cursor:
        # The library omits this if checksums are off now, but older files may have them.
        cursor.execute("SET @master_binlog_checksum = @@GLOBAL.binlog_checksum")
    reader = BinLogStreamReader(
        connection_settings={},
        pymysql_wrapper=next_connection,
        server_id=2**31 + secrets.randbelow(2**31),  # a server ends the older of two streams with the same id
        blocking=True,
        slave_heartbeat=HEARTBEAT_S,
        only_events=[RotateEvent],
        enable_logging=False,
        resume_stream=True,
        log_file=start.file,
        log_pos=max(start.offset, 4),
        is_mariadb=source.mariadb and start.gtids is not None,  # with this, the library ignores file and offset
        auto_position=_NO_GTIDS if start.gtids == "" and not source.mariadb else start.gtids,
    )
    if (event := reader.fetchone()) is None:
        raise lost()
    return event
