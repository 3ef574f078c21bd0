"""Makes Celery's `delay_on_commit` and `apply_async_on_commit` write to the outbox."""

from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

from celery.contrib.django.task import DjangoTask
from django.db import DEFAULT_DB_ALIAS

from tiflow.django.outbox.databases import aliases, missing_table, outbox
from tiflow.errors import InvalidArgument
from tiflow.outbox.writing import has_tiflow_broker, is_celery_eager


@cache
def install() -> None:
    """Replace the methods in Celery's own class, because the application's base classes derive from it."""
    DjangoTask.delay_on_commit = _through_outbox(DjangoTask.delay_on_commit, "delay")
    DjangoTask.apply_async_on_commit = _through_outbox(DjangoTask.apply_async_on_commit, "apply_async")


def _through_outbox(original: Callable[..., None], method: str) -> Callable[..., None]:
    @wraps(original)
    def on_commit(task: Any, /, *args: Any, **kwargs: Any) -> None:
        if is_celery_eager(task.app) or not has_tiflow_broker(task.app):
            original(task, *args, **kwargs)
        elif DEFAULT_DB_ALIAS not in aliases():  # Celery always waits for this database
            raise InvalidArgument(missing_table(DEFAULT_DB_ALIAS))
        else:
            _write(task.app, partial(getattr(task, method), *args, **kwargs))

    return on_commit


def _write(app: Any, send: Callable[[], Any]) -> None:
    from tiflow.outbox import celery_messages

    _, messages = celery_messages.capture(app, send)
    # A refusal of one message must not leave the rows of the others.
    rows = [celery_messages.new_row(message, outbox._keys(), data_only=outbox._data_only) for message in messages]
    for message, row in zip(messages, rows, strict=True):
        outbox.insert(DEFAULT_DB_ALIAS, row, client=message.broker.client)
