"""Runs the function of one task in the main thread, and turns whatever happens into an End."""

import time
from collections.abc import Callable
from typing import Any

from msgspec import msgpack

from tiflow.errors import TaskStopped
from tiflow.exec.ends import End
from tiflow.exec.worker.current import CurrentTask
from tiflow.exec.worker.process import Withdrawn, Worker
from tiflow.exec.worker.workflow_host import ProcessHost
from tiflow.python import running
from tiflow.python.exiting import exit_process
from tiflow.spec.failures import CannotRun

WITHDRAWN = End(None, 0)  #: the end of a task that has moved to another process; it is never published
_NONE = msgpack.encode(None)


class TaskRunner:
    def __init__(self, worker: Worker, current: CurrentTask) -> None:
        self._worker = worker
        self._current = current
        self._host = ProcessHost(worker, current)

    def run(self, index: int) -> End:
        """Run a task of the current batch. A stop can interrupt the process only during this method."""
        stops = self._worker.stops
        try:
            stops.watch(self._host)
            end = self._load_and_call(index)
            stops.target = None
        except TaskStopped:  # raised before or after the function
            stops.target = None
            end = End(None, 0, stopped=True)
        if end.stopped and end.exception:  # its cleanup has failed
            return end
        if self._host.is_leaving:
            return self._host.finish_leaving()
        # The agent ignores the outcome of a stopped task, but the agent may die, and `salvage` then trusts the End.
        if self._worker.memory.stop_reason:
            return End(None, end.run_us, stopped=True, trace=end.trace, is_unloaded=end.is_unloaded)
        return end

    def _load_and_call(self, index: int) -> End:
        worker, current = self._worker, self._current
        current.began_ns = time.monotonic_ns()
        is_calling = True
        arguments: tuple[Any, ...] = ()
        try:
            function, arguments = worker.load(current.batch, index, self._host)
            value, has_new_threads = self._call(function, arguments)
            is_calling = False
            if has_new_threads:
                worker.leftovers.join_threads(current.batch.spec)
            return End(worker.outcomes.result_of(current.batch, index, value), current.run_us())
        except Withdrawn:
            return WITHDRAWN
        except BaseException as error:  # noqa: BLE001  also SystemExit: it must not end the worker process
            if worker.connection.is_in_child:
                exit_process(error.__context__ if isinstance(error, CannotRun) else error)
            if self._host.is_leaving:
                return self._host.leaving_end
            reason = worker.memory.stop_reason
            return worker.outcomes.failure(
                current.batch, index, arguments, error, current.run_us(), is_calling=is_calling, stop_reason=reason
            )

    def _call(self, function: Callable[..., bytes], arguments: tuple[Any, ...]) -> tuple[bytes, bool]:
        """Return the encoded result of a function, and whether the function may have left threads."""
        running.keep_context()
        self._current.began_ns = time.monotonic_ns()  # without the time of the imports, which later tasks skip
        self._worker.leftovers.before_function()
        try:
            with running.at_end_of_task():
                value = running.in_new_context(function, *arguments)
        except SystemExit as error:
            if not running.has_succeeded(error, is_stopped=self._host.stopped):
                raise
            value = _NONE
        finally:
            has_new_threads = self._worker.leftovers.after_function()
        return value, has_new_threads
