"""The results of the items of a map: a list in the order of their arrival, and bit sets by position."""

from collections.abc import Iterator

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.core.state.calls import CANCELLATIONS, Call, Code, Outcome
from tiflow.core.state.parts import CHUNK_ITEMS, Chunk, Map, Page, Result
from tiflow.core.state.state import State

#: A page takes no more results beyond this size, because the log contains the whole page whenever the page grows.
PAGE_BYTES = 2_000
_encode = msgpack.Encoder().encode
decode_result = msgpack.Decoder(Result).decode


def append(state: State, owner: Call, result: Result) -> None:
    """Add a result to the list of a map."""
    progress = state.maps[owner.uid]
    page = state.pages.get((owner.uid, progress.pages - 1))
    if page is None or sum(map(len, page.results)) >= PAGE_BYTES:
        page = Page(owner.uid, progress.pages, (), project=owner.request.project)
        state.maps.put(replace(progress, pages=progress.pages + 1))
    blobs = page.blobs + result.outcome.blobs
    state.pages.put(replace(page, results=(*page.results, _encode(result)), blobs=blobs))


def mark(state: State, owner: Call, start: int, stop: int, *, succeeded: bool = False, failed: bool = False) -> None:
    """Set the bits of the items [start, stop) of a map. An item with neither bit has not ended, or was canceled."""
    for number in range(start // CHUNK_ITEMS, (stop - 1) // CHUNK_ITEMS + 1):
        first = number * CHUNK_ITEMS
        items = bitsets.mask(max(start, first), min(stop, first + CHUNK_ITEMS), first)
        chunk = state.chunks.get((owner.uid, number)) or Chunk(owner.uid, number, project=owner.request.project)
        succeeded_bits = _with_bits(chunk.succeeded, items, succeeded)
        failed_bits = _with_bits(chunk.failed, items, failed)
        state.chunks.put(replace(chunk, succeeded=succeeded_bits, failed=failed_bits))


def _with_bits(data: bytes, items: int, is_set: bool) -> bytes:
    bits = bitsets.from_bytes(data) & ~items
    if is_set:
        bits |= items
    return bitsets.to_bytes(bits)


def marks(state: State, uid: int, start: int, stop: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield four values for each chunk that overlaps [start, stop): the position of its first item, and the bit sets
    of its items in that range, of those that have succeeded, and of those that have failed."""
    for number in range(start // CHUNK_ITEMS, (stop - 1) // CHUNK_ITEMS + 1):
        first = number * CHUNK_ITEMS
        items = bitsets.mask(max(start, first), min(stop, first + CHUNK_ITEMS), first)
        chunk = state.chunks.get((uid, number)) or Chunk(uid, number)
        yield first, items, items & bitsets.from_bytes(chunk.succeeded), items & bitsets.from_bytes(chunk.failed)


def counted(progress: Map, outcome: Outcome, count: int) -> Map:
    """Return the progress of a map with `count` more items that have this outcome."""
    if outcome.code is Code.SUCCEEDED:
        return replace(progress, succeeded=progress.succeeded + count)
    if outcome.code in CANCELLATIONS:
        return replace(progress, canceled=progress.canceled + count)
    return replace(progress, failed=progress.failed + count, first_error=progress.first_error or outcome.message)


def outcome_of_item(result: Result, position: int) -> Outcome:
    """Return the outcome of one of the items in a result."""
    outcome = result.outcome
    if outcome.code is not Code.SUCCEEDED or not outcome.values:
        return outcome
    return replace(outcome, values=(outcome.values[position - result.position],))


def newest_result(state: State, uid: int, position: int) -> Result | None:
    """Return the newest result that includes an item. This reads the list from its end, and may read all of it."""
    for number in reversed(range(state.maps[uid].pages)):
        for data in reversed(state.pages[uid, number].results):
            result = decode_result(data)
            if result.position <= position < result.position + result.count:
                return result
    return None
