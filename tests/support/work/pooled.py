"""Functions that tests call through `Client.executor()`. Executors import this module by name."""

import os
import signal
import threading
import time
from pathlib import Path
from typing import Any


def square(x: int) -> int:
    return x * x


def capture(*args: Any, **kwargs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    return args, kwargs


def pid(_: Any = None) -> int:
    return os.getpid()


def note(path: str, word: str) -> str:
    with open(path, "a", encoding="utf-8") as file:
        file.write(f"{word}\n")
    return word


def notes(path: str | Path) -> list[str]:
    return Path(path).read_text().split() if Path(path).exists() else []


def hold(path: str, word: str, gate: str) -> str:
    """Record the start, run until the file `gate` exists, and record how the call ends."""
    try:
        note(path, word)  # a test may stop the call as soon as it sees this
        while not os.path.exists(gate):
            time.sleep(0.01)
    except SystemExit:
        note(path, f"{word}-stopped")
        raise
    note(path, f"{word}-ended")
    return word


def inverse(x: int) -> float:
    return 1 / x


def die(_: Any = None) -> None:
    os._exit(3)


def blob(size: int) -> bytes:
    return os.urandom(1) + bytes(size - 1)


def lock(_: Any = None) -> Any:
    return threading.Lock()


class Picky(Exception):
    """An exception whose constructor has other parameters than Exception."""

    def __init__(self, one: str, other: str) -> None:
        super().__init__(f"{one}, {other}")
        self.other = other


class Heavy(Exception):
    """An exception that cannot be pickled."""

    def __init__(self) -> None:
        super().__init__("holds a lock")
        self.lock = threading.Lock()


def picky() -> None:
    raise Picky("one", "other")


def heavy() -> None:
    raise Heavy


def slow_square(x: int) -> int:
    time.sleep(0.005)
    return x * x


def first_plus(numbers: list[int], number: int) -> int:
    return numbers[0] + number


class Learner:
    """An object that each call changes."""

    seen = 0

    def learn(self, more: int) -> int:
        self.seen += more
        return self.seen


_initialized: list[str] = []


def initialize(word: str) -> None:
    _initialized.append(word)


def initialized(_: Any = None) -> tuple[str, ...]:
    return tuple(_initialized)


def alone(path: str) -> bool:
    """Whether no other call of this function runs at the same time."""
    try:
        os.mkdir(path)
    except FileExistsError:
        return False
    time.sleep(0.005)
    os.rmdir(path)
    return True


def end_at_once(count: int) -> int:
    """Fork processes that wait for a signal, and terminate each at once. Return how many ended by SIGTERM."""
    ended = 0
    for _ in range(count):
        if not (pid := os.fork()):
            signal.alarm(5)  # if the signal is lost
            signal.pause()
        os.kill(pid, signal.SIGTERM)
        ended += os.waitpid(pid, 0)[1] == signal.SIGTERM
    return ended
