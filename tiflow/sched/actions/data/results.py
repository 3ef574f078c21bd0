"""The results of the items of a map: a list in the order of their arrival, and bit sets by position."""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.sched.state.calls import CANCELLATIONS, Call, Code, Outcome
from tiflow.sched.state.parts import CHUNK_ITEMS, Chunk, Map, Page, ResultRange
from tiflow.sched.state.state import State

#: A page takes no more results beyond this size, because the log contains the whole page whenever the page grows.
PAGE_BYTES = 2_000
_encode = msgpack.Encoder().encode
decode_result = msgpack.Decoder(ResultRange).decode


class Marks(NamedTuple):
    """Which items in one chunk of a map have succeeded or failed, as bit sets. Bit 0 is the item at `first`."""

    first: int
    items: int  #: the items that were asked for; the next two fields are subsets
    succeeded: int
    failed: int


def append(state: State, owner: Call, result: ResultRange) -> int:
    """Add a result to the list of a map. Return the number of its page."""
    progress = state.maps[owner.uid]
    start, stop = result.position, result.position + result.count
    page = state.pages.get((owner.uid, progress.pages - 1))
    if page is None or sum(map(len, page.results)) >= PAGE_BYTES:
        page = Page(owner.uid, progress.pages, (), start=start, stop=stop, project=owner.request.project)
        state.maps.put(replace(progress, pages=progress.pages + 1))
    page = replace(page, start=min(start, page.start), stop=max(stop, page.stop))
    state.pages.put(replace(page, results=(*page.results, _encode(result)), blobs=page.blobs + result.outcome.blobs))
    return page.number


def mark(state: State, owner: Call, result: ResultRange, page: int) -> None:
    """Mark the items of a result as succeeded or failed. An item without a mark has not ended, or was canceled."""
    for chunk, items in _chunks(state, owner.uid, result.position, result.position + result.count):
        chunk = replace(chunk, project=owner.request.project)
        if page not in chunk.pages[-1:]:
            chunk = replace(chunk, pages=(*chunk.pages, page))
        if result.outcome.code is Code.SUCCEEDED:
            state.chunks.put(replace(chunk, succeeded=_with_bits(chunk.succeeded, items)))
        else:
            state.chunks.put(replace(chunk, failed=_with_bits(chunk.failed, items)))


def unmark(state: State, uid: int, start: int, stop: int) -> None:
    """Forget whether the items [start, stop) of a map have succeeded or failed, because they will run again."""
    for chunk, items in _chunks(state, uid, start, stop):
        if chunk.pages:
            succeeded, failed = _without_bits(chunk.succeeded, items), _without_bits(chunk.failed, items)
            state.chunks.put(replace(chunk, succeeded=succeeded, failed=failed))


def marks(state: State, uid: int, start: int, stop: int) -> Iterator[Marks]:
    """Yield which of the items [start, stop) of a map have succeeded or failed, one chunk at a time."""
    for chunk, items in _chunks(state, uid, start, stop):
        succeeded, failed = bitsets.from_bytes(chunk.succeeded), bitsets.from_bytes(chunk.failed)
        yield Marks(chunk.number * CHUNK_ITEMS, items, items & succeeded, items & failed)


def _chunks(state: State, uid: int, start: int, stop: int) -> Iterator[tuple[Chunk, int]]:
    """Yield each chunk that overlaps [start, stop), even if it has no row yet, with its items in that range."""
    for number in range(start // CHUNK_ITEMS, (stop - 1) // CHUNK_ITEMS + 1):
        first = number * CHUNK_ITEMS
        items = bitsets.mask(max(start, first), min(stop, first + CHUNK_ITEMS), first)
        yield state.chunks.get((uid, number)) or Chunk(uid, number), items


def _with_bits(data: bytes, items: int) -> bytes:
    return bitsets.to_bytes(bitsets.from_bytes(data) | items)


def _without_bits(data: bytes, items: int) -> bytes:
    return bitsets.to_bytes(bitsets.from_bytes(data) & ~items)


def counted(state: State, progress: Map, result: ResultRange) -> Map:
    """Return the progress of a map with the items of one more result."""
    outcome, count = result.outcome, result.count
    for attempt in result.attempts:
        progress = replace(
            progress,
            cpu_us=progress.cpu_us + attempt.cpu_us,
            memory_bytes=max(progress.memory_bytes, attempt.memory_bytes),
            version=attempt.version,
            attempted=max(progress.attempted, result.position + count),
        )
    if outcome.code is Code.SUCCEEDED:
        return replace(progress, succeeded=progress.succeeded + count)
    if outcome.code in CANCELLATIONS:
        return replace(progress, canceled=progress.canceled + count)
    progress = replace(progress, failed=progress.failed + count, failed_revision=state.revision + 1)
    if outcome.was_killed and not progress.first_kill:
        progress = replace(progress, first_kill=outcome.message or "the process of an item was lost")
    return replace(progress, first_error=progress.first_error or outcome.message)


def outcome_of_item(result: ResultRange, position: int) -> Outcome:
    """Return the outcome of one of the items in a result."""
    outcome = result.outcome
    if outcome.code is not Code.SUCCEEDED or not outcome.values:
        return outcome
    return replace(outcome, values=(outcome.values[position - result.position],))


def newest_result(state: State, uid: int, position: int) -> ResultRange:
    """Return the result of an item that is marked as succeeded or failed."""
    for number in reversed(state.chunks[uid, position // CHUNK_ITEMS].pages):
        page = state.pages[uid, number]
        if not page.start <= position < page.stop:
            continue
        for result in map(decode_result, reversed(page.results)):
            if result.position <= position < result.position + result.count:
                return result
    raise AssertionError(f"item {position} of map {uid} has no result")
