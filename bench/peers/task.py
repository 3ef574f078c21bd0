"""The functions that all systems run."""

import os
import time

Item = int | str


def work(item: Item) -> Item:
    """Return the item. A string names a directory: record the PID there and wait for the file `go` first."""
    if isinstance(item, str):
        open(f"{item}/{os.getpid()}.pid", "w").close()
        while not os.path.exists(f"{item}/go"):
            time.sleep(0.005)
    return item


def tally(path: str) -> None:
    """Append a byte to a file, whose size then counts the tasks that have run."""
    with open(path, "ab", buffering=0) as file:
        file.write(b".")
