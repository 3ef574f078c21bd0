"""Starts jobs with a particular client, whereas `Task.start` uses the current one."""

from collections.abc import Callable, Iterable
from typing import Any

from tiflow.client import starting
from tiflow.client.client import Client
from tiflow.client.job import Job


def start(client: Client, function: str | Callable[..., Any], /, *args: Any, **options: Any) -> Job[Any]:
    return starting.start_call(client, function, args, {}, options)


def start_map(
    client: Client, function: str | Callable[..., Any], /, *iterables: Iterable[Any], **options: Any
) -> Job[list[Any]]:
    return starting.start_map(client, function, iterables, {}, options)
