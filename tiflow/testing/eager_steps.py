"""Runs a workflow in this process. The replay is the real one; this module takes the part of the leader.

A workflow on a cluster may be replayed at any wait. Here it is replayed at its 1st, 2nd, 4th, 8th … wait, which finds
functions that take other steps each time, and keeps the total work linear in the number of steps.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, Never, Protocol

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.python.raised import CallFailed
from tiflow.python.running import Attempt, Leaving
from tiflow.python.workflows import Arguments
from tiflow.replay.data import Store
from tiflow.replay.entry import run_job
from tiflow.replay.perform import perform
from tiflow.spec.model import INLINE_BYTES_MAX, Blob, GroupSpec, JobSpec, Python
from tiflow.spec.steps import ANY, SIGNAL, SLEEP, Data, Outcome, Step, StepReply, StepRequest
from tiflow.testing.eager_calls import as_attempt, attempt_variables, failure, may_retry


class Child(Protocol):
    """The job of a child workflow."""

    @property
    def outcome(self) -> Outcome | None: ...


#: starts a child workflow and runs it as far as possible; returns None if its id is taken
StartChild = Callable[[JobSpec, Callable[..., Any], Arguments], Child | None]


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
        return self._blobs[data] if isinstance(data, Blob) else data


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
        start_child: StartChild,
    ) -> None:
        self.outcome: Outcome | None = None
        self.is_replaying = False
        self._spec, self._key, self._function, self._item = spec, key, function, item
        self._store, self._start_child = store, start_child
        self._steps: dict[int, Step] = {}
        self._changes: list[Step] = []  #: the version of a step with the order N is at position N - 1
        self._open: dict[int, None] = {}  #: the steps that have not ended
        self._queued: dict[int, _QueuedCall] = {}
        self._children: dict[int, Child] = {}
        self._signals: defaultdict[str, deque[tuple[int, Outcome]]] = defaultdict(deque)
        self._functions: dict[tuple[str, tuple[bytes, ...]], Callable[..., Any]] = {}
        self._replays = self._waits = self._arrivals = 0
        self._clock_ms = 0  #: the time that this workflow has skipped
        self._awaited = 0  #: as `StepRequest.awaits`, while the workflow is suspended

    # ---- for the masters

    def advance(self) -> bool:
        """Run the workflow until it has ended or waits for a signal. Return whether anything has happened."""
        replays = self._replays
        while self.outcome is None and not self.is_replaying:
            if self._awaited and not self._settle(self._awaited, len(self._changes)):
                break
            self._awaited = 0
            self._replay()
        return self._replays > replays

    def signal(self, name: str, data: bytes) -> None:
        self._arrivals += 1
        self._signals[name].append((self._arrivals, Outcome(data)))

    def awaited_signals(self) -> list[str]:
        return [self._steps[number].spec.name for number in self._open if self._steps[number].spec.kind == SIGNAL]

    def skip_timer(self) -> bool:
        """End the sleep or the timeout that is due first. Return False if there is none."""
        timers = [self._steps[number] for number in self._open if self._steps[number].spec.kind == SLEEP]
        if not timers:
            return False
        first = min(timers, key=lambda step: step.due_at_ms or 0)
        self._clock_ms = first.due_at_ms or 0
        self._end(first.spec.number, Outcome())
        self._awaited = 0
        return True

    # ---- replays

    def _replay(self) -> None:
        self._replays += 1
        run = partial(run_job, self, self._attempt(), self._function, self._item, self._store)
        self.is_replaying = True
        try:
            result = as_attempt(self._variables(), self._spec.groups[0], run)
            if not self.is_leaving:
                self.outcome = Outcome(result)
        except CallFailed as error:
            if not self.is_leaving:
                self.outcome = failure(error.raised)
        except Leaving:
            pass
        finally:
            self.is_replaying = self.is_leaving = False

    def _attempt(self) -> Attempt:
        group = self._spec.groups[0]
        return Attempt(group, self._replays, 0, self._key, 0, self._spec.project, functions=self._functions)

    def _variables(self) -> dict[str, str]:
        return attempt_variables(self._spec.id, self._key, 0, self._replays)

    def ask(self, request: bytes) -> bytes:
        if self.is_leaving:
            self.leave()
        return msgpack.encode(self._answer(msgpack.decode(request, type=StepRequest)))

    def mark_step(self, number: int) -> None:
        """A crash would end the test, so no step is charged."""

    def is_success(self, error: SystemExit) -> bool:
        return not error.code

    def retire(self) -> None:
        """All replays share this process."""

    def leave(self, error: str = "") -> Never:
        if error and not self.is_leaving:
            self.outcome = Outcome.of_error(error)
        self.is_leaving = True
        raise Leaving

    # ---- steps

    def _answer(self, request: StepRequest) -> StepReply:
        if request.child is not None:
            group = request.child.groups[0]
            child = self._start_child(request.child, self._function_of(group), _items(group)[0])
            if child is None:
                return StepReply(error=f"job {request.child.id} exists already", is_taken=True)
            self._children[request.begin[0].number] = child
        for spec in request.begin:
            self._open[spec.number] = None
            self._record(Step(spec, 0, self._clock_ms, 1))
        if request.outcome is not None:
            self._end(request.begin[0].number, request.outcome)
        if request.group is not None:
            for item in _items(request.group):
                self._queued[item.step] = _QueuedCall(request.group, item, int(request.has_failed))
        if request.awaits:
            self._waits += 1
            if not self._settle(request.awaits, request.after):
                self._awaited = request.awaits
                return StepReply(must_exit=True)
            if self._waits.bit_count() == 1:
                return StepReply(must_exit=True)
        changed = self._changes[request.after :]
        return StepReply(tuple(step for step in changed if self._steps[step.spec.number] is step))

    def _settle(self, awaited: int, after: int) -> bool:
        """Let steps end until the awaited one has ended, or with ANY, until one has ended after the order `after`.

        Time is skipped only if no signal could arrive first, because the test has yet to send it.
        """
        while True:
            self._run_ready_steps()
            if awaited == ANY and any(step.outcome for step in self._changes[after:]):
                return True
            if awaited != ANY and awaited not in self._open:
                return True
            is_sleeping = awaited != ANY and self._steps[awaited].spec.kind == SLEEP
            if (self._children or self.awaited_signals()) and not is_sleeping:
                return False
            if not self.skip_timer():
                return False

    def _run_ready_steps(self) -> None:
        """A step needs only earlier steps, so one pass is enough."""
        for number in sorted(self._open):
            spec = self._steps[number].spec
            if spec.kind == SIGNAL and self._signals[spec.name]:
                arrival, outcome = self._signals[spec.name].popleft()
                self._end(number, outcome, arrival)
            elif number in self._children and (of_child := self._children[number].outcome) is not None:
                del self._children[number]
                self._end(number, of_child)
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
        self._record(replace(self._steps[number], outcome=outcome, ended_at_ms=self._clock_ms, arrival=arrival))

    def _record(self, step: Step) -> None:
        step = replace(step, order=len(self._changes) + 1)
        self._steps[step.spec.number] = step
        self._changes.append(step)


def _items(group: GroupSpec) -> list[Arguments]:
    return [item for block in group.items for item in msgpack.decode(block, type=list[Arguments])]
