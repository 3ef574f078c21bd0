"""Groups the raw events of a binary log into transactions, and keeps track of the position. It does no I/O."""

import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from typing import Any
from uuid import UUID

import pymysql
from msgspec import structs

from tiflow_replicate.binlog.events import (
    Action,
    Begin,
    Control,
    End,
    Event,
    Name,
    Place,
    Rows,
    Statement,
    Unsupported,
)
from tiflow_replicate.binlog.position import Gtids, Position
from tiflow_replicate.binlog.source import CANNOT_READ_LOG, Source
from tiflow_replicate.binlog.statements import parse_statement, query_text
from tiflow_replicate.binlog.tables import Table, parse_table, split_table_map

#: time, type, server id, size, offset of the next event, flags
_HEADER = struct.Struct("<IBIIIH")
_IGNORABLE_FLAG = 0x80
_PREPARED_XA = 0x40  #: a flag of the GTID events of MariaDB, which logs no XA START
_NO_FOREIGN_KEY_CHECKS = 0x02  #: a flag of row events
#: the CRC32 of any bytes that end with their own CRC32
_VALID_CRC = 0x2144DF1C

# event types; types from 160 up are specific to MariaDB
_QUERY, _ROTATE, _FORMAT, _XID, _LOAD_DATA, _TABLE_MAP, _INCIDENT, _HEARTBEAT = 2, 4, 15, 16, 18, 19, 26, 27
_GTID, _ANONYMOUS_GTID, _XA_PREPARE, _PARTIAL_UPDATE, _PAYLOAD, _TAGGED_GTID = 33, 34, 38, 39, 40, 42
_MARIADB_GTID, _COMPRESSED_QUERY = 162, 165
_BEGINS = frozenset({_GTID, _ANONYMOUS_GTID, _TAGGED_GTID, _MARIADB_GTID})
_ACTIONS: tuple[Action, ...] = ("insert", "update", "delete")
#: for each type of row event: its action, whether it has an extra header, and whether it is compressed
_ROWS = {
    first + index: (action, first in (30, 169), first > 160)
    for first in (23, 30, 166, 169)
    for index, action in enumerate(_ACTIONS)
} | {_PARTIAL_UPDATE: (_ACTIONS[1], True, False)}
#: Events that change nothing: stop; values and files for a statement that follows; the text of a statement that is
#: logged as rows; lists of earlier GTIDs; notes of group replication; checkpoints; the start of encryption.
_NO_CHANGE = frozenset({3, 5, 9, 11, 13, 14, 17, 28, 29, 35, 36, 37, 160, 161, 163, 164})
_REASONS = {
    _LOAD_DATA: "LOAD DATA was logged as a statement; set binlog_format = ROW on the source, and in all its sessions",
    _INCIDENT: "the source has logged an incident: some of its changes are missing from the binary log; "
    "see its error log",
    _PAYLOAD: "the transaction is compressed; set binlog_transaction_compression = OFF on the source",
}
_PARTIAL_JSON = "a JSON value was logged as a partial update; set binlog_row_value_options = '' on the source"
_CONTROL = re.compile(rb"(BEGIN|COMMIT|ROLLBACK)\Z|(SAVEPOINT|ROLLBACK TO|XA START|XA END|XA COMMIT|XA ROLLBACK) ")
_END, _IDLE = End(), End(idle=True)


class Decoder:
    """Decodes one stream.

    Args:
            source: The server that sends the stream.
            first: The file and offset of the first event.
            gtids: The transactions before the stream. The decoder adds to this set. None if GTIDs are not used.
            wanted: Returns whether to decode the rows of a table.
    """

    def __init__(self, source: Source, first: Position, gtids: Gtids | None, wanted: Callable[[Name], bool]) -> None:
        self._source, self._gtids, self._wanted = source, gtids, wanted
        self._parse_table = lru_cache(maxsize=4096)(partial(parse_table, source))
        # after the last End
        self._file, self._offset = first.file, first.offset
        self._created_s = 0
        self._checksums = False
        # the state of the current transaction
        self._open = False
        self._gtid: tuple[str, int] | tuple[int, int, int] | None = None
        self._until_commit = False  # if false, the transaction ends with its first statement
        self._xid = ""
        self._tables: dict[bytes, Table | Unsupported | None] = {}  # by id; None: not wanted

    @property
    def position(self) -> Position:
        """The position after the last `End`."""
        return Position(self._file, self._offset) if self._gtids is None else Position(gtids=str(self._gtids))

    @property
    def place(self) -> Place:
        """The place after the last `End`."""
        return Place(self._file, self._offset, self._created_s)

    def decode(self, events: Iterable[bytes]) -> Iterator[Event]:
        """Decode raw events. The first event must be the format description.

        Raises:
            pymysql.OperationalError: an event is damaged, or a transaction lacks its start or end.
        """
        offset = self._offset
        for event in events:
            time_s, kind, server_id, _, next_offset, flags = _HEADER.unpack_from(event)
            body = self._body(kind, event)
            if not self._open:
                offset = next_offset or self._offset  # 0 means that the event is not stored at this place in the file
                if kind in _BEGINS:
                    yield self._begin(kind, body, time_s, server_id)
                    if kind == _MARIADB_GTID and body[12] & _PREPARED_XA:
                        yield Control("XA START")
                else:
                    yield from self._between(kind, body, time_s, offset, flags)
                continue
            if kind == _HEARTBEAT:
                continue
            if kind in _BEGINS or kind in (_ROTATE, _FORMAT):
                raise self._error("a transaction has no end, probably because the source crashed")
            offset += (next_offset - offset) % 2**32  # a large transaction can take a file beyond 4 GiB
            try:
                change, last = self._within(kind, body, time_s, flags)
            except (ValueError, LookupError, struct.error, zlib.error) as error:
                change = Unsupported(f"an event of type {kind} cannot be decoded ({error!r}); report this as a bug")
                last = not self._until_commit
            if change is not None:
                yield change
            if last:
                yield self._end(offset)

    def _body(self, kind: int, event: bytes) -> bytes:
        if kind == _FORMAT:
            self._checksums = event[-5] == 1
        elif self._checksums:
            if zlib.crc32(event) != _VALID_CRC:
                raise self._error("an event has the wrong checksum")
            return event[_HEADER.size : -4]
        return event[_HEADER.size :]

    def _between(self, kind: int, body: bytes, time_s: int, offset: int, flags: int) -> Iterator[Event]:
        """Handle an event that belongs to no transaction."""
        if kind == _HEARTBEAT:
            # MySQL also sends heartbeats while it skips the transactions before the start. These advance the
            # position.
            if self._gtids is None or offset == self._offset:
                yield _IDLE
                return
        elif kind == _ROTATE:
            self._file, offset = body[8:].decode(), int.from_bytes(body[:8], "little")
            self._created_s = 0
        elif kind == _FORMAT:
            self._created_s = time_s
        elif kind in _ROWS or kind in (_QUERY, _COMPRESSED_QUERY, _TABLE_MAP, _XID, _XA_PREPARE, _PAYLOAD):
            raise self._error("the position is inside a transaction; start at the beginning of one")
        elif unsupported := _other(kind, flags):
            yield Begin(f"{self._file}:{self._offset}", time_s)
            yield unsupported
        self._offset = offset
        yield _END

    def _begin(self, kind: int, body: bytes, time_s: float, server_id: int) -> Begin:
        self._open, self._until_commit = True, False
        if kind == _MARIADB_GTID:
            number, domain, flags = struct.unpack_from("<QIB", body)
            self._until_commit = not flags & 1  # the GTID event implies BEGIN, unless it is flagged "standalone"
        elif kind != _TAGGED_GTID and len(body) >= 49:
            time_s = int.from_bytes(body[42:49], "little") % 2**55 / 1e6  # the time of the commit
        if self._gtids is None:
            return Begin(f"{self._file}:{self._offset}", time_s)
        if kind == _MARIADB_GTID:
            self._gtid = domain, server_id, number
            return Begin(f"{domain}-{server_id}-{number}", time_s)
        if kind != _GTID:
            raise self._error("a transaction has no GTID or one with a tag; set enable-gtid = false")
        uuid, number = self._gtid = _uuid(body[1:17]), int.from_bytes(body[17:25], "little")
        return Begin(f"{uuid}:{number}", time_s)

    def _end(self, offset: int) -> End:
        if self._gtids is not None:
            match self._gtid:
                case (uuid, number):
                    self._gtids.add(uuid, number, number)
                case (domain, server_id, number):
                    self._gtids.domains[domain] = server_id, number
        self._open, self._offset = False, offset
        self._tables.clear()
        return _END

    def _within(self, kind: int, body: bytes, time_s: int, flags: int) -> tuple[Event | None, bool]:
        """Return what to yield for an event inside a transaction, and whether the event ends the transaction."""
        if kind == _TABLE_MAP:
            name, description = split_table_map(body)
            self._tables[body[:6]] = self._parse_table(name, description) if self._wanted(name) else None
            return None, False
        if kind in _ROWS:
            return self._rows(kind, body), False
        if kind == _XID:
            return None, True
        if kind in (_QUERY, _COMPRESSED_QUERY):
            return self._query(body, query_text(body, compressed=kind == _COMPRESSED_QUERY), time_s, flags)
        if kind == _XA_PREPARE:
            is_one_phase = body[0]
            return Control("XA ONE PHASE" if is_one_phase else "XA PREPARE", self._xid), True
        unsupported = _other(kind, flags)
        return unsupported, unsupported is not None and not self._until_commit

    def _rows(self, kind: int, body: bytes) -> Event | None:
        action, extra_header, compressed = _ROWS[kind]
        rest = body[8 + (body[8] | body[9] << 8) :] if extra_header else body[8:]
        if body[:6] not in self._tables and len(rest) <= 3:
            return None  # it has no rows, and only marks the end of a statement
        if (table := self._tables[body[:6]]) is None:
            return None
        if isinstance(table, Unsupported):
            return table
        if kind == _PARTIAL_UPDATE:
            return Unsupported(_PARTIAL_JSON, table.name)
        rows = table.decode(action, rest, compressed=compressed)
        if body[6] & _NO_FOREIGN_KEY_CHECKS and isinstance(rows, Rows):
            return structs.replace(rows, checks_foreign_keys=False)
        return rows

    def _query(self, body: bytes, text: bytes, time_s: int, flags: int) -> tuple[Event | None, bool]:
        if control := _CONTROL.match(text):
            verb: Any = (control[1] or control[2]).decode()
            name = text[control.end() :].decode(errors="replace").strip('`"').lower()
            self._until_commit |= verb in ("BEGIN", "XA START")
            if verb == "XA END":
                self._xid = name
            if verb in ("BEGIN", "COMMIT", "XA END"):
                return None, verb == "COMMIT"
            return Control(verb, name), verb in ("ROLLBACK", "XA COMMIT", "XA ROLLBACK")
        statement = parse_statement(self._source, body, text, time_s, flags)
        if isinstance(statement, Statement) and self._until_commit and text.startswith(b"CREATE TABLE"):
            statement = structs.replace(statement, sql=statement.sql.removesuffix(" START TRANSACTION"))
        return statement, not self._until_commit

    def _error(self, problem: str) -> pymysql.OperationalError:
        return pymysql.OperationalError(
            CANNOT_READ_LOG, f"cannot read the binary log after {self.position}: {problem}"
        )


def _other(kind: int, flags: int) -> Unsupported | None:
    """Return why an event that we do not decode cannot be replicated, or None if it can be ignored."""
    if kind in _REASONS:
        return Unsupported(_REASONS[kind])
    if kind in _NO_CHANGE or flags & _IGNORABLE_FLAG:
        return None
    return Unsupported(f"the binary log has an event of unknown type {kind}; upgrade tiflow")


@lru_cache(maxsize=256)
def _uuid(data: bytes) -> str:
    return str(UUID(bytes=data))
