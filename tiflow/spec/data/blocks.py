"""Counts and joins blocks of items by their headers. The masters use this, so no item is ever parsed."""

from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import ITEMS_PER_BLOCK


def items_in(block: bytes) -> int:
    """Return the length of a msgpack array, read from its header."""
    head = block[0] if block else 0
    if head & 0xF0 == 0x90:
        return head & 0x0F
    if head == 0xDC and len(block) >= 3:
        return int.from_bytes(block[1:3], "big")
    raise InvalidField("items", f"a block is not a msgpack array of at most {ITEMS_PER_BLOCK} items")


def without_header(block: bytes) -> memoryview:
    return memoryview(block)[3 if block[0] == 0xDC else 1 :]
