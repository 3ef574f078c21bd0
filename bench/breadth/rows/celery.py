"""A Celery application whose broker is tiflow."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from bench.breadth.trial import Trial, row
from tests.support.cluster import eventually


@contextmanager
def running(trial: Trial, function: str, jobs: int) -> Iterator[Any]:
    """Measure a block that uses the module `shop`, and the jobs of `function` that follow from it."""
    shop = import_module("shop")
    newest = trial.client.jobs(limit=1)
    filters = {"function": f"shop/{function}", "submitted_after_ms": newest[0].submitted_at_ms + 1 if newest else 0}
    with trial.timed():
        yield shop
        eventually(lambda: is_done(trial, shop, filters["function"]), within_s=200, every_s=0.2)
    assert len(trial.client.jobs(state="succeeded", limit=jobs + 1, **filters)) == jobs


def is_done(trial: Trial, shop: Any, function: str) -> bool:
    with shop.engine.connect() as connection:
        if connection.exec_driver_sql("SELECT 1 FROM tiflow_outbox LIMIT 1").first():
            return False
    return not trial.client.jobs(function=function, state=("waiting", "running"), limit=1)


@row(50, "tasks")
def delay(trial: Trial) -> None:
    with running(trial, "celery_echo", trial.size) as shop:
        for word in trial.words:
            shop.celery_echo.delay(word)


@row(50, "tasks")
def group(trial: Trial) -> None:
    with running(trial, "celery_echo", trial.size) as shop:
        import_module("celery").group(shop.celery_echo.s(word) for word in trial.words).delay()


@row(5, "tasks")
def chain(trial: Trial) -> None:
    """Each message holds the rest of its chain, so long chains are quadratic with any broker."""
    with running(trial, "celery_echo", trial.size) as shop:
        import_module("celery").chain(*(shop.celery_echo.si(word) for word in trial.words)).delay()


@row(2_000, "words")
def large_message(trial: Trial) -> None:
    with running(trial, "celery_echo", 1) as shop:
        shop.celery_echo.delay(trial.words)
