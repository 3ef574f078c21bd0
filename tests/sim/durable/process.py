"""A worker process as a greenlet, which runs the real runtime from one boundary to the next."""

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar, Never
from unittest.mock import Mock

from greenlet import greenlet
from msgspec import msgpack

from tiflow.errors import TaskStopped
from tiflow.exec.run.step_calls import StepCalls
from tiflow.python import running
from tiflow.python.raised import CallFailed
from tiflow.replay import entry
from tiflow.sched.state.commands import TaskEvent
from tiflow.sched.state.model import Placement
from tiflow.spec.data.items import items_slice
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import MASTER_GROUP, RESULT_INLINE_BYTES_MAX, GroupSpec

if TYPE_CHECKING:
    from tests.sim.durable.model import Model


class Gone(BaseException):
    """Unwinds the stack of a process that has exited. Whatever it tries meanwhile raises this again."""


class Process:
    """Implements `running.Process` for one attempt of a task."""

    current: ClassVar["Process"]

    def __init__(
        self, model: "Model", calls: StepCalls, placement: Placement, job_key: str, index: int, spec: GroupSpec
    ) -> None:
        self.model, self.placement, self.index, self.uid = model, placement, index, placement.uid
        self.stopped, self.unwinds, self.is_leaving = False, True, False
        self.at = "start"  #: the boundary at which it is paused
        self.end: TaskEvent | None = None
        self.is_waiting = self.has_strayed = self.was_refused = False
        self._job_key = job_key
        self.version = spec.work.program.id
        if spec.work.checks:  # it may read steps while a retry changes them, so only an effect is a violation
            self.uid = spec.work.checks.uid
            self.model = Mock(jobs=model.jobs, effect=lambda *_: model.violate("a check has run a step"))
        job = model.jobs[self.uid]
        self.strays, self.history = job.strays, job.history
        self.position = 0  #: in `history`
        self.signals = list(job.received)  #: the names of the signals that the function has received in all rounds
        self.round = job.round
        self.canceled: BaseException | None = None
        self._calls, self._spec, self._call_id, self._reply = calls, spec, 0, b""
        self._current: running.CurrentAttempt | None = None
        self._step = 0
        self._greenlet = greenlet(self._run)

    def __repr__(self) -> str:
        return f"{self.placement.job_id}/{self.placement.group}/{self.index}#{self.placement.attempt}"

    # ---- for the simulation

    def resume(self, error: type[BaseException] | None = None) -> None:
        """Run until the next boundary."""
        Process.current = self
        os.environ.update(TIFLOW_JOB_ID=self.placement.job_id, TIFLOW_JOB_UID=str(self.uid))
        running.set_current(self._current)
        try:
            self._greenlet.throw(error) if error else self._greenlet.switch()
        finally:
            self._current = running.current()
            running.set_current(None)

    def kill(self, kind: str = "failed") -> None:
        self._exit(kind, error="killed" * (kind == "failed"), step=self._step)
        if self._greenlet:
            self.resume(Gone)

    def stop(self) -> None:
        """Like SIGTERM in `exec.worker`."""
        self.stopped = True
        if self.unwinds and self._greenlet:
            self.is_waiting = False
            self.resume(TaskStopped)
        else:
            self.kill("canceled")

    # ---- in the process

    def mark_step(self, number: int) -> None:
        self._step = number

    def end_leftovers(self) -> None:
        """A simulated step starts no threads or processes."""

    def is_success(self, error: SystemExit) -> bool:
        return False

    def retire(self) -> None:
        """Each task has a new process anyway."""

    def check_alive(self) -> None:
        if self.end is not None:
            raise Gone

    def pause(self, boundary: str) -> None:
        self.check_alive()
        self.at = boundary
        self._greenlet.parent.switch()

    def ask(self, request: bytes) -> bytes:
        self.pause("before a request")
        self.model.check_request(self, request)
        self._call_id = self._calls.ask(self.placement.id, self.index, request, self._take_reply)
        self.is_waiting = True
        self.pause("after a request")
        self.pause("after a reply")
        self.model.note_reply(self, self._reply)
        return self._reply

    def _take_reply(self, reply: bytes) -> None:
        self._reply, self.is_waiting = reply, False

    def leave(self, error: str = "") -> Never:
        self.pause("before it leaves")
        self.model.check_leave(self, error)
        self._exit("failed" if error else "released", error=error[:1_000], final=bool(error))
        raise Gone

    def _exit(self, kind: str, **fields: Any) -> None:
        self._calls.forget(self._call_id)
        self.end = self.end or TaskEvent(self.placement.id, self.index, self.index + 1, kind, **fields)

    def _run(self) -> None:
        try:
            kind, fields = self._run_task()
            self.pause("before its end")
            self._exit("canceled") if self.stopped else self._exit(kind, **fields)
        except TaskStopped:
            self._exit("canceled")
        except Gone:
            pass

    def _run_task(self) -> tuple[str, dict[str, Any]]:
        spec, placement = self._spec, self.placement
        module, name = spec.work.function.split(":")
        (item,) = msgpack.decode(items_slice(spec.items, self.index, self.index + 1))
        attempt = running.Attempt(spec, placement.attempt, placement.failures, self._job_key, placement.id)
        try:
            result = entry.run_task(self, attempt, getattr(import_module(module), name), item)
        except (CannotRun, CallFailed) as error:
            self.check_alive()
            self.model.check_end(self, str(error))
            return "failed", {"error": str(error), "final": getattr(error, "final", True)}
        self.check_alive()
        self.model.check_end(self, "")
        assert len(result) <= RESULT_INLINE_BYTES_MAX or placement.group == MASTER_GROUP
        return "succeeded", {"results": msgpack.encode([result])}
