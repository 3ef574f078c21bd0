import os
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path

from django_tasks import task
from pydantic import BaseModel, Field

import tiflow


@dataclass
class Order:
    day: date
    total: Decimal


class Change(BaseModel):
    name: str = ""
    tags: list[str] = Field(default_factory=list)
    origin: str = Field(default_factory=lambda: os.environ.get("ORIGIN", "chosen by the worker"))


verdict = tiflow.Signal("verdict", Order)


@tiflow.task
def echo(value=None):
    return repr(value)


@tiflow.task
def book(order: Order | None, unannotated=None):
    return repr((order, unannotated))


@tiflow.task
def update(change: Change, ids: tuple[int, ...]):
    return change.model_dump(exclude_unset=True), change.origin, ids


@tiflow.task
def fail_once(name):
    marker = Path(os.environ["DATA"]) / name
    if not marker.exists():
        marker.touch()
        raise KeyError(name)


@tiflow.workflow
def approval(value=None):
    return repr((value, tiflow.signal("note").result(), tiflow.signal(verdict).result()))


@tiflow.workflow
def mirror(value=None):
    for _ in range(500):
        request = tiflow.request("show").result()
        request.reply(repr(request.value))


@task
def double(number):
    return 2 * number
