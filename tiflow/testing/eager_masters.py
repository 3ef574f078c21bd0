"""A substitute for the masters. It keeps jobs in memory, runs them, and answers the requests of ordinary `Job`s."""

import os
import pickle
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from itertools import count
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, NotFound
from tiflow.python.encoding import ARGUMENTS, encode_plain
from tiflow.python.workflows import Arguments
from tiflow.replay.digests import exact_digest
from tiflow.rpc import api
from tiflow.spec.keys import holder_is_stopping, id_is_taken
from tiflow.spec.model import JobSpec, Python
from tiflow.spec.steps import Outcome
from tiflow.testing.eager_calls import EagerCall
from tiflow.testing.eager_steps import EagerWorkflow, MemoryStore
from tiflow.views.records import (
    Ended,
    EventPage,
    GroupProgress,
    JobInfo,
    JobPage,
    JobStory,
    JobUpdate,
    TaskInfo,
    TaskStep,
)

NEEDS_CLUSTER = "is not available in eager mode; test it on a cluster, for example with the fixture tiflow_cluster"
EXECUTOR = "eager"
SKIPS_MAX = 10_000  #: maximum number of timers that one wait skips, since a workflow may poll for a signal forever


@dataclass
class EagerJob:
    spec: JobSpec
    uid: int
    calls: list[EagerCall]  #: a workflow has a single call, which only holds its arguments and its outcome
    submitted_at_ms: int
    key: str = field(default_factory=lambda: os.urandom(16).hex())
    workflow: EagerWorkflow | None = None
    state: str = "waiting"
    started_at_ms: int | None = None
    ended_at_ms: int | None = None
    is_read: bool = False  #: whether the test has looked at the job since its end

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of a workflow, for its parent."""
        if self.state == "canceled":
            return Outcome.of_error(f"job {self.spec.id} was canceled")
        return self.calls[0].outcome

    @property
    def failures(self) -> list[Outcome]:
        return [call.outcome for call in self.calls if call.outcome and call.outcome.error]

    @property
    def unread_failure(self) -> Outcome | None:
        """A failure that the test has not seen. A failed cleanup of a canceled workflow is never visible to the
        test."""
        if self.state == "failed" and not self.is_read:
            return self.failures[0]
        outcome = self.workflow.outcome if self.workflow else None
        if self.state == "canceled" and outcome and outcome.error and not outcome.is_canceled:
            return outcome
        return None

    @property
    def due_at_ms(self) -> int | None:
        """The time at which the job's delay ends, or at which the next timer of a workflow fires."""
        if self.state == "waiting":
            return self.spec.start_at_ms or self.submitted_at_ms + self.spec.delay_ms
        if self.workflow is None or self.ended_at_ms is not None:
            return None
        return self.workflow.due_at_ms()

    def end(self, state: str, now_ms: int) -> None:
        self.state, self.ended_at_ms = state, now_ms

    def tasks(self) -> list[TaskInfo]:
        found = []
        for index, call in enumerate(self.calls):
            state, reason = "canceled" if self.ended_at_ms else self.state, ""
            if call.outcome is not None:
                state, reason = "failed" if call.outcome.error else "succeeded", call.outcome.error
            name = self.spec.groups[0].name
            found.append(TaskInfo(name, index, state, call.attempts or 1, EXECUTOR, reason=reason))
        return found

    def info(self) -> JobInfo:
        spec, group = self.spec, self.spec.groups[0]
        assert isinstance(group.work, Python)
        states = [task.state for task in self.tasks()]
        counts = [states.count(state) for state in ("succeeded", "failed", "canceled", "running", "waiting")]
        return JobInfo(
            id=spec.id,
            uid=self.uid,
            state=self.state,
            warnings=self.workflow.warnings() if self.workflow else (),
            type="workflow" if spec.durable else "python",
            project=spec.project,
            groups=(GroupProgress(group.name, len(states), *counts),),
            submitted_at_ms=self.submitted_at_ms,
            started_at_ms=self.started_at_ms,
            ended_at_ms=self.ended_at_ms,
            error=next((outcome.error for outcome in self.failures), ""),
            labels=spec.labels,
            is_map=not (spec.is_call or spec.durable),
            function=group.work.function,
        )

    def arguments(self) -> bytes:
        """See `api.GetArguments`. Only plain arguments are returned."""
        if not self.spec.is_call:
            return b""
        args, kwargs = pickle.loads(self.calls[0].arguments)
        data = encode_plain([list(args), kwargs])
        if not data:
            return b""
        return msgpack.encode([msgpack.Ext(ARGUMENTS, data)])

    def attempt_log(self) -> JobStory:
        group, at_ms = self.spec.groups[0].name, self.started_at_ms or 0
        steps = tuple(
            TaskStep(0, at_ms, "placed", group, index, index + 1, attempt, EXECUTOR, "", False)
            for index, call in enumerate(self.calls)
            for attempt in range(1, call.attempts + 1)
        )
        return JobStory(steps, 0)

    def rows(self) -> Iterator[Ended]:
        for task, call in zip(self.tasks(), self.calls, strict=True):
            if call.outcome is not None:
                row = Ended(task.group, task.index, task.index + 1, task.attempt, task.state, row=task.index)
                yield replace(row, error=task.reason)


class EagerMasters:
    """Takes the place of a client's `MasterChannel`. A job runs in the thread that starts it or waits for it."""

    addresses = given_addresses = ("eager",)
    timeout_s = 1.0

    def __init__(self, now: datetime | None = None) -> None:
        self.now_ms = _now_ms() if now is None else round(now.timestamp() * 1_000)  #: the simulated clock
        self._began_now = now is None
        self.jobs: dict[str, EagerJob] = {}
        self.store = MemoryStore()
        self._uids = count(1)
        self._workflows: dict[int, EagerJob] = {}  #: the workflows that are running, by uid

    # ---- running jobs

    def add(self, spec: JobSpec, calls: list[EagerCall], item: Arguments | None = None) -> EagerJob:
        """Create a job, and run it unless it has a delay. `item` has the arguments of a workflow."""
        if spec.id in self.jobs:
            known = self.jobs[spec.id]
            if _what_is_called(known.calls) == _what_is_called(calls):
                return known
            raise id_is_taken(spec.id, " with a different function or different arguments")
        if spec.unique:
            for known in list(self.jobs.values()):
                if known.spec.unique == spec.unique and known.ended_at_ms is None:
                    if known.state == "canceling":
                        raise holder_is_stopping(known.spec.id, spec.unique)
                    return known
        if self._began_now and spec.start_at_ms <= _now_ms():  # the caller may have read the real clock
            self.now_ms = max(self.now_ms, spec.start_at_ms)
        uid = next(self._uids)
        spec = replace(spec, id=spec.id or f"eager-{uid}")
        job = self.jobs[spec.id] = EagerJob(spec, uid, calls, self.now_ms)
        if item is not None:
            job.workflow = EagerWorkflow(spec, job.key, calls[0].function, item, self.store, self)
        if not spec.delay_ms and spec.start_at_ms <= job.submitted_at_ms:
            self._run(job)
        return job

    def start_child(self, spec: JobSpec, call: EagerCall, item: Arguments | None) -> EagerJob | None:
        """See `eager_steps.Masters`."""
        if spec.id in self.jobs:
            return None
        child = self.add(spec, [call], item)
        if item is not None and item.is_child:
            child.is_read = True  # the exception is passed to the parent
        return child

    def _run(self, job: EagerJob) -> None:
        job.state, job.started_at_ms = "running", self.now_ms
        if job.workflow is not None:
            self._workflows[job.uid] = job
            self._advance_workflows()
            return
        failures = 0
        for index, call in enumerate(job.calls):
            if job.state == "canceled" or 0 < job.spec.max_failures <= failures:
                break
            call.run(job.spec.id, job.key, index, job.spec.groups[0])
            failures += bool(call.outcome and call.outcome.error)
        if job.state == "running":
            job.end("failed" if job.failures else "succeeded", self.now_ms)

    def _advance_workflows(self) -> None:
        """Run all workflows as far as possible. A workflow may be waiting for another workflow to end."""
        has_changed = True
        while has_changed:
            has_changed = False
            for job in list(self._workflows.values()):
                assert job.workflow is not None
                has_changed |= job.workflow.advance()
                if job.workflow.outcome is not None and job.uid in self._workflows:
                    self._end_workflow(job, job.workflow)
                    has_changed = True

    def _end_workflow(self, job: EagerJob, workflow: EagerWorkflow) -> None:
        del self._workflows[job.uid]
        if job.state == "canceling":
            job.end("canceled", self.now_ms)
        else:
            job.calls[0].outcome = workflow.outcome
            job.end("failed" if job.failures else "succeeded", self.now_ms)
        workflow.cancel_children()

    def due_times(self) -> list[int]:
        times = (job.due_at_ms for job in list(self.jobs.values()))
        return [at_ms for at_ms in times if at_ms is not None]

    def run_until(self, until_ms: int) -> None:
        """Move the clock to a time, stopping whenever something is due."""
        while (due_at_ms := min(self.due_times(), default=until_ms + 1)) <= until_ms:
            self.now_ms = max(self.now_ms, due_at_ms)
            self._advance_workflows()
            for job in list(self.jobs.values()):
                if job.state == "waiting" and job.due_at_ms == due_at_ms:
                    self._run(job)
        self.now_ms = max(self.now_ms, until_ms)

    def finish(self, job: EagerJob) -> None:
        """Skip time until a job has ended. Raises FailedPrecondition if it would never end."""
        for _ in range(SKIPS_MAX):
            if job.ended_at_ms is not None:
                return
            due_times = self.due_times()
            if not due_times:
                break
            self.run_until(min(due_times))
        signals = job.workflow.awaited_signals() if job.workflow else []
        reason = f"it waits for the signal {', '.join(signals)}; send it" if signals else "it must end"
        raise FailedPrecondition(f"in eager mode, the wait for job {job.spec.id} would never end: {reason} first")

    # ---- requests

    def call(self, request: api.Request[Any], **_: Any) -> Any:
        match request:
            case api.GetJob():
                job = self._read(request.id, request.uid)
                return replace(job.info(), spec=job.spec if request.with_spec else None)
            case api.ListTasks():
                tasks = self._read(request.id, request.uid).tasks()[request.start :]
                return tuple(task for task in tasks if task.state in (request.states or task.state))[: request.limit]
            case api.GetArguments():
                return self.find(request.id, request.uid).arguments()
            case api.GetJobStory():
                return self.find(request.id, request.uid).attempt_log()
            case api.JobEvents():
                return EventPage(())
            case api.WaitJobs():
                return self._wait(request)
            case api.ListJobs():
                return self._list(request)
            case api.CancelJob():
                job = self.find(request.id, request.uid)
                self.cancel(job.spec.id, force=request.force)
                self._advance_workflows()
                return job.info()
            case api.SendSignal():
                return self._signal(self.find(request.id, request.uid), request)
        raise FailedPrecondition(f"the request {type(request).__name__} {NEEDS_CLUSTER}")

    def stream(self, make: Callable[[], api.Request[Any]], **_: Any) -> Iterator[JobUpdate]:
        request = make()
        if not isinstance(request, api.WatchJob):
            raise FailedPrecondition(f"the request {type(request).__name__} {NEEDS_CLUSTER}")
        self.finish(self.find(request.id, request.uid))
        job = self._read(request.id, request.uid)
        yield JobUpdate(job.info(), tuple(row for row in job.rows() if row.row >= request.from_row))

    def close(self) -> None:
        """Do nothing, since there is no connection to close."""

    def find(self, id: str, uid: int = 0) -> EagerJob:
        job = self.jobs.get(id)
        if job is None or uid not in (0, job.uid):
            raise NotFound(f"job {id} not found")
        return job

    def _read(self, id: str, uid: int) -> EagerJob:
        job = self.find(id, uid)
        job.is_read |= job.ended_at_ms is not None
        return job

    def _wait(self, request: api.WaitJobs) -> tuple[JobInfo, ...]:
        """A wait with a timeout of 0 only looks at the jobs. Any other wait skips time."""
        jobs = [job for job in self.jobs.values() if job.uid in request.uids]
        if request.wait_ms:
            for job in jobs:
                self.finish(job)
        return tuple(job.info() for job in jobs if job.ended_at_ms is not None)

    def _list(self, request: api.ListJobs) -> JobPage:
        matches = request.filter.matcher()
        found = []
        for job in reversed(list(self.jobs.values())):
            info = job.info()
            if 0 < request.before_uid <= job.uid or info.state not in (request.filter.state or info.state):
                continue
            if matches(info.id, info.type, info.project, info.labels, info.submitted_at_ms, info.function):
                found.append(info)
        if len(found) <= request.limit:
            return JobPage(tuple(found))
        return JobPage(tuple(found[: request.limit]), found[request.limit - 1].uid)

    def cancel(self, id: str, *, force: bool = False) -> None:
        """See `eager_steps.Masters`."""
        job = self.jobs[id]
        if job.workflow is not None and job.uid in self._workflows:
            job.state = "canceling"
            job.workflow.cancel(force=force)
        elif job.ended_at_ms is None:
            job.end("canceled", self.now_ms)

    def _signal(self, job: EagerJob, request: api.SendSignal) -> None:
        if job.workflow is not None and request.token in job.workflow.signal_tokens:
            return
        if job.workflow is None or job.ended_at_ms is not None:
            raise FailedPrecondition(f"job {job.spec.id} is not a workflow, or has ended, so it receives no signals")
        job.workflow.signal(request.name, request.data, request.token)
        self._advance_workflows()


def _what_is_called(calls: list[EagerCall]) -> list[tuple[Any, int | bytes]]:
    return [(call.function, _digest(call.arguments)) for call in calls]


def _digest(arguments: bytes) -> int | bytes:
    """Equal arguments can have different pickles. A child workflow has no pickle."""
    if not arguments:
        return arguments
    return exact_digest(pickle.loads(arguments)) or arguments


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
