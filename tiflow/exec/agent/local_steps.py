"""The time limits of the steps that run in the process of their workflow. See decisions/workflow-slots.md.

A process does not notify the agent when it begins a step, because most steps end within a moment. The agent looks at
each running workflow regularly instead.

A stop never hits the next step. The process stops the clock of a step before it asks the leader to record that step,
and the next step begins only after the reply, which passes through the agent. So if the agent finds a step overdue,
and marks the process as stopped before it handles another event, the process sees that mark before its next step.
"""

from msgspec import Struct

from tiflow.exec.agent.calls_per_worker import STARTED_AFTER_S
from tiflow.spec.model import GRACE_MS

STEP_CHECK_S = STARTED_AFTER_S  #: a task's own timeout is not checked any sooner either
#: The `grace` of a workflow is the time for its cleanup. A step with its own `grace` runs in another process.
STEP_GRACE_S = GRACE_MS / 1_000


class TimedStep(Struct, frozen=True):
    """A step with a `timeout` that is running in the process of its workflow."""

    number: int
    since: float
    timeout_s: float

    def timeout_at(self, resumed_at: float) -> float:
        """Return when the step times out. A transfer or a wait for disk space restarts the limit at `resumed_at`."""
        return max(self.since, resumed_at) + self.timeout_s
