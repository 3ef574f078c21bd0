"""Decodes table map events, which describe the columns of a table, and the row events that follow them."""

from collections.abc import Iterator
from enum import IntEnum
from functools import partial
from io import BytesIO

from msgspec import Struct

from tiflow_replicate.binlog import values
from tiflow_replicate.binlog.events import Action, Name, Row, Rows, Unsupported
from tiflow_replicate.binlog.source import Source


class _Type(IntEnum):
    TINY = 1
    SHORT = 2
    LONG = 3
    FLOAT = 4
    DOUBLE = 5
    LONGLONG = 8
    INT24 = 9
    DATE = 10
    YEAR = 13
    VARCHAR = 15
    BIT = 16
    TIMESTAMP = 17
    DATETIME = 18
    TIME = 19
    BLOB_COMPRESSED = 140
    VARCHAR_COMPRESSED = 141
    VECTOR = 242
    JSON = 245
    DECIMAL = 246
    ENUM = 247
    SET = 248
    BLOB = 252
    CHAR = 254
    GEOMETRY = 255


_INTEGER_SIZES = {_Type.TINY: 1, _Type.SHORT: 2, _Type.INT24: 3, _Type.LONG: 4, _Type.LONGLONG: 8}
_NO_PARAMETER = {*_INTEGER_SIZES, _Type.DATE, _Type.YEAR}
_TWO_PARAMETERS = {_Type.VARCHAR, _Type.VARCHAR_COMPRESSED, _Type.BIT, _Type.DECIMAL, _Type.CHAR}
_NUMBERS = {*_INTEGER_SIZES, _Type.FLOAT, _Type.DOUBLE, _Type.DECIMAL, _Type.YEAR}
_STRINGS = {_Type.CHAR, _Type.VARCHAR, _Type.BLOB, _Type.VARCHAR_COMPRESSED, _Type.BLOB_COMPRESSED, _Type.VECTOR}
# the optional fields of a table map; the field after each *_CHARSETS field holds the same data in another format
_SIGNS, _STRING_CHARSETS, _NAMES, _SET_MEMBERS, _ENUM_MEMBERS, _MEMBER_CHARSETS = 1, 2, 4, 5, 6, 10


class _Column(Struct):
    type: _Type
    first: int  #: the first parameter of the type, usually a size
    second: int
    signed: bool = True
    charset: str = "binary"
    members: list[bytes] = []


class Table(Struct, frozen=True):
    """What is needed to decode the rows of a table."""

    name: Name
    columns: tuple[str, ...]
    readers: tuple[values.Reader, ...]

    def decode(self, action: Action, body: bytes, *, compressed: bool) -> Rows | Unsupported:
        """Decode a row event, starting at its column count.

        Raises:
            ValueError, LookupError, struct.error, zlib.error: it is malformed.
        """
        count = len(self.readers)
        size, everything = (count + 7) // 8, (1 << count) - 1
        at = 1 if count < 251 else 3
        for _ in range(2 if action == "update" else 1):
            if int.from_bytes(body[at : at + size], "little") & everything != everything:
                return Unsupported(
                    f"a change of {'.'.join(self.name)} was logged without some of its columns; "
                    "set binlog_row_image = FULL on the source, and in all its sessions",
                    self.name,
                )
            at += size
        if compressed:
            body, at = values.decompress(body[at:]), 0
        rows: list[Row] = []
        readers, end = self.readers, len(body)
        while at < end:
            nulls = int.from_bytes(body[at : at + size], "little")
            at += size
            row = []
            for read in readers:
                if nulls & 1:
                    row.append("NULL")
                else:
                    literal, at = read(body, at)
                    row.append(literal)
                nulls >>= 1
            rows.append(tuple(row))
        if at != end:
            raise ValueError("the last row is incomplete")
        if action == "insert":
            return Rows(self.name, self.columns, action, [(None, row) for row in rows])
        if action == "delete":
            return Rows(self.name, self.columns, action, [(row, None) for row in rows])
        return Rows(self.name, self.columns, action, list(zip(rows[::2], rows[1::2], strict=True)))


def split_table_map(body: bytes) -> tuple[Name, bytes]:
    """Return the name of the table in a table map event, and the description of its columns."""
    table_at = 10 + body[8]
    end = table_at + 1 + body[table_at]
    return (body[9 : table_at - 1].decode(), body[table_at + 1 : end].decode()), body[end + 1 :]


def parse_table(source: Source, name: Name, description: bytes) -> Table | Unsupported:
    """Parse what `split_table_map` returns."""
    data = BytesIO(description)
    types, parameters = _sized(data), BytesIO(_sized(data))
    if unknown := set(types) - set(_Type):
        return Unsupported(
            f"{'.'.join(name)} has a column of the unknown or obsolete type {min(unknown)}; "
            "ALTER TABLE … FORCE on the source converts dates and times from the MySQL 5.5 format",
            name,
        )
    columns = [_column(_Type(code), parameters) for code in types]
    data.read((len(columns) + 7) // 8)  # which columns may be NULL
    fields = {}
    while field := data.read(1):
        fields[field[0]] = _sized(data)
    if _NAMES not in fields:
        return Unsupported(
            f"a change of {'.'.join(name)} was logged without the names of its columns; "
            "set binlog_row_metadata = FULL on the source",
            name,
        )
    _add_details(source, columns, fields)
    data = BytesIO(fields[_NAMES])
    return Table(name, tuple(_sized(data).decode() for _ in columns), tuple(map(_reader, columns)))


def _column(kind: _Type, parameters: BytesIO) -> _Column:
    first = 0 if kind in _NO_PARAMETER else parameters.read(1)[0]
    second = parameters.read(1)[0] if kind in _TWO_PARAMETERS else 0
    if kind == _Type.CHAR:  # this holds the real type, two bits of which are inverted bits of the size
        return _Column(_Type(first | 0x30), second | (~first & 0x30) << 4, 0)
    if kind in (_Type.VARCHAR, _Type.VARCHAR_COMPRESSED):
        return _Column(kind, first | second << 8, 0)
    return _Column(kind, first, second)


def _add_details(source: Source, columns: list[_Column], fields: dict[int, bytes]) -> None:
    """Apply the optional fields. Each field has entries only for columns of certain types."""
    for index, column in enumerate(column for column in columns if column.type in _NUMBERS):
        column.signed = not fields[_SIGNS][index // 8] & 0x80 >> index % 8
    strings = _STRINGS | {_Type.GEOMETRY} if source.mariadb else _STRINGS
    for field, types in (_STRING_CHARSETS, strings), (_MEMBER_CHARSETS, {_Type.ENUM, _Type.SET}):
        chosen = [column for column in columns if column.type in types]
        if field in fields:  # a default, and pairs of index and collation for the exceptions
            default, *pairs = _numbers(fields[field])
            exceptions = dict(zip(pairs[::2], pairs[1::2], strict=True))
            collations = [exceptions.get(index, default) for index in range(len(chosen))]
        else:
            collations = list(_numbers(fields.get(field + 1, b"")))
        for column, collation in zip(chosen, collations, strict=True):
            column.charset = source.charsets[collation]
    for field, kind in (_ENUM_MEMBERS, _Type.ENUM), (_SET_MEMBERS, _Type.SET):
        data = BytesIO(fields.get(field, b""))
        for column in columns:
            if column.type == kind:
                column.members = [_sized(data) for _ in range(_number(data))]


def _reader(column: _Column) -> values.Reader:
    size, quote = column.first, values.quote_in(column.charset)
    match column.type:
        case _Type.FLOAT | _Type.DOUBLE:
            return values.floating(size)
        case _Type.DECIMAL:
            return values.decimal(column.first, column.second)
        case _Type.BIT:
            return values.bit(column.second + (column.first > 0))
        case _Type.YEAR:
            return values.year()
        case _Type.DATE:
            return values.date()
        case _Type.TIME:
            return values.time(size)
        case _Type.DATETIME:
            return values.datetime(size)
        case _Type.TIMESTAMP:
            return values.timestamp(size)
        case _Type.ENUM:
            return values.enum(size, column.members, column.charset)
        case _Type.SET:
            return values.set_of(size, column.members, column.charset)
        case _Type.CHAR if column.charset == "binary":  # also UUID, INET4 and INET6
            return values.string(1, partial(values.quote_padded, size))
        case _Type.CHAR | _Type.VARCHAR:
            return values.string(1 if size < 256 else 2, quote)
        case _Type.VARCHAR_COMPRESSED:
            return values.string(1 if size < 256 else 2, partial(values.quote_compressed, quote))
        case _Type.BLOB | _Type.GEOMETRY | _Type.VECTOR:
            return values.string(size, quote)
        case _Type.BLOB_COMPRESSED:
            return values.string(size, partial(values.quote_compressed, quote))
        case _Type.JSON:
            return values.string(size, values.quote_json)
        case _:
            return values.integer(_INTEGER_SIZES[column.type], signed=column.signed)


def _number(data: BytesIO) -> int:
    first = data.read(1)[0]
    return first if first < 251 else int.from_bytes(data.read({252: 2, 253: 3, 254: 8}[first]), "little")


def _numbers(field: bytes) -> Iterator[int]:
    data = BytesIO(field)
    while data.tell() < len(field):
        yield _number(data)


def _sized(data: BytesIO) -> bytes:
    return data.read(_number(data))
