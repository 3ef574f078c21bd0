"""Marks for states. Each has a shape as well as a color."""

import os
import sys

import click

from tiflow.cli.common.output import is_live
from tiflow.errors import escape

#: by level: symbol, the same in ASCII, color
_MARKS = {
    "ok": ("●", "+", "green"),
    "info": ("○", "-", "cyan"),
    "warning": ("▲", "!", "yellow"),
    "critical": ("✖", "x", "red"),
}


def has_symbols() -> bool:
    return is_live() and (sys.stdout.encoding or "utf").lower().startswith("utf")


def mark(level: str) -> tuple[str, str]:
    """Return a part for `echo_parts`."""
    return _MARKS[level][0 if has_symbols() else 1] + " ", level


def echo_parts(*parts: str | tuple[str, str]) -> None:
    """Print a line like `echo`. A part with a level or with "bold" has this style in a terminal."""
    line = ""
    for part in parts:
        text, style = (part, "") if isinstance(part, str) else part
        if style and is_live() and not os.environ.get("NO_COLOR"):
            line += click.style(
                escape(text), _MARKS[style][2] if style in _MARKS else None, bold=style == "bold" or None
            )
        else:
            line += escape(text)
    click.echo(line.rstrip())  # noqa: TID251
