"""Lines of styled text that fit a terminal, whatever characters they are made of."""

import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from tiflow.terminal import escape

Style = Literal["", "bold", "dim", "good", "warn", "bad", "accent", "title", "selected", "alarm"]
LEVELS = "▁▂▃▄▅▆▇█"
_ASCII = str.maketrans(LEVELS + "■·…●▲▼\N{MULTIPLICATION SIGN}", "_.-:=+*#" + "#.~*^vx")
_INVISIBLE = ("Cf", "Cn")  #: terminals disagree on the width of format characters and of unassigned ones


class Span(NamedTuple):
    text: str
    style: Style = ""


Line = list[Span]


def width_of(text: str) -> int:
    """Return the number of cells that escaped text takes."""
    return len(text) if text.isascii() else sum(map(_cells, text))


def _cells(char: str) -> int:
    if unicodedata.category(char) in ("Mn", "Me"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


def safe(text: str) -> str:
    """Escape what a terminal would interpret or hide."""
    text = escape(text)
    if text.isprintable():
        return text
    return "".join(ascii(char)[1:-1] if unicodedata.category(char) in _INVISIBLE else char for char in text)


def _head(text: str, width: int) -> str:
    """Return the longest start of `text` that fits."""
    if text.isascii():
        return text[: max(0, width)]
    for index, char in enumerate(text):
        if (width := width - _cells(char)) < 0:
            return text[:index]
    return text


def cut(text: str, width: int) -> str:
    """Escape text, and shorten it to at most `width` cells."""
    if width <= 0:
        return ""
    text = safe(text[: 4 * width + 1])  # the rest cannot be seen, and may be huge
    return text if width_of(text) <= width else _head(text, width - 1) + "…"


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


def wrap(text: str, width: int) -> Iterator[str]:
    """Yield the escaped lines of a text, broken at spaces where possible."""
    for rest in map(safe, text.expandtabs(4).split("\n")):
        while len(head := _head(rest, width) or rest[:1]) < len(rest):
            head = head[: head.rfind(" ") + 1] or head
            yield head.rstrip()
            rest = rest[len(head) :]
        yield rest


def in_ascii(line: Line) -> Line:
    """Replace all other characters, without changing the width."""
    return [
        Span("".join(char if char.isascii() else "?" * _cells(char) for char in text.translate(_ASCII)), style)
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
