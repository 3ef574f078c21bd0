"""A worker process as a greenlet, which runs the real runtime from one boundary to the next."""

import asyncio
import os
import sys
from collections import Counter
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar, Never
from unittest.mock import Mock

from greenlet import greenlet
from msgspec import msgpack

from tiflow.errors import TaskStopped
from tiflow.exec.run.step_calls import StepCalls
from tiflow.python import running
from tiflow.python.raised import CallFailed, CleanupFailed
from tiflow.replay import entry
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.calls import Allocation
from tiflow.spec.causes import Cause
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import COLLECTED_INLINE_BYTES_MAX, TaskSpec
from tiflow.spec.steps import SHOWN_AFTER_MS, RunningStep, StepReply, StepRequest, StepSpec

if TYPE_CHECKING:
    from tests.sim.durable.model import Model


class Gone(BaseException):
    """Unwinds the stack of a process that has exited. Whatever it tries meanwhile raises this again."""


def _loop_of_thread() -> tuple[Any, Any, Any]:
    loop = asyncio._get_running_loop()
    return loop, sys.get_asyncgen_hooks(), loop and asyncio.current_task(loop)


def _swap_loop(new: tuple[Any, Any, Any]) -> tuple[Any, Any, Any]:
    """Greenlets share the running event loop of their thread, which real processes do not. Since Python 3.14, they
    share the current task too."""
    old = _loop_of_thread()
    old_loop, _, old_task = old
    loop, hooks, task = new
    if old_task is not None:
        asyncio._leave_task(old_loop, old_task)
    asyncio._set_running_loop(loop)
    sys.set_asyncgen_hooks(*hooks)
    if task is not None:
        asyncio._enter_task(loop, task)
    return old


class Process:
    """Implements `running.WorkflowHost` for one attempt of a task."""

    current: ClassVar["Process"]

    def __init__(self, model: "Model", calls: StepCalls, allocation: Allocation, assignment: pb.Assignment) -> None:
        spec = msgpack.decode(assignment.spec, type=TaskSpec)
        self.model, self.allocation, self.assignment = model, allocation, assignment
        self.uid, self.fence, self.is_function = assignment.job_uid, assignment.fence, spec.is_workflow
        self.stopped, self.unwinds, self.is_leaving = False, True, False
        self.stop_reason: str | None = None
        self.at = "start"  #: the boundary at which it is paused
        self.end: pb.TaskEvent | None = None
        self.parked: list[Process] | None = None  #: where it may park; None if it must leave instead
        self.is_waiting = self.has_strayed = False
        self.told = b""  #: the request that the executor has not taken yet
        self.is_unconfirmed = False  #: whether its newest step may be lost
        self.unconfirmed: list[str] = []  #: what the function has seen since that step
        self.ran: list[int] = []  #: the steps that have run in this process
        self.timed_step: StepSpec | None = None  #: the step with a timeout that is running in this process
        self._announced = self._timed_out = 0  #: numbers of steps
        self.version = spec.work.program.id
        self.values, self.is_check = model.values, bool(spec.work.checks)
        if spec.work.checks:  # it may read steps while a retry changes them, so only an effect is a violation
            self.uid = spec.work.checks.uid
            self.model = Mock(
                jobs=model.jobs, counts=Counter(), effect=lambda *_: model.violate("a check has run a step")
            )
        job = model.jobs[self.uid]
        self.strays, self.observations = job.strays, job.observations
        self.position = 0  #: in `observations`
        self.signals = list(job.received)  #: the names of the signals that the function has received in all rounds
        self.round = job.round
        self.canceled: BaseException | None = None
        self._calls, self._spec, self._call_id, self._reply = calls, spec, 0, b""
        self._current: running.AttemptRecord | None = None
        self._loop: tuple[Any, Any, Any] | None = None  #: set if it is paused in a task of an async workflow
        self._step = 0
        self._greenlet = greenlet(self._run)

    def __repr__(self) -> str:
        return f"{self.assignment.job_id}/{self.assignment.start}#{self.assignment.attempt}"

    # ---- for the simulation

    def resume(self, error: type[BaseException] | None = None) -> None:
        """Run until the next boundary."""
        Process.current = self
        os.environ.update(TIFLOW_JOB_ID=self.assignment.job_id, TIFLOW_JOB_UID=str(self.uid))
        os.environ["TIFLOW_INDEX"] = str(self.assignment.start)
        running.set_current(self._current)
        outer = _swap_loop(self._loop or _loop_of_thread())
        try:
            self._greenlet.throw(error) if error else self._greenlet.switch()
        finally:
            inner = _swap_loop(outer)
            self._loop = None if inner == outer else inner
            self._current = running.current()
            running.set_current(None)

    def can_run(self, assignment: pb.Assignment) -> bool:
        """Whether a parked process would get this assignment, and would not leave before it asks the leader."""
        if self._greenlet.dead:  # it was killed after it had parked
            return False
        return (assignment.job_uid, assignment.spec) == (self.uid, self.assignment.spec)

    def unpark(self, calls: StepCalls, allocation: Allocation, assignment: pb.Assignment) -> None:
        self._calls, self.allocation = calls, allocation
        self.assignment, self.fence = assignment, assignment.fence
        self.end, self.told, self._call_id = None, b"", 0
        job = self.model.jobs[self.uid]  # a restore replaces the model of the job, and parked processes outlast it
        self.strays, self.observations = job.strays, job.observations

    def kill(self, cause: Cause = Cause.CRASHED) -> None:
        self._exit(cause, error="killed" * (cause is Cause.CRASHED), step=self._step)
        self.is_leaving = True
        if self._greenlet:
            self.resume(Gone)

    def stop(self, reason: str = "") -> None:
        """Like SIGTERM in `exec.worker`."""
        self.stopped = True
        self.stop_reason = reason or self.model.stop_reason(self)
        if self.unwinds and self._greenlet:
            self.is_waiting = False
            self.resume(TaskStopped)
        else:
            self.kill(Cause.CANCELED)

    def time_out(self) -> None:
        """Stop the timed step, as the agent does."""
        self._timed_out = self.model.timeouts[self.fence] = self._step
        self.stop("timeout")

    def announce_step(self) -> None:
        """Like `StepClock.announcement`."""
        if self._announced != self._step:
            self._announced = self._step
            request = StepRequest(is_told=True, running=RunningStep(self.timed_step, 1_000 * SHOWN_AFTER_MS))
            self._calls.tell(self.fence, self.assignment.start, msgpack.encode(request))

    def pass_on_told(self) -> None:
        if self.told:
            self._calls.tell(self.fence, self.assignment.start, self.told)
            self.told = b""

    # ---- in the process

    def tell(self, request: bytes) -> None:
        self.check_alive()
        self.told, self.is_unconfirmed = request, bool(request)
        while self.unconfirmed:
            self.model.check_seen(self, self.unconfirmed.pop(0))

    def mark_step(self, number: int) -> None:
        self._step = number

    def clock_step(self, spec: StepSpec | None, timeout_ms: int = 0) -> None:
        self.timed_step = spec if timeout_ms else None

    def mark_transfer(self, *, is_active: bool) -> None:
        """A simulated transfer takes no time."""

    def end_leftovers(self, error: str = "", retry_after_ms: int = 0, *, is_snooze: bool = False) -> None:
        """A simulated step starts no threads or processes."""

    def retire(self) -> None:
        """Each task has a new process anyway."""

    def check_alive(self) -> None:
        if self.end is not None:
            raise Gone

    def pause(self, boundary: str) -> None:
        self.check_alive()
        self.at = boundary
        self._greenlet.parent.switch()

    def ask(self, request: bytes, *, may_yield: bool = False) -> bytes:
        self.pause("before a request")
        self.model.check_request(self, request)
        self._call_id = self._calls.ask(self.fence, self.assignment.start, request, self._take_reply)
        self.is_waiting = True
        self.pause("after a request")
        self.pause("after a reply")
        return self._reply

    def park(self) -> running.Resumed | None:
        if self.parked is None or self.stopped:
            return None
        self.pause("before it leaves")
        self._exit(Cause.RELEASED)
        self.parked.append(self)
        self._greenlet.parent.switch()
        self.check_alive()
        return running.Resumed(self.assignment.attempt, self.assignment.failures, self.fence)

    def _take_reply(self, reply: bytes) -> None:
        self._reply, self.is_waiting = reply, False
        if not self.is_check:
            self.model.counts["yielded slots"] += msgpack.decode(reply, type=StepReply).must_yield_slot

    def leave(self, error: str = "") -> Never:
        self.pause("before it leaves")
        self.model.check_leave(self, error)
        self._exit(Cause.CRASHED if error else Cause.RELEASED, error=error[:1_000], final=bool(error))
        self.is_leaving = True
        raise Gone

    def _exit(self, cause: Cause, **fields: Any) -> None:
        self._calls.forget(self._call_id)
        if self._timed_out:
            cause, fields = Cause.TIMED_OUT, {"error": "timed out", "step": self._timed_out}
        start = self.assignment.start
        event = pb.TaskEvent(fence=self.fence, start=start, stop=start + 1, cause=cause, run_us=1, **fields)
        self.end = self.end or event

    def _run(self) -> None:
        try:
            cause, fields = self._run_task()
            self.pause("before its end")
            self._exit(Cause.CANCELED) if self.stopped and cause is not Cause.CANCELED else self._exit(
                cause, **fields
            )
        except TaskStopped:
            self._exit(Cause.CANCELED)
        except Gone:
            pass

    def _run_task(self) -> tuple[Cause, dict[str, Any]]:
        spec, assignment = self._spec, self.assignment
        module, name = spec.work.function.split(":")
        (item,) = msgpack.decode(assignment.items)
        attempt = running.WorkflowAttempt(
            spec, assignment.attempt, assignment.failures, assignment.job_key, self.fence
        )
        try:
            result = entry.run_task(self, attempt, getattr(import_module(module), name), item)
        except CleanupFailed as error:
            return Cause.CANCELED, {"error": str(error), "exception": msgpack.encode(error.encode())}
        except (CannotRun, CallFailed) as error:
            self.check_alive()
            self.model.check_end(self, str(error))
            if isinstance(error, CannotRun):
                return Cause.CRASHED, {"error": str(error), "final": True}
            exception = msgpack.encode(error.raised.encode())
            return Cause.RAISED, {"error": str(error), "final": error.final, "exception": exception}
        self.check_alive()
        self.model.check_end(self, "")
        assert len(result) <= COLLECTED_INLINE_BYTES_MAX
        return Cause.SUCCEEDED, {"results": msgpack.encode([result])}
