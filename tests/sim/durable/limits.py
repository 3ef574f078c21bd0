"""Limits for random programs. The simulator of the scheduler checks that limits hold."""

from collections.abc import Iterator
from random import Random
from typing import Any

from tiflow.spec.limits import LimitSpec, LimitUse

MAIL = {"name": "mail", "concurrency": 2, "rate": "2/s"}
PER_SIZE = {"name": "per-size", "concurrency": 1, "key": "size"}


def add_limits(rng: Random, program: list[Any], number: int) -> tuple[LimitUse, ...]:
    """Give the steps of a program limits, and return the limits of its workflow. Even and odd workflows need each
    other's limits for their steps, so they can deadlock."""
    other = {"name": f"workflow-{(number + 1) % 2}", "concurrency": 1}
    for operation in _calls(program):
        operation[1] = operation[1] | {"limit": rng.sample([MAIL, PER_SIZE, other], rng.randint(0, 2))}
    return (LimitUse(LimitSpec(f"workflow-{number % 2}", 1)),)


def _calls(block: list[Any]) -> Iterator[list[Any]]:
    if block and block[0] in ("call", "submit", "map"):
        yield block
    for part in block:
        if isinstance(part, list):
            yield from _calls(part)
