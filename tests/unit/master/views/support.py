"""`Viewed`: a cluster without I/O whose templates have real payloads, and whose machine has listeners."""

from typing import Any

from msgspec import msgpack

from tests.unit.sched.support import Cluster
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.views.jobs import job_info
from tiflow.master.views.tasks import task_infos
from tiflow.master.views.why_waiting import explain_job
from tiflow.sched.actions import templates, workflows
from tiflow.sched.leader import SchedulerLeader
from tiflow.sched.state.calls import Call, CallRequest
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions
from tiflow.spec.model import Python, TaskSpec
from tiflow.spec.steps import StepSpec
from tiflow.views.records import Explanation, JobInfo, TaskInfo


def value(number: int) -> bytes:
    """Return one of `Outcome.values`."""
    return msgpack.encode(msgpack.encode(number))


class Viewed(Cluster):
    machine: ReplicaMachine

    def __init__(self, **bounds: Any) -> None:
        super().__init__(**bounds)
        self.machine = ReplicaMachine(self.state.bounds)
        self.leader = SchedulerLeader(self.state, self.conditions)

    def _apply(self, entry: bytes) -> None:
        """The machine only logs the exception of a listener, so the listeners are called here."""
        listeners, self.machine.listeners = self.machine.listeners, []
        applied = self.machine.apply(entry)
        self.machine.listeners = listeners
        for listener in listeners:
            listener(applied)

    def function(self, name: str = "f", *, is_workflow: bool = False, project: str = "default", **options) -> str:
        work = Python(f"module:{name}", runs_as="workflow" if is_workflow else "task")
        task = TaskSpec(work, gang=options.get("gang", False))
        template = Template(
            name, "", CallOptions(**options), msgpack.encode(task), is_workflow=is_workflow, project=project
        )
        self.run(templates.put_template, template)
        return name

    def begin_step(self, workflow: Call, number: int, function: str = "f") -> None:
        holder = workflows.LeaseHolder(workflow.uid, workflow.lease.fence)
        self.run(
            workflows.begin_call, holder, StepSpec(number, "call", function, line="a.py:1"), CallRequest(function)
        )

    def info(self, uid: int) -> JobInfo:
        return job_info(self.state, self[uid])

    def tasks(self, uid: int, **request: Any) -> list[TaskInfo]:
        return [task for task in task_infos(self.state, self[uid], **request) if task is not None]

    def reasons(self, uid: int) -> list[Explanation]:
        return list(explain_job(self.state, self.conditions, self[uid], self.clock))
