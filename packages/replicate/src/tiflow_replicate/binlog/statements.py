"""Decodes query events: statements that are logged as text, with the variables of their session."""

import codecs
import re
import struct

from tiflow_replicate.binlog.events import Statement, Unsupported
from tiflow_replicate.binlog.source import Source
from tiflow_replicate.binlog.values import decompress
from tiflow_replicate.columns import quote_text

# codes of the status variables
_FLAGS, _SQL_MODE, _CHARSETS, _TIME_ZONE, _CATALOG, _INVOKER, _SCHEMAS, _MICROSECONDS = 0, 1, 4, 5, 6, 11, 12, 13
_EXPLICIT_DEFAULTS, _UTF8MB4_COLLATION, _MARIADB_MICROSECONDS, _ALTER_PHASE = 16, 18, 128, 130
#: Sizes in bytes. Servers write newer variables last, so parsing can stop at the first unknown variable.
_SIZES = {0: 4, 1: 8, 3: 4, 4: 6, 7: 2, 8: 2, 9: 8, 10: 4, 13: 3, 16: 1, 17: 8, 18: 2, 19: 1, 20: 1, 128: 3, 129: 8}
_ANSI_QUOTES, _NO_BACKSLASH_ESCAPES = 1 << 2, 1 << 20
_THREAD_SPECIFIC = 0x04  #: a flag of the event
_START_ALTER, _COMMIT_ALTER, _ROLLBACK_ALTER = 2, 4, 8
#: the character sets that Python knows by another name
_CODECS = {
    **dict.fromkeys(("utf8mb3", "utf8mb4", "binary"), "utf-8"),
    "latin5": "iso8859-9",
    "latin7": "iso8859-13",
    "koi8r": "koi8-r",
    "koi8u": "koi8-u",
    "macce": "mac-latin2",
    "euckr": "cp949",
}
#: MySQL's latin1 is cp1252, plus the five bytes that cp1252 leaves undefined.
_LATIN1 = "".join(bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(256))
#: For CREATE TABLE … SELECT, the server logs text that it generated. The text is UTF-8, but is labeled with the
#: client's character set.
_GENERATED = re.compile(rb"CREATE (OR REPLACE )?TABLE .* \(\n  ")


def query_text(body: bytes, *, compressed: bool) -> bytes:
    """Return the statement of a query event."""
    text = body[14 + body[8] + body[11] + (body[12] << 8) :]
    return decompress(text) if compressed else text


def parse_statement(
    source: Source, body: bytes, text: bytes, time_s: int, flags: int
) -> Statement | Unsupported | None:
    """Decode a query event. Return None for the phases of a MariaDB ALTER TABLE that change nothing."""
    schema_at = 13 + body[11] + (body[12] << 8)
    status = _status(body[13:schema_at])
    if status.get(_ALTER_PHASE, b"\0")[0] & (_START_ALTER | _ROLLBACK_ALTER):
        return None
    numbers = {code: int.from_bytes(value, "little") for code, value in status.items()}
    mode = numbers[_SQL_MODE]
    client, connection, server = struct.unpack("<HHH", status[_CHARSETS])
    microseconds = numbers.get(_MICROSECONDS) or numbers.get(_MARIADB_MICROSECONDS, 0)
    session = {
        "sql_mode": str(mode),
        "timestamp": f"{time_s}.{microseconds:06}",
        "collation_connection": quote_text(source.collations[connection]),
        "collation_server": quote_text(source.collations[server]),
    }
    if _TIME_ZONE in status:
        session["time_zone"] = quote_text(status[_TIME_ZONE][1:].decode())
    if _EXPLICIT_DEFAULTS in status:
        session["explicit_defaults_for_timestamp"] = str(numbers[_EXPLICIT_DEFAULTS])
    elif source.mariadb and source.version >= (10, 6, 9):
        session["explicit_defaults_for_timestamp"] = str(numbers[_FLAGS] >> 24 & 1)
    if _UTF8MB4_COLLATION in status:
        session["default_collation_for_utf8mb4"] = quote_text(source.collations[numbers[_UTF8MB4_COLLATION]])
    charset = source.charsets[client]
    if _GENERATED.match(text) and text.decode(errors="ignore").encode() == text:
        charset = "utf8mb4"
        del session["collation_connection"]
    try:
        sql = _decode(text, charset)
    except (UnicodeDecodeError, LookupError):
        return Unsupported(
            f"the statement {text[:200]!r} cannot be decoded from {charset}; "
            "send statements in utf8mb4, and write binary strings as X'…'"
        )
    schema = body[schema_at : schema_at + body[8]].decode()
    ansi_quotes, backslash_escapes = bool(mode & _ANSI_QUOTES), not mode & _NO_BACKSLASH_ESCAPES
    return Statement(schema, sql, session, ansi_quotes, backslash_escapes, charset, bool(flags & _THREAD_SPECIFIC))


def encode(sql: str, charset: str) -> bytes:
    """Return a statement as a client with this character set sends it. Raises UnicodeEncodeError."""
    if charset == "latin1":
        return codecs.charmap_encode(sql, "strict", codecs.charmap_build(_LATIN1))[0]
    return sql.encode("ascii" if sql.isascii() else _CODECS.get(charset, charset))


def _decode(text: bytes, charset: str) -> str:
    if charset == "latin1":
        return codecs.charmap_decode(text, "strict", _LATIN1)[0]
    return text.decode("ascii" if text.isascii() and charset != "swe7" else _CODECS.get(charset, charset))


def _status(data: bytes) -> dict[int, bytes]:
    """Return the status variables by their codes."""
    status = {}
    while data:
        code, data = data[0], data[1:]
        if code in _SIZES:
            size = _SIZES[code]
        elif code in (_TIME_ZONE, _CATALOG):
            size = 1 + data[0]
        elif code == _INVOKER:
            size = 2 + data[0] + data[1 + data[0]]
        elif code == _SCHEMAS:
            size = 1
            for _ in range(0 if data[0] == 254 else data[0]):  # 254: too many to list
                size = data.index(0, size) + 1
        elif code == _ALTER_PHASE:
            size = 9 if data[0] & (_COMMIT_ALTER | _ROLLBACK_ALTER) else 1
        else:
            break
        status[code], data = data[:size], data[size:]
    return status
