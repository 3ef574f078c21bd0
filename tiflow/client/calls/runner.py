"""The runner outside of workflows."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent import futures as standard
from typing import Any

from tiflow.client import starting
from tiflow.client.connection import Connection
from tiflow.errors import FailedPrecondition
from tiflow.python.runner import Arguments, Function, callable_of
from tiflow.spec.options import SUBMIT, check_options


class ClusterRunner:
    """Sends the calls of a client to its cluster. See `Runner`."""

    def __init__(self, client: Connection, send: Callable[..., list[Any]]) -> None:
        self._client = client
        self._send = send

    def call(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return function.run_here(*args, **kwargs)

    def submit(self, function: Function, calls: Iterable[Arguments]) -> list[Any]:
        sent, options = callable_of(function), check_options(function.explicit_options, SUBMIT)
        if isinstance(calls, Sequence):
            return self._send(sent, options, calls)
        futures = []
        try:
            for call in calls:
                futures += self._send(sent, options, [call])
        except BaseException:
            for future in futures:
                future.stop()
            raise
        return futures

    def start(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return starting.start_call(self._client, function.target, args, kwargs, function.explicit_options)

    def start_map(self, function: Function, iterables: Sequence[Iterable[Any]], kwargs: dict[str, Any]) -> Any:
        return starting.start_map(self._client, function.target, iterables, kwargs, function.explicit_options)

    def completed(
        self, futures: Sequence[standard.Future[Any]], timeout_s: float | None, *, needs_all: bool = False
    ) -> Iterator[standard.Future[Any]]:
        return standard.as_completed(futures, timeout_s)

    def sleep(self, duration_ms: int) -> None:
        time.sleep(duration_ms / 1_000)

    def signal(self, name: str) -> Any:
        raise FailedPrecondition("only a workflow that runs on the cluster receives signals; start it with `start`")

    def put(self, value: object, project: str) -> Any:
        return starting.put(self._client, value, project)
