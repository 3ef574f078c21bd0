"""Text that fits a terminal, whatever characters it is made of."""

import unicodedata
from collections.abc import Iterator

from tiflow.errors import escape

_INVISIBLE = ("Cf", "Cn")  #: terminals disagree on the width of format characters and of unassigned ones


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


def wrap(text: str, width: int) -> Iterator[str]:
    """Yield the escaped lines of a text, broken at spaces where possible."""
    for rest in map(safe, text.expandtabs(4).split("\n")):
        while len(head := _head(rest, width) or rest[:1]) < len(rest):
            head = head[: head.rfind(" ") + 1] or head
            yield head.rstrip()
            rest = rest[len(head) :]
        yield rest
