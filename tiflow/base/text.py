"""Splits the text that users type, and shortens text for messages."""

import json
from collections.abc import Iterable
from typing import Any
from zlib import crc32

from tiflow.errors import InvalidArgument, redact


def split_commas(value: str | Iterable[str]) -> list[str]:
    texts = [value] if isinstance(value, str) else list(value)
    return [part.strip() for text in texts for part in text.split(",") if part.strip()]


def parse_pairs(pairs: Iterable[str], key: str, example: str) -> dict[str, str]:
    """Parse strings such as `["zone=eu", "disk=ssd"]` into a dict. Names and values are not checked."""
    parsed = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals:
            raise InvalidArgument(f"{key} = {show(pair)}: has no value; write NAME=VALUE, for example {example}")
        parsed[name] = value
    return parsed


def elided(text: str, chars_max: int) -> str:
    """Shorten a text to `chars_max` characters. The middle is left out, because errors end with their cause."""
    if len(text) <= chars_max:
        return text
    tail = chars_max // 3
    return f"{text[: chars_max - tail - 1]}…{text[len(text) - tail :]}"


def show(value: Any) -> str:
    """Format a value as in a settings file, redacted and cut to 80 characters."""
    value = value[:8_192] if isinstance(value, str) else value  # the string may be megabytes long
    try:
        text = redact(json.dumps(value, ensure_ascii=False, default=str)).encode(errors="backslashreplace").decode()
    except RecursionError:
        return "(a deeply nested value)"
    if len(text) <= 80:
        return text
    return f"{text[:77]}..."


def check_character(digits: str) -> str:
    """Return the last letter of a generated id. It is never a hex digit, so no number or hash looks like an id."""
    return "ghjkmnpqrstvwxyz"[crc32(digits.encode()) % 16]
