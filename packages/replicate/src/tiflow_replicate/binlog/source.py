"""Asks a server to send its binary log.

The commands are COM_BINLOG_DUMP and COM_BINLOG_DUMP_GTID of the replication protocol, which both servers document.
"""

import secrets
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any, TypeAlias
from uuid import UUID

import pymysql
from msgspec import Struct
from pymysql.constants.COMMAND import COM_BINLOG_DUMP
from pymysql.constants.CR import CR_SERVER_LOST

from tiflow_replicate.binlog.position import Gtids, Position, parse_gtids, server_version

Connection: TypeAlias = "pymysql.Connection[Any]"

HEARTBEAT_S = 0.1
READ_TIMEOUT_S = 5
#: the error code that a server returns when it cannot send its log from a position
CANNOT_READ_LOG = 1236
COM_BINLOG_DUMP_GTID = 0x1E

#: offset, flags, server id; the name of the file follows
_DUMP = struct.Struct("<IHI")
#: flags, server id, length of the file name (which we leave empty), offset, length of the GTID set that follows
_DUMP_GTID = struct.Struct("<HIIQI")
#: the header of an event, which is skipped, and an offset; the name of the file follows
_ROTATE = struct.Struct("<19xQ")
_BLOCK_BYTES = 1 << 16
_PACKET_BYTES_MAX = (1 << 24) - 1
_ERROR = 0xFF  #: the first byte of a packet
_NO_FLAGS = 0  #: the server skips nothing, and waits for new events at the end of its log
_FIRST_OFFSET = 4  #: a file starts with a magic number
_HEARTBEAT_NS = round(HEARTBEAT_S * 1e9)
_UNDERSTANDS_GTIDS = 4  #: with a lower capability, MariaDB replaces its GTID events


class Source(Struct, frozen=True):
    """The facts about a server that are needed to decode its events."""

    mariadb: bool
    version: tuple[int, ...]
    collations: dict[int, str]  #: names by id
    charsets: dict[int, str]  #: names by the id of a collation


def open_log(connect: Callable[..., Connection], start: Position) -> tuple[Connection, Source, Position]:
    """Start a binlog dump. Return the connection, the server's details, and the position of the first event.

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
        _request_log(connection, source, start)
        rotate = _read_event(connection)  # the server sends this artificial event to name the file
        on_error.pop_all()
    (offset,) = _ROTATE.unpack_from(rotate)
    return connection, source, Position(rotate[_ROTATE.size :].decode(), offset)


def read_events(connection: Connection) -> Iterator[bytes]:
    """Yield the raw events that follow `open_log`. Raises pymysql.OperationalError when they end."""
    start = b""  # the first part of an event that spans several packets
    for packet in _read_packets(connection):
        if len(packet) == _PACKET_BYTES_MAX:
            start += packet
            continue
        if start:
            packet, start = start + packet, b""
        if packet[0] == _ERROR:
            pymysql.err.raise_mysql_exception(packet)
        if packet[0]:  # the server shuts down
            break
        yield packet[1:]
    raise lost()


def _read_packets(connection: Connection) -> Iterator[bytes]:
    """Cut packets out of large blocks. PyMySQL reads them one by one, which takes a quarter of a follower's time."""
    file = connection._rfile  # type: ignore[attr-defined]
    with suppress(OSError):
        while block := file.read1(_BLOCK_BYTES):
            at, size = 0, len(block)
            while at < size:
                if at + 4 > size:  # the block ends within a header
                    block, at = block[at:] + file.read(at + 4 - size), 0
                    if (size := len(block)) < 4:
                        return
                start, at = at + 4, at + 4 + int.from_bytes(block[at : at + 3], "little")
                packet = block[start:at]
                if at > size:
                    packet += file.read(at - size)
                    if len(packet) < at - start:
                        return
                yield packet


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


def _request_log(connection: Connection, source: Source, start: Position) -> None:
    """Send the command that starts the stream. Its options are user variables of the session."""
    with connection.cursor() as cursor:
        # Any value announces that we understand checksums. The events of each file keep that file's algorithm, and
        # NONE applies only to the first event. MySQL 8.0.26 has renamed both variables.
        for prefix in ("master", "source"):
            cursor.execute(f"SET @{prefix}_binlog_checksum = 'NONE', @{prefix}_heartbeat_period = {_HEARTBEAT_NS}")
        if source.mariadb:
            cursor.execute(f"SET @mariadb_slave_capability = {_UNDERSTANDS_GTIDS}")
        if source.mariadb and start.gtids is not None:
            # Without strict mode, the server would accept a GTID that is missing from its log.
            cursor.execute("SET @slave_connect_state = %s, @slave_gtid_strict_mode = 1", [start.gtids])
    server_id = 2**31 + secrets.randbelow(2**31)  # a server ends the older of two streams with the same id
    if start.gtids is None:
        command = COM_BINLOG_DUMP
        payload = _DUMP.pack(max(start.offset, _FIRST_OFFSET), _NO_FLAGS, server_id) + start.file.encode()
    elif source.mariadb:
        command = COM_BINLOG_DUMP
        payload = _DUMP.pack(_FIRST_OFFSET, _NO_FLAGS, server_id)
    else:
        command = COM_BINLOG_DUMP_GTID
        gtids = _encode_gtids(parse_gtids(start.gtids))
        payload = _DUMP_GTID.pack(_NO_FLAGS, server_id, 0, _FIRST_OFFSET, len(gtids)) + gtids
    connection._execute_command(command, payload)  # type: ignore[attr-defined]


def _read_event(connection: Connection) -> bytes:
    packet: bytes = connection._read_packet().get_all_data()  # type: ignore[no-untyped-call]
    if packet[0]:  # the server shuts down
        raise lost()
    return packet[1:]


def _encode_gtids(gtids: Gtids) -> bytes:
    """Encode a MySQL GTID set in its binary form, in which ranges exclude their end."""
    data = struct.pack("<Q", len(gtids.ranges))
    for uuid, ranges in gtids.ranges.items():
        data += UUID(uuid).bytes + struct.pack("<Q", len(ranges))
        data += b"".join(struct.pack("<QQ", first, last + 1) for first, last in ranges)
    return data
