"""An executor that is draining or unhealthy starts no tasks, and releases the tasks that have not started.

The running tasks continue. When a shutdown cannot wait for them any longer, `Termination.release_all` stops them.

A shutdown waits for the tasks that cannot run again, and those tasks may wait for work that they have started.
So a draining executor still accepts that work. The leader sends it only if no other executor has room.
"""

from tiflow.exec.agent.actions import Action, Assignment, Skip
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.slots import Slots
from tiflow.spec.causes import Cause


class Intake:
    def __init__(self, leases: Leases, slots: Slots) -> None:
        self._leases = leases
        self._slots = slots
        self.is_draining = False  #: never reset, not even for a new incarnation
        self.problem = ""  #: why the executor is unhealthy, for example a full disk; "": healthy
        #: Whether the executor is draining or unhealthy. Tasks that arrive from the leader, or come back from a slot,
        #: are then released at once, but see `still_accepts`.
        self.is_closed = False

    def drain(self) -> list[Action]:
        self.is_draining = self.is_closed = True
        return self.release_unstarted()

    def still_accepts(self, assignment: Assignment) -> bool:
        """Whether a draining executor still accepts an assignment that an `at_most_once` task here may need."""
        return not self.problem and self._leases.has_origin_of(assignment)

    def set_problem(self, problem: str) -> bool:
        """Record why the executor is unhealthy, or "" if it is healthy. Return whether it has become unhealthy."""
        is_new = bool(problem and not self.problem)
        self.problem = problem
        self.is_closed = self.is_draining or bool(problem)
        return is_new

    def release_unstarted(self) -> list[Action]:
        """Release the waiting tasks, and end each batch after its running task."""
        for lease in list(self._leases.by_fence.values()):
            self._leases.end_waiting(lease, Cause.RELEASED)
        actions: list[Action] = [Skip(batch.slot, batch.number) for batch in filter(None, self._slots.batches)]
        for process in self._slots.shared.values():
            actions += process.recall(process.calls.values())
        return actions
