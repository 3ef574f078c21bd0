"""Parses and formats durations, sizes and addresses. Errors name the key, the value and the remedy."""

import ipaddress
import json
import re
from collections.abc import Collection, Iterable
from datetime import timedelta
from functools import lru_cache
from itertools import islice
from typing import Any
from zlib import crc32

from tiflow.errors import InvalidArgument, redact

DEFAULT_ADDRESS = "127.0.0.1:10240"  #: default address of a master
OFFSET_MS_MAX = 500  #: a larger difference between two clocks is reported
_SIMILAR_CHARS_MAX = 64  #: longer names are not compared
_SEARCHED_MAX, _COMPARED_MAX, _LISTED_MAX = 1_000, 10, 60  #: numbers of known names; see `suggest`
_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def parse_duration_ms(text: object, key: str, minimum_ms: int = 1, maximum_ms: int = 86_400_000) -> int:
    """Parse a duration such as `500ms`, `5s`, `1.5m`, `2h` or `7d` into milliseconds."""
    match = re.fullmatch(r"(\d{1,12}(?:\.\d{1,6})?)\s*(ms|s|m|h|d)", text.strip()) if isinstance(text, str) else None
    if match is None:
        raise InvalidArgument(
            f'{key} = {show(text)}: is not a duration; write a number and a unit, for example "500ms" or "5s"'
        )
    duration_ms = round(float(match[1]) * _UNITS_MS[match[2]])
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


def show_offset(offset_ms: int) -> str:
    """Return, for example, "3.2 s ahead of"."""
    direction = "ahead of" if offset_ms > 0 else "behind"
    return f"{abs(offset_ms) / 1_000:.1f} s {direction}"


def show_duration(duration_ms: int) -> str:
    """Format a duration exactly, in the largest unit that fits: `1500ms`, `5s`, `24h`, `30d`."""
    days, rest_ms = divmod(duration_ms, _UNITS_MS["d"])
    if days > 1 and not rest_ms:
        return f"{days}d"
    for unit in ("h", "m", "s"):
        if duration_ms and duration_ms % _UNITS_MS[unit] == 0:
            return f"{duration_ms // _UNITS_MS[unit]}{unit}"
    return f"{duration_ms}ms"


def parse_address(text: str, key: str) -> tuple[str, int]:
    """Parse `host:port`, with an optional `http://` or `https://` prefix. IPv6 addresses need brackets."""
    bare = re.sub(r"^https?://", "", text.strip(), flags=re.IGNORECASE).removesuffix("/")

    def refuse(why: str) -> InvalidArgument:
        return InvalidArgument(
            f"{key} = {show(text)}: {why}; write HOST:PORT, for example 127.0.0.1:10240 or [::1]:10240"
        )

    if not bare:
        raise refuse("is empty")
    if bare.startswith("["):
        host, bracket, rest = bare[1:].partition("]")
        if not bracket or not rest.startswith(":"):
            raise refuse("has no port after the bracket")
        port_text = rest[1:]
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            raise refuse(f"{show(host)} is not an IPv6 address") from None
    else:
        host, colon, port_text = bare.rpartition(":")
        if not colon:
            raise refuse("has no port")
        if ":" in host:
            raise refuse("has several colons; put an IPv6 address in brackets")
        if not re.fullmatch(r"[A-Za-z0-9_]([A-Za-z0-9._-]{0,252}[A-Za-z0-9_])?\.?", host):
            raise refuse(f"{show(host)} is not a host name" if host else "has no host")
        if re.fullmatch(r"[0-9.]+", host):
            try:
                ipaddress.IPv4Address(host)
            except ValueError:
                raise refuse(f"{show(host)} is not an IPv4 address") from None
    if not re.fullmatch(r"[0-9]{1,5}", port_text) or not 1 <= int(port_text) <= 65535:
        raise refuse(f"the port {show(port_text)} is not a number between 1 and 65535")
    return host, int(port_text)


def address_host(address: str) -> str:
    """Return the host of an address, without brackets. Unlike `parse_address`, this function checks nothing."""
    return address.rpartition(":")[0].strip("[]")


def address_port(address: str) -> int:
    """Return the port of an address that has been checked before. Raises ValueError if there is no port."""
    return int(address.rpartition(":")[2])


@lru_cache  # clients call this for every request
def is_local_address(address: str) -> bool:
    """Whether an address can be reached only from this machine."""
    return is_loopback(address_host(address))


def format_address(host: str, port: int) -> str:
    """Format an address so that `parse_address` can read it."""
    if ":" in host:
        return f"[{host}]:{port}"
    return f"{host}:{port}"


def parse_addresses(value: str | Iterable[str], key: str) -> tuple[str, ...]:
    """Parse one or several comma-separated strings into normalized, distinct addresses."""
    return tuple(dict.fromkeys(normal_address(text, key) for text in split_commas(value)))


def parse_pairs(pairs: Iterable[str], key: str, example: str) -> dict[str, str]:
    """Parse strings such as `["zone=eu", "disk=ssd"]` into a dict. Names and values are not checked."""
    parsed = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals:
            raise InvalidArgument(f"{key} = {show(pair)}: has no value; write NAME=VALUE, for example {example}")
        parsed[name] = value
    return parsed


def is_loopback(host: str) -> bool:
    """Whether the host can be reached only from this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def is_wildcard(host: str) -> bool:
    """Whether the host means "all interfaces", so clients cannot connect to it."""
    return host in ("0.0.0.0", "::")


def normal_address(text: str, key: str) -> str:
    return format_address(*parse_address(text, key))


def split_commas(value: str | Iterable[str]) -> list[str]:
    texts = [value] if isinstance(value, str) else list(value)
    return [part.strip() for text in texts for part in text.split(",") if part.strip()]


def check_character(digits: str) -> str:
    """Return the last letter of a generated id. It is never a hex digit, so no number or hash looks like an id."""
    return "ghjkmnpqrstvwxyz"[crc32(digits.encode()) % 16]


def elided(text: str, chars_max: int) -> str:
    """Shorten a text to `chars_max` characters. The middle is left out, because errors end with their cause."""
    if len(text) <= chars_max:
        return text
    tail = chars_max // 3
    return f"{text[: chars_max - tail - 1]}…{text[len(text) - tail :]}"


def show(value: Any) -> str:
    """Format a value as in a settings file, redacted and cut to 80 characters."""
    value = value[:8_192] if isinstance(value, str) else value  # the string may be megabytes long
    text = redact(json.dumps(value, ensure_ascii=False, default=str)).encode(errors="backslashreplace").decode()
    if len(text) <= 80:
        return text
    return f"{text[:77]}..."


def similar_names(name: str, known: Iterable[str]) -> list[str]:
    """Return up to two known names that resemble `name`, the closest first.

    Callers may control all names, and difflib needs cubic time. So it compares only a few short names, which are
    selected by their characters.
    """
    from difflib import get_close_matches

    if len(name) > _SIMILAR_CHARS_MAX:
        return []
    characters = set(name)
    short = (one for one in islice(known, _SEARCHED_MAX) if len(one) <= _SIMILAR_CHARS_MAX)
    ranked = sorted(short, key=lambda one: len(characters.symmetric_difference(one)))
    plural = name.removesuffix("y") + "ies"
    if plural in ranked:  # difflib finds `retry` closer to `retry_on` than to `retries`
        return [plural]
    return get_close_matches(name, ranked[:_COMPARED_MAX], n=2)


def suggest(name: str, known: Collection[str], intro: str = "valid names are", prefix: str = "") -> str:
    """Return the remedy for an unknown name: the closest name, or else `intro` and the first known names."""
    near = similar_names(name, known)
    if near:
        return f"did you mean {prefix}{near[0]}?"
    listed = [prefix + one[:_SIMILAR_CHARS_MAX] for one in islice(known, _LISTED_MAX)]
    if len(known) > _LISTED_MAX:
        listed.append("…")
    return f"{intro} {', '.join(listed) or 'none'}"


def is_disk_filling(free_bytes: int, total_bytes: int, reserve_bytes: int) -> bool:
    """Whether a disk needs attention: besides twice its reserve, less than a tenth and less than 10 GiB is free."""
    return free_bytes - 2 * reserve_bytes < min(total_bytes // 10, 10 << 30)
