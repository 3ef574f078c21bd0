"""Calls that note each of their runs in a file, and return a value of a given size."""

from typing import Any

import tiflow


def letters(path: str, size: int) -> str:
    with open(path, "a", encoding="utf-8") as file:
        file.write(f"{size}\n")
    return "x" * size


def letters_of(item: list[Any]) -> str:
    return letters(*item)


step = tiflow.task(letters)


@tiflow.job
def child(path: str) -> str:
    return step(path, 70_001)


@tiflow.job
def workflow(path: str) -> str:
    """Take steps of each kind, wait for the signal `go`, and return all their values."""
    started: Any = child.submit(path)
    values = [step(path, 1_002), step(path, 70_003), step.submit(path, 70_004).result(), started.result()]
    tiflow.wait_for_signal("go")
    return "".join(values)
