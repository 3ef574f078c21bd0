"""Encodes the state as a sequence of frames, so that it can be written and read in short steps.

A frame is the length of its body (4 bytes, big endian) and the body, a msgpack array [table, rows]. The first frame
is ["state", [Head]]. Equal states have equal encodings. Rows are records, which omit fields with default values, and
empty tables are omitted: so an older release can read a snapshot that does not use new features.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import starmap
from types import GenericAlias
from typing import Any, TypeAlias

from msgspec import Struct, convert, defstruct, msgpack
from msgspec.structs import asdict, replace

from tiflow.base import bitsets
from tiflow.base.parts import in_parts
from tiflow.sched.state.commands import UnarchiveJob
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import (
    Ended,
    Group,
    Job,
    PackedRows,
    Placement,
    ResultRow,
    Retry,
    Signal,
)
from tiflow.sched.state.result_table import BlockKey, Rows, numbered
from tiflow.sched.state.schema import PLAIN_TABLES, VALUE_FIELDS, StateSchema
from tiflow.sched.state.step_table import share_parts, size_of
from tiflow.sched.state.tables import Tables
from tiflow.spec.record import Record, share_defaults
from tiflow.spec.steps import Step

FRAME_ROWS_MAX = 256
FRAME_BYTES_MAX = 1 << 20  #: specs and results per frame; a larger row gets its own frame

COMPRESSED_BYTES_MAX = 64 << 10  #: size of the deferred jobs in one frame; compressing this much takes about 1 ms
_Row: TypeAlias = Any  #: a record, or a tuple of its key and the record


#: the values of the state, as a record
Head: Any = defstruct(
    "Head", [(one.name, one.type, one.default) for one in VALUE_FIELDS], bases=(Record,), frozen=True
)


def encode_state(state: Tables) -> Iterator[bytes]:
    """Copy the tables of the state now, and encode them frame by frame while the result is iterated.

    The state may change between two frames. Shallow copies suffice, because records are frozen.
    """
    head = Head(*(getattr(state, name) for name in Head.__struct_fields__))
    share_defaults(head)
    archived, results = state.archived_jobs, state.results
    tables = [
        _Table("jobs", _values(state.jobs), _spec_size),
        _Table("groups", _values(state.groups), _spec_size),
        _Table("deferred_templates", (one.data for one in _values(state.deferred.templates)), len),
        _Table("deferred", _compressed(_values(state.deferred.rows)), lambda _: FRAME_BYTES_MAX),
        _Table("placements", map(_pack_placement, _values(state.placements))),
        _Table("ended", starmap(_pack_ended, _items(state.ended))),
        *(_Table("retries", _with_key(key, _values(rows))) for key, rows in state.retries.items()),
        _Table("packed_rows", _values(results.packed), lambda packed: len(packed.data)),
        _Table("results", _result_rows(_items(results.plain)), _result_size),
        *(_Table(name, _values(getattr(state, name)), table.size) for name, table in PLAIN_TABLES.items()),
        _Table("archived_counts", sorted(archived.counts.items())),
        _Table("archived_ids", _items(archived.uids)),
        _Table("archived_lacks_ids", [True] * archived.lacks_ids),
        _Table("unarchiving", state.unarchiving, lambda _: FRAME_BYTES_MAX),
    ]
    durable = [(uid, _values(job.steps), _values(job.signals)) for uid, job in sorted(state.steps.jobs.items())]
    tables.append(_Table("steps", ((uid, one) for uid, steps, _ in durable for one in steps), _step_size))
    tables.append(_Table("signals", ((uid, one) for uid, _, signals in durable for one in signals), _signal_size))
    return _frames(head, tables)


def decode_head(data: bytes) -> StateSchema:
    """Return only the values of an encoded state. Raises ValueError, like `decode_state`."""
    length = int.from_bytes(data[:4], "big")
    _, rows = msgpack.decode(data[4 : 4 + length], type=tuple[str, tuple[dict[str, Any]]])
    return StateSchema(**_head_values(rows[0]))


def decode_state(data: bytes) -> State:
    """Return the state that `encode_state` encoded.

    Raises:
        ValueError: The snapshot is damaged or was written by a newer release.
    """
    state = State()
    view = memoryview(data)
    while view:
        length = int.from_bytes(view[:4], "big")
        if len(view) < 4 + length or length == 0:
            raise ValueError("the snapshot ends in the middle of a frame")
        table, rows = msgpack.decode(view[4 : 4 + length])
        if table not in _LOADERS:
            raise ValueError(f"the snapshot has an unknown table {table!r}")
        _LOADERS[table](state, rows)
        view = view[4 + length :]
    state.rebuild_indexes()
    return state


class _Table(Struct):
    """The rows of a copy of a table, and a function that returns the approximate size of a row if it may be large."""

    name: str
    rows: Iterable[_Row]
    size: Callable[[Any], int] = lambda row: 0


def _values(table: dict[Any, Any]) -> Iterable[Any]:
    return _released(list(table.values())) if table else ()  # several times faster than a copy of the dict


def _items(table: dict[Any, Any]) -> Iterable[tuple[Any, Any]]:
    return zip(_released(list(table)), _values(table), strict=True) if table else ()


def _released(rows: list[Any]) -> Iterator[Any]:
    """Yield the rows while removing them from the list, so that outdated rows are freed gradually."""
    rows.reverse()
    while rows:
        yield rows.pop()


def _frames(head: Record, tables: list[_Table]) -> Iterator[bytes]:
    yield _frame("state", [head])
    for table in tables:
        if not table.rows:
            continue
        for rows in in_parts(table.rows, table.size, FRAME_BYTES_MAX, FRAME_ROWS_MAX):
            yield _frame(table.name, rows)


def _frame(table: str, rows: Iterable[_Row]) -> bytes:
    body = _encode((table, rows))
    return len(body).to_bytes(4, "big") + body


_encode = msgpack.Encoder().encode


# ---- encoding. Bit sets can be larger than a msgpack integer, so they are written as bytes, by name.


def _pack_placement(value: Placement) -> _Row:
    return (replace(value, left=0, started=0, revoked=0, blocked=0, preempted=0), _bit_sets(value, _PLACEMENT_SETS))


def _pack_ended(key: tuple[int, str, int], value: Ended) -> _Row:
    return (*key, _bit_sets(value, Ended.__struct_fields__))


def _compressed(rows: Iterable[bytes]) -> Iterator[bytes]:
    """Compress rows. This pays off because a master holds the whole snapshot in memory while loading it, and the rows
    of similar calls differ in only a few bytes."""
    for part in in_parts(rows, len, COMPRESSED_BYTES_MAX, FRAME_ROWS_MAX):
        yield zlib.compress(_encode(part), level=1)


def _result_rows(blocks: Iterable[tuple[BlockKey, Rows]]) -> Iterator[_Row]:
    return ((uid, *row) for (uid, block), rows in blocks for row in numbered(block, rows))


def _with_key(key: tuple[int | str, ...], records: Iterable[Record]) -> Iterator[_Row]:
    return ((*key, record) for record in records)


def _bit_sets(record: Record, names: tuple[str, ...]) -> dict[str, bytes]:
    """Return the bit sets that are not empty, as bytes."""
    sets = ((name, getattr(record, name)) for name in names)
    return {name: bitsets.to_bytes(bits) for name, bits in sets if bits}


def _spec_size(record: Job | Group) -> int:
    return record.spec_bytes


def _result_size(row: tuple[int, int, ResultRow]) -> int:
    return len(row[2].results) + len(row[2].error) + len(row[2].exception)


def _step_size(row: tuple[int, Step]) -> int:
    return size_of(row[1])


def _signal_size(row: tuple[int, Signal]) -> int:
    return len(row[1].data)


_PLACEMENT_SETS = ("left", "started", "revoked", "blocked", "preempted")


# ---- decoding


def _head_values(row: Any) -> dict[str, Any]:
    return asdict(convert(row, Head))


def _load_head(state: State, rows: list[Any]) -> None:
    for name, value in _head_values(rows[0]).items():
        setattr(state, name, value)


def _load_plain(name: str, state: State, rows: list[Any]) -> None:
    table, stored = PLAIN_TABLES[name], getattr(state, name)
    for row in convert(rows, GenericAlias(list, table.record)):
        stored[getattr(row, table.key)] = row


def _load_jobs(state: State, rows: list[Any]) -> None:
    for job in convert(rows, list[Job]):
        state.jobs[job.id] = job
        if job.spec.durable:
            share_parts(job.spec)


def _load_templates(state: State, rows: list[Any]) -> None:
    for data in rows:
        state.deferred.load_template(data)


def _load_deferred(state: State, rows: list[Any]) -> None:
    for part in rows:
        try:
            data = zlib.decompress(part)
        except zlib.error as error:
            raise ValueError(f"deferred jobs cannot be decompressed: {error}") from error
        for row in msgpack.decode(data, type=list[bytes]):
            state.deferred.load_row(row)


def _load_groups(state: State, rows: list[Any]) -> None:
    state.groups.update(((group.uid, group.name), group) for group in convert(rows, list[Group]))


def _load_placements(state: State, rows: list[Any]) -> None:
    for row, sets in convert(rows, list[tuple[Placement, dict[str, bytes]]]):
        state.placements[row.id] = replace(row, **_ints(sets))


def _load_ended(state: State, rows: list[Any]) -> None:
    for uid, name, chunk, sets in rows:
        state.ended[uid, name, chunk] = Ended(**_ints(sets))


def _load_retries(state: State, rows: list[Any]) -> None:
    for uid, name, retry in convert(rows, list[tuple[int, str, Retry]]):
        state.retries.setdefault((uid, name), {})[retry.index] = retry


def _load_results(state: State, rows: list[Any]) -> None:
    state.results.write({(uid, number): row for uid, number, row in convert(rows, list[tuple[int, int, ResultRow]])})


def _load_packed_rows(state: State, rows: list[Any]) -> None:
    for packed in convert(rows, list[PackedRows]):
        state.results.add_packed(packed)


def _load_unarchiving(state: State, rows: list[Any]) -> None:
    state.unarchiving += convert(rows, tuple[UnarchiveJob, ...])


def _load_steps(state: State, rows: list[Any]) -> None:
    for uid, step in convert(rows, list[tuple[int, Step]]):
        state.steps.write(uid, step.spec.number, step)


def _load_signals(state: State, rows: list[Any]) -> None:
    for uid, signal in convert(rows, list[tuple[int, Signal]]):
        state.steps.write_signal(uid, signal)


def _ints(sets: dict[str, bytes]) -> dict[str, int]:
    return {name: bitsets.from_bytes(data) for name, data in sets.items()}


_LOADERS: dict[str, Callable[[State, list[Any]], None]] = {
    "state": _load_head,
    **{name: partial(_load_plain, name) for name in PLAIN_TABLES},
    "jobs": _load_jobs,
    "groups": _load_groups,
    "deferred_templates": _load_templates,
    "deferred": _load_deferred,
    "placements": _load_placements,
    "ended": _load_ended,
    "retries": _load_retries,
    "results": _load_results,
    "packed_rows": _load_packed_rows,
    "unarchiving": _load_unarchiving,
    "archived_counts": lambda state, rows: state.archived_jobs.counts.update(rows),
    "archived_ids": lambda state, rows: state.archived_jobs.uids.update(rows),
    "archived_lacks_ids": lambda state, _: setattr(state.archived_jobs, "lacks_ids", True),
    "steps": _load_steps,
    "signals": _load_signals,
}
