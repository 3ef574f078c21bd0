"""Frees the slot of a task while it waits for a result, so that the tasks that it waits for can run.

The result may come from a retry or from the end of a chain, whose job does not exist yet. So the task follows
UNKNOWN_JOB for as long as the backend blocks.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from celery.backends.asynchronous import AsyncBackendMixin
from celery.backends.base import SyncBackendMixin

from tiflow.celery.broker import broker_for
from tiflow.client.cluster.job_waiter import JobWaiter
from tiflow.errors import ResourceExhausted
from tiflow.python import running
from tiflow.python.future import JobFuture
from tiflow.rpc.api.jobs import UNKNOWN_JOB
from tiflow.rpc.own_task import own_task

_OnInterval = Callable[[], object] | None  #: a backend calls this function regularly while it blocks


def install(url: str) -> None:
    """Wrap the two methods in which `get`, `join` and their relatives block. Backends inherit them from a mixin."""
    for mixin in (SyncBackendMixin, AsyncBackendMixin):
        mixin.wait_for_pending = _wrap_wait(url, mixin.wait_for_pending)
        mixin.iter_native = _wrap_iteration(url, mixin.iter_native)


def _wrap_wait(url: str, wait: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(wait)
    def wait_for_pending(*args: Any, on_interval: _OnInterval = None, **kwargs: Any) -> Any:
        slot = _Slot(url, on_interval)
        with slot.freed():
            return wait(*args, on_interval=slot.on_interval, **kwargs)

    return wait_for_pending


def _wrap_iteration(url: str, iterate: Callable[..., Iterator[Any]]) -> Callable[..., Iterator[Any]]:
    @wraps(iterate)
    def iter_native(*args: Any, on_interval: _OnInterval = None, **kwargs: Any) -> Iterator[Any]:
        slot = _Slot(url, on_interval)
        results = iterate(*args, on_interval=slot.on_interval, **kwargs)
        while True:
            with slot.freed():  # the task holds its slot while it works on a result
                result = next(results, None)
            if result is None:
                return
            yield result

    return iter_native


class _Slot:
    """The slot of a task during one call of a backend. `on_interval` is the callback of the application."""

    def __init__(self, url: str, on_interval: _OnInterval) -> None:
        self._url = url
        self._on_interval = on_interval
        self._future: JobFuture | None = None

    @contextmanager
    def freed(self) -> Iterator[None]:
        """A thread of the client talks to the leader, so the task's own wait never depends on the masters."""
        if own_task() is None:
            yield
            return
        services = broker_for(self._url).client.services
        waiter = services.job_waiter
        if running.is_shared:  # a waiter speaks for only one task
            waiter = JobWaiter(services.masters)
        self._future = future = waiter.add(UNKNOWN_JOB, lambda *_: None)
        try:
            yield
        finally:
            future.cancel()

    def on_interval(self) -> None:
        """Raise ResourceExhausted in a deadlock. After any other error of the masters, the task keeps its slot."""
        if self._future is not None and self._future.done():
            error = self._future.exception()
            if isinstance(error, ResourceExhausted):
                remedy = "by giving them a queue with a `concurrency` in [tool.tiflow.queues], without their subtasks"
                raise ResourceExhausted(f"{error}, {remedy}")
        if self._on_interval is not None:
            self._on_interval()
