"""Celery's remote control. The sender carries a command out itself, and answers in the name of the executors."""

from collections import defaultdict
from typing import Any

from celery.utils.functional import maybe_list
from kombu.matcher import match

from tiflow.celery.broker import Broker
from tiflow.celery.catalog import function_name
from tiflow.celery.messages import ID_LABEL, digest, safe_name
from tiflow.errors import NotFound
from tiflow.spec import names
from tiflow.spec.parse import parse_selector
from tiflow.spec.selectors import matches

REVOKE = "tiflow_celery_revoke"  #: the function whose jobs record the revoked ids
_RUNNING = ("running", "pausing", "canceling")
_UNFINISHED = ("waiting", "retrying", "paused", *_RUNNING)
_METHODS = ("ping", "revoke", "registered", "active_queues", "active", "query_task")


def perform(broker: Broker, command: dict[str, Any]) -> list[dict[str, Any]]:
    """Carry out a command, and return its replies. Raises NotImplementedError."""
    method, arguments = command["method"], command["arguments"]
    if method not in _METHODS:
        raise NotImplementedError(
            f"tiflow has no Celery workers, so it supports {', '.join(_METHODS)}, but not {method}; use the "
            "dashboard, `tiflow job`, `tiflow executor` or `tiflow limit` instead"
        )
    if method == "revoke":
        for celery_id in maybe_list(arguments["task_id"]):
            for app in broker.reachable():
                _revoke(app, str(celery_id), terminate=bool(arguments.get("terminate")))
    if "reply_to" not in command:
        return []
    running = {}
    if method in ("active", "query_task"):
        running = _running_tasks(broker, maybe_list(arguments.get("ids")))
    replies = []
    for executor in broker.client.admin.executors():
        node = f"celery@{executor.name}"
        if executor.state == "alive" and _is_addressed(node, command):
            replies.append({node: _reply(broker, method, executor.labels, running.get(node, []))})
    return replies


def _running_tasks(broker: Broker, ids: list[str] | None) -> dict[str, list[dict[str, Any]]]:
    """Describe the running tasks of each node. With `ids`, only the tasks with these Celery ids count."""
    task_names = {function_name(name): name for name in broker.catalog().tasks}
    running = defaultdict(list)
    for job in broker.jobs({}, _RUNNING):
        celery_id = job.labels.get(ID_LABEL)
        name = task_names.get(job.function.rpartition("/")[2])
        if name is None or (ids is not None and celery_id not in ids):
            continue
        try:
            tasks = broker.client.job(job.id, uid=job.uid).tasks(state=("placed", "running"))
        except NotFound:  # the job has ended meanwhile, and is not kept
            continue
        for task in tasks:
            node = f"celery@{task.executor}"
            running[node].append({"id": celery_id, "name": name, "hostname": node})
    return running


def _is_addressed(node: str, command: dict[str, Any]) -> bool:
    if command.get("destination"):
        return node in command["destination"]
    return not command.get("pattern") or bool(match(node, command["pattern"], command.get("matcher")))


def _reply(broker: Broker, method: str, labels: dict[str, str], running: list[dict[str, Any]]) -> object:
    if method == "ping":
        return {"ok": "pong"}
    if method == "revoke":
        return {"ok": "tasks flagged as revoked"}
    if method == "active":
        return running
    if method == "query_task":
        return {task["id"]: ["active", task] for task in running}
    if method == "registered":
        return [name for name in broker.catalog().tasks if not name.startswith("celery.")]
    queues = []
    for name, options in broker.catalog().queues.items():
        selectors = tuple(parse_selector(text, "selectors") for text in options.get("selectors", ()))
        if matches(selectors, labels):
            queues.append({"name": name})
    return queues


def _revoke(broker: Broker, celery_id: str, *, terminate: bool) -> None:
    # The record comes first, so a message that is sent too late for the search finds the record before it runs.
    broker.start(REVOKE, celery_id, {"id": revocation_id(broker, celery_id)})
    for job in broker.jobs({ID_LABEL: celery_id}, _UNFINISHED):
        broker.client.job(job.id, uid=job.uid).cancel(reason="revoked through Celery", running=terminate)


def revocation_id(broker: Broker, celery_id: str) -> str:
    """Return the id of the job that exists if a Celery id is revoked."""
    return f"{safe_name(celery_id, 80)}.revoked.{digest(names.bare(broker.app))}"
