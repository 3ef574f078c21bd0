"""Parses and formats numbers of bytes. Errors name the key, the value and the remedy."""

import re

from tiflow.base.text import show
from tiflow.errors import InvalidArgument

#: in lower case. A single letter is binary, as in Slurm, Docker and systemd
_UNITS: dict[str, int] = {"": 1, "b": 1} | {
    f"{prefix}{unit}": base ** (power + 1)
    for power, prefix in enumerate("kmgt")
    for unit, base in (("ib", 1_024), ("i", 1_024), ("", 1_024), ("b", 1_000))
}


def parse_bytes(text: str, key: str, minimum: int = 1, maximum: int = 1 << 50) -> int:
    """Parse a size such as `512MiB`, `1.5GB`, `4G` or `4096` into bytes. A part of a byte is dropped."""
    match = re.fullmatch(r"(\d{1,16}(?:\.\d{1,9})?)\s*([A-Za-z]*)", text.strip()) if isinstance(text, str) else None
    if match is None or match[2].lower() not in _UNITS:
        raise InvalidArgument(
            f'{key} = {show(text)}: is not a size; write a number and a unit, for example "512MiB" or "2GiB"'
        )
    whole, _, fraction = match[1].partition(".")
    size: int = int(whole + fraction) * _UNITS[match[2].lower()] // 10 ** len(fraction)
    if not minimum <= size <= maximum:
        raise InvalidArgument(
            f"{key} = {show(text)}: must be between {show_bytes(minimum)} and {show_bytes(maximum)}"
        )
    return size


def show_bytes(size: int) -> str:
    """Format a size exactly, in the largest unit that fits: `1536MiB`, `2GiB`, `1000B`."""
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        if size and size % _UNITS[unit.lower()] == 0:
            return f"{size // _UNITS[unit.lower()]}{unit}"
    return f"{size}B"
