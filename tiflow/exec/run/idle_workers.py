"""The idle worker processes, indexed so that a call examines only the processes of its own program."""

from collections.abc import Iterator
from itertools import chain

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.run.workers.process import WorkerProcess
from tiflow.spec.model import Python


class IdleWorkers:
    """The worker processes without a batch. Their memory and their job do not change while they are idle.

    Attributes:
        all: The processes with their memory in bytes, the least recently used first.
        parked: The parked processes, by the uid of their workflow.
        resident_bytes: The memory of all processes.
    """

    def __init__(self) -> None:
        self.all: dict[WorkerProcess, int] = {}
        self.parked: dict[int, WorkerProcess] = {}
        self.resident_bytes = 0
        #: The processes that are not parked, by the id of their program, in the order of `all`.
        self._by_program: dict[str, dict[WorkerProcess, None]] = {}

    def add(self, process: WorkerProcess) -> None:
        self.all[process] = process.memory.resident_bytes
        self.resident_bytes += self.all[process]
        if process.reuse.parked_job:
            self.parked[process.reuse.parked_job] = process
        else:
            self._by_program.setdefault(process.reuse.program_id, {})[process] = None

    def remove(self, process: WorkerProcess) -> None:
        self.resident_bytes -= self.all.pop(process)
        if process.reuse.parked_job:
            del self.parked[process.reuse.parked_job]
            return
        del self._by_program[process.reuse.program_id][process]
        if not self._by_program[process.reuse.program_id]:
            del self._by_program[process.reuse.program_id]

    def candidates(self, assignment: Assignment) -> Iterator[WorkerProcess]:
        """Return the processes of an assignment's program, the most recently used first. The parked process of a
        workflow precedes them."""
        work = assignment.spec.work
        assert type(work) is Python
        processes = reversed(self._by_program.get(work.program.id, {}))
        if assignment.job_uid in self.parked and assignment.spec.is_workflow:
            return chain([self.parked[assignment.job_uid]], processes)
        return processes
