"""The function that all systems run."""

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
