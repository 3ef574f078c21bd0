"""`Run`: plays the process of a workflow in a `Cluster`."""

from collections.abc import Callable
from itertools import count
from typing import Any

from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.sched.actions import cancel_and_pause, workflows
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.repairs import manual_retries, workflow_retries
from tiflow.sched.actions.repairs.workflow_retries import WorkflowRetry
from tiflow.sched.actions.workflows import LeaseHolder, history
from tiflow.sched.state.calls import Call, CallRequest, Code, Outcome
from tiflow.sched.state.parts import Step
from tiflow.spec.steps import CALL, CANCEL, END, JOB, SIGNAL, SLEEP, StepSpec

_tokens = count(1)


def cluster_with_workflow(*, slots: int = 8, **bounds: Any) -> Cluster:
    """Return a cluster with an executor, the workflow `w` and the task `f`."""
    cluster = Cluster(**bounds)
    cluster.join(slots=slots)
    cluster.function("w", is_workflow=True)
    cluster.function("f")
    return cluster


class Run:
    """Each step has its number as its name, so its key does not depend on the other steps."""

    def __init__(self, cluster: Cluster, uid: int) -> None:
        self.cluster = cluster
        self.uid = uid

    @classmethod
    def start(cls, cluster: Cluster, function: str = "w", **fields: Any) -> "Run":
        return cls(cluster, cluster.start(function, **fields))

    @property
    def job(self) -> Call:
        return self.cluster[self.uid]

    @property
    def holder(self) -> LeaseHolder:
        return LeaseHolder(self.uid, self.job.lease.fence)

    @property
    def steps(self) -> dict[int, Step]:
        return {number: step for (uid, number), step in sorted(self.cluster.state.steps.items()) if uid == self.uid}

    def codes(self) -> dict[int, Code | None]:
        """Return how each step has ended."""
        return {number: step.outcome and step.outcome.code for number, step in self.steps.items()}

    def read(self, after: int = 0) -> history.Update | None:
        return history.read(self.cluster.state, self.uid, self.holder.fence, after)

    # ---- the function

    def ask(self, action: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        self.cluster.run(action, self.holder, *arguments, **keywords)

    def local(self, number: int, code: Code = Code.SUCCEEDED, **spec: Any) -> None:
        self.ask(workflows.record_step, StepSpec(number, CALL, str(number), **spec), Outcome(code), 1_000)

    def call(self, number: int, function: str = "f", needs: tuple[int, ...] = (), **keywords: Any) -> int:
        """Begin a step in another process, and return the uid of its call."""
        sources = [InputSource(self.uid, needed) for needed in needs]
        spec = StepSpec(number, CALL, str(number), needs=needs)
        self.ask(workflows.begin_call, spec, CallRequest(function), sources, **keywords)
        return self.steps[number].call

    def child(self, number: int, function: str = "w", **fields: Any) -> "Run":
        request = CallRequest(function, id=f"{self.job.request.id}.{number}", **fields)
        self.ask(workflows.begin_call, StepSpec(number, JOB, str(number)), request)
        return Run(self.cluster, self.steps[number].call)

    def sleep(self, number: int, wait_ms: int, name: str = "") -> None:
        self.ask(workflows.begin_wait, StepSpec(number, SLEEP, name, wait_ms=wait_ms))

    def listen(self, number: int, name: str = "go") -> None:
        self.ask(workflows.begin_wait, StepSpec(number, SIGNAL, name))

    def cancel_step(self, number: int, canceled: int, *, stops_running: bool = True) -> None:
        spec = StepSpec(number, CANCEL, needs=(canceled,))
        self.ask(workflows.cancel_step, spec, canceled, stops_running=stops_running)

    def suspend(self, awaits: int, **keywords: Any) -> None:
        self.ask(workflows.suspend, awaits, **keywords)

    def fail(self, code: Code = Code.RAISED, **spec: Any) -> None:
        """End the function with an exception. `spec` has the fields of its END step."""
        number = max(self.steps, default=0) + 1
        self.ask(workflows.record_step, StepSpec(number, END, **spec), Outcome(code))
        self.cluster.report(self.uid, Code.RAISED, is_final=True)
        self.stop_calls()

    def stop_calls(self) -> None:
        """Let the executors stop what the leader has asked them to stop."""
        while stopping := [call for call in self.cluster.running() if call.lease.stop is not None]:
            self.cluster.report(stopping[0], Code.STOPPED)

    # ---- the user

    def signal(self, value: bytes, name: str = "go") -> None:
        """Send a signal whose token is its value."""
        self.cluster.run(workflows.send_signal, self.job.request.id, 0, value.decode(), name, value)

    def cancel(self, *, force: bool = False) -> None:
        self.cluster.run(cancel_and_pause.cancel, self.job.request.id, force=force)

    def checked(self, *path: int, keeps_version: bool = False) -> WorkflowRetry:
        how = WorkflowRetry(path, keeps_version)
        return replace(how, checked=workflow_retries.plan(self.cluster.state, self.job, how)[0].digest)

    def retry(self, *path: int, how: WorkflowRetry | None = None) -> None:
        how = how or self.checked(*path)
        self.cluster.run(manual_retries.retry, self.job.request.id, 0, f"retry-{next(_tokens)}", how=how)
