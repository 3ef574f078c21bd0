"""Follows a worker process through the batches that it was sent."""

from tiflow.exec.agent.actions import Run
from tiflow.exec.worker.protocol.memory import SharedMemory, TaskPosition


class SentBatches:
    """The current batch of a worker process, and the prefetched calls that follow it."""

    def __init__(self, memory: SharedMemory) -> None:
        #: The current batch; None: idle or clean. The process may have reached a prefetched call; see `move_on`.
        self.run: Run | None = None
        self.prefetched: list[Run] = []  #: the batches after `run` that the process may still reach
        self.next_index = 0  #: the first task of `run` whose End has not been taken
        self.is_damaged = False  #: whether a task has overwritten the shared memory
        self.is_trial = False  #: whether the batch only loads code, so that no task ever starts
        self._memory = memory

    def move_on(self) -> bool:
        """Make the next prefetched call the current batch, if the process has ended this batch and moved on."""
        assert self.run is not None
        if not (self.prefetched and self.next_index > self.run.start and self._memory.has_passed(self.run.number)):
            return False
        self.run = self.prefetched.pop(0)
        self.next_index = self.run.start
        return True

    def hold_prefetched(self) -> int:
        """Keep further prefetched calls from beginning. Return the number of the last batch that may begin."""
        assert self.run is not None
        position = self._memory.take_back(self.run.number)
        last = self._batch_at(position) or self.run
        del self.prefetched[last.number - self.run.number :]
        return last.number

    @property
    def are_done(self) -> bool:
        """Whether the process has ended the batch and all prefetched calls that it will run."""
        return self.run is not None and self._memory.is_done and not self.is_damaged

    def ends_written(self, number: int) -> int:
        """Return how many tasks of a batch have Ends in the shared memory, whether or not they were read."""
        if self.run is None or not 0 <= number - self.run.number <= len(self.prefetched):
            return 0
        return self._memory.count_ended(number)

    def position(self) -> tuple[Run, int, float] | None:
        """Return the batch that the process has reached, its current or last task, and the start time of that task
        (s, CLOCK_BOOTTIME); None: no task has started. If a task has overwritten the memory, the index may be outside
        of the batch, and the time may be wrong, but not in the future."""
        position = self._memory.position()
        run = self._batch_at(position)
        if run is None or self.is_trial:
            return None
        return run, position.task_index, position.since_ns / 1e9

    def _batch_at(self, position: TaskPosition) -> Run | None:
        if self.run is None or self.is_damaged:
            return None
        for run in (self.run, *self.prefetched):
            if run.number == position.batch_number:
                return run
        return None
