"""Lets Celery build and publish messages that an outbox sends later. This needs no cluster."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from tiflow.celery.broker import Broker
from tiflow.celery.messages import Message


class Captured(NamedTuple):
    broker: Broker
    message: bytes  #: encoded
    task: str
    job_id: str


@dataclass
class Capture:
    app: Any  #: the sender's Celery application, whose settings take the place of the catalog
    messages: list[Captured] = field(default_factory=list)

    def add(self, broker: Broker, message: Message, job_id: str) -> None:
        message = replace(message, may_be_revoked=True)  # `revoke` finds no job while the message is in a table
        self.messages.append(Captured(broker, message.encode(), message.task, job_id))


current: ContextVar[Capture | None] = ContextVar("tiflow_celery_capture", default=None)


@contextmanager
def captured(app: Any) -> Iterator[list[Captured]]:
    """Collect the messages that this thread publishes, instead of starting their jobs."""
    from tiflow.base.context_variables import SetTo  # a sender that sends no group never needs it

    capture = Capture(app)
    with SetTo(current, capture):
        yield capture.messages
