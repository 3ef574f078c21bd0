"""The format of log entries and snapshots. A snapshot is a series of entries that add all rows to an empty state."""

from collections.abc import Iterator
from itertools import islice
from struct import Struct
from typing import Any

from msgspec import MsgspecError, Raw, ValidationError, msgpack

from tiflow.compat.rows import read_changes
from tiflow.sched.state import cluster
from tiflow.sched.state.interning import share_values
from tiflow.sched.state.state import Clock, State
from tiflow.sched.state.table import Change
from tiflow.spec.record import Record, check_format, share_defaults

ENTRY_BYTES_MAX = 7_500 << 10  #: Raft refuses an entry of more than 8 MiB
SLICE_BYTES = 256 << 10  #: the approximate size of a slice of a snapshot, which takes about 1 ms to encode
_SLICE_ROWS = 50  #: rows that are encoded at once
_LENGTH = Struct(">I")


class Entry(Record, frozen=True):
    """The rows that one transaction has changed, and the counters after it."""

    revision: int
    next_uid: int
    clock: Clock
    tables: tuple[tuple[str, Raw], ...] = ()  #: the names of tables, with the results of `Table.encode`


class UnfitForLog(Exception):
    """A row has a value of the wrong type or size, or the rows together are too large for one entry."""


class UnreadableEntry(Exception):
    """An entry or a snapshot is damaged, or was written by a newer release. The master must stop, because skipping an
    entry would make its state differ from the state of the other masters."""


_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(Entry).decode


def encode_entry(state: State, changes: dict[str, list[Change]]) -> bytes:
    """Encode the changes of the open transaction as a log entry. Raises UnfitForLog."""
    data = _encode(Entry(state.revision + 1, state.next_uid, state.clock, encode_changes(state, changes)))
    if len(data) > ENTRY_BYTES_MAX:
        raise UnfitForLog(f"the entry has {len(data)} bytes")
    return data


def encode_changes(state: State, changes: dict[str, list[Change]]) -> tuple[tuple[str, Raw], ...]:
    """Encode changed rows for a log entry, as pairs of a table's name and its data. Raises UnfitForLog."""
    tables = []
    for name, rows in changes.items():
        try:
            tables.append((name, state.tables[name].encode(rows)))
        except (MsgspecError, OverflowError, TypeError, ValueError) as error:
            raise UnfitForLog(f"table {name}: {error}") from error
    return tuple(tables)


def check_rows(changes: dict[str, list[Change]], format: int) -> None:
    """Raise FailedPrecondition unless masters that know only this format can read the new rows."""
    for rows in changes.values():
        for _, _, row in rows:
            if row is not None:
                share_defaults(row)  # a newer field is left out of the log only if it holds the default object itself
                check_format(row, format)


def decode_entry(data: bytes | memoryview) -> Entry:
    try:
        return _decode(data)
    except MsgspecError as error:
        raise UnreadableEntry(f"this log is damaged or needs a newer tiflow: {error}") from error


def changes_of(state: State, entry: Entry) -> dict[str, list[Change]]:
    """Return what an entry changes in a state that has the previous revision. Raises UnreadableEntry."""
    changes: dict[str, list[Change]] = {}
    try:
        for name, data in entry.tables:
            try:
                decoded = state.tables[name].decode(data)
            except ValidationError:
                decoded = state.tables[name].decode(read_changes(name, data))
            changes.setdefault(name, []).extend(decoded)
    except (MsgspecError, KeyError) as error:
        raise UnreadableEntry(f"this log is damaged or needs a newer tiflow: {error!r}") from error
    for _, _, row in changes.get("cluster", ()):
        if row.format > cluster.FORMAT:
            raise UnreadableEntry(
                f"the cluster uses format {row.format}, and this tiflow supports up to {cluster.FORMAT}; upgrade it"
            )
    share_values(state, changes)
    return changes


def encode_snapshot(state: State) -> Iterator[bytes]:
    """Capture the state now, and encode it in slices while the result is iterated.

    Rows are frozen, so capturing them only copies references, in less than 0.1 microseconds for each row.
    """
    rows = [(table, list(reversed(table.values()))) for table in state.tables.values()]
    return _slices(Entry(state.revision, state.next_uid, state.clock), rows)


def _slices(header: Entry, rows: list[tuple[Any, list[Any]]]) -> Iterator[bytes]:
    tables: list[tuple[str, Raw]] = []
    size_bytes = 0
    for table, remaining in rows:
        while remaining:
            data = table.encode_rows(remaining[-_SLICE_ROWS:][::-1])  # a restored table has the same order
            del remaining[-_SLICE_ROWS:]  # dropping a million references at once would take too long
            tables.append((table.name, data))
            size_bytes += len(data)
            if size_bytes >= SLICE_BYTES:
                yield _frame(header, tables)
                tables, size_bytes = [], 0
    yield _frame(header, tables)


def _frame(header: Entry, tables: list[tuple[str, Raw]]) -> bytes:
    data = _encode(Entry(header.revision, header.next_uid, header.clock, tuple(tables)))
    return _LENGTH.pack(len(data)) + data


def decode_snapshot(data: bytes) -> Iterator[Entry]:
    """Yield the entries of a snapshot. Raises UnreadableEntry."""
    view, position = memoryview(data), 0
    while position < len(view):
        start = position + _LENGTH.size
        position = start + int.from_bytes(view[position:start])
        yield decode_entry(view[start:position])


def cluster_of(snapshot: bytes) -> cluster.Cluster:
    """Return the `Cluster` row of a snapshot without decoding the other tables. Raises UnreadableEntry."""
    state = State(cluster.Bounds())
    for entry in islice(decode_snapshot(snapshot), 1):
        head = Entry(entry.revision, entry.next_uid, entry.clock, entry.tables[:1])
        state.cluster.load(changes_of(state, head).get("cluster", []))
    return state.cluster_row
