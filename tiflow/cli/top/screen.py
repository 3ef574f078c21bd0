"""Turns a state into the lines of the screen."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from tiflow.cli.cells import wrap
from tiflow.cli.top import pages, tables
from tiflow.cli.top.header import header, outage, trouble
from tiflow.cli.top.state import VIEWS, State
from tiflow.cli.top.text import Line, Span, filled, fit, plural, spread

BODY_LINES_MIN, ROOMY_LINES = 3, 20
_JOB_KEYS, _EXECUTOR_KEYS = ("l logs", "c cancel", "p pause", "r resume"), ("d drain", "u undrain")
HINTS = {
    "jobs": ("Enter details", *_JOB_KEYS, "/ filter", "s sort"),
    "executors": ("Enter details", *_EXECUTOR_KEYS, "/ filter", "s sort"),
    "trouble": ("Enter details", "l logs", "/ filter", "s sort"),
    "job": ("Esc back", *_JOB_KEYS),
    "executor": ("Esc back", *_EXECUTOR_KEYS),
    "log": ("Esc back", "G follow", "n next task", "N previous task"),
    "help": ("Esc back",),
}


def render(state: State) -> list[Line]:
    """Return exactly `state.height` lines of at most `state.width` cells."""
    above, count, below = _layout(state)
    if page := state.page:
        status = "scrolled back" if page.kind == "log" and page.top is not None else page.status
        title = [Span(f" {pages.title(page)}" + (f": {status}" if status else ""))]
        body = [filled(title, state.width, "title"), *pages.visible(state, page, count)]
    else:
        items = tables.rows(state)
        index = tables.cursor(state, items)
        top = first_row(state, index, len(items))
        body = _table(state, items[top : top + count], index - top)
    lines = [*above, *body, *[[]] * state.height][: state.height - len(below)] + below
    return [fit(line, state.width) for line in lines]


def report(state: State) -> list[Line]:
    """Return the header and all rows of the jobs and the executors, for output that is not interactive."""
    lines = header(state)
    for view in ("trouble", "jobs", "executors"):
        if items := tables.rows(shown := replace(state, view=view)):
            lines += [[], *_table(shown, items, None), *([_total(shown)] if view == "jobs" else [])]
    return [fit(line, state.width) for line in lines]


def body_lines(state: State) -> int:
    """Return how many rows of a list, or lines of a page, are visible."""
    return _layout(state)[1]


def first_row(state: State, index: int, total: int) -> int:
    """Return the first visible row, such that row `index` is visible too."""
    count = body_lines(state)
    return max(0, index - count + 1, min(state.listing.top, index, total - count))


def _layout(state: State) -> tuple[list[Line], int, list[Line]]:
    """In a low terminal a question comes first, then a few rows, then the header."""
    below = _footer(state)[: state.height]
    above = header(state)
    if state.height >= ROOMY_LINES:
        above += [[]] if state.page or state.view == "trouble" else trouble(state)
    above = [*above, *([] if state.page else [_tabs(state)])]
    above = above[: max(0, state.height - len(below) - 1 - BODY_LINES_MIN)]
    return above, max(1, state.height - len(above) - len(below) - 1), below


def _table(state: State, items: Sequence[Any], selected: int | None) -> list[Line]:
    lines = tables.draw(state, items, selected)
    if items:
        return lines
    if tables.TABLES[state.view].items(state) is None:
        text = "Unknown until a leader answers." if outage(state) else "Loading…"
    else:
        text = "Nothing matches the filter. Esc clears it." if state.listing.filter else f"No {state.view}."
    return [*lines, [Span(f" {text}", "dim")]]


def _tabs(state: State) -> Line:
    line = [
        Span(f"[{number}:{view}]", "accent") if view == state.view else Span(f" {number}:{view} ", "dim")
        for number, view in enumerate(VIEWS, 1)
    ]
    line += [Span(f"  /{state.listing.filter}", "warn")] if state.listing.filter else []
    return spread([Span(" "), *line], _total(state), state.width)


def _total(state: State) -> Line:
    items, overview = tables.TABLES[state.view].items(state), state.data.overview
    if items is None:
        return []
    shown, total = len(tables.rows(state)), len(items)
    if state.view == "jobs" and overview:
        total = max(total, sum(overview.jobs.values()))
    text = plural(total, "problem" if state.view == "trouble" else state.view[:-1])
    if state.view == "trouble" and overview and overview.more:
        text += f", and more that are {' or '.join(overview.more)}"
    order = tables.sort_column(state).title.lower()
    return [Span(f" {f'{shown:,} of ' * (shown < total)}{text}, by {order} ", "dim")]


def _footer(state: State) -> list[Line]:
    if order := state.asking:
        how = "[y/N]" if order.answer == "y" else f"Type {order.answer} and Enter to confirm: {state.typed}_"
        parts = wrap(f"{order.question} {how}", state.width - 2)
        return [filled([Span(f" {part}")], state.width, "alarm") for part in parts]
    if state.filtering:
        return [[Span(f" /{state.listing.filter}_", "bold"), Span("   Enter keeps the filter, Esc clears it", "dim")]]
    if state.message:
        parts = wrap(state.message[:2_000], state.width - 2)
        return [[Span(f" {part}", "bad" if state.failed else "good")] for part in parts][:3]
    hints = list(HINTS[state.page.kind if state.page else state.view])
    while hints and len("  ".join([*hints, " ? help  q quit "])) > state.width:
        hints.pop()
    split = (hint.partition(" ") for hint in (*hints, "? help", "q quit"))
    return [[span for key, _, text in split for span in (Span(f" {key}", "accent"), Span(f" {text} "))]]
