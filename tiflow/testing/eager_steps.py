"""Runs a workflow in this process. It uses the real replay code, and plays the role of the leader.

On a cluster, a workflow may be replayed at any wait. Here it is replayed at its 1st, 2nd, 4th, 8th … wait. This
detects functions that take different steps each time, and keeps the total work linear in the number of steps. A wait
inside `with` or before `finally` is the exception: a cluster abandons the process there, and this module pauses the
thread.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, Never, Protocol

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.python.encoding import call_parts
from tiflow.python.handlers import stack_has_handlers
from tiflow.python.raised import CallFailed
from tiflow.python.running import Attempt, Leaving
from tiflow.python.workflows import Arguments
from tiflow.replay.data import Store
from tiflow.replay.entry import run_job
from tiflow.replay.perform import perform
from tiflow.spec.model import INLINE_BYTES_MAX, Blob, GroupSpec, JobSpec, Python
from tiflow.spec.steps import (
    ANY,
    CANCEL,
    CONTINUE,
    END,
    FUTURE_CANCELED,
    JOB,
    JOB_CANCELED,
    SIGNAL,
    START,
    Data,
    Outcome,
    Step,
    StepReply,
    StepRequest,
    StepSpec,
    workflow_warnings,
)
from tiflow.testing.eager_calls import EagerCall, as_attempt, attempt_variables, failure, may_retry
from tiflow.testing.eager_stack import Stack


class Child(Protocol):
    """The job of a child workflow."""

    spec: JobSpec

    @property
    def outcome(self) -> Outcome | None: ...


class Masters(Protocol):
    """What a workflow needs of `EagerMasters`."""

    now_ms: int

    def start_child(self, spec: JobSpec, call: EagerCall, item: Arguments | None) -> Child | None:
        """Start a job, and run it as far as possible. Return None if its id is taken."""

    def cancel(self, id: str, *, force: bool = False) -> None:
        """Cancel a job. A workflow notices that when it next advances."""


class MemoryStore(Store):
    """Keeps the large values of steps in this process."""

    def __init__(self) -> None:
        self._blobs: dict[Blob, bytes] = {}

    def keep(self, data: bytes) -> Data:
        if len(data) <= INLINE_BYTES_MAX:
            return data
        blob = Blob(sha256(data).hexdigest(), len(data))
        self._blobs[blob] = data
        return blob

    def read(self, data: Data) -> bytes:
        if isinstance(data, Blob):
            return self._blobs[data]
        return data


@dataclass
class _QueuedCall:
    group: GroupSpec
    item: Arguments
    failures: int


class EagerWorkflow:
    """The steps of one workflow. It also serves as the `running.Process` of its replays."""

    stopped = False
    unwinds = True
    is_leaving = False

    def __init__(
        self,
        spec: JobSpec,
        key: str,
        function: Callable[..., Any],
        item: Arguments,
        store: MemoryStore,
        masters: Masters,
    ) -> None:
        self.outcome: Outcome | None = None
        self.is_replaying = False
        self.signal_tokens: set[str] = set()
        self._spec, self._key, self._function, self._item = spec, key, function, item
        self._store, self._masters = store, masters
        self._steps: dict[int, Step] = {}
        self._changes: list[Step] = []  #: the version of a step with the order N is at position N - 1
        self._open: dict[int, None] = {}  #: the steps that have not ended
        self._queued: dict[int, _QueuedCall] = {}
        self._children: dict[int, Child] = {}
        self._signals: defaultdict[str, deque[tuple[int, Outcome]]] = defaultdict(deque)
        self._functions: dict[tuple[str, tuple[bytes, ...]], Callable[..., Any]] = {}
        self._replays = self._waits = self._arrivals = 0
        self._stack: Stack | None = None  #: stack of the replay that is running or paused
        self._is_outdated = False  #: whether that replay must not go on
        self._cancel_order = self._grace_until_ms = 0  #: see `Job.cancel_order`
        self._awaited = 0  #: as `StepRequest.awaits`, while the workflow is suspended

    # ---- for the masters

    def advance(self) -> bool:
        """Run the workflow until it has ended or must wait. Return whether anything has happened."""
        has_run = False
        while self.outcome is None and not self.is_replaying:
            if self._awaited and not self._settle(self._awaited, len(self._changes)):
                if 0 < self._grace_until_ms <= self._masters.now_ms:
                    self.outcome = JOB_CANCELED
                break
            self._awaited = 0
            self.is_replaying = has_run = True
            try:
                as_attempt(self._variables(), self._spec.groups[0], self._continue)
            finally:
                self.is_replaying = self.is_leaving = False
        return has_run

    def signal(self, name: str, data: bytes, token: str) -> None:
        self.signal_tokens.add(token)
        self._arrivals += 1
        self._signals[name].append((self._arrivals, Outcome(data)))

    def warnings(self) -> tuple[str, ...]:
        """Return `JobInfo.warnings`."""
        specs = [step.spec for step in self._steps.values()]
        classes = sorted({name for spec in specs for name in spec.uncompared})
        signals = Counter[str]()
        if self.outcome is not None:
            unclaimed = (self._steps[number] for spec in specs for number in spec.unclaimed)
            signals.update(step.spec.name for step in unclaimed if step.arrival)
            signals.update(name for name, queue in self._signals.items() for _ in queue)
        return workflow_warnings(classes, signals.most_common())

    def awaited_signals(self) -> list[str]:
        return [self._steps[number].spec.name for number in self._open if self._steps[number].spec.kind == SIGNAL]

    def due_at_ms(self) -> int | None:
        """Return the time at which the workflow's next timer fires or its grace period ends."""
        if self.is_replaying:
            return None
        timers = (self._steps[number].due_at_ms for number in self._open)
        return min(filter(None, (*timers, self._grace_until_ms)), default=None)

    def cancel(self, *, force: bool) -> None:
        if force:
            self.outcome = JOB_CANCELED
        elif self._cancel_order:
            return
        self._cancel_order = len(self._changes) + 1
        self._grace_until_ms = self._masters.now_ms + self._spec.groups[0].grace_ms
        self._awaited, self._is_outdated = 0, True
        while self._queued:
            self._end(self._queued.popitem()[0], JOB_CANCELED)
        self.cancel_children(force=force)

    def cancel_children(self, *, force: bool = False) -> None:
        for child in self._children.values():
            self._masters.cancel(child.spec.id, force=force)

    # ---- replays

    def _continue(self) -> None:
        if self._stack is None or self._is_outdated:
            self._replays += 1
            self._stack, self._is_outdated = Stack(self._replay), False
        self._stack.run()

    def _replay(self) -> None:
        assert self._stack is not None
        attempt = self._attempt()._replace(call=self._stack.call)
        try:
            result = run_job(self, attempt, self._function, self._item, self._store)
            if not self.is_leaving:
                self.outcome = Outcome(result)
        except CallFailed as error:
            if not self.is_leaving:
                self.outcome = failure(error.raised)
        except Leaving:
            pass
        finally:
            self._stack = None

    def _attempt(self) -> Attempt:
        group = self._spec.groups[0]
        return Attempt(group, self._replays, 0, self._key, 0, self._spec.project, functions=self._functions)

    def _variables(self) -> dict[str, str]:
        return attempt_variables(self._spec.id, self._key, 0, max(1, self._replays))

    def ask(self, request: bytes) -> bytes:
        if self.is_leaving:
            self.leave()
        assert self._stack is not None
        decoded = msgpack.decode(request, type=StepRequest)
        reply = self._stack.call(self._answer, decoded)
        if reply.must_exit and stack_has_handlers():
            self._stack.pause()
            reply = self._changes_after(decoded.after)
        return msgpack.encode(reply)

    def mark_step(self, number: int) -> None:
        """Do nothing: a crash would end the test, so there is no need to attribute it to a step."""

    def end_leftovers(self) -> None:
        """Do nothing: the threads and processes belong to the test."""

    def is_success(self, error: SystemExit) -> bool:
        return not error.code

    def retire(self) -> None:
        """Do nothing: all replays share this process."""

    def leave(self, error: str = "") -> Never:
        if error and not self.is_leaving:
            self.outcome = Outcome.of_error(error)
        self.is_leaving = self._is_outdated = True
        if self._stack is not None and stack_has_handlers():
            self._stack.pause()  # never resumed
        raise Leaving

    # ---- steps

    def _answer(self, request: StepRequest) -> StepReply:
        child_id = ""
        if request.child is not None:
            try:
                child = self._start(request.child)
            except FailedPrecondition as error:
                return StepReply(error=str(error))
            if child is None:
                return StepReply(error=f"job {request.child.id} exists already", is_taken=True)
            child_id = child.spec.id
            if request.begin[0].kind == JOB:
                self._children[request.begin[0].number] = child
        for spec in request.begin:
            self._begin(spec, request.outcome, child_id)
        if request.group is not None:
            for item in _items(request.group):
                self._queued[item.step] = _QueuedCall(request.group, item, int(request.has_failed))
        if request.awaits and not self._is_outdated:
            self._waits += 1
            if not self._settle(request.awaits, request.after) and not self._is_outdated:
                self._awaited = request.awaits
                return StepReply(must_exit=True)
            if self._waits.bit_count() == 1:
                return StepReply(must_exit=True)
        if self._is_outdated:
            return StepReply(must_exit=True)
        return self._changes_after(request.after)

    def _changes_after(self, order: int) -> StepReply:
        changed = (step for step in self._changes[order:] if self._steps[step.spec.number] is step)
        return StepReply(tuple(changed), cancel_order=self._cancel_order)

    def _start(self, spec: JobSpec) -> Child | None:
        group = spec.groups[0]
        function = self._function_of(group)
        if spec.durable:
            return self._masters.start_child(spec, EagerCall(function, b""), _items(group)[0])
        (item,) = msgpack.decode(group.items[0])
        pickled = next((one.blob for one in group.attachments if one.stop), call_parts(item.data)[2])
        return self._masters.start_child(spec, EagerCall(function, self._store.read(pickled)), None)

    def _begin(self, spec: StepSpec, outcome: Outcome | None, child_id: str) -> None:
        if spec.kind == CANCEL:
            self._cancel_step(spec.needs[0])
        elif spec.kind == CONTINUE:
            self._end_round(spec.unclaimed)
            spec = spec.for_next_round()
        elif spec.kind == END and outcome == JOB_CANCELED:
            self.outcome, self._is_outdated = outcome, True
        self._open[spec.number] = None
        self._record(Step(spec, 0, self._masters.now_ms, 1, child_id=child_id))
        if outcome is not None or spec.kind in (CANCEL, START):
            self._end(spec.number, outcome or Outcome())

    def _cancel_step(self, number: int) -> None:
        if number in self._children and self._children[number].outcome is not None:
            return
        if number in self._children:
            self._masters.cancel(self._children[number].spec.id)
        if number in self._open:
            self._queued.pop(number, None)
            self._end(number, FUTURE_CANCELED)

    def _end_round(self, unreceived: tuple[int, ...]) -> None:
        for number in sorted(unreceived, reverse=True):
            step = self._steps[number]
            if step.outcome is not None:
                self._signals[step.spec.name].appendleft((step.arrival, step.outcome))
        self._steps, self._changes, self._open, self._children = {}, [], {}, {}
        self._is_outdated = True

    def _settle(self, awaited: int, after: int) -> bool:
        """Run the ready steps. Return whether the awaited step has ended or, for ANY, any step since order
        `after`."""
        known = -1
        while known != len(self._changes):
            known = len(self._changes)
            self._run_ready_steps()
            for number in list(self._open):  # last, because calls take no time
                due_at_ms = self._steps[number].due_at_ms
                if due_at_ms is not None and due_at_ms <= self._masters.now_ms:
                    self._end(number, Outcome())
        if awaited == ANY:
            return any(step.outcome for step in self._changes[after:])
        return awaited not in self._open

    def _run_ready_steps(self) -> None:
        """Run the steps whose inputs are ready. A step needs only earlier steps, so one pass is enough."""
        for number in sorted(self._open):
            spec = self._steps[number].spec
            if spec.kind == SIGNAL and self._signals[spec.name]:
                arrival, outcome = self._signals[spec.name].popleft()
                self._end(number, outcome, arrival)
            elif number in self._children and (of_child := self._children[number].outcome) is not None:
                del self._children[number]
                was_canceled = self._steps[number].order < self._cancel_order
                self._end(number, JOB_CANCELED if was_canceled else of_child)
            elif number in self._queued and self._open.keys().isdisjoint(spec.needs):
                self._end(number, self._run_call(self._steps[number], self._queued.pop(number)))

    def _run_call(self, step: Step, call: _QueuedCall) -> Outcome:
        item, policy = call.item, call.group.retry
        inputs = [self._steps[number] for number in step.spec.needs[: item.inputs]]
        function, pickled = self._function_of(call.group), self._store.read(item.pickled)
        while True:
            call.failures += 1
            retry = policy if may_retry(policy, call.failures) else None
            arguments = function, item.step, item.path, call.failures, pickled, inputs, retry
            run = partial(perform, *arguments, self, self._attempt(), self._store)
            try:
                return as_attempt(self._variables(), call.group, run)
            except CallFailed:
                continue

    def _function_of(self, group: GroupSpec) -> Callable[..., Any]:
        assert isinstance(group.work, Python)
        return self._functions[group.work.function, group.work.functions]

    def _end(self, number: int, outcome: Outcome, arrival: int = 0) -> None:
        del self._open[number]
        outcome = replace(outcome, data=self._store.keep(self._store.read(outcome.data)))
        self._record(replace(self._steps[number], outcome=outcome, ended_at_ms=self._masters.now_ms, arrival=arrival))

    def _record(self, step: Step) -> None:
        step = replace(step, order=len(self._changes) + 1)
        self._steps[step.spec.number] = step
        self._changes.append(step)


def _items(group: GroupSpec) -> list[Arguments]:
    return [item for block in group.items for item in msgpack.decode(block, type=list[Arguments])]
