"""The states of all tasks of a group, in 4 bits each. The lower half of a byte comes first."""

import re
from collections.abc import Collection, Iterator

from tiflow.base import bitsets
from tiflow.sched.state.model import CHUNK_TASKS, Ended, Group, Placement
from tiflow.sched.state.tables import Tables

WAITING, PLACED, RUNNING, SUCCEEDED, FAILED, CANCELED, SKIPPED, RETRY = range(8)
_STATES = ("waiting", "placed", "running", "succeeded", "failed", "canceled", "skipped", "waiting")


def chunks_of(start: int, stop: int) -> range:
    """Return the numbers of the chunks that contain the tasks [start, stop)."""
    return range(start // CHUNK_TASKS, (stop - 1) // CHUNK_TASKS + 1)


def grid(state: Tables, group: Group, chunks: range) -> Iterator[bytes]:
    """Yield these chunks. O(chunks + placements of the job)."""
    placements: dict[int, list[Placement]] = {}
    start, stop = chunks.start * CHUNK_TASKS, chunks.stop * CHUNK_TASKS
    for placement in state.placements_of(group.uid):
        if placement.start < stop and placement.stop > start and placement.group == group.name:
            for number in chunks_of(placement.start, placement.stop):
                placements.setdefault(number, []).append(placement)
    for number in chunks:
        ended = state.ended.get((group.uid, group.name, number), Ended())
        yield _chunk(group, number * CHUNK_TASKS, ended, placements.get(number, []))


def ranges_in(state: Tables, group: Group, states: Collection[str], start: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges [start, stop) of the tasks from `start` on that are in one of these states."""
    runs = re.compile(f"[x{''.join(str(code) for code, name in enumerate(_STATES) if name in states)}]+")
    numbers = chunks_of(start, group.count)
    for number, cells in zip(numbers, grid(state, group, numbers), strict=True):
        first, digits = number * CHUNK_TASKS, cells[::-1].hex()[::-1]
        for run in runs.finditer(digits, max(0, start - first), group.count - first):
            yield first + run.start(), first + run.end()


def _chunk(group: Group, start: int, ended: Ended, placements: list[Placement]) -> bytes:
    size = max(0, min(CHUNK_TASKS, group.count - start))
    rest, placed, started, cells = bitsets.full(size), 0, 0, 0
    for one in placements:
        up, down = max(0, one.start - start), max(0, start - one.start)
        placed |= one.left << up >> down
        started |= one.started << up >> down
    for code, tasks in (  # the first bit set that contains a task decides its state
        (SUCCEEDED, ended.succeeded),
        (FAILED, ended.failed),
        (SKIPPED, ended.skipped),
        (CANCELED, ended.revoked),
        (RUNNING, started),
        (PLACED, placed),
        (CANCELED, rest * group.closed),
        (RETRY, bitsets.full(max(0, min(size, group.cursor - start)))),
    ):
        cells |= code * int(f"{tasks & rest:b}", 16)  # each binary digit becomes a hexadecimal one
        rest &= ~tasks
    return cells.to_bytes((size + 1) // 2, "little")
