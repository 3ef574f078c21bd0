"""Measures msgpack and JSON without decoding them.

Four megabytes can contain four million lists. The decoder would hold the GIL until it has created all of them, so it
would stall the event loop even from another thread.

The keys of a map can have the same effect. Python randomizes the hashes of strings and bytes, but not the hashes of
numbers, times or tuples (to which msgspec converts an array that is a key). A sender can choose such keys so that
they collide, and building the dict then takes quadratic time. So masters and agents call `has_unsafe_keys` before
they decode msgpack from a client or a task as `Any`.
"""

from array import array
from itertools import accumulate

from msgspec import Raw

VALUES_MAX = 50_000  #: keys, values and containers that are decoded at once, in a few milliseconds
#: the same for JSON and for arguments that are sent as data, so that 1 MiB of ordinary numbers fits
DATA_VALUES_MAX = 200_000
#: levels of arrays and objects in a request. Recursive code that reads them stays far from Python's recursion limit
DEPTH_MAX = 100
TOO_DEEP = f"is nested more than {DEPTH_MAX} levels deep; flatten it, or send it as a string"
ANY_KEYS_MAX = 100  #: a map with more entries must have strings as keys
SAFE_BYTES_MAX = 1 << 10  #: data of this size has no room for enough colliding keys to do harm
UNSAFE_KEYS = f"has a dict with more than {ANY_KEYS_MAX} keys that are not all strings; convert its keys to strings"

#: first byte → size of the rest, for numbers, extensions of a fixed size, and short strings
_FIXED = dict(zip(range(0xCA, 0xD9), (4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17), strict=True))
_FIXED |= {0xA0 + size: size for size in range(32)}
#: first byte → size of the length, for bytes, extensions, strings, arrays and maps
_LENGTHS = dict(zip((*range(0xC4, 0xCA), *range(0xD9, 0xE0)), (1, 2, 4) * 3 + (2, 4) * 2, strict=True))
#: the first bytes of strings and of bytes
_SAFE_KEYS = frozenset((*range(0xA0, 0xC0), 0xC4, 0xC5, 0xC6, 0xD9, 0xDA, 0xDB))
#: maps each bracket of JSON to the change in depth, as a signed byte
_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_BRACKETS = bytes(set(range(256)).difference(b"[{]}"))


def array_length(data: bytes) -> int:
    """Return the length in the header of an array, or 0 for other values."""
    first = data[0] if data else 0
    if first in (0xDC, 0xDD):
        return int.from_bytes(data[1 : 1 + _LENGTHS[first]], "big")
    if first & 0xF0 == 0x90:
        return first & 0x0F
    return 0


def has_more_values(encoded: bytes | Raw, limit: int = VALUES_MAX) -> bool:
    """Whether there are more than `limit` values, at any depth. Takes O(limit). Errors are left to the decoder."""
    data, size = memoryview(encoded), len(encoded)
    if size <= limit:
        return False
    announced, seen, at = 1, 0, 0
    while seen < announced <= limit and at < size:
        first = data[at]
        seen += 1
        at += 1
        if 0x80 <= first < 0xA0:  # a short map or array
            announced += (first & 0x0F) * (2 if first < 0x90 else 1)
        elif width := _LENGTHS.get(first):
            length = int.from_bytes(data[at : at + width], "big")
            at += width
            if first >= 0xDC:  # an array or a map
                announced += length * (2 if first >= 0xDE else 1)
            else:
                at += length + (0xC7 <= first <= 0xC9)  # an extension also has a type
        else:
            at += _FIXED.get(first, 0)
    return announced > limit


def has_unsafe_keys(encoded: bytes | memoryview | Raw) -> bool:
    """Whether a large map, at any depth, has a key whose hash the sender can predict.

    Takes O(values), so limit their number first. Errors are left to the decoder.
    """
    size = len(encoded)
    if size <= SAFE_BYTES_MAX:
        return False
    data = bytes(encoded)
    if 0xDE not in data and 0xDF not in data:  # each large map begins with one of these bytes
        return False

    # `pending` counts the values that were announced and have not begun. It is back at a certain number exactly when
    # the next key of a large map begins. `maps` has these numbers for the next and the last key of each open map.
    maps: list[list[int]] = []
    pending, at = 1, 0
    while pending and at < size:
        first = data[at]
        if maps and maps[-1][0] == pending:
            if first not in _SAFE_KEYS:
                return True
            maps[-1][0] -= 2
            if maps[-1][1] == pending:
                maps.pop()
        pending -= 1
        at += 1
        if first in _FIXED:
            at += _FIXED[first]
        elif 0x80 <= first < 0xA0:  # a short map or array
            pending += (first & 0x0F) * (2 if first < 0x90 else 1)
        elif first in _LENGTHS:
            width = _LENGTHS[first]
            length = int.from_bytes(data[at : at + width], "big")
            at += width
            if first >= 0xDE:  # a map
                if length > ANY_KEYS_MAX:
                    maps.append([pending + 2 * length, pending + 2])
                pending += 2 * length
            elif first >= 0xDC:  # an array
                pending += length
            else:
                at += length + (0xC7 <= first <= 0xC9)  # an extension also has a type
    return False


def has_too_many_values(text: bytes) -> bool:
    """Whether JSON has more than DATA_VALUES_MAX commas and opening brackets outside of strings."""
    if sum(map(text.count, b",[{")) <= DATA_VALUES_MAX:
        return False
    return sum(map(_without_strings(text).count, b",[{")) > DATA_VALUES_MAX


def is_too_deep(text: bytes) -> bool:
    """Whether JSON has more than DEPTH_MAX levels. Only its first DATA_VALUES_MAX containers are considered."""
    if sum(map(text.count, b"[{")) <= DEPTH_MAX:
        return False
    changes = _without_strings(text).translate(_DEPTH_CHANGES, _NOT_BRACKETS)
    depths = accumulate(array("b", changes[: 2 * DATA_VALUES_MAX]))
    return max(depths, default=0) > DEPTH_MAX


def _without_strings(text: bytes) -> bytes:
    """Remove the strings from JSON. Each value has at most four quotes, so only a text with too many values keeps
    some of its strings."""
    unescaped = text.replace(rb"\\", b"").replace(rb"\"", b"")
    parts = unescaped.split(b'"', 4 * (DATA_VALUES_MAX + 1))
    return b"".join(parts[::2])
