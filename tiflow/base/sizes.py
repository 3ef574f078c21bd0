"""Parses and formats numbers of bytes. Errors name the key, the value and the remedy."""

import re

from tiflow.base.text import show
from tiflow.errors import InvalidArgument

SIZE_UNITS: dict[str, int] = {"": 1, "B": 1} | {
    f"{prefix}{unit}": base ** (power + 1)
    for power, prefix in enumerate("KMGT")
    for unit, base in (("iB", 1_024), ("i", 1_024), ("B", 1_000))
}


def parse_bytes(text: str, key: str, minimum: int = 1, maximum: int = 1 << 50) -> int:
    """Parse a size such as `512MiB`, `1.5GiB` or `4096` into bytes."""
    match = (
        re.fullmatch(r"(\d{1,16}(?:\.\d{1,6})?)\s*([KMGT](?:iB|i|B)|B|)", text.strip())
        if isinstance(text, str)
        else None
    )
    if match is None:
        raise InvalidArgument(
            f'{key} = {show(text)}: is not a size; write a number and a unit, for example "512MiB" or "2GiB"'
        )
    size = round(float(match[1]) * SIZE_UNITS[match[2]])
    if not minimum <= size <= maximum:
        raise InvalidArgument(
            f"{key} = {show(text)}: must be between {show_bytes(minimum)} and {show_bytes(maximum)}"
        )
    return size


def show_bytes(size: int) -> str:
    """Format a size exactly, in the largest unit that fits: `1536MiB`, `2GiB`, `1000B`."""
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        if size and size % SIZE_UNITS[unit] == 0:
            return f"{size // SIZE_UNITS[unit]}{unit}"
    return f"{size}B"
