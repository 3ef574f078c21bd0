"""Counts the values in msgpack without decoding it.

Four megabytes can contain four million lists. The decoder would hold the GIL until it has created all of them, so it
would stall the event loop even from another thread.
"""

from msgspec import Raw

VALUES_MAX = 50_000  #: keys, values and containers that are decoded at once, in a few milliseconds

#: first byte → size of the rest, for numbers, extensions of a fixed size, and short strings
_FIXED = dict(zip(range(0xCA, 0xD9), (4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17), strict=True))
_FIXED |= {0xA0 + size: size for size in range(32)}
#: first byte → size of the length, for bytes, extensions, strings, arrays and maps
_LENGTHS = dict(zip((*range(0xC4, 0xCA), *range(0xD9, 0xE0)), (1, 2, 4) * 3 + (2, 4) * 2, strict=True))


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
