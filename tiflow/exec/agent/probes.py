"""The questions that the agent asks in the middle of a decision, because an event would bring the answer too late."""

from collections.abc import Sequence

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.agent.calls_per_worker import Beats
from tiflow.exec.agent.gpu_choice import Warm
from tiflow.exec.agent.local_steps import TimedStep
from tiflow.spec.data.logs import LogEnd


class Probes:
    """The interface through which the agent asks about the executor's processes without doing I/O itself.

    This base class answers as if there were no processes. `tiflow.exec.run.driver_set` gives the real answers."""

    def warm_for(self, assignment: Assignment) -> Warm:
        """Return the GPUs of the idle worker processes."""
        return Warm()

    def count_ended(self, slot: int, number: int) -> int:
        """Return how many tasks of a batch have ended, even if their outcomes are still on their way."""
        return 0

    def hold_prefetched(self, slot: int) -> int:
        """Let the process in a slot begin no further prefetched call, and return the last batch that may begin."""
        return 0

    def read_beats(self, slot: int) -> Beats:
        """Return when the tasks in a slot have last shown that they are alive."""
        return {}

    def read_step(self, slot: int) -> TimedStep | None:
        """Return the step with a timeout that the workflow in a slot is running."""
        return None

    def read_log_end(self, assignment: Assignment, index: int) -> Sequence[LogEnd]:
        """Return the last output of a task that has failed or was canceled, if it has printed anything."""
        return ()
