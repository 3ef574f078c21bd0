"""A task runner for Prefect 3: the tasks of a flow run on a tiflow cluster.

Copy this file next to your flow. tiflow sends it to the executors together with your other modules.

Example::

    from prefect import flow, task
    from prefect_runner import TiflowTaskRunner

    @task
    def square(x):
        return x * x

    @flow(task_runner=TiflowTaskRunner())
    def squares():
        return square.map(range(10)).result()
"""

import asyncio
import copyreg
import logging
import threading
import uuid
from collections.abc import Iterable
from concurrent.futures import Executor
from functools import partial
from typing import Any, Self

from prefect.context import FlowRunContext, serialize_context
from prefect.events.worker import EventsWorker
from prefect.futures import PrefectConcurrentFuture
from prefect.logging.handlers import APILogWorker
from prefect.settings import PREFECT_API_URL, temporary_settings
from prefect.task_engine import run_task_async, run_task_sync
from prefect.task_runners import TaskRunner
from prefect.utilities.annotations import BaseAnnotation

import tiflow

FLUSH_S_MAX = 30.0  #: time limit for sending the states of a task run to Prefect, and again for its logs

for _kind in BaseAnnotation.__subclasses__():  # without this, `quote(x)` is unpickled as `quote((x,))`
    copyreg.pickle(_kind, lambda annotation: (type(annotation), (annotation.unwrap(),)))


class TiflowTaskRunner(TaskRunner):
    """Runs the tasks of each flow run on the cluster that `tiflow.connect()` finds or starts.

    The arguments are the options of `Client.executor`. They are checked when the flow submits its first task.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self._options, self._lock = options, threading.Lock()
        self._client: tiflow.Client | None = None
        self._executor: Executor | None = None

    def duplicate(self) -> Self:
        return type(self)(**self._options)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(type(self), **self._options), ()

    def submit(
        self, task: Any, parameters: dict[str, Any], wait_for: Iterable[Any] | None = None, dependencies: Any = None
    ) -> PrefectConcurrentFuture:
        if not self._started:
            raise RuntimeError("the task runner is not started; pass it to a flow, as in @flow(task_runner=...)")
        with self._lock:  # not in __enter__, which Prefect also calls in the worker, for each task
            self._client = self._client or tiflow.connect()
            self._executor = executor = self._executor or self._client.executor(**self._options)
        run = {"task": task, "task_run_id": uuid.uuid4()}
        flow = FlowRunContext.get()  # without the URL of its temporary server, each worker would start another one
        with temporary_settings({PREFECT_API_URL: str(flow.client.api_url)} if flow else {}):
            context = serialize_context({**run, "task_inputs": dependencies, "copy_to_child_ctx": True})
        inputs = {"parameters": parameters, "wait_for": wait_for, "dependencies": dependencies, "context": context}
        return _Future(run["task_run_id"], executor.submit(_run_task, **run, **inputs))

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        client, self._client, self._executor = self._client, None, None
        super().__exit__(kind, error, trace)
        if client is not None:
            client.close(cancel=error is not None)


class _Future(PrefectConcurrentFuture):
    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as tiflow's future, so a dependent task waits without a slot and receives the final state."""
        return _same, (self.wrapped_future,)


def _same(state: Any) -> Any:
    return state


def _run_task(task: Any, **arguments: Any) -> Any:
    try:
        if task.isasync:
            return asyncio.run(run_task_async(task, return_type="state", **arguments))
        return run_task_sync(task, return_type="state", **arguments)
    finally:  # Prefect sends these in the background, and the worker process may be stopped after this call
        logging.getLogger("EventsWorker").setLevel(logging.ERROR)  # it would warn each time that it is not done yet
        EventsWorker.drain_all(FLUSH_S_MAX, at_exit=False)
        APILogWorker.drain_all(FLUSH_S_MAX, at_exit=False)
