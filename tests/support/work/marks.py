"""Tasks that record in a file when they run, so that tests can detect overlaps, restarts and deaths."""

import fcntl
import json
import os
import time
from pathlib import Path
from typing import Any


def mark(path: str, event: str) -> None:
    line = json.dumps(
        {
            "event": event,
            "index": int(os.environ["TIFLOW_INDEX"]),
            "attempt": int(os.environ["TIFLOW_ATTEMPT"]),
            "pid": os.getpid(),
            "at": time.clock_gettime(time.CLOCK_MONOTONIC),
        }
    )
    with open(path, "a", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(line + "\n")


def hold(item: list[Any]) -> int:
    """Run for item[1] seconds, and record every 20 ms that the task is alive."""
    path, seconds = item
    mark(path, "start")
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(0.02)
        mark(path, "alive")
    mark(path, "end")
    return int(os.environ["TIFLOW_ATTEMPT"])


def hold_until(item: list[str]) -> int:
    """Run until the file item[1] exists, and record every 20 ms that the task is alive."""
    path, gate = item
    mark(path, "start")
    while not os.path.exists(gate):
        time.sleep(0.02)
        mark(path, "alive")
    mark(path, "end")
    return int(os.environ["TIFLOW_ATTEMPT"])


def read(path: str | Path) -> list[dict[str, Any]]:
    file = Path(path)
    text = file.read_text() if file.exists() else ""
    lines = text[: text.rfind("\n") + 1].splitlines()  # the last line may be incomplete
    # a killed task may have left a partial line before the next one
    return [json.loads(line[line.rfind(_BEGINNING) :]) for line in lines]


_BEGINNING = '{"event"'


def gated(path: str) -> None:
    """Run until the file exists."""
    while not os.path.exists(path):
        time.sleep(0.02)


def brief_or_gated(gate: str | None) -> None:
    """Run until the file exists, or for 10 ms if the item names no file."""
    if gate is None:
        time.sleep(0.01)
    else:
        gated(gate)


def gated_once(item: list[Any]) -> str:
    """Record the start, run until the gate exists, and return a large result."""
    path, gate, number = item
    mark(path, "start")
    while not os.path.exists(gate):
        time.sleep(0.2)
    return str(number) * 1_000


def echo(item: Any) -> Any:
    return item


def big(size: int) -> bytes:
    return bytes(range(256)) * (size // 256)


def fail(item: Any) -> None:
    raise ValueError(f"no luck with {item}")


def fail_until(item: list[Any]) -> int:
    """Fail in all attempts before attempt item[0]."""
    attempt = int(os.environ["TIFLOW_ATTEMPT"])
    if attempt < item[0]:
        raise ValueError(f"attempt {attempt}")
    return attempt


def die(item: Any) -> None:
    os._exit(3)


def talk(item: str) -> None:
    print(f"said {item}")


def fork(path: str) -> int:
    """Fork a child process that returns from the function like its parent."""
    child = os.fork()
    mark(path, "parent" if child else "child")
    return child


def slow(seconds: float) -> None:
    time.sleep(seconds)


def whoami(item: Any) -> str:
    """Return the data directory of the executor."""
    return os.path.dirname(os.path.dirname(os.getcwd()))


def burn(mib: int) -> int:
    data = bytearray(mib << 20)
    data[::4096] = data[::4096]
    return sum(range(2_000_000))
