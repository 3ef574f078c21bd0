"""Packed formats that occur both in rows and in JSON values, as text."""

from collections.abc import Callable
from datetime import date
from functools import lru_cache

#: bytes for 0 to 9 decimal digits
_DIGIT_BYTES = (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)
_TWO_DIGITS = [f"{number:02}" for number in range(64)]
_EPOCH = date(1970, 1, 1).toordinal()


@lru_cache(maxsize=256)
def decimal_format(precision: int, scale: int) -> tuple[int, Callable[[bytes], str]]:
    """Return the size of a DECIMAL in bytes, and a function that turns them into text."""
    whole = precision - scale
    groups = [digits for digits in (whole % 9, *[9] * (whole // 9 + scale // 9), scale % 9) if digits]
    size = shift = sum(_DIGIT_BYTES[digits] for digits in groups)
    steps = []
    for digits in groups:
        shift -= _DIGIT_BYTES[digits]
        steps.append((10**digits, 8 * shift, 256 ** _DIGIT_BYTES[digits] - 1))
    positive = 1 << (8 * size - 1)

    def text(data: bytes) -> str:
        bits = int.from_bytes(data)
        sign, bits = ("", bits ^ positive) if bits & positive else ("-", bits ^ (positive - 1))
        number = 0
        for factor, shift, mask in steps:
            number = number * factor + (bits >> shift & mask)
        digits = str(number).zfill(scale + 1)
        return f"{sign}{digits[:-scale]}.{digits[-scale:]}" if scale else sign + digits

    return size, text


@lru_cache(maxsize=4096)
def date_text(packed: int) -> str:
    """Return the date of a DATETIME, from the bits above its time."""
    year, month = divmod(packed >> 5, 13)
    return f"{year:04}-{month:02}-{packed & 31:02}"


def datetime_text(packed: int) -> str:
    """Return a DATETIME without its fraction."""
    two = _TWO_DIGITS
    return f"{date_text(packed >> 17)} {two[packed >> 12 & 31]}:{two[packed >> 6 & 63]}:{two[packed & 63]}"


def time_text(packed: int) -> str:
    """Return a TIME without its sign and fraction."""
    return f"{packed >> 12:02}:{_TWO_DIGITS[packed >> 6 & 63]}:{_TWO_DIGITS[packed & 63]}"


@lru_cache(maxsize=4096)
def timestamp_text(seconds: int) -> str:
    """Return a TIMESTAMP in UTC, without its fraction."""
    days, rest = divmod(seconds, 86400)
    two = _TWO_DIGITS
    return f"{date.fromordinal(_EPOCH + days)} {two[rest // 3600]}:{two[rest // 60 % 60]}:{two[rest % 60]}"
