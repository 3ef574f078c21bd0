"""The checkpoints and the published values of a job, for readers."""

from collections.abc import Iterator
from zlib import crc32

from msgspec.structs import replace

from tiflow.base.counting import has_more_values
from tiflow.base.parts import in_parts
from tiflow.base.terminal import size
from tiflow.errors import FailedPrecondition
from tiflow.master.translation import payloads
from tiflow.master.views.jobs import full_error, job_state
from tiflow.python import previews
from tiflow.sched.actions.data import published
from tiflow.sched.state.calls import Call
from tiflow.sched.state.parts import Published
from tiflow.sched.state.state import State
from tiflow.spec import names
from tiflow.spec.published import CHECKPOINTS, CHECKPOINTS_SHOWN_MAX, NEWEST, StoredValue, ValuePage
from tiflow.views.records import JobInfo, ValuePreview

PAGE_BYTES, PAGE_VALUES = 512 << 10, 500
PREVIEW_VALUES_MAX = 200  #: a value with more parts shows only its size, because one request may preview 200 values


def with_previews(state: State, job: Call, info: JobInfo) -> JobInfo:
    """Add the newest value of each name, and the first checkpoints, to the view of a job."""
    newest = [published.row_before(state, job.uid, name) for name in published.names_of(state, job.uid)]
    checkpoints = published.rows_from(state, job.uid, CHECKPOINTS, 0, CHECKPOINTS_SHOWN_MAX)
    if not (newest or checkpoints):
        return info
    show_values = payloads.task_spec_of(state, job).show_values

    def preview(row: Published) -> ValuePreview:
        text = _text_of(row.values[-1]) if show_values else ""
        count = row.stop if row.name else 1
        return ValuePreview(row.name, text, count, row.task, row.attempt, row.at_ms)

    return replace(
        info, published=tuple(map(preview, filter(None, newest))), checkpoints=tuple(map(preview, checkpoints))
    )


def _text_of(data: bytes) -> str:
    if has_more_values(data, PREVIEW_VALUES_MAX):
        return f"<{size(len(data))}>"
    return previews.result_text(data)


def page_of(state: State, job: Call, name: str, start: int | None, with_calls: bool = False) -> ValuePage:
    """Return the next values that a job has published under a name. See `WatchValues` for the arguments.

    Raises:
        FailedPrecondition: The value at `start` was dropped.
    """
    stored = _values_from(state, job.uid, name, start, with_calls)
    values = next(in_parts(stored, _size_of, PAGE_BYTES, PAGE_VALUES), [])
    if values and name != CHECKPOINTS and start not in (None, NEWEST, values[0].position):
        raise FailedPrecondition(
            f"job {names.bare(job.request.id)} has dropped the values of {name!r} before position "
            f"{values[0].position}, because it has continued as new; start there"
        )
    if values or job.outcome is None:
        return ValuePage(job.uid, tuple(values))
    end = job_state(state, job)
    if end == "failed":
        end += f": {full_error(state, job)}"
    return ValuePage(job.uid, end=end)


def has_value(state: State, uid: int, name: str, start: int | None) -> bool:
    """Whether a job has published a value under this name, at the position `start` or later."""
    newest = published.row_before(state, uid, name)
    return newest is not None and newest.stop > (start or 0)


def _values_from(state: State, uid: int, name: str, start: int | None, with_calls: bool) -> Iterator[StoredValue]:
    if start == NEWEST:
        newest = published.row_before(state, uid, name)
        start = 0 if newest is None else newest.stop - 1
    start = start or 0
    first = published.row_before(state, uid, name, start + 1)
    for row in published.rows_from(state, uid, name, first.number if first else 0, PAGE_VALUES):
        call = 0
        if with_calls and row.key:
            call = 1 + crc32(row.key.encode())
        for position in range(max(start, row.number), row.stop):
            data, restarts = row.values[position - row.number], row.restarts and position == row.number
            yield StoredValue(data, position, row.task, row.attempt, row.at_ms, restarts, call)


def _size_of(value: StoredValue) -> int:
    return len(value.data)
