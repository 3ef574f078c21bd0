"""What a sender must know about the deployed application. The deploy stores it, so a sender needs only a URL."""

import math
from typing import Any

from celery.utils.time import rate
from msgspec import Struct

from tiflow.celery.messages import safe_name
from tiflow.client.apps.celery_settings import CelerySettings
from tiflow.python.previews import parameter_names
from tiflow.spec.deployed.apps import FUNCTION_NAME_CHARS_MAX

_PRIORITY, _PRIORITY_MAX = 50, 100  #: the default and the maximum of the option `priority`
_REDIS_PRIORITY_MAX = 9
_RATE_WINDOW_S_MIN = 0.1  #: the leader could not use up a shorter window


class TaskEntry(Struct, frozen=True, omit_defaults=True):
    parameters: tuple[str, ...] = ()  #: the names of its positional parameters
    limit: str = ""  #: the name of the limit that enforces its `rate_limit`


class Binding(Struct, frozen=True):
    exchange: str
    exchange_type: str
    routing_key: str
    queue: str


class Catalog(Struct, frozen=True):
    """Versions store this record across upgrades, so a new field needs a default."""

    tasks: dict[str, TaskEntry]
    #: The options of each known queue; `limit` is a list. The queue of another app has only `app`. A sender of 0.2.0
    #: refuses that as an unknown option, and so never runs the message in the wrong app.
    queues: dict[str, dict[str, Any]]
    bindings: tuple[Binding, ...]
    priorities: str
    event_exchange: str

    def other_apps(self) -> dict[str, str]:
        """Return the name of the consuming app for each queue that this app does not consume."""
        return {queue: options["app"] for queue, options in self.queues.items() if "app" in options}

    def options_for(self, task: str, queue: str, priority: int) -> dict[str, Any]:
        """Return the options that a message needs in addition to the options of its function."""
        options = dict(self.queues.get(queue, {}))
        own_limit = self.tasks[task].limit
        if own_limit and "limit" in options:  # a caller's limits replace the function's limits
            options["limit"] = [*options["limit"], own_limit]
        if priority > 0:
            base = options.get("priority", _PRIORITY)
            if self.priorities == "rabbitmq":
                options["priority"] = min(base + priority, _PRIORITY_MAX)
            else:
                options["priority"] = max(base - min(priority, _REDIS_PRIORITY_MAX), 0)
        return options


def function_name(task: str) -> str:
    return safe_name(task, FUNCTION_NAME_CHARS_MAX)


def rate_limit_of(app_name: str, task: Any) -> dict[str, str] | None:
    """Return the option `limit` for a task. Celery spaces the starts evenly, so the window is a short one."""
    per_second = rate(task.rate_limit)
    if not per_second or task.app.conf.worker_disable_rate_limits:
        return None
    count = math.ceil(per_second * _RATE_WINDOW_S_MIN)
    window_ms = math.ceil(round(1_000 * count / per_second, 3))
    return {"name": f"{app_name}.{function_name(task.name)}", "rate": f"{count}/{window_ms}ms"}


def priorities_of(app: Any, settings: CelerySettings) -> str:
    """RabbitMQ has priorities only in a queue with a maximum, and Redis has no use for a maximum."""
    if settings.priorities is not None:
        return settings.priorities
    for queue in app.amqp.queues.values():
        if queue.max_priority or "x-max-priority" in (queue.queue_arguments or {}):
            return "rabbitmq"
    return "redis"


def build_catalog(app_name: str, app: Any, settings: CelerySettings) -> Catalog:
    tasks = {}
    for name, task in sorted(app.tasks.items()):
        limit = rate_limit_of(app_name, task) or {}
        tasks[name] = TaskEntry(parameter_names(task.run), limit.get("name", ""))
    queues = {
        name: _queue_options(app_name, name, settings.queues.get(name, {}))
        for name in (*app.amqp.queues, *settings.queues)
    }
    return Catalog(tasks, queues, bindings_of(app), priorities_of(app, settings), app.conf.event_exchange)


def bindings_of(app: Any) -> tuple[Binding, ...]:
    return tuple(
        Binding(bound.exchange.name, bound.exchange.type, bound.routing_key, queue.name)
        for queue in app.amqp.queues.values()
        for bound in (queue, *queue.bindings)
        if bound.exchange is not None
    )


def _queue_options(app_name: str, queue: str, written: dict[str, Any]) -> dict[str, Any]:
    options = dict(written)
    limits = options.pop("limit", [])
    if not isinstance(limits, list):
        limits = [limits]
    if "concurrency" in options:  # it counts the whole queue, and not each function
        name = f"{app_name}.queue.{safe_name(queue, FUNCTION_NAME_CHARS_MAX)}"
        limits = [*limits, {"name": name, "concurrency": options.pop("concurrency")}]
    if limits:
        options["limit"] = limits
    return options
