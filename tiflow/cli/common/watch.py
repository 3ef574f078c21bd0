"""--watch: repeats a command."""

import io
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from typing import NamedTuple

import click

from tiflow.cli.common.options import given
from tiflow.cli.common.output import end_with_reader, is_live, print_error, span
from tiflow.errors import Throttled, Unavailable

PERIOD_S = 1.0
_SEPARATORS = {"table": "\n", "wide": "\n", "yaml": "---\n"}


class _Frame(NamedTuple):
    out: str | None  #: None during an outage
    err: str


def watch(run: Callable[[], object]) -> None:
    """Redraw the output of `run` on a terminal; elsewhere, print it whenever it changes.

    An outage is displayed, and ends the command only if no master has ever answered. Other errors of `run` are
    raised.
    """
    end_with_reader()
    if is_live():
        click.get_current_context().color = True
        _redraw(_frames(run))
        return
    previous = None
    for frame in _frames(run):
        if frame == previous:
            continue
        if previous and frame.out:
            print(_SEPARATORS.get(given().format, ""), end="")
        print(frame.out or "", end="", flush=True)
        print(frame.err, end="", file=sys.stderr, flush=True)
        previous = frame


def _frames(run: Callable[[], object]) -> Iterator[_Frame]:
    has_answered = False
    while True:
        out, err = _Capture(is_live()), io.StringIO()
        with redirect_stdout(out), redirect_stderr(err):
            try:
                run()
                has_answered = True
                text = out.getvalue()
            except (Unavailable, Throttled) as error:
                if not has_answered:
                    raise
                print_error(error)
                text = None  # the output of `run` so far is incomplete
        yield _Frame(text, err.getvalue())
        time.sleep(PERIOD_S)


def _redraw(frames: Iterator[_Frame]) -> None:
    from rich.console import Console, Group
    from rich.live import Live
    from rich.text import Text

    title = f"{click.get_current_context().command_path} (press Ctrl-C to quit)"
    view, viewed_at_s = Text(), 0.0
    with Live(console=Console(file=sys.stdout), auto_refresh=False, redirect_stdout=False) as live:
        live.console.show_cursor()  # it would stay hidden if the command is killed
        for frame in frames:
            if frame.out is None:
                age = span(round(time.monotonic() - viewed_at_s))
                banner = Text(f"{frame.err}This view is {age} old:", "red")
            else:
                banner = Text(f"{time.strftime('%H:%M:%S')}  {title}\n", "dim")
                view = Text.from_ansi(frame.out + frame.err)  # `output` has escaped the text of users
                viewed_at_s = time.monotonic()
            live.update(Group(banner, view), refresh=True)


class _Capture(io.StringIO):
    def __init__(self, is_terminal: bool) -> None:
        super().__init__()
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal
