"""Draws with rich. Import this module only if stdout is a terminal, because rich is slow to import.

All text is passed as `Text`, so rich never reads it as markup.
"""

from collections.abc import Sequence

from rich.console import Console
from rich.table import Table
from rich.text import Text

_STATE_COLUMNS = ("STATE", "OUTCOME", "ROLE", "EVENT", "LAST RUN")
_COLORS = {
    **dict.fromkeys(("succeeded", "alive", "leader", "valid", "ok", "intact"), "green"),
    **dict.fromkeys(("running", "placed", "started"), "cyan"),
    **dict.fromkeys(("waiting", "pausing", "paused", "canceling", "draining", "drained", "warning"), "yellow"),
    **dict.fromkeys(("failed", "lost", "stuck", "timed-out", "gone", "unreachable", "expired"), "red"),
    **dict.fromkeys(("canceled", "skipped", "revoked"), "dim"),
}


def console() -> Console:
    """Return a console for the current `sys.stdout`."""
    return Console(markup=False, emoji=False, highlight=False)


def draw_table(headers: Sequence[str], rows: Sequence[Sequence[str]], right: Sequence[bool], titled: bool) -> None:
    """Print escaped cells. If the terminal is too narrow, the widest columns are cut, but never the first one."""
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), show_header=titled)
    for header, is_right in zip(headers, right, strict=True):
        table.add_column(_cell(header), justify="right" if is_right else "left", no_wrap=header == headers[0])
    for row in rows:
        table.add_row(*map(_cell, row, headers))
    console().print(table)


def draw_bars(title: str, bars: Sequence[tuple[str, str, float, float]]) -> None:
    """Print a Gantt chart. A bar is an escaped label, a state, and its start and end as shares of the width."""
    from rich.bar import Bar

    table = Table.grid(padding=(0, 2), expand=True)
    table.add_column(no_wrap=True)
    table.add_column(ratio=1)
    table.add_row("", Text(title, "bold"))
    for label, state, start, end in bars:
        color = _COLORS.get(state, "dim").replace("dim", "bright_black")
        start = min(start, 0.99)  # even the shortest attempt must be visible
        table.add_row(Text(label), Bar(1, start, max(end, start + 0.01), color=color))
    console().print(table)


def _cell(text: str, header: str = "") -> Text:
    style = ""
    if header in _STATE_COLUMNS:
        style = _COLORS.get(text, "")
    if text == "-":
        style = "dim"
    if not text.isprintable():  # such as marks that reverse the direction of the text
        text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return Text(text, style, no_wrap=True, overflow="ellipsis")
