"""The progress bar of jobs, futures and transfers, on stderr."""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Self

from tiflow.base.terminal import span
from tiflow.base.threads import OwnThread
from tiflow.errors import escape

if TYPE_CHECKING:
    from rich.live import Live

FIRST_DRAW_S = 0.5  #: shorter work shows no bar, and does not pay for importing rich
REDRAW_S = 0.2
BAR_CELLS = 20


class ProgressBar:
    """A line that a thread redraws with rich, and that is erased at the end. Without a terminal it draws nothing."""

    def __init__(self, *, quiet: bool = False) -> None:
        self.is_drawn = not quiet and sys.stderr is not None and sys.stderr.isatty()
        self._began_s = time.monotonic()
        self._state: tuple[float, float | None, str] = (0, None, "")
        self._live: Live | None = None
        self._hiders = 0
        self._done, self._lock = threading.Event(), threading.Lock()
        self._thread = OwnThread(target=self._redraw, name="tiflow-progress", daemon=True)

    def __enter__(self) -> Self:
        if self.is_drawn:
            _shown.append(self)
            self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        if self.is_drawn:
            self._done.set()
            with self._lock:
                self._erase()
            _shown.remove(self)

    def show(self, done: float, total: float | None, text: str) -> None:
        """Set what the next redraw shows. Without a `total`, the bar only shows that work is going on."""
        self._state = done, total, text

    def say(self, message: str) -> None:
        """Print a message above the bar. Continuation lines are indented, so they cannot imitate another message."""
        with hidden():
            print(escape(message, keep="\n\t").replace("\n", "\n  "), file=sys.stderr, flush=True)

    def _redraw(self) -> None:
        self._done.wait(FIRST_DRAW_S)
        while not self._done.is_set():
            with self._lock, suppress(OSError, ValueError):  # the terminal may be gone
                if not (self._hiders or self._done.is_set()):
                    self._draw()
            self._done.wait(REDRAW_S)

    def _draw(self) -> None:
        from rich import progress_bar
        from rich.console import Console
        from rich.live import Live
        from rich.table import Table
        from rich.text import Text

        done, total, text = self._state
        share = f"{min(1, done / total):4.0%}" if total else ""
        line = Table.grid(padding=(0, 1))
        line.add_row(
            progress_bar.ProgressBar(total or None, done, BAR_CELLS, complete_style="cyan", pulse_style="cyan"),
            Text(share),
            Text(span(max(1, round(time.monotonic() - self._began_s))), "dim"),
            Text(escape(text), no_wrap=True, overflow="ellipsis"),
        )
        if self._live is None:
            # rich would send what the program prints to stderr, and read it as markup
            self._live = Live(
                console=Console(stderr=True),
                auto_refresh=False,
                transient=True,
                redirect_stdout=False,
                redirect_stderr=False,
            )
            self._live.start()
            self._live.console.show_cursor()  # it would stay hidden if the program is killed
        self._live.update(line, refresh=True)

    def _erase(self) -> None:
        live, self._live = self._live, None
        if live is not None:
            with suppress(OSError, ValueError):
                live.stop()


_shown: list[ProgressBar] = []


@contextmanager
def hidden() -> Iterator[None]:
    """Erase the bars while something else is printed."""
    bars = list(_shown)
    for bar in bars:
        with bar._lock:
            bar._hiders += 1
            bar._erase()
    try:
        yield
    finally:
        for bar in bars:
            with bar._lock:
                bar._hiders -= 1
