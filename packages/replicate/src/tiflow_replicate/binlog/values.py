"""Turns the values in row events into SQL literals. Each function here builds the reader for one column."""

import struct
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

from tiflow_replicate.binlog import packed
from tiflow_replicate.binlog.json import json_literal, json_text
from tiflow_replicate.columns import UTF8, quote_text

#: Takes an event and the offset of a value. Returns its literal and the offset after it.
Reader: TypeAlias = Callable[[bytes, int], tuple[str, int]]
#: Turns the bytes of a string into its literal.
Quote: TypeAlias = Callable[[bytes], str]

#: character sets in which a comma has more than one byte
_COMMAS = {"ucs2": b"\0,", "utf16": b"\0,", "utf16le": b",\0", "utf32": b"\0\0\0,"}


def integer(size: int, *, signed: bool) -> Reader:
    """Read an integer of `size` bytes."""
    if size == 3:
        return lambda data, at: (str(int.from_bytes(data[at : at + 3], "little", signed=signed)), at + 3)
    code = {1: "b", 2: "h", 4: "i", 8: "q"}[size]
    unpack = struct.Struct("<" + (code if signed else code.upper())).unpack_from
    return lambda data, at: (str(unpack(data, at)[0]), at + size)


def floating(size: int) -> Reader:
    """Read a FLOAT or DOUBLE. Servers compare a FLOAT as a DOUBLE, so it is printed with all the DOUBLE's digits."""
    unpack = struct.Struct("<f" if size == 4 else "<d").unpack_from

    def read(data: bytes, at: int) -> tuple[str, int]:
        text = repr(unpack(data, at)[0])
        return text if "e" in text else text + "e0", at + size

    return read


def decimal(precision: int, scale: int) -> Reader:
    """Read a DECIMAL."""
    size, text = packed.decimal_format(precision, scale)
    return lambda data, at: (text(data[at : at + size]), at + size)


def bit(size: int) -> Reader:
    """Read a BIT of `size` bytes."""
    return lambda data, at: (str(int.from_bytes(data[at : at + size])), at + size)


def year() -> Reader:
    """Read a YEAR."""
    return lambda data, at: (str(data[at] and 1900 + data[at]), at + 1)


def date() -> Reader:
    """Read a DATE."""

    def read(data: bytes, at: int) -> tuple[str, int]:
        bits = int.from_bytes(data[at : at + 3], "little")
        return f"'{bits >> 9:04}-{bits >> 5 & 15:02}-{bits & 31:02}'", at + 3

    return read


def time(digits: int) -> Reader:
    """Read a TIME with `digits` digits after the point."""
    return _temporal(3, digits, 1 << 23, lambda whole, _: packed.time_text(whole))


def datetime(digits: int) -> Reader:
    """Read a DATETIME with `digits` digits after the point."""
    return _temporal(5, digits, 1 << 39, lambda whole, _: packed.datetime_text(whole))


def timestamp(digits: int) -> Reader:
    """Read a TIMESTAMP with `digits` digits after the point."""
    zero = "0000-00-00 00:00:00"
    return _temporal(4, digits, 0, lambda whole, bits: packed.timestamp_text(whole) if bits else zero)


def _temporal(whole_size: int, digits: int, zero: int, text: Callable[[int, int], str]) -> Reader:
    """Read a number with a bias. Its last bytes are the fraction: one for every two digits."""
    fraction_size = (digits + 1) // 2
    size, shift = whole_size + fraction_size, 8 * fraction_size
    bias, mask = zero << shift, (1 << shift) - 1

    def read(data: bytes, at: int) -> tuple[str, int]:
        bits = int.from_bytes(data[at : at + size]) - bias
        sign, bits = ("-", -bits) if bits < 0 else ("", bits)
        fraction = "." + str(bits & mask).zfill(2 * fraction_size)[:digits] if digits else ""
        return f"'{sign}{text(bits >> shift, bits)}{fraction}'", at + size

    return read


def string(length_size: int, quote: Quote) -> Reader:
    """Read bytes that follow their length, which has `length_size` bytes."""

    def read(data: bytes, at: int) -> tuple[str, int]:
        start = at + length_size
        end = start + (data[at] if length_size == 1 else int.from_bytes(data[at:start], "little"))
        return quote(data[start:end]), end

    return read


def enum(size: int, members: Sequence[bytes], charset: str) -> Reader:
    """Read an ENUM of `size` bytes."""
    invalid = "0" if b"" in members else "''"  # only a session without strict mode can store it
    literals = [invalid, *map(quote_in(charset), members)]
    return lambda data, at: (literals[int.from_bytes(data[at : at + size], "little")], at + size)


def set_of(size: int, members: Sequence[bytes], charset: str) -> Reader:
    """Read a SET of `size` bytes."""
    if b"" in members:  # a list of names cannot show whether a value includes the empty member
        return integer(size, signed=False)
    quote, comma = quote_in(charset), _COMMAS.get(charset, b",")

    def read(data: bytes, at: int) -> tuple[str, int]:
        bits = int.from_bytes(data[at : at + size], "little")
        return quote(comma.join(name for index, name in enumerate(members) if bits >> index & 1)), at + size

    return read


def quote_in(charset: str) -> Quote:
    """Return the function that quotes strings of a character set."""
    if charset == "binary":
        return lambda value: f"X'{value.hex()}'"
    if charset in UTF8:
        return partial(_quote, charset, "utf-8")
    return partial(_quote, charset, "ascii" if charset in ("ascii", "latin1") else "")


def _quote(charset: str, codec: str, value: bytes) -> str:
    try:
        if codec:
            return quote_text(value.decode(codec))
    except UnicodeDecodeError:
        pass
    return f"_{charset} X'{value.hex()}'"


def quote_json(value: bytes) -> str:
    """Quote the binary JSON of MySQL."""
    return json_literal(json_text(value))


def quote_padded(size: int, value: bytes) -> str:
    """Quote a BINARY of `size` bytes. The log omits its trailing zeros."""
    return f"X'{value.hex().ljust(2 * size, '0')}'"


def quote_compressed(quote: Quote, value: bytes) -> str:
    """Quote the value of a COMPRESSED column of MariaDB."""
    return quote(decompress(value) if value and value[0] else value[1:])


def decompress(data: bytes) -> bytes:
    """Decompress a value or a part of an event of MariaDB."""
    length_size, without_header = data[0] & 7, data[0] & 8
    return zlib.decompress(data[1 + length_size :], -zlib.MAX_WBITS if without_header else zlib.MAX_WBITS)
