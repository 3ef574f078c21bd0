"""Tasks of a module that workers import."""

import os
import time
from pathlib import Path

import tiflow


@tiflow.task
def add(*numbers: int, more: int = 0) -> int:
    return sum(numbers) + more


@tiflow.task(retries=2, retry_on=[ConnectionError, tiflow.TaskFailed], backoff=0)
async def fail(log: Path, errors: list[BaseException | None]) -> int:
    """Raise the next of the errors, crash for None, and return the number of runs if none is left."""
    runs = note_run(log)
    if runs > len(errors):
        return runs
    raise errors[runs - 1] or os._exit(1)


@tiflow.task(retries=1, backoff=0)
def hang_then_fail(log: Path) -> int:
    runs = note_run(log)
    if runs == 1:
        time.sleep(600)
    if runs == 2:
        raise ValueError
    return runs


@tiflow.task
def add_inside(numbers: list[int]) -> list[int]:
    with tiflow.connect():
        return tiflow.gather(add.map(numbers, more=1))


def note_run(log: Path) -> int:
    with log.open("a") as file:
        file.write(".")
    return log.stat().st_size
