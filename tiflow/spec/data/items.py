"""Encodes the items of a job as blocks: msgpack arrays of ITEMS_PER_BLOCK items each. The last block may be shorter.

Only clients and workers decode items. Masters extract ranges from the blocks by copying bytes. Long lists are stored
in blobs instead of the log. These blobs are called pages, and are msgpack arrays of any length.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import msgspec
from msgspec import json, msgpack

from tiflow.base.counting import UNSAFE_KEYS, VALUES_MAX, has_more_values, has_unsafe_keys
from tiflow.errors import InvalidArgument
from tiflow.spec.data.blocks import items_in, without_header
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import ITEMS_PER_BLOCK

PAGE_BYTES, PAGE_ITEMS = 250 << 10, 16_384  #: a page ends at either limit, unless that makes too many pages
PAGES = 1_000  #: approximate maximum number of pages
PAGE_BYTES_MAX = 32 << 20
JOB = 6  #: the msgpack extension for a job in the item of a command; `tiflow.python.encoding` has the other types
JOB_RESULTS_BYTES_MAX = 1 << 20  #: of the results of all jobs in one such item

_encode = msgpack.Encoder().encode
_decode_raw = msgpack.Decoder(list[msgspec.Raw]).decode
_decode_whole = msgpack.Decoder(msgspec.Raw).decode
_decode_job = msgpack.Decoder(tuple[str, int]).decode
_NESTING = b"\x91" * 100  #: arrays wrapped around a checked value, as headroom for decoding it deeper in the stack
if sys.version_info >= (3, 14):  # the limit is now the size of the C stack, of which one level takes very little
    _NESTING *= 10


def items_encode(items: Iterable[Any]) -> tuple[bytes, ...]:
    """Encode items into blocks.

    Items may be of the types that msgpack supports: None, bool, int, float, str, bytes, and lists and dicts of these.
    Raises InvalidArgument for others.
    """
    source = iter(items)
    blocks: list[bytes] = []
    while block := list(islice(source, ITEMS_PER_BLOCK)):
        try:
            blocks.append(_encode(block))
        except (TypeError, OverflowError, ValueError, RecursionError) as error:
            index = len(blocks) * ITEMS_PER_BLOCK + _first_bad(block)
            raise InvalidArgument(
                f"items[{index}] cannot be encoded ({error}); use None, bool, int, float, str, bytes, lists and dicts"
            ) from None
    return tuple(blocks)


def items_slice(blocks: Sequence[bytes], start: int, stop: int) -> bytes:
    """Return the items [start, stop) as a msgpack array, in O(stop - start + ITEMS_PER_BLOCK)."""
    first, last = start // ITEMS_PER_BLOCK, (stop - 1) // ITEMS_PER_BLOCK
    if start == first * ITEMS_PER_BLOCK and first == last and stop - start == items_in(blocks[first]):
        return blocks[first]
    raw: list[msgspec.Raw] = []
    for block in blocks[first : last + 1]:
        raw += _decode_raw(block)
    base = first * ITEMS_PER_BLOCK
    return _encode(raw[start - base : stop - base])


def paginate(blocks: Sequence[bytes]) -> Iterator[tuple[int, int, list[bytes | memoryview]]]:
    """Split items into pages. Yield the item range [start, stop) of each page, and the pieces of its bytes."""
    page_bytes = min(max(PAGE_BYTES, sum(map(len, blocks)) // PAGES), PAGE_BYTES_MAX // 2)
    parts: list[bytes | memoryview] = []
    start = stop = size = 0
    for count, data in _runs(blocks, page_bytes):
        parts.append(data)
        stop, size = stop + count, size + len(data)
        if size >= page_bytes or stop - start >= PAGE_ITEMS:
            yield start, stop, [b"\xdd" + (stop - start).to_bytes(4), *parts]
            start, size, parts = stop, 0, []
    if parts:
        yield start, stop, [b"\xdd" + (stop - start).to_bytes(4), *parts]


def _runs(blocks: Sequence[bytes], bytes_max: int) -> Iterator[tuple[int, memoryview]]:
    """Yield the number and the bytes of consecutive items: whole blocks, or single items of large blocks."""
    for block in blocks:
        if len(block) <= bytes_max:
            yield items_in(block), without_header(block)
        else:
            yield from ((1, memoryview(item)) for item in _decode_raw(block))


def decode_page(data: bytes, count: int) -> list[msgspec.Raw]:
    """Return the `count` items of a page. Raises ValueError."""
    if data[:5] != b"\xdd" + count.to_bytes(4):  # checked before decoding, because each item takes memory
        raise ValueError(f"a page does not have {count} items")
    try:
        return _decode_raw(data)
    except RecursionError:
        raise ValueError("an item is nested too deeply") from None


def items_count(blocks: Sequence[bytes]) -> int:
    """Return the number of items without decoding them."""
    if not blocks:
        return 0
    return (len(blocks) - 1) * ITEMS_PER_BLOCK + items_in(blocks[-1])


def are_distinct(blocks: Sequence[bytes]) -> bool:
    return len({bytes(item) for block in blocks for item in _decode_raw(block)}) == items_count(blocks)


def check_items(blocks: Sequence[bytes], key: str) -> int:
    """Return the number of items. Raise InvalidField if a block is damaged, or any block but the last is not full."""
    total = 0
    for position, block in enumerate(blocks):
        try:
            _decode_whole(_NESTING + block)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise InvalidField(f"{key}[{position}]", f"is not a msgpack array ({error})") from None
        items = items_in(block)
        if items != ITEMS_PER_BLOCK and not (position == len(blocks) - 1 and 1 <= items < ITEMS_PER_BLOCK):
            raise InvalidField(
                f"{key}[{position}]", f"must have {ITEMS_PER_BLOCK} items, or fewer in the last block, got {items}"
            )
        total += items
    return total


def check_texts(blocks: Sequence[bytes], key: str) -> None:
    """Raise InvalidField for items that cannot be inserted into a command."""
    for position, block in enumerate(blocks):
        if not has_more_values(block) and not has_unsafe_keys(block):
            with suppress(TypeError, ValueError, RecursionError):
                json.encode(msgpack.decode(block))  # much faster than checking each item
                continue
        for index, item in enumerate(_decode_raw(block), start=position * ITEMS_PER_BLOCK):
            check_values(item, f"{key}[{index}]")
            try:
                item_text(item)
            except ValueError as error:
                raise InvalidField(f"{key}[{index}]", str(error)) from None


def check_values(data: bytes | msgspec.Raw, key: str) -> None:
    """Raise InvalidField if a master would take too long to decode the data."""
    if has_more_values(data):
        raise InvalidField(key, f"must have at most {VALUES_MAX} keys and values; pass the name of a file instead")


def job_item(job_id: str, uid: int) -> msgpack.Ext:
    """Return the placeholder for the result of a job in the item of a command."""
    return msgpack.Ext(JOB, _encode((job_id, uid)))


def job_text(job_id: str, uid: int) -> str:
    """Return how users see a job in the item of a command."""
    return f"<job {job_id}>"


def _value_of_job(result_of: Callable[[str, int], Any], code: int, data: memoryview) -> Any:
    if code != JOB:
        raise TypeError("it contains a msgpack extension")
    return result_of(*_decode_job(data))


def item_text(item: bytes | msgspec.Raw, result_of: Callable[[str, int], Any] = job_text) -> str:
    """Return the text that replaces `{item}` in a command. Non-strings become JSON. Raises ValueError.

    `result_of` returns the value for each `job_item` in the item.
    """
    if has_unsafe_keys(item):
        raise ValueError(UNSAFE_KEYS)
    try:
        value = msgpack.decode(item, ext_hook=partial(_value_of_job, result_of))
        return value if isinstance(value, str) else json.encode(value).decode()
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(f"cannot be written as JSON ({error})") from None


def _first_bad(block: list[Any]) -> int:
    for index, item in enumerate(block):
        try:
            _encode(item)
        except (TypeError, OverflowError, ValueError, RecursionError):
            return index
    return 0
