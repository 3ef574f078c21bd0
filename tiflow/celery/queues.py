"""Answers questions about the messages of an app from the masters' index, and purges queues.

As with a broker whose workers are running, a queue contains the messages that are due and that no worker has
received. Every sender imports this module, so it imports what only monitoring needs on demand.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any

from kombu.utils.encoding import bytes_to_str

from tiflow.celery.broker import Broker, broker_for
from tiflow.celery.messages import ID_LABEL, QUEUE_LABEL
from tiflow.errors import FailedPrecondition, NotFound, Unauthenticated
from tiflow.python import running
from tiflow.rpc.api.apps import LISTED_MESSAGES_MAX, ListedMessage, ListMessages, MessageList, Stage
from tiflow.spec.deployed.celery_messages import function_name


def lenient_at_import() -> suppress:
    """Let an application's check of its broker pass while an executor imports the application.

    At its first deploy the app does not exist yet, and an import that serves no call has no valid token."""
    ignored = (NotFound, Unauthenticated) if running.is_importing else ()
    return suppress(*ignored)


def length(broker: Broker, queue: str) -> int:
    with lenient_at_import():
        return _queued(broker, queue, 0).total
    return 0


def _queued(broker: Broker, queue: str, limit: int) -> MessageList:
    return _ask(broker, ListMessages(broker.consumer_of(queue).app, "queued", queue, limit))


def all_messages(broker: Broker, stage: Stage, celery_id: str = "") -> tuple[ListedMessage, ...]:
    """Return the messages of all queues in a stage, or those with an id. Raises FailedPrecondition for too many."""
    found = _ask(broker, ListMessages(broker.app, stage, limit=LISTED_MESSAGES_MAX, celery_id=celery_id))
    if found.total > LISTED_MESSAGES_MAX:
        raise FailedPrecondition(
            f"app {broker.app} has {found.total:,} {stage} tasks, and `inspect` lists at most "
            f"{LISTED_MESSAGES_MAX:,}; use `tiflow job list` instead"
        )
    return found.messages


def _ask(broker: Broker, request: ListMessages) -> MessageList:
    return broker.client.services.masters.call(request)


def task_name(broker: Broker, message: ListedMessage) -> str:
    tasks = broker.catalog().tasks
    if message.function in tasks:
        return message.function
    return next((name for name in tasks if function_name(name) == message.function), message.function)


def purge(broker: Broker, queue: str) -> int:
    """Cancel the messages that `length` counts, and return their number. Later messages are spared."""
    from tiflow.client.admin import bulk
    from tiflow.rpc.api.bulk import ChangeJobs
    from tiflow.views.job_filter import JobFilter

    app = broker.consumer_of(queue).app
    wanted = JobFilter(label=(f"{QUEUE_LABEL}={queue}",))
    request = ChangeJobs("cancel", wanted, reason="purged through Celery", force=True, queued_for=app)
    count = 0
    for answer in bulk.slices(broker.client, request, progress=False):
        count += len(answer.jobs)
        if answer.errors:
            refused = answer.errors[0]
            raise FailedPrecondition(f"purge ended after {count:,} tasks at job {refused.id}: {refused.message}")
    return count


class Declared:
    """The answer to `queue_declare`, which acts like kombu's named tuple.

    Every sender declares its queues and ignores the answer, so each number is fetched when it is first read.
    """

    def __init__(self, url: str, queue: str) -> None:
        self._url = url
        self.queue = queue

    @cached_property
    def message_count(self) -> int:
        return length(broker_for(self._url), self.queue)

    @cached_property
    def consumer_count(self) -> int:
        from tiflow.celery import nodes

        broker = broker_for(self._url).consumer_of(self.queue)
        return sum(nodes.takes_queue(broker, executor, self.queue) for executor in nodes.live_executors(broker))

    def __iter__(self) -> Iterator[Any]:
        return iter((self.queue, self.message_count, self.consumer_count))

    def __getitem__(self, index: int | slice) -> Any:
        return tuple(self)[index]

    def __len__(self) -> int:
        return 3


class RedisClient:
    """The commands with which applications ask the client of their Redis channel about a queue."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"{name}: a tiflow broker answers only the Redis commands ping, llen and lindex")

    def ping(self) -> bool:
        """Return True if a leader answers, and otherwise raise."""
        with lenient_at_import():
            _ask(self._broker, ListMessages(self._broker.app, "queued", limit=0))
        return True

    def llen(self, name: str | bytes) -> int:
        return length(self._broker, bytes_to_str(name))

    def lindex(self, name: str | bytes, index: int) -> bytes | None:
        """Describe the message that has waited longest. `created` is the Unix time at which it became due."""
        if index != -1:
            raise NotImplementedError(f"lindex: index = {index} is not supported; use -1, or `tiflow job list`")
        queue = bytes_to_str(name)
        broker = self._broker.consumer_of(queue)
        for message in _queued(broker, queue, 1).messages:
            headers = {"id": message.labels.get(ID_LABEL), "task": task_name(broker, message)}
            return json.dumps({"headers": headers, "created": message.due_at_ms / 1_000}).encode()
        return None
