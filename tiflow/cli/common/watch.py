"""--watch: repeats a command."""

import io
import sys
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from typing import NoReturn

import click

from tiflow.cli.common.cells import cut, width_of, wrap
from tiflow.cli.common.options import given
from tiflow.cli.common.output import end_with_reader, is_live, local_time, print_error, span, terminal_size
from tiflow.errors import Throttled, Unavailable

PERIOD_S = 1.0
_HOME, _CLEAR_LINE, _CLEAR_BELOW, _NO_WRAP, _WRAP = "\x1b[H", "\x1b[K", "\x1b[J", "\x1b[?7l", "\x1b[?7h"


def watch(run: Callable[[], object]) -> NoReturn:
    """Redraw the output of `run` on a terminal; elsewhere, print it whenever it changes. An outage is shown, and
    ends the command only if no master has ever answered. Raises the other errors of `run`."""
    previous: tuple[str, str] | None = None
    last, last_s = "", 0.0  #: the last whole output, and its time
    context, redraws = click.get_current_context(), is_live()
    context.color = redraws or None
    end_with_reader()
    while True:
        out = _Capture(redraws)
        err = out if redraws else _Capture(False)
        try:
            with redirect_stdout(out), redirect_stderr(err):
                run()
            current = out.getvalue(), err.getvalue()
            last, last_s = current[0], time.monotonic()
        except (Unavailable, Throttled) as error:  # without what it has printed so far, which is incomplete
            if previous is None:
                raise
            with redirect_stderr(err := _Capture(False)):
                print_error(error)
            banner = "\n".join(wrap(err.getvalue(), terminal_size().columns))
            kept = f"{banner}\nThis view is {span(round(time.monotonic() - last_s))} old:\n{last}"
            current = kept * redraws, err.getvalue()
        if redraws:
            _draw(f"{context.command_path}, {local_time(int(time.time()) * 1_000)}; Ctrl-C ends it", current[0])
        elif current != previous:
            between = (
                {"table": "\n", "wide": "\n", "yaml": "---\n"}.get(given().format, "")
                if previous and current[0]
                else ""
            )
            print(between + current[0], end="", flush=True)
            print(current[1], end="", file=sys.stderr, flush=True)
        previous = current
        time.sleep(PERIOD_S)


class _Capture(io.StringIO):
    def __init__(self, is_terminal: bool) -> None:
        super().__init__()
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal


def _fitted(line: str, width: int) -> str:
    """A line that is cut loses its colors."""
    plain = click.unstyle(line).expandtabs()
    return line if width_of(plain) <= width else cut(plain, width)


def _draw(title: str, text: str) -> None:
    size = terminal_size()
    lines, height = [title, "", *text.splitlines()], max(4, size.lines - 1)
    if len(lines) > height:
        lines[height - 1 :] = [f"… and {len(lines) - height + 1} more lines"]
    frame = "".join(f"{_CLEAR_LINE}{_fitted(line, size.columns)}\n" for line in lines)
    print(_HOME + _NO_WRAP + frame + _WRAP + _CLEAR_BELOW, end="", flush=True)
