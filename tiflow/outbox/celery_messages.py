"""Celery messages as rows. Celery builds the message inside the transaction, and the catalog is read at delivery."""

import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from tiflow.celery import sending
from tiflow.celery.broker import broker_of_app
from tiflow.celery.capturing import Captured, captured
from tiflow.celery.messages import Message
from tiflow.client.client import Client
from tiflow.client.starting.by_name import NamedFunction
from tiflow.outbox.rows import CELERY_TARGET, Keys, Row, StoredCall, signed
from tiflow.outbox.writing import check_size, naming_the_way_out, now_ms
from tiflow.python import middleware, runner
from tiflow.spec.deployed.call_options import check_data_options
from tiflow.spec.deployed.celery_messages import check_is_data, function_name


def capture(app: Any, send: Callable[[], Any]) -> tuple[Any, list[Captured]]:
    """Call a function such as `delay`, and return its result and its messages, which are not sent."""
    runner.refuse_in_workflow()
    with captured(app) as messages:
        return send(), messages


def new_row(one: Captured, keys: Keys, *, data_only: bool = False) -> Row:
    """Show a message to middleware, and return its row. Raises InvalidArgument if the message is too large, and
    PermissionDenied if an outbox that is data only cannot hold it."""
    check_size(one.task, one.message)
    name = function_name(one.task)
    options = middleware.added_options(name, "start", {"id": one.job_id}, ((one.message,), {}))
    if data_only:
        with naming_the_way_out():
            check_is_data(one.message)
            check_data_options(options)
    call = StoredCall(CELERY_TARGET, one.message, options)
    return signed(Row(uuid.uuid4().hex, one.job_id, f"{one.broker.app}/{name}", now_ms(), call.encode()), keys)


def function_for(client: Client, row: Row, message: bytes, options: dict[str, Any]) -> NamedFunction:
    """Return the function that runs the message of a row, with the current options of the message's queue."""
    sender = broker_of_app(client, row.task.partition("/")[0])
    to = sending.destination_of(sender, Message.decode(message), row.job_id)
    function = to.broker.function(to.function, options | to.options, to.texts)
    return replace(function, _is_prepared=True)  # middleware has seen the message in `new_row`
