"""Workflows. Their steps append a line to a log, so that tests see how often each has run."""

import functools
import os
import random
import time
from dataclasses import dataclass
from pathlib import Path

import tiflow


@dataclass
class Basket:
    items: list[str]


class Invoice:
    def __init__(self):
        self.discount = 0

    @tiflow.task
    def look_up_discount(self):
        self.discount = 20

    def waive(self):
        self.discount = 100


@tiflow.task
def note(log: Path, name: str, *values):
    with log.open("a") as file:
        print(name, tiflow.current().attempt, file=file)
    return random.random() + sum(values)


@tiflow.task
def fail_unless(log: Path, name: str, gate: Path):
    note(log, name)
    if not gate.exists():
        raise LookupError(name)
    return name


@tiflow.task
def wait_for(gate: Path, value=None):
    while not gate.exists():
        time.sleep(0.01)
    return value


@tiflow.task(retries=1, backoff=0.01)
def crash_once(log: Path):
    note(log, "crash")
    if log.read_text().count("crash") == 1:
        os._exit(1)
    return tiflow.current()


@tiflow.task(retries=2, retry_on=ConnectionError, backoff=0.01)
def flaky(log: Path, failures: int):
    note(log, "flaky")
    if log.read_text().count("flaky") <= failures:
        raise ConnectionError(tiflow.current().key)
    return tiflow.current().key


@tiflow.task
def same(value):
    return value


@tiflow.task
def fill(basket: Basket):
    basket.items.append("added by a step")
    return basket


@tiflow.workflow
def run(function, *args):
    """Let a test define its job where it is used."""
    return function(*args)


REMEMBERED: dict[Path, float] = {}
cached_task = functools.cache(note)


@functools.cache
def cached(log: Path):
    return note(log, "step")


def remembered(log: Path):
    if log not in REMEMBERED:
        REMEMBERED[log] = note(log, "step")
    return REMEMBERED[log]


def through_cached_task(log: Path):
    return cached_task(log, "step")


def replay() -> None:
    """Let the workflow go on in a replay."""
    if tiflow.current().fence == tiflow.task(lambda: tiflow.current().fence)():
        os._exit(1)
