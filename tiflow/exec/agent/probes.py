"""The questions that the agent asks in the middle of a decision, because an event would bring the answer too late."""

from collections.abc import Callable, Sequence

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.agent.calls_per_worker import Beats
from tiflow.exec.agent.gpu_choice import Warm
from tiflow.exec.agent.local_steps import TimedStep
from tiflow.spec.data.logs import LogEnd


class Probes:
    """The runner replaces these functions. The defaults describe an executor without processes."""

    def __init__(self) -> None:
        #: Returns the GPUs of the idle worker processes.
        self.warm_for: Callable[[Assignment], Warm] = lambda _: Warm()
        #: Returns how many tasks of a batch (slot, number) have ended, even if their outcomes are still on their way.
        self.count_ended: Callable[[int, int], int] = lambda _slot, _number: 0
        #: Lets the process in a slot begin no further prefetched call, and returns the last batch that may begin.
        self.hold_prefetched: Callable[[int], int] = lambda _slot: 0
        #: Returns when the tasks in a slot have last shown that they are alive. It is used once a task seems silent.
        self.read_beats: Callable[[int], Beats] = lambda _slot: {}
        #: Returns the step with a timeout that the workflow in a slot is running.
        self.read_step: Callable[[int], TimedStep | None] = lambda _slot: None
        #: Returns the end of the log of a task that has failed or was canceled. There is none without output.
        self.read_log_end: Callable[[Assignment, int], Sequence[LogEnd]] = lambda _task, _index: ()
