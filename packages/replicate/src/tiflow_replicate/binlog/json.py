"""Turns the binary JSON of MySQL into the text that MySQL prints, and that text into a literal."""

import base64
import json
import re
import struct
from collections.abc import Iterator
from decimal import Decimal

from tiflow_replicate.binlog import packed
from tiflow_replicate.columns import quote_text

_LARGE_ARRAY, _CONSTANT, _INT32, _UINT32, _DOUBLE, _STRING, _OPAQUE = 3, 4, 7, 8, 11, 12, 15
_INTEGERS = {5: "<h", 6: "<H", _INT32: "<i", _UINT32: "<I", 9: "<q", 10: "<Q"}
# types of columns, in opaque values
_TIMESTAMP, _DATE, _TIME, _DATETIME, _DECIMAL, _VAR_STRING = 7, 10, 11, 12, 246, 253
_quote = json.JSONEncoder(ensure_ascii=False).encode
#: A number that MySQL may change when it parses a text. The parser reads integers of 64 bits exactly, and makes all
#: other numbers a DOUBLE, which is certain to be the nearest one only for up to 15 digits and a small exponent.
_FRAGILE = re.compile(
    r"""[ \[] (?=[-\d]) (?:
        -9\d{18}                        # perhaps below the smallest integer
        | -?\d (?:
            \d{19,}+                    # perhaps above the largest integer
            | (?=[\d.]{16}) \d*+\.\d++  # more than 15 digits
            | \d*+\.\d+0                # a DECIMAL with a trailing zero
            | [\d.]*+e-?\d++
        )
    ) [,\]}]""",
    re.VERBOSE | re.ASCII,
)


class _Number(str):
    """The text of a number in a document."""


def json_literal(text: str) -> str:
    """Return a constant SQL expression that stores a document so that the target prints the same text.

    `text` must be formatted as MySQL prints it. Numbers that the parser of MySQL would change are set again from SQL
    literals. That part is in comments which only MySQL executes, because MariaDB stores the text as it is.
    """
    literal = quote_text(text)
    if not _is_fragile(text):
        return literal
    document = json.loads(text, parse_int=_Number, parse_float=_Number)
    arguments = "".join(f", {quote_text(path)}, {number}" for path, number in _fragile_numbers(document, "$"))
    if not arguments:  # the match was inside a string
        return literal
    arguments = arguments.replace("/", r"\\u002f")  # a key must not open or close a comment
    return f"/*!50708 JSON_REPLACE(*/{literal}/*!50708 {arguments})*/"


def finish_literals(text: str) -> str:
    """Replace the documents that `columns.marked_literal_sql` has marked in a text by their literals."""
    parts = text.split("\0")
    parts[1::2] = map(json_literal, parts[1::2])
    return "".join(parts)


def _is_fragile(text: str) -> bool:
    return _FRAGILE.search(f"[{text}]") is not None


def _fragile_numbers(value: object, path: str) -> Iterator[tuple[str, str]]:
    """Yield the JSON path and the SQL literal of each fragile number."""
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _fragile_numbers(member, f"{path}.{_quote(key)}")
    elif isinstance(value, list):
        for index, element in enumerate(value):
            yield from _fragile_numbers(element, f"{path}[{index}]")
    elif isinstance(value, _Number) and _is_fragile(value):
        # In SQL, only a number with an exponent is a DOUBLE.
        needs_exponent = "e" not in value and _double(float(value)) == value
        yield path, f"{value}e0" if needs_exponent else value


def json_text(data: bytes) -> str:
    """Return the text of a value. Empty data means null, which is a column's implicit default."""
    return _value(data[0], data, 1) if data else "null"


def _value(kind: int, data: bytes, at: int) -> str:
    if kind <= _LARGE_ARRAY:
        return _container(data, at, is_array=bool(kind & 2), large=bool(kind & 1))
    if kind == _STRING:
        return _quote(_sized(data, at).decode())
    if kind in _INTEGERS:
        return str(struct.unpack_from(_INTEGERS[kind], data, at)[0])
    if kind == _CONSTANT:
        return ("null", "true", "false")[data[at]]
    if kind == _DOUBLE:
        return _double(struct.unpack_from("<d", data, at)[0])
    if kind == _OPAQUE:
        return _opaque(data[at], _sized(data, at + 1))
    raise ValueError(f"unknown type {kind} in a JSON value")


def _container(data: bytes, start: int, *, is_array: bool, large: bool) -> str:
    word, size = ("I", 4) if large else ("H", 2)
    (count,) = struct.unpack_from("<" + word, data, start)
    keys_at = start + 2 * size
    values_at = keys_at if is_array else keys_at + count * (size + 2)
    values = []
    for entry in range(values_at, values_at + count * (size + 1), size + 1):
        kind = data[entry]
        inline = _CONSTANT <= kind < _INT32 or (large and kind in (_INT32, _UINT32))
        at = entry + 1 if inline else start + struct.unpack_from("<" + word, data, entry + 1)[0]
        values.append(_value(kind, data, at))
    if is_array:
        return "[" + ", ".join(values) + "]"
    places = struct.iter_unpack(f"<{word}H", data[keys_at:values_at])
    keys = (_quote(data[start + at : start + at + length].decode()) for at, length in places)
    return "{" + ", ".join(f"{key}: {value}" for key, value in zip(keys, values, strict=True)) + "}"


def _sized(data: bytes, at: int) -> bytes:
    """Return the bytes that follow a variable-length size prefix (7 bits per byte)."""
    length = shift = 0
    while True:
        length |= (data[at] & 127) << shift
        at, shift = at + 1, shift + 7
        if data[at - 1] < 128:
            return data[at : at + length]


def _double(number: float) -> str:
    exact = Decimal(repr(number)).normalize()
    if exact.adjusted() < -15 or (exact.adjusted() >= 15 and number.is_integer()):
        return f"{exact:e}".replace("+", "")
    return f"{exact:f}.0" if number.is_integer() else f"{exact:f}"


def _opaque(kind: int, data: bytes) -> str:
    if kind == _DECIMAL:
        size, text = packed.decimal_format(data[0], data[1])
        return text(data[2 : 2 + size])
    if kind in (_DATE, _TIME, _DATETIME, _TIMESTAMP):
        number = int.from_bytes(data, "little", signed=True)
        whole, microseconds = divmod(abs(number), 1 << 24)
        if kind == _DATE:
            return f'"{packed.date_text(whole >> 17)}"'
        sign = "-" if number < 0 else ""
        clock = sign + packed.time_text(whole) if kind == _TIME else packed.datetime_text(whole)
        return f'"{clock}.{microseconds:06}"'
    if kind == _VAR_STRING:
        return _quote(data.decode())
    return _quote(f"base64:type{kind}:" + base64.encodebytes(data).decode().rstrip("\n"))
