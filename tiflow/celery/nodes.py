"""The executors that replace the workers of a Celery application, and the names by which they are addressed."""

import socket
from typing import Any

from kombu.matcher import match

from tiflow.base.addresses import address_host, is_local_address
from tiflow.celery.broker import Broker
from tiflow.spec.parse import parse_selector
from tiflow.spec.selectors import matches
from tiflow.views.records import ExecutorInfo

_ANY_PORT = 9  #: connecting a UDP socket sends nothing


def live_executors(broker: Broker) -> list[ExecutorInfo]:
    """Return the executors that are in contact with the leader and may run the app, ordered by name.

    A draining executor counts, because scripts ask for the active tasks to learn when a shutdown is safe.
    """
    live = [
        executor
        for executor in broker.client.admin.executors()
        if executor.state in ("alive", "draining") and executor.connected and not executor.silent
    ]
    if not any(executor.dedicated_projects for executor in live):
        return live
    project = broker.client.apps.get(broker.app).project
    return [executor for executor in live if project in (executor.dedicated_projects or (project,))]


def takes_queue(broker: Broker, executor: ExecutorInfo, queue: str) -> bool:
    """Return whether an executor accepts new tasks, and matches the selectors of a queue."""
    if executor.state != "alive" or executor.unhealthy:
        return False
    options = broker.catalog().queues.get(queue, {})
    if "app" in options:  # the workers of another app consume it
        return False
    selectors = tuple(parse_selector(text, "selectors") for text in options.get("selectors", ()))
    selected = {selector.key for selector in selectors if selector.op != "neq"}
    if executor.dedicated_label and executor.dedicated_label not in selected:
        return False
    return matches(selectors, executor.labels)


def addressed(broker: Broker, live: list[ExecutorInfo], command: dict[str, Any]) -> dict[str, list[ExecutorInfo]]:
    """Return the executors that answer a command, by the name of their node."""
    nodes = {f"celery@{executor.name}": [executor] for executor in live}
    destination = command.get("destination")
    if not destination:
        pattern, matcher = command.get("pattern"), command.get("matcher")
        return {node: nodes[node] for node in nodes if not pattern or match(node, pattern, matcher)}

    # A liveness probe and `request.hostname` name the host, which need not be the name of its executor.
    own_node = f"celery@{socket.gethostname()}"
    if own_node in destination and own_node not in nodes:
        nodes[own_node] = [executor for executor in live if _runs_here(broker, executor)]
    return {node: nodes[node] for node in destination if nodes.get(node)}


def _runs_here(broker: Broker, executor: ExecutorInfo) -> bool:
    if is_local_address(executor.address):  # only the machine of a master can use such an address
        return any(map(_is_own_address, broker.client.services.masters.addresses))
    return _is_own_address(executor.address)


def _is_own_address(address: str) -> bool:
    """The route to an address of this machine begins at that same address."""
    if is_local_address(address):
        return True
    try:
        family, kind, _, _, target = socket.getaddrinfo(address_host(address), _ANY_PORT, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(target)
            return bool(probe.getsockname()[0] == target[0])
    except OSError:  # the host is unknown, or cannot be reached
        return False
