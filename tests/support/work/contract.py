"""The functions of tests/api/test_same_outcome_everywhere.py. Each attempt appends what it has seen to a file."""

import asyncio
import contextvars
import json
import os
import time
from pathlib import Path
from typing import Any

import tiflow

TENANT = contextvars.ContextVar("tenant", default="unset")
VALUE = {"a set": {1, 2}, "a tuple": (None, b"bytes")}


class Declined(LookupError):
    """An exception that plain pickling cannot rebuild."""

    def __init__(self, code: int, *, hint: str) -> None:
        super().__init__(f"declined with {code}")
        self.hint = hint


def set_up() -> None:
    os.environ["WAS_SET_UP"] = "yes"


def read(book: str | Path) -> list[dict[str, Any]]:
    """Return what the attempts have recorded."""
    if not os.path.exists(book):
        return []
    complete_lines = Path(book).read_text().split("\n")[:-1]
    return [json.loads(line) for line in complete_lines]


def _record(book: str) -> int:
    """Return the number of attempts so far."""
    attempt = tiflow.current()
    seen = {
        "job_id": attempt.job_id,
        "key": attempt.key,
        "tenant": TENANT.get(),
        "variables": [os.environ.get(name) for name in ("COLOR", "WAS_SET_UP", "OMP_NUM_THREADS")],
    }
    TENANT.set("left by an attempt")
    with open(book, "a") as file:
        file.write(json.dumps(seen) + "\n")
    return len(read(book))


def behave(plan: list[str]) -> object:
    """`plan` has the path of the book, and then the action of each attempt. The last action is repeated."""
    book, *actions = plan
    number = min(_record(book), len(actions))
    match actions[number - 1]:
        case "raise":
            raise Declined(402, hint="no funds")
        case "crash":
            os._exit(3)
        case "hang":
            time.sleep(600)
    return VALUE


async def behave_async(plan: list[str]) -> object:
    await asyncio.sleep(0)
    return behave(plan)


@tiflow.workflow
def call_step(name: str, options: dict[str, Any], plan: list[str]) -> object:
    return tiflow.task(FUNCTIONS[name], **options)(plan)


@tiflow.workflow
def submit_step(name: str, options: dict[str, Any], plan: list[str]) -> object:
    return tiflow.task(FUNCTIONS[name], **options).submit(plan).result()


FUNCTIONS: dict[str, Any] = {"behave": behave, "behave_async": behave_async}
