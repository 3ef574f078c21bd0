"""Tracks the current batch and task of a worker that runs one task at a time."""

import time

from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.exec.worker.protocol.messages import BatchTasks, Template, WorkerBatch, decode_batches


class CurrentTask:
    """The template, the batch and the start time of the task that a worker runs. All of them can change while a
    function runs, because a parked workflow receives its next attempt in the middle of its function."""

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        self.template: Template  #: the last template that the agent has sent; the first message always has one
        self.batch: WorkerBatch
        self.began_ns = 0  #: when the task began (monotonic), plus the time for which it has yielded its slot

    def begin_message(self, body: bytes) -> tuple[list[BatchTasks], bool]:
        """Return the batches in a message of the agent, and whether their template is new."""
        template, parts = decode_batches(body)
        if template is not None:
            self.template = template
        self._memory.begin_message(parts[0].number)
        return parts, template is not None

    def run_us(self) -> int:
        return (time.monotonic_ns() - self.began_ns) // 1_000
