"""Encodes the state as a sequence of frames, so that it can be written and read in short steps.

A frame is the length of its body (4 bytes, big endian) and the body, a msgpack array [table, rows]. The first frame
is ["state", [Head]]. Equal states have equal encodings. Rows are records, which omit fields with default values, and
empty tables are omitted: so an older release can read a snapshot that does not use new features.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import starmap
from typing import Any, TypeAlias

from msgspec import Struct, convert, msgpack
from msgspec.structs import replace

from tiflow.base.parts import in_parts
from tiflow.sched.state.checkpoint_table import CheckpointChange
from tiflow.sched.state.commands import UnarchiveJob
from tiflow.sched.state.commit import State
from tiflow.sched.state.limits import ClusterLimits
from tiflow.sched.state.model import (
    NO_ACCESS,
    Access,
    Deleted,
    Drain,
    Ended,
    Executor,
    Failures,
    Group,
    History,
    Hold,
    Job,
    JobEvents,
    Mark,
    PackedRows,
    Placement,
    Project,
    ResultRow,
    Retry,
    Saved,
    Schedule,
    Signal,
    Storage,
    Story,
    Submission,
)
from tiflow.sched.state.result_table import BlockKey, Rows, numbered
from tiflow.sched.state.step_table import share_parts, size_of
from tiflow.spec.model import Millis
from tiflow.spec.record import Record, share_defaults
from tiflow.spec.steps import Step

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
    storage: Storage = Storage()
    archived: int = 0
    files_from: str = ""
    restored_from: str = ""
    restored_at_ms: Millis = 0
    limits: ClusterLimits = ClusterLimits()
    digest: int = 0
    marks: tuple[Mark, ...] = ()
    hold: Hold | None = None
    submissions_from_ms: Millis = 0
    access: Access = NO_ACCESS
    histories: tuple[History, ...] = ()


def encode_state(state: State) -> Iterator[bytes]:
    """Copy the tables of the state now, and encode them frame by frame while the result is iterated.

    The state may change between two frames. Shallow copies suffice, because records are frozen.
    """
    head = Head(*(getattr(state, name) for name in Head.__struct_fields__))
    share_defaults(head)
    archived, results = state.archived_jobs, state.results
    tables = [
        _Table("jobs", _values(state.jobs), _spec_size),
        _Table("executors", _values(state.executors)),
        _Table("groups", _values(state.groups), _spec_size),
        _Table("placements", map(_pack_placement, _values(state.placements))),
        _Table("ended", starmap(_pack_ended, _items(state.ended))),
        *(_Table("retries", _with_key(key, _values(rows))) for key, rows in state.retries.items()),
        _Table("packed_rows", _values(results.packed), lambda packed: len(packed.data)),
        _Table("results", _result_rows(_items(results.plain)), _result_size),
        _Table("deleted", _values(state.deleted)),
        _Table("drains", _values(state.drains)),
        _Table("failures", _values(state.failures)),
        _Table("projects", _values(state.projects)),
        _Table("schedules", _values(state.schedules), _schedule_size),
        _Table("events", _values(state.events)),
        _Table("stories", _values(state.stories), _story_size),
        _Table("submissions", _values(state.submissions)),
        _Table("archived_counts", sorted(archived.counts.items())),
        _Table("archived_ids", _items(archived.uids)),
        _Table("archived_lacks_ids", [True] * archived.lacks_ids),
        _Table("unarchiving", state.unarchiving, lambda _: FRAME_BYTES_MAX),
    ]
    for uid, job in state.checkpoints.jobs.items():
        tables.append(_Table("checkpoints", _with_key((uid,), _values(job.values)), lambda row: len(row[1].value)))
        tables.append(_Table("fences", [(uid, job.fences.copy())]))
    durable = [(uid, _values(job.steps), _values(job.signals)) for uid, job in sorted(state.steps.jobs.items())]
    tables.append(_Table("steps", ((uid, one) for uid, steps, _ in durable for one in steps), _step_size))
    tables.append(_Table("signals", ((uid, one) for uid, _, signals in durable for one in signals), _signal_size))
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
    """Yield the rows and remove them, so that outdated ones are not freed all at once."""
    rows.reverse()
    while rows:
        yield rows.pop()


def _frames(head: Head, tables: list[_Table]) -> Iterator[bytes]:
    yield _frame("state", [head])
    for table in tables:
        for rows in in_parts(table.rows, table.size, FRAME_BYTES_MAX, FRAME_ROWS_MAX) if table.rows else ():
            yield _frame(table.name, rows)


def _frame(table: str, rows: Iterable[_Row]) -> bytes:
    body = _encode((table, rows))
    return len(body).to_bytes(4, "big") + body


_encode = msgpack.Encoder().encode


# ---- encoding. Bit sets can be larger than a msgpack integer, so they are written as bytes, by name.


def _pack_placement(value: Placement) -> _Row:
    return (replace(value, left=0, started=0, revoked=0, blocked=0), _bit_sets(value, _PLACEMENT_SETS))


def _pack_ended(key: tuple[int, str, int], value: Ended) -> _Row:
    return (*key, _bit_sets(value, Ended.__struct_fields__))


def _result_rows(blocks: Iterable[tuple[BlockKey, Rows]]) -> Iterator[_Row]:
    return ((uid, *row) for (uid, block), rows in blocks for row in numbered(block, rows))


def _with_key(key: tuple[int | str, ...], records: Iterable[Record]) -> Iterator[_Row]:
    return ((*key, record) for record in records)


def _bit_sets(record: Record, names: tuple[str, ...]) -> dict[str, bytes]:
    """Return the bit sets that are not empty, as bytes."""
    sets = ((name, getattr(record, name)) for name in names)
    return {name: bits.to_bytes((bits.bit_length() + 7) // 8, "little") for name, bits in sets if bits}


def _spec_size(record: Job | Group) -> int:
    return record.spec_bytes


def _schedule_size(schedule: Schedule) -> int:
    return schedule.spec_bytes + 100 * len(schedule.archived_runs)


def _story_size(story: Story) -> int:
    return sum(map(len, story.blocks))


def _result_size(row: tuple[int, int, ResultRow]) -> int:
    return len(row[2].results) + len(row[2].error)


def _step_size(row: tuple[int, Step]) -> int:
    return size_of(row[1])


def _signal_size(row: tuple[int, Signal]) -> int:
    return len(row[1].data)


_PLACEMENT_SETS = ("left", "started", "revoked", "blocked")


# ---- decoding


def _load_head(state: State, rows: list[Any]) -> None:
    head = convert(rows[0], Head)
    for name in Head.__struct_fields__:
        setattr(state, name, getattr(head, name))


def _load_jobs(state: State, rows: list[Any]) -> None:
    for job in convert(rows, list[Job]):
        state.jobs[job.id] = job
        if job.spec.durable:
            share_parts(job.spec)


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
    state.results.write({(uid, number): row for uid, number, row in convert(rows, list[tuple[int, int, ResultRow]])})


def _load_packed_rows(state: State, rows: list[Any]) -> None:
    for packed in convert(rows, list[PackedRows]):
        state.results.add_packed(packed)


def _load_submissions(state: State, rows: list[Any]) -> None:
    state.submissions.update((record.client, record) for record in convert(rows, list[Submission]))


def _load_unarchiving(state: State, rows: list[Any]) -> None:
    state.unarchiving += convert(rows, tuple[UnarchiveJob, ...])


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


def _load_checkpoints(state: State, rows: list[Any]) -> None:
    for uid, saved in convert(rows, list[tuple[int, Saved]]):
        state.checkpoints.write(CheckpointChange(uid, {saved.key: saved}))


def _load_fences(state: State, rows: list[Any]) -> None:
    for uid, fences in convert(rows, list[tuple[int, dict[str, int]]]):
        state.checkpoints.write(CheckpointChange(uid, fences=dict(fences)))


def _load_steps(state: State, rows: list[Any]) -> None:
    for uid, step in convert(rows, list[tuple[int, Step]]):
        state.steps.write(uid, step.spec.number, step)


def _load_signals(state: State, rows: list[Any]) -> None:
    for uid, signal in convert(rows, list[tuple[int, Signal]]):
        state.steps.write_signal(uid, signal)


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
    "packed_rows": _load_packed_rows,
    "submissions": _load_submissions,
    "unarchiving": _load_unarchiving,
    "archived_counts": lambda state, rows: state.archived_jobs.counts.update(rows),
    "archived_ids": lambda state, rows: state.archived_jobs.uids.update(rows),
    "archived_lacks_ids": lambda state, _: setattr(state.archived_jobs, "lacks_ids", True),
    "deleted": _load_deleted,
    "drains": _load_drains,
    "failures": _load_failures,
    "projects": _load_projects,
    "schedules": _load_schedules,
    "events": _load_events,
    "stories": _load_stories,
    "checkpoints": _load_checkpoints,
    "fences": _load_fences,
    "steps": _load_steps,
    "signals": _load_signals,
}
