"""The shell around the pure modules: keys and signals in, lines out."""

import curses
import locale
import os
import select
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from tiflow.cli.cells import width_of
from tiflow.cli.top.fetch import Fetcher
from tiflow.cli.top.keys import move, press
from tiflow.cli.top.screen import render
from tiflow.cli.top.state import State
from tiflow.cli.top.text import Line, Style, in_ascii
from tiflow.errors import FailedPrecondition

if TYPE_CHECKING:
    from tiflow.client.client import Client

STDIN, STDOUT = 0, 1
TICK_S, FRAME_S = 1.0, 0.1  #: longest and shortest time between two frames, unless a key is pressed
ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
KEYS: dict[int | str, str] = {
    curses.KEY_UP: "up",
    curses.KEY_DOWN: "down",
    curses.KEY_LEFT: "left",
    curses.KEY_RIGHT: "right",
    curses.KEY_PPAGE: "pageup",
    curses.KEY_NPAGE: "pagedown",
    curses.KEY_HOME: "home",
    curses.KEY_END: "end",
    **dict.fromkeys((curses.KEY_ENTER, "\n", "\r"), "enter"),
    **dict.fromkeys((curses.KEY_BACKSPACE, "\x7f", "\b"), "backspace"),
    "\t": "tab",
    "\x1b": "escape",
}


def run(client: "Client", logs: "Client") -> int:
    """Show the cluster until the user quits, and return the exit code. The terminal is restored in any case."""
    with ExitStack() as stack:
        # never closed, because threads that hang may outlive this function
        woken, wake = os.pipe()
        os.set_blocking(wake, False)
        stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(wake, warn_on_full_buffer=False))
        signals: set[int] = set()
        for number in (*ENDING, signal.SIGTSTP, signal.SIGWINCH):
            stack.callback(signal.signal, number, signal.signal(number, lambda got, _: signals.add(got)))
        screen = Screen()
        stack.callback(screen.leave)
        fetcher = Fetcher(client, logs, lambda: _notify(wake))
        stack.callback(fetcher.close)
        state, began_s = State(client.context), time.monotonic()
        while not state.done:
            if not os.isatty(STDIN):  # it has hung up, and no signal is sent to all of its processes
                signals.add(signal.SIGHUP)
            if ending := signals.intersection(ENDING):
                return 128 + min(ending)
            if signal.SIGTSTP in signals or _is_in_background():
                signals.discard(signal.SIGTSTP)
                screen.suspend()
                time.sleep(FRAME_S)  # a process without a shell does not stop
                continue
            state = replace(state, now_s=time.monotonic() - began_s)
            state = _step(state, screen, fetcher)
            if not state.done:
                _wait(woken)
    return 0


def _wait(woken: int) -> None:
    """Wait for a key, a signal, an answer or the next second."""
    select.select([STDIN], [], [], FRAME_S)
    if woken in select.select([STDIN, woken], [], [], TICK_S - FRAME_S)[0]:
        os.read(woken, 1 << 16)


def _step(state: State, screen: "Screen", fetcher: Fetcher) -> State:
    for key in screen.pressed():  # first, because they are meant for what is on the screen
        was_asking, state = state.asking, press(state, key)
        if state.confirmed:
            fetcher.carry_out(state.confirmed)
            state = replace(state, confirmed=None)
        if state.done:
            return state
        if state.asking and not was_asking:  # pasted text must not answer a question that was never seen
            curses.flushinp()
    fetcher.follow(state)
    for _ in range(fetcher.changes.qsize()):
        state = fetcher.changes.get()(state)
    width, height = screen.size()
    state = move(replace(state, width=width, height=height), 0)
    fetcher.follow(state)
    screen.draw(render(state))
    return state


def _is_in_background() -> bool:
    with suppress(OSError):  # it is not the controlling terminal
        return os.tcgetpgrp(STDIN) != os.getpgrp()
    return False


def _notify(pipe: int) -> None:
    with suppress(BlockingIOError):
        os.write(pipe, b"\0")


class Screen:
    """A terminal in full-screen mode. Raises FailedPrecondition if it has none."""

    def __init__(self) -> None:
        for name in ("LINES", "COLUMNS"):  # curses would prefer them to the real size
            os.environ.pop(name, None)
        try:
            curses.setupterm()
        except curses.error:
            is_capable = False
        else:
            is_capable = bool(curses.tigetstr("cup"))
        if not is_capable:
            raise FailedPrecondition(
                f"TERM = {os.environ.get('TERM', '')!r}: this terminal is unknown or cannot move its cursor; "
                "set TERM=xterm, or use --once"
            )
        self._is_unicode = locale.getencoding().upper() == "UTF-8"
        self._window = curses.initscr()
        curses.noecho()
        curses.cbreak()
        curses.set_escdelay(25)
        self._window.keypad(True)
        self._window.nodelay(True)
        with suppress(curses.error):
            curses.curs_set(0)
        self._styles = _styles()

    def leave(self) -> None:
        with suppress(curses.error):  # the terminal is gone
            if not curses.isendwin():
                curses.endwin()

    def suspend(self) -> None:
        """Stop the process until `fg`. The next frame returns to full-screen mode."""
        self.leave()
        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)

    def size(self) -> tuple[int, int]:
        with suppress(OSError, curses.error):
            width, height = os.get_terminal_size(STDOUT)
            if width and height and curses.is_term_resized(height, width):
                curses.resizeterm(height, width)
        height, width = self._window.getmaxyx()
        return width, height

    def pressed(self) -> Iterator[str]:
        with suppress(curses.error):  # no key is left
            while True:
                key = self._window.get_wch()
                if key == "\f":  # Ctrl-L
                    self._window.clear()
                elif key in KEYS or isinstance(key, str):
                    yield KEYS.get(key, str(key))

    def draw(self, lines: list[Line]) -> None:
        self._window.erase()
        for row, line in enumerate(lines):
            column = 0
            for text, style in line if self._is_unicode else in_ascii(line):
                with suppress(curses.error):  # raised after the last cell of the screen was written
                    self._window.addstr(row, column, text, self._styles.get(style, curses.A_NORMAL))
                column += width_of(text)
        with suppress(curses.error):
            self._window.refresh()


def _styles() -> dict[Style, int]:
    styles: dict[Style, int] = {
        "bold": curses.A_BOLD,
        "dim": curses.A_DIM,
        "bad": curses.A_BOLD,
        "title": curses.A_BOLD | curses.A_UNDERLINE,
        "selected": curses.A_REVERSE,
        "alarm": curses.A_REVERSE | curses.A_BOLD,
    }
    if os.environ.get("NO_COLOR") or not curses.has_colors():
        return styles
    colors: dict[Style, tuple[int, int]] = {
        "good": (curses.COLOR_GREEN, -1),
        "warn": (curses.COLOR_YELLOW, -1),
        "bad": (curses.COLOR_RED, -1),
        "accent": (curses.COLOR_CYAN, -1),
        "selected": (curses.COLOR_BLACK, curses.COLOR_CYAN),
        "alarm": (curses.COLOR_WHITE, curses.COLOR_RED),
    }
    with suppress(curses.error):  # it has no default colors
        curses.start_color()
        curses.use_default_colors()
        for number, (style, pair) in enumerate(colors.items(), 1):
            curses.init_pair(number, *pair)
            styles[style] = curses.color_pair(number) | styles.get(style, 0) & curses.A_BOLD
    return styles
