"""A cluster without I/O whose schedule was admitted as the masters admit it."""

from typing import Any

from tests.unit.sched.support import Cluster
from tiflow.master.admission import admission, starting
from tiflow.sched.actions.schedules import definitions
from tiflow.sched.state.schedules import Schedule
from tiflow.sched.state.state import State
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.model import Command, JobSpec, TaskSpec
from tiflow.spec.names import project_in

MINUTE_MS = 60_000


def put_schedule(state: State, name: str, timing: Timing, items_file: str = "") -> None:
    """An action that creates the schedule of a command."""
    task = TaskSpec(Command(("true",)), 0 if items_file else 1, items_file=items_file)
    admitted = admission.admit_schedule(JobSpec("", task, project=project_in(name)), name, "ada")
    starting.store(state, admitted)
    definitions.put_schedule(state, Schedule(name, timing, admitted.request, name, items_file=items_file))


class Scheduled(Cluster):
    """Has one slot, and the schedule "s", which runs every minute."""

    def __init__(self, overlap: str = "skip", **bounds: Any) -> None:
        super().__init__(**bounds)
        self.join()
        self.run(put_schedule, "s", Timing("* * * * *", overlap=overlap))

    @property
    def schedule(self) -> Schedule:
        return self.state.schedules["s"]

    def tick(self) -> str:
        """Let a minute pass, and return the id of the new run; "" if there is none."""
        self.advance(MINUTE_MS)
        return self.schedule.last_firing.job_id
