"""Calls that note each of their runs in a file, and return a value of a given size."""

from pathlib import Path
from typing import Any

import tiflow
from tiflow.replay import data


def letters(path: str, size: int) -> str:
    with open(path, "a", encoding="utf-8") as file:
        file.write(f"{size}\n")
    return "x" * size


def letters_of(item: list[Any]) -> str:
    return letters(*item)


step = tiflow.task(letters)


@tiflow.workflow
def child(path: str) -> str:
    return step(path, 70_001)


@tiflow.workflow
def workflow(path: str) -> str:
    """Take steps of each kind, wait for the signal `go`, and return all their values."""
    started: Any = child.submit(path)
    values = [step(path, 1_002), step(path, 70_003), step.submit(path, 70_004).result(), started.result()]
    tiflow.signal("go").result()
    return "".join(values)


@tiflow.workflow
def impatient(path: str, broken: str) -> int:
    """Create the file `broken`, and take a step in a process whose time limits for storing values are short."""
    data.STORE_S_MAX = 0.0
    own_upload = data._own_upload

    def short_upload(project: str) -> Any:
        upload = own_upload(project)
        upload.blobs._masters.timeout_s = 1.0
        return upload

    data._own_upload = short_upload
    return len(break_and_return(path, broken))


@tiflow.task
def break_and_return(path: str, broken: str) -> str:
    Path(broken).touch()
    return letters(path, 70_000)
