"""A workflow whose steps write their effects to a file, and return values that differ in each attempt."""

import json
import os
import random
import time
from typing import Any

import tiflow

STEPS = 12  #: calls of `effect` in an `order`, with those of its child


def note(path: str, **fields: Any) -> None:
    with open(path, "a", encoding="utf-8") as file:
        file.write(json.dumps(fields | {"pid": os.getpid()}) + "\n")


@tiflow.task(retries=50, backoff=0.001)
def effect(path: str, *inputs: Any, size: int = 0) -> list[Any]:
    step, nonce = tiflow.current(), os.urandom(8).hex()
    note(path, key=step.key, attempt=step.fence, nonce=nonce, job=step.job_id, number=step.step)
    time.sleep(random.random() * 0.02)  # so that kills hit steps
    if random.random() < 0.05:
        raise ConnectionError(nonce)
    return [step.key, step.fence, nonce, "x" * size]


@tiflow.workflow
def parcel(path: str, first: list[Any]) -> list[Any]:
    return [effect(path, first), effect.submit(path, first)]


@tiflow.workflow
def order(path: str) -> tuple[list[Any], list[Any]]:
    """Return the values of all steps, and the signals. Each replay notes the durable values that it sees."""
    values: list[Any] = []
    noted = 0

    def see(*new: list[Any], is_last_direct: bool = False) -> None:
        """The value of a direct call may change until the next step has begun, so it is noted later."""
        nonlocal noted
        values.extend(value[:3] for value in new)
        durable = len(values)
        if is_last_direct:
            durable -= 1
        for value in values[noted:durable]:
            note(path, seen=value)
        noted = durable

    try:
        first = effect(path)
        see(first, is_last_direct=True)
        futures = effect.map([path] * 3, [first] * 3)
        futures += [effect.submit(path, futures, size=1_000), effect.submit(path, size=100_000)]
        child: Any = parcel.submit(path, first)
        for future in tiflow.as_completed(futures):
            see(future.result())
        see(effect(path, values), is_last_direct=True)  # the job fails if a replay sees another order
        signals = [tiflow.signal("go").result() for _ in range(3)]
        tiflow.sleep(0.1)
        see(*child.result(), effect(path, futures[-1]), effect(path, signals), is_last_direct=True)
    finally:
        see(effect(path, len(values)), is_last_direct=True)
    return values, signals
