"""Encodes the state as a sequence of frames, so that it can be written and read in short steps.

A frame is the length of its body (4 bytes, big endian) and the body, a msgpack array [table, rows]. The first frame
is ["state", [Head]]. Equal states have equal encodings. Rows are records, which omit fields with default values, and
empty tables are omitted: so an older release can read a snapshot that does not use new features.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Any, TypeAlias

from msgspec import Struct, convert, msgpack
from msgspec.structs import replace

from tiflow.sched.checkpoint_table import CheckpointChange
from tiflow.sched.limits import ClusterLimits
from tiflow.sched.model import (
    Deleted,
    Drain,
    Ended,
    Executor,
    Failures,
    Group,
    Hold,
    Job,
    JobEvents,
    Mark,
    Placement,
    Project,
    Pruned,
    ResultRow,
    Retry,
    Saved,
    Schedule,
    Storage,
    Story,
)
from tiflow.sched.state import State
from tiflow.spec.model import Millis
from tiflow.spec.record import Record, Since, share_defaults

FRAME_ROWS_MAX = 256
FRAME_BYTES_MAX = 1 << 20  #: specs and results per frame; a larger row gets its own frame

_Row: TypeAlias = Any  #: a record, or a tuple of its key and the record


class Head(Record, frozen=True):
    """The attributes of `State` that are not tables."""

    format: int
    revision: int
    now_ms: Millis
    wall_ms: Millis
    next_placement: int
    persisted: int = 0
    pruned_total: int = 0
    storage: Annotated[Storage, Since(3)] = Storage()
    archived: Annotated[int, Since(3)] = 0
    files_from: Annotated[str, Since(3)] = ""
    restored_from: str = ""
    restored_at_ms: Millis = 0
    limits: ClusterLimits = ClusterLimits()
    digest: int = 0
    marks: tuple[Mark, ...] = ()
    hold: Annotated[Hold | None, Since(3)] = None


def encode_state(state: State) -> Iterator[bytes]:
    """Copy the tables of the state now, and encode them frame by frame while the result is iterated.

    The state may change between two frames. Shallow copies suffice, because records are frozen.
    """
    head = Head(*(getattr(state, name) for name in Head.__struct_fields__))
    share_defaults(head)
    tables = [
        _Frozen("jobs", state.jobs.copy(), _value, _job_size),
        _Frozen("executors", state.executors.copy(), _value),
        _Frozen("groups", state.groups.copy(), _value, _group_size),
        _Frozen("placements", state.placements.copy(), _pack_placement),
        _Frozen("ended", state.ended.copy(), _pack_ended),
        *(_Frozen("retries", rows.copy(), _with_key(key)) for key, rows in state.retries.items()),
        _Frozen("results", state.results.copy(), _pack_result, _result_size),
        _Frozen("deleted", state.deleted.copy(), _value),
        _Frozen("drains", state.drains.copy(), _value),
        _Frozen("failures", state.failures.copy(), _value),
        _Frozen("projects", state.projects.copy(), _value),
        _Frozen("schedules", state.schedules.copy(), _value, _schedule_size),
        _Frozen("events", state.events.copy(), _value),
        _Frozen("stories", state.stories.copy(), _value, _story_size),
        _Frozen("pruned", state.pruned.copy(), _value),
    ]
    for uid, job in state.checkpoints.jobs.items():
        tables.append(_Frozen("checkpoints", job.values.copy(), _with_key((uid,)), lambda saved: len(saved.value)))
        tables.append(_Frozen("fences", {uid: job.fences.copy()}, lambda uid, fences: (uid, fences)))
    return _frames(head, tables)


def decode_head(data: bytes) -> Head:
    """Return only the head of an encoded state. Raises ValueError, like `decode_state`."""
    return msgpack.decode(data[4 : 4 + int.from_bytes(data[:4], "big")], type=tuple[str, tuple[Head]])[1][0]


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


class _Frozen(Struct):
    """A copy of a table, and the functions that encode its rows."""

    name: str
    rows: dict[Any, Any]
    pack: Callable[[Any, Any], _Row]
    size: Callable[[Any], int] | None = None


def _frames(head: Head, tables: list[_Frozen]) -> Iterator[bytes]:
    yield _frame("state", [head])
    for table in tables:
        rows: list[_Row] = []
        size = 0
        for key, value in table.rows.items():
            if table.size is not None:
                size += table.size(value)
            if len(rows) >= FRAME_ROWS_MAX or (rows and size > FRAME_BYTES_MAX):
                yield _frame(table.name, rows)
                rows, size = [], 0
            rows.append(table.pack(key, value))
        if rows:
            yield _frame(table.name, rows)


def _frame(table: str, rows: Iterable[_Row]) -> bytes:
    body = _encode((table, rows))
    return len(body).to_bytes(4, "big") + body


_encode = msgpack.Encoder().encode


# ---- encoding. Bit sets can be larger than a msgpack integer, so they are written as bytes, by name.


def _value(_key: Any, value: Any) -> _Row:
    return value


def _pack_placement(_key: int, value: Placement) -> _Row:
    return (replace(value, left=0, started=0, revoked=0, blocked=0), _bit_sets(value, _PLACEMENT_SETS))


def _pack_ended(key: tuple[int, str, int], value: Ended) -> _Row:
    return (*key, _bit_sets(value, Ended.__struct_fields__))


def _pack_result(key: tuple[int, int], value: ResultRow) -> _Row:
    return (*key, value)


def _with_key(key: tuple[int | str, ...]) -> Callable[[Any, Record], _Row]:
    return lambda _, record: (*key, record)


def _bit_sets(record: Record, names: tuple[str, ...]) -> dict[str, bytes]:
    """Return the bit sets that are not empty, as bytes."""
    sets = ((name, getattr(record, name)) for name in names)
    return {name: bits.to_bytes((bits.bit_length() + 7) // 8, "little") for name, bits in sets if bits}


def _job_size(job: Job) -> int:
    return sum(len(block) for group in job.spec.groups for block in group.items)


def _schedule_size(schedule: Schedule) -> int:
    return sum(len(block) for group in schedule.spec.groups for block in group.items)


def _group_size(group: Group) -> int:
    return sum(len(block) for block in group.spec.items) if group.spec else 0


def _story_size(story: Story) -> int:
    return sum(map(len, story.blocks))


def _result_size(row: ResultRow) -> int:
    return len(row.results) + len(row.error)


_PLACEMENT_SETS = ("left", "started", "revoked", "blocked")


# ---- decoding


def _load_head(state: State, rows: list[Any]) -> None:
    head = convert(rows[0], Head)
    for name in Head.__struct_fields__:
        setattr(state, name, getattr(head, name))


def _load_jobs(state: State, rows: list[Any]) -> None:
    state.jobs.update((job.id, job) for job in convert(rows, list[Job]))


def _load_executors(state: State, rows: list[Any]) -> None:
    state.executors.update((executor.uid, executor) for executor in convert(rows, list[Executor]))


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
    for uid, number, row in convert(rows, list[tuple[int, int, ResultRow]]):
        state.results[uid, number] = row


def _load_deleted(state: State, rows: list[Any]) -> None:
    state.deleted.update((record.uid, record) for record in convert(rows, list[Deleted]))


def _load_drains(state: State, rows: list[Any]) -> None:
    state.drains.update((record.name, record) for record in convert(rows, list[Drain]))


def _load_failures(state: State, rows: list[Any]) -> None:
    state.failures.update((record.name, record) for record in convert(rows, list[Failures]))


def _load_projects(state: State, rows: list[Any]) -> None:
    state.projects.update((project.name, project) for project in convert(rows, list[Project]))


def _load_schedules(state: State, rows: list[Any]) -> None:
    state.schedules.update((schedule.name, schedule) for schedule in convert(rows, list[Schedule]))


def _load_events(state: State, rows: list[Any]) -> None:
    state.events.update((record.uid, record) for record in convert(rows, list[JobEvents]))


def _load_stories(state: State, rows: list[Any]) -> None:
    state.stories.update((record.uid, record) for record in convert(rows, list[Story]))


def _load_pruned(state: State, rows: list[Any]) -> None:
    state.pruned.update((record.token, record) for record in convert(rows, list[Pruned]))


def _load_checkpoints(state: State, rows: list[Any]) -> None:
    for uid, saved in convert(rows, list[tuple[int, Saved]]):
        state.checkpoints.write(CheckpointChange(uid, {saved.key: saved}))


def _load_fences(state: State, rows: list[Any]) -> None:
    for uid, fences in convert(rows, list[tuple[int, dict[str, int]]]):
        state.checkpoints.write(CheckpointChange(uid, fences=dict(fences)))


def _ints(sets: dict[str, bytes]) -> dict[str, int]:
    return {name: int.from_bytes(data, "little") for name, data in sets.items()}


_LOADERS: dict[str, Callable[[State, list[Any]], None]] = {
    "state": _load_head,
    "jobs": _load_jobs,
    "executors": _load_executors,
    "groups": _load_groups,
    "placements": _load_placements,
    "ended": _load_ended,
    "retries": _load_retries,
    "results": _load_results,
    "deleted": _load_deleted,
    "drains": _load_drains,
    "failures": _load_failures,
    "projects": _load_projects,
    "schedules": _load_schedules,
    "events": _load_events,
    "stories": _load_stories,
    "pruned": _load_pruned,
    "checkpoints": _load_checkpoints,
    "fences": _load_fences,
}
