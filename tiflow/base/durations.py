"""Parses and formats durations. Errors name the key, the value and the remedy."""

import re
from datetime import timedelta
from typing import Any

from tiflow.base.text import show
from tiflow.errors import InvalidArgument

OFFSET_MS_MAX = 500  #: a larger difference between two clocks is reported
_UNITS_MS = {"ms": 1, "s": 1_000, "sec": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
#: a number and its unit. A capital M is refused, because other tools read it as months
_PART = r"(\d{1,12}(?:\.\d{1,6})?)\s*((?ai:ms|sec|s|min|h|d)|m)\s*"
DURATION = f"(?:{_PART}){{1,5}}"


def parse_duration_ms(text: object, key: str, minimum_ms: int = 1, maximum_ms: int = 86_400_000) -> int:
    """Parse a duration such as `500ms`, `5s`, `1.5m`, `5min`, `1h30m` or `7d` into milliseconds."""
    if not isinstance(text, str) or not re.fullmatch(DURATION, text.strip()):
        raise InvalidArgument(
            f'{key} = {show(text)}: is not a duration; write a number and a unit, for example "500ms" or "1h30m"'
        )
    duration_ms = round(sum(float(number) * _UNITS_MS[unit.lower()] for number, unit in re.findall(_PART, text)))
    if not minimum_ms <= duration_ms <= maximum_ms:
        raise InvalidArgument(
            f"{key} = {show(text)}: must be between {show_duration(minimum_ms)} and {show_duration(maximum_ms)}"
        )
    return duration_ms


def duration_ms(value: Any, key: str, minimum_ms: int = 0, maximum_ms: int = 86_400_000) -> int:
    """Convert seconds, a string such as `30s`, or a timedelta to milliseconds. Only a duration of 0 becomes 0."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, str) and re.fullmatch(r"\d{1,12}(\.\d{1,6})?", value):
        value = float(value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return parse_duration_ms(value, key, minimum_ms, maximum_ms)
    if 0 < value < 0.001:
        value = 0.001
    if not minimum_ms <= value * 1_000 <= maximum_ms:
        raise InvalidArgument(
            f"{key} = {show(value)}: must be between {show_duration(minimum_ms)} and {show_duration(maximum_ms)}"
        )
    return round(float(value) * 1_000)


def show_duration(duration_ms: int) -> str:
    """Format a duration exactly, in the largest unit that fits: `1500ms`, `5s`, `24h`, `30d`."""
    days, rest_ms = divmod(duration_ms, _UNITS_MS["d"])
    if days > 1 and not rest_ms:
        return f"{days}d"
    for unit in ("h", "m", "s"):
        if duration_ms and duration_ms % _UNITS_MS[unit] == 0:
            return f"{duration_ms // _UNITS_MS[unit]}{unit}"
    return f"{duration_ms}ms"


def show_offset(offset_ms: int) -> str:
    """Return, for example, "3.2 s ahead of"."""
    direction = "ahead of" if offset_ms > 0 else "behind"
    return f"{abs(offset_ms) / 1_000:.1f} s {direction}"
