"""Draws with rich. Import this module only if stdout is a terminal, because rich is slow to import.

All text is passed as `Text`, so rich never reads it as markup.
"""

from collections.abc import Sequence

from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

TEXT_CELLS_MIN = 20  #: longer columns may be cut to this width
_STATE_COLUMNS = ("STATE", "OUTCOME", "ROLE", "EVENT", "LAST RUN")
_COLORS = {
    **dict.fromkeys(("succeeded", "alive", "leader", "valid", "ok", "intact"), "green"),
    **dict.fromkeys(("running", "placed", "started"), "cyan"),
    **dict.fromkeys(("waiting", "retrying", "snoozed", "pausing", "paused", "canceling"), "yellow"),
    **dict.fromkeys(("draining", "drained", "warning"), "yellow"),
    **dict.fromkeys(("failed", "lost", "stuck", "timed-out", "gone", "unreachable", "expired"), "red"),
    **dict.fromkeys(("canceled", "skipped", "revoked"), "dim"),
}


def console() -> Console:
    """Return a console for the current `sys.stdout`."""
    return Console(markup=False, emoji=False, highlight=False)


def draw_table(headers: Sequence[str], rows: Sequence[Sequence[str]], right: Sequence[bool], titled: bool) -> None:
    """Print escaped cells. On a narrow terminal, long texts are cut and some columns are left out."""
    screen = console()
    columns = list(zip(headers, *rows, strict=True))
    widths = [max(map(cell_len, column)) for column in columns]
    is_text = [at > 0 and width > TEXT_CELLS_MIN for at, width in enumerate(widths)]
    needed = {at: TEXT_CELLS_MIN if is_text[at] else width for at, width in enumerate(widths)}

    def importance(at: int) -> tuple[bool, bool, int]:
        return not set(columns[at][1:]) <= {"-", "0"}, is_text[at], -at

    for at in sorted(range(2, len(columns)), key=importance):
        if sum(needed.values()) + 2 * (len(needed) - 1) > screen.width:
            del needed[at]
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), show_header=titled)
    for at in needed:
        table.add_column(_cell(headers[at]), justify="right" if right[at] else "left", no_wrap=not is_text[at])
    for row in rows:
        table.add_row(*(_cell(row[at], headers[at]) for at in needed))
    screen.print(table)
    if len(needed) < len(columns):
        screen.print(Text("-o wide shows more columns", "dim"))


def draw_bars(title: str, bars: Sequence[tuple[str, str, float, float]]) -> None:
    """Print a Gantt chart. Each bar has an escaped label, a state, and a start and end as fractions of the width."""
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
