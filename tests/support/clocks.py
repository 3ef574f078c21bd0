"""Wrong wall clocks for the processes of a cluster, and virtual clocks for one thread and for an event loop."""

import asyncio
import selectors
import threading
import time
from pathlib import Path

_PATCH = """
import pathlib, time
file, real = pathlib.Path({file!r}), time.time_ns
time.time_ns = lambda: real() + int(file.read_text())
"""


class WrongClocks:
    """The clocks of the named processes, which can be set while they run. `patches` are for `Cluster`."""

    def __init__(self, directory: Path, *names: str) -> None:
        self._files = {name: directory / f"{name}.clock" for name in names}
        self.patches = {name: _PATCH.format(file=str(file)) for name, file in self._files.items()}
        self.set(0, *names)

    def set(self, ahead_s: float, *names: str) -> None:
        for name in names:
            draft = self._files[name].with_suffix(".draft")
            draft.write_text(str(round(ahead_s * 1e9)))
            draft.replace(self._files[name])


class VirtualTime:
    """A replacement for the module `time`. Its clock advances only in `sleep`, which returns at once.

    Other threads keep the real time, because the clients of earlier tests may still be retrying in the background.
    """

    def __init__(self) -> None:
        self._thread = threading.current_thread()
        self._began_s = time.monotonic()
        self.slept_s = 0.0

    def monotonic(self) -> float:
        if threading.current_thread() is not self._thread:
            return time.monotonic()
        return self._began_s + self.slept_s

    def sleep(self, seconds: float) -> None:
        if threading.current_thread() is self._thread:
            self.slept_s += seconds
        else:
            time.sleep(seconds)


class SkippingSelector(selectors.DefaultSelector):
    """Skips the time that the loop would wait, so that the speed of the machine cannot change the result."""

    now_s = 0.0

    def select(self, timeout=None):
        self.now_s += timeout
        return []


class SkippingLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self.clock = SkippingSelector()
        super().__init__(self.clock)

    def time(self) -> float:
        return self.clock.now_s
