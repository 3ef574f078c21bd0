"""Decides whether a column of the target can hold every value of a column of the source.

Strict mode is not enough: servers round numbers and times, pad binary strings and drop trailing spaces silently.
"""

from fractions import Fraction
from typing import NamedTuple

from tiflow_replicate.columns import EXACT_NUMBERS, FLOATS, UTF8, Column, is_numbered, members, sizes

_INTEGER_BITS = {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32, "bigint": 64}
#: for each temporal type, the types that can hold its values if they have enough fractional digits
_TEMPORAL = {
    "time": ("time",),
    "date": ("date", "datetime"),
    "datetime": ("datetime",),
    "timestamp": ("timestamp", "datetime"),
}
_TEXT_BYTES = {"tinytext": 2**8 - 1, "text": 2**16 - 1, "mediumtext": 2**24 - 1, "longtext": 2**32 - 1}
_BLOB_BYTES = {name.replace("text", "blob"): size for name, size in _TEXT_BYTES.items()}
#: the maximum text length of the MariaDB types that are printed in ASCII
_ASCII_CHARS = {"uuid": 36, "inet4": 15, "inet6": 39}
#: the minimum and maximum bytes per character; in all other character sets, both are 1
_CHARACTER_BYTES = {
    **dict.fromkeys(("big5", "cp932", "euckr", "gb2312", "gbk", "sjis"), (1, 2)),
    **dict.fromkeys(("eucjpms", "ujis", "utf8mb3"), (1, 3)),
    **dict.fromkeys(("gb18030", "utf8mb4"), (1, 4)),
    **dict.fromkeys(("utf16", "utf16le"), (2, 4)),
    "ucs2": (2, 2),
    "utf32": (4, 4),
}
_COLLECTIONS = {"geomcollection", "geometrycollection"}  # the names of one type in MySQL and in MariaDB
_SHAPES = {"point", "linestring", "polygon", "multipoint", "multilinestring", "multipolygon", *_COLLECTIONS}


class _Range(NamedTuple):
    """The values of an exact numeric type."""

    low: Fraction | int
    high: Fraction | int
    scale: int = 0  #: the number of digits after the point


class _Text(NamedTuple):
    """The longest text of a column."""

    charset: str
    chars: int
    bytes: int


def is_narrower(source: Column, target: Column) -> bool:
    """Return False only if the target stores every value of the source unchanged, and with the same digest.

    The columns may be from different kinds of servers. A pair of different types that has no rule here is narrower.
    """
    if source.nullable and not target.nullable:
        return True
    return not _holds(source, target)


def _holds(source: Column, target: Column) -> bool:
    if target.type == "year":
        return source.type == "year" and _has_short_years(source) == _has_short_years(target)
    if target.type in EXACT_NUMBERS or target.type == "bit":
        return _holds_numbers(source, target)
    if target.type in FLOATS:
        return _holds_floats(source, target)
    if target.type in _TEMPORAL:
        return target.type in _TEMPORAL.get(source.type, ()) and sizes(source)[0] <= sizes(target)[0]
    if target.type in ("enum", "set"):
        return _holds_members(source, target)
    if target.type in ("char", "varchar", *_TEXT_BYTES):
        return _holds_text(source, target)
    if target.type in ("varbinary", *_BLOB_BYTES):
        return source.type in ("binary", "varbinary", *_BLOB_BYTES) and _binary_bytes(source) <= _binary_bytes(target)
    if target.type == "vector":
        return source.type == "vector" and sizes(source) <= sizes(target)
    if source.type in _SHAPES:
        return target.type in (source.type, "geometry") or {source.type, target.type} == _COLLECTIONS
    # This includes BINARY, which pads shorter values with zeros.
    return source.type == target.type and sizes(source) == sizes(target)


def _has_short_years(column: Column) -> bool:
    """Return whether this is the YEAR(2) of MariaDB, which prints 1970 as 70."""
    return column.type == "year" and sizes(column)[0] == 2


def _is_unsigned(column: Column) -> bool:
    return "unsigned" in column.full_type


def _holds_numbers(source: Column, target: Column) -> bool:
    if source.type not in EXACT_NUMBERS | {"bit"} or _has_short_years(source):
        return False
    needed, offered = _range(source), _range(target)
    return offered.low <= needed.low and needed.high <= offered.high and needed.scale <= offered.scale


def _range(column: Column) -> _Range:
    size, scale = sizes(column)
    if column.type == "year":
        return _Range(0, 2155)
    if column.type == "bit":
        return _Range(0, 2**size - 1)
    if column.type == "decimal":
        high = Fraction(10**size - 1, 10**scale)
        return _Range(0 if _is_unsigned(column) else -high, high, scale)
    count = 1 << _INTEGER_BITS[column.type]
    if _is_unsigned(column):
        return _Range(0, count - 1)
    return _Range(-count // 2, count // 2 - 1)


def _holds_floats(source: Column, target: Column) -> bool:
    if source.type not in ("float", target.type) or (_is_unsigned(target) and not _is_unsigned(source)):
        return False
    (source_digits, source_scale), (digits, scale) = sizes(source), sizes(target)
    if not digits:
        return True
    # (M,D) rounds in binary arithmetic, so even a larger D can change the last bit of a value.
    return source.type == target.type and 0 < source_digits <= digits and source_scale == scale


def _holds_members(source: Column, target: Column) -> bool:
    if source.type != target.type or not _converts(source.charset, target.charset):
        return False
    needed, offered = members(source), members(target)
    if ("''" in needed) != ("''" in offered):
        return False  # an empty member changes what the empty string means
    if is_numbered(source):
        return offered[: len(needed)] == needed
    if source.type == "set":  # its text lists the members in the order of the definition
        return [member for member in offered if member in needed] == needed
    return set(needed) <= set(offered)


def _converts(source_charset: str, target_charset: str) -> bool:
    """Return whether the second character set has all characters of the first. "" means binary strings."""
    if source_charset == target_charset:
        return True
    if not source_charset or target_charset in ("", "swe7"):  # swe7 replaces some characters of ASCII
        return False
    return source_charset == "ascii" or target_charset == "utf8mb4"


def _holds_text(source: Column, target: Column) -> bool:
    text = _longest_text(source)
    if text is None or not _converts(text.charset, target.charset):
        return False
    if target.type == "char" and source.type in ("varchar", *_TEXT_BYTES):
        return False  # CHAR drops trailing spaces
    if target.type in ("char", "varchar"):
        return text.chars <= sizes(target)[0]
    # No value is larger than max_allowed_packet, which is at most a quarter of a LONGTEXT.
    return target.type == "longtext" or _converted_bytes(text, target.charset) <= _TEXT_BYTES[target.type]


def _longest_text(column: Column) -> _Text | None:
    """Return None if the values of the column are not written as text."""
    least, most = _CHARACTER_BYTES.get(column.charset, (1, 1))
    if column.type == "json":
        return _Text("utf8mb4", _TEXT_BYTES["longtext"], _TEXT_BYTES["longtext"])
    if column.type in _ASCII_CHARS:
        return _Text("ascii", _ASCII_CHARS[column.type], _ASCII_CHARS[column.type])
    if column.type in _TEXT_BYTES:
        return _Text(column.charset, _TEXT_BYTES[column.type] // least, _TEXT_BYTES[column.type])
    if column.type in ("char", "varchar"):
        return _Text(column.charset, sizes(column)[0], sizes(column)[0] * most)
    if column.type not in ("enum", "set") or "''" in members(column):  # with an empty member, literals are numbers
        return None
    names = [member[1:-1].replace("''", "'").replace("\\\\", "\\") for member in members(column)]
    chars = len(",".join(names)) if column.type == "set" else max(map(len, names))
    return _Text(column.charset, chars, chars * most)


def _converted_bytes(text: _Text, charset: str) -> int:
    """Return the most bytes that a text needs in a character set for which `_converts` holds."""
    if text.charset == charset or {text.charset, charset} <= UTF8:
        return text.bytes
    if text.charset == "ascii":
        return text.chars * _CHARACTER_BYTES.get(charset, (1, 1))[0]
    # Only the character sets with characters of four bytes have characters that need four bytes in UTF-8.
    return text.chars * max(3, _CHARACTER_BYTES.get(text.charset, (1, 1))[1])


def _binary_bytes(column: Column) -> int:
    return _BLOB_BYTES.get(column.type, sizes(column)[0])
