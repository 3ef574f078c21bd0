"""The lists of jobs, executors and problems: their columns, order and filter."""

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from tiflow.cli.cells import width_of
from tiflow.cli.job.text import percent, short_reason
from tiflow.cli.output import span
from tiflow.cli.top.state import State, View, job_rate
from tiflow.cli.top.text import Line, Span, Style, bar, filled, fit, plain, rate
from tiflow.spec.model import is_automatic
from tiflow.views.overview import Problem
from tiflow.views.records import ExecutorInfo, JobInfo

BAR_CELLS, NAME_CELLS_MAX = 10, 40
LAST_CELLS = (0, 0, 0, 20, 20, 20, 40)  #: by `Column.optional`: what such a column has to leave for the last one
STYLES: dict[str, Style] = {
    **dict.fromkeys(("running", "alive"), "good"),
    **dict.fromkeys(("waiting", "pausing", "paused", "canceling", "draining", "drained", "waiting"), "warn"),
    **dict.fromkeys(
        ("failed", "failed", "failing", "unhealthy", "gone", "blocked", "stopped", "lost", "degraded"), "bad"
    ),
    "canceled": "dim",
}
_ACTIVITY = {"running": 0, "canceling": 1, "pausing": 1, "waiting": 2, "paused": 3}


class Column(NamedTuple):
    title: str
    cell: Callable[[State, Any], str | Line]
    key: Callable[[State, Any], Any] | None = None  #: to sort by; what is most interesting comes first
    right: bool = False
    optional: int = 0  #: the highest is the first to be left out of a narrow terminal


class Table(NamedTuple):
    columns: tuple[Column, ...]
    first_sort: str
    items: Callable[[State], Sequence[Any] | None]
    key: Callable[[Any], str]
    words: Callable[[Any], str]  #: what a filter searches


def styled(name: str) -> Line:
    return [Span(name, STYLES.get(name, ""))]


def pairs(labels: dict[str, str]) -> str:
    return " ".join(f"{key}={value}" for key, value in labels.items() if not is_automatic(key))


def age(state: State, from_ms: int | None, to_ms: int | None = None) -> str:
    """Format the time since `from_ms`, by the clock of the masters."""
    to_ms = to_ms or (state.data.overview.now_ms if state.data.overview else None)
    if not (from_ms and to_ms):
        return "-"
    return f"{max(0, to_ms - from_ms) // 1_000}s" if to_ms - from_ms < 60_000 else span((to_ms - from_ms) / 1_000)


def progress(job: JobInfo) -> Line:
    if job.long_running or job.durable:  # workers and steps come and go, so their number says nothing
        return [Span(job.type, "dim")]
    parts: list[tuple[int, Style]] = [(job.succeeded, "dim" if job.ended else "good"), (job.failed, "bad")]
    return [*bar(parts, job.total, BAR_CELLS), Span(f" {percent(job):>4}")]


def executor_state(one: ExecutorInfo) -> str:
    return "unhealthy" if one.trouble and one.state == "alive" else one.state


def _failures(count: int | None) -> Line:
    return [Span("-" if count is None else f"{count:,}", "bad" if count else "dim")]


@lru_cache(4_096)
def _natural(name: str) -> list[Any]:
    """Return a key by which e2 comes before e10."""
    return [int(part) if odd % 2 else part for odd, part in enumerate(re.split("([0-9]{1,18})", name))]


def wait_style(job: JobInfo) -> Style:
    """A durable job that only waits for its steps is healthy."""
    return "dim" if job.explanations and job.explanations[0].awaits_step else "warn"


def _job_note(job: JobInfo) -> Line:
    if job.error or job.ended:
        return [Span(job.error, "bad")]
    return [Span(short_reason(job), wait_style(job))]


def _executor_note(one: ExecutorInfo) -> Line:
    return [Span(one.trouble, "bad")] if one.trouble else [Span(pairs(one.labels), "dim")]


def _share(one: ExecutorInfo, resource: str) -> str:
    capacity = one.capacity.get(resource)
    return f"{100 * one.requested.get(resource, 0) // capacity}%" if capacity else "-"


def _executors(state: State) -> list[ExecutorInfo] | None:
    """Return the newest executor of each name, which is the one that commands act on."""
    if state.data.executors is None:
        return None
    ordered = sorted(state.data.executors, key=lambda one: (one.state != "gone", one.incarnation))
    return sorted({one.name: one for one in ordered}.values(), key=lambda one: _natural(one.name))


def problems(state: State) -> Sequence[Problem] | None:
    return state.data.overview.problems if state.data.overview else None


_JOBS = (
    Column("ID", lambda _, job: job.id, lambda _, job: _natural(job.id)),
    Column("PROJECT", lambda _, job: job.project, optional=6),
    Column("STATE", lambda _, job: styled(job.state), lambda _, job: _ACTIVITY.get(job.state, len(_ACTIVITY))),
    Column("PROGRESS", lambda _, job: progress(job), lambda _, job: job.succeeded / (job.total or 1), optional=1),
    Column("TASKS", lambda _, job: f"{job.total:,}", lambda _, job: -job.total, True, 5),
    Column("RUNNING", lambda _, job: f"{job.running:,}", lambda _, job: -job.running, True, 4),
    Column("RATE/S", lambda s, job: rate(job_rate(s, job)), lambda s, job: -(job_rate(s, job) or 0), True, 3),
    Column("FAILED", lambda _, job: _failures(job.failed), lambda _, job: -job.failed, True, 2),
    Column("AGE", lambda s, job: age(s, job.submitted_at_ms), lambda _, job: -job.submitted_at_ms, True, 5),
    Column("WAITS FOR / ERROR", lambda _, job: _job_note(job)),
)
_EXECUTORS = (
    Column("NAME", lambda _, one: one.name, lambda _, one: _natural(one.name)),
    Column(
        "STATE",
        lambda _, one: styled(executor_state(one)),
        lambda _, one: (not one.trouble, one.state == "gone", one.state == "alive"),
    ),
    Column(
        "LOAD",
        lambda _, one: bar([(one.running, "accent")], one.slots, BAR_CELLS),
        lambda _, one: -one.running / (one.slots or 1),
        optional=1,
    ),
    Column("TASKS", lambda _, one: f"{one.running:,}", lambda _, one: -one.running, True),
    Column("SLOTS", lambda _, one: f"{one.slots:,}", right=True),
    Column("CPU REQ", lambda _, one: _share(one, "cpu"), right=True, optional=3),
    Column("MEM REQ", lambda _, one: _share(one, "memory"), right=True, optional=3),
    Column(
        "FAILED/H",
        lambda _, one: _failures(one.failed_last_hour),
        lambda _, one: -(one.failed_last_hour or 0),
        True,
        2,
    ),
    Column("ADDRESS", lambda _, one: one.address, optional=4),
    Column("TROUBLE / LABELS", lambda _, one: _executor_note(one)),
)
_PROBLEMS = (
    Column("NAME", lambda _, one: one.name, lambda _, one: _natural(one.name)),
    Column("KIND", lambda _, one: one.kind, lambda _, one: one.kind, optional=2),
    Column("STATE", lambda _, one: styled(one.state)),
    Column("AGE", lambda s, one: age(s, one.at_ms), lambda _, one: -(one.at_ms or 0), True, 1),
    Column("REASON", lambda _, one: one.reason),
)
TABLES: dict[View, Table] = {
    "jobs": Table(
        _JOBS,
        "STATE",
        lambda state: state.data.jobs,
        lambda job: str(job.uid),
        lambda job: f"{job.id} {job.state} {job.project} {job.type} {pairs(job.labels)}",
    ),
    "executors": Table(
        _EXECUTORS,
        "STATE",
        _executors,
        lambda one: one.name,
        lambda one: f"{one.name} {executor_state(one)} {one.address} {pairs(one.labels)}",
    ),
    "trouble": Table(
        _PROBLEMS,
        "KIND",
        problems,
        lambda one: f"{one.kind} {one.name} {one.state}",
        lambda one: f"{one.name} {one.kind} {one.state} {one.reason}",
    ),
}


def sort_column(state: State) -> Column:
    table = TABLES[state.view]
    sortable = [column for column in table.columns if column.key]
    first = [column.title for column in sortable].index(table.first_sort)
    return sortable[(first + state.listing.sort) % len(sortable)]


def rows(state: State) -> list[Any]:
    """Return the items of the current view that have all words of its filter, in its order."""
    table, words, key = TABLES[state.view], state.listing.filter.lower().split(), sort_column(state).key
    assert key is not None
    found = table.items(state) or ()
    for word in words:
        found = [one for one in found if word in table.words(one).lower()]
    return sorted(found, key=lambda one: key(state, one), reverse=state.listing.reverse)


def cursor(state: State, items: Sequence[Any]) -> int:
    """Return the position of the selected row."""
    listing, key = state.listing, TABLES[state.view].key
    found = (index for index, one in enumerate(items) if key(one) == listing.selected)
    return next(found, max(0, min(listing.index, len(items) - 1)))


def draw(state: State, items: Sequence[Any], selected: int | None) -> list[Line]:
    """Return the titles, and a line for each item."""
    columns, sorting = TABLES[state.view].columns, sort_column(state)
    arrow = "▲" if state.listing.reverse else "▼"
    cells = [[[Span(column.title + arrow * (column is sorting))] for column in columns]]
    for item in items:
        values = (column.cell(state, item) for column in columns)
        cells.append([[Span(value)] if isinstance(value, str) else value for value in values])
    widths = {
        index: max(width_of(plain(fit(row[index], NAME_CELLS_MAX))) for row in cells)
        for index in range(len(columns) - 1)
    }
    for index in sorted(widths, key=lambda index: -columns[index].optional):
        last = LAST_CELLS[columns[index].optional]
        if columns[index].optional and sum(widths.values()) + 2 * len(widths) + last >= state.width:
            del widths[index]
    lines = []
    for number, row in enumerate(cells, -1):
        line = [Span(">" if number == selected else " ")]
        for index, width in widths.items():
            cell = fit(row[index], width)
            blanks = Span(" " * (width - width_of(plain(cell))))
            line += [blanks, *cell, Span("  ")] if columns[index].right else [*cell, blanks, Span("  ")]
        line += row[-1]
        stripe: Style = "title" if number < 0 else "selected" if number == selected else ""
        lines.append(filled(line, state.width, stripe) if stripe else line)
    return lines
