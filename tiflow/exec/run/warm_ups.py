"""Prepares the new version of an app and starts its fork server, if this executor is using the old version."""

import asyncio
from collections.abc import Callable, Collection

import structlog

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux import capacity
from tiflow.exec.prepare.pipeline import Preparer
from tiflow.exec.run.worker_pool import WorkerPool
from tiflow.spec.failures import cut
from tiflow.spec.model import Python

log = structlog.get_logger()


class WarmUps:
    """A warm-up takes no slot, and reports nothing. If it fails, the first call meets the same error."""

    def __init__(self, context: ExecutorContext, preparer: Preparer, workers: WorkerPool) -> None:
        self.preparing: dict[asyncio.Task[None], Assignment] = {}
        self._tasks = context.tasks
        self._preparer = preparer
        self._workers = workers

    def begin(self, assignment: Assignment, old_versions: Collection[str]) -> None:
        """Warm an assignment without tasks, unless the processes of the old versions have already exited."""
        in_use = [*self._workers.assignments(), *self.preparing.values()]
        if any(one.project == assignment.project and _version(one) in old_versions for one in in_use):
            task = self._tasks.spawn(self._warm(assignment))
            self.preparing[task] = assignment
            task.add_done_callback(self.preparing.pop)

    def cancel_versions(self, versions: Collection[str]) -> None:
        self.cancel(lambda one: _version(one) in versions)

    def cancel_with_secrets(self, names: Collection[str]) -> None:
        self.cancel(lambda one: any(name in names for name in one.spec.secrets.values()))

    def cancel(self, condition: Callable[[Assignment], bool]) -> None:
        for task, assignment in self.preparing.items():
            if condition(assignment):
                task.cancel()

    async def _warm(self, assignment: Assignment) -> None:
        prepared, error = await self._preparer.run_steps(assignment)
        if error is None and not capacity.is_memory_short():
            try:
                self._workers.warm(prepared)
            except OSError as failure:
                error = failure
        if error is not None:
            log.info("warm_up_failed", function=assignment.job_id, reason=cut(str(error)))


def _version(assignment: Assignment) -> str:
    work = assignment.spec.work
    assert isinstance(work, Python)
    return work.program.id
