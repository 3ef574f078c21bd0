"""Lines of styled text that fit a terminal, whatever characters they are made of."""

from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from tiflow.cli.cells import cut, safe, width_of

Style = Literal["", "bold", "dim", "good", "warn", "bad", "accent", "title", "selected", "alarm"]
LEVELS = "▁▂▃▄▅▆▇█"
_ASCII = str.maketrans(LEVELS + "■·…●▲▼\N{MULTIPLICATION SIGN}", "_.-:=+*#" + "#.~*^vx")


class Span(NamedTuple):
    text: str
    style: Style = ""


Line = list[Span]


def fit(line: Iterable[Span], width: int) -> Line:
    """Like `cut`, for a line."""
    fitted = []
    for text, style in line:
        if text := cut(text, width):
            fitted.append(Span(text, style))
            width -= width_of(text)
    return fitted


def filled(line: Iterable[Span], width: int, style: Style) -> Line:
    """Return a line as a stripe of one style."""
    text = cut(plain(line), width)
    return [Span(text + " " * (width - width_of(text)), style)]


def spread(left: Line, right: Line, width: int) -> Line:
    """Join two parts at the edges of a line. The right one is left out if it does not fit."""
    left = fit(left, width)
    gap = width - width_of(plain(left)) - width_of(safe(plain(right)))
    return [*left, Span(" " * gap), *right] if gap >= 2 else left


def plain(line: Iterable[Span]) -> str:
    return "".join(span.text for span in line)


def in_ascii(line: Line) -> Line:
    """Replace all other characters, without changing the width."""
    return [
        Span("".join(char if char.isascii() else "?" * width_of(char) for char in text.translate(_ASCII)), style)
        for text, style in line
    ]


def bar(parts: Sequence[tuple[int, Style]], total: int, width: int) -> Line:
    """Draw the shares of `total`. A full bar means all of it, and an empty one nothing."""
    line, drawn, counted = [], 0, 0
    for count, style in parts:
        counted += count
        end = width if counted >= total else min(width - 1, max(drawn + 1, width * counted // total))
        if count and total:
            line.append(Span("■" * (end - drawn), style))
            drawn = end
    return [*line, Span("·" * (width - drawn), "dim")]


def sparkline(values: Sequence[int | None]) -> str:
    """Draw a cell for each value. An unknown one is blank."""
    most = max(filter(None, values), default=1)
    return "".join(" " if value is None else LEVELS[-(-value * (len(LEVELS) - 1) // most)] for value in values)


def plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def rate(per_s: float | None) -> str:
    return "-" if per_s is None else f"{per_s:.1f}" if 0 < per_s < 10 else f"{per_s:,.0f}"
