"""Collects the output files of tasks whose processes have exited."""

import asyncio
from collections.abc import Callable

from tiflow.errors import InvalidArgument
from tiflow.exec.agent.actions import Run
from tiflow.exec.data import layout, persist
from tiflow.exec.data.index.job_index import JobIndex
from tiflow.exec.data.results import ResultTooLarge
from tiflow.exec.run.input_jobs import text_of_item
from tiflow.exec.sandboxes.pool import Sandbox
from tiflow.exec.sandboxes.supervisor_client import SupervisorClient
from tiflow.exec.supervisor.protocol import CollectOutputs
from tiflow.spec.placeholders import fill_outputs

COLLECT_S_MAX = 3.0  #: time to store the output files of a task that was stopped


class OutputCollector:
    """Stores the output files of tasks, which keep their slots meanwhile.

    Collecting has no time limit until the task is stopped, and must end within COLLECT_S_MAX after that."""

    def __init__(self, supervisor: SupervisorClient, index: JobIndex) -> None:
        self._index = index
        self._supervisor = supervisor
        self._stopped: set[int] = set()  #: slots whose batches were signaled
        self._unlimited: dict[int, asyncio.Timeout] = {}  #: the collections that have no deadline yet, by slot

    def reset(self, slot: int) -> None:
        """Forget that a slot's previous task was stopped, so that storing output files has no time limit again."""
        self._stopped.discard(slot)
        self._unlimited.pop(slot, None)

    def hurry(self, slot: int) -> None:
        """Allow only COLLECT_S_MAX for storing the output files of a slot's task, which is being stopped."""
        self._stopped.add(slot)
        limit = self._unlimited.pop(slot, None)
        if limit is not None:
            limit.reschedule(asyncio.get_running_loop().time() + COLLECT_S_MAX)

    async def collect(self, run: Run, index: int, sandbox: Sandbox, note: Callable[[str], None]) -> None:
        """Store the output files of task `index`. `note` adds a line to the task's log.

        Raises OSError, or ResultTooLarge after storing the files that are within the limits."""
        if sandbox.shares_work_dir:  # such a task has no outputs, and the helper would remove the files of its app
            return
        task = run.assignment
        target = layout.new_files(sandbox.path, index, task.attempt)
        try:
            patterns = fill_outputs(task.spec, index, lambda: text_of_item(run, index))
        except ValueError as error:
            raise OSError(str(error)) from None
        call = CollectOutputs(sandbox.work_dir, patterns, target, task.start_in_copy)
        limit = asyncio.timeout(COLLECT_S_MAX if run.slot in self._stopped else None)
        lines, excess = [], ""
        try:
            async with limit:
                if limit.when() is None:
                    self._unlimited[run.slot] = limit
                lines = await self._supervisor.run_helper(sandbox, call)
        except InvalidArgument as error:
            excess = str(error)
        except OSError as error:
            if not task.spec.outputs:
                return  # only a line of the log is missing
            reason = "timed out" if limit.expired() else error
            raise OSError(f"the executor cannot store the files of this task: {reason}") from None
        finally:
            if self._unlimited.get(run.slot) is limit:
                del self._unlimited[run.slot]
        for line in lines:
            note(line)
        if task.spec.outputs:
            await asyncio.to_thread(
                persist.store_files, sandbox.path, persist.task_of(run, index), self._index.tally(task)
            )
            if excess:
                raise ResultTooLarge(excess)
