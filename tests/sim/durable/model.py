"""The properties of workflows, checked from what processes do and what the state records."""

from collections import Counter, defaultdict
from collections.abc import Callable
from copy import copy
from random import Random
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import astuple, replace

from tests.sim.durable.process import Process
from tests.sim.raft.ledger import Violation
from tiflow.python import calls
from tiflow.python.running import CurrentAttempt
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job
from tiflow.spec.model import MASTER_GROUP, Blob
from tiflow.spec.steps import (
    CALL,
    CANCELED,
    CONTINUE,
    END,
    FUTURE_CANCELED,
    JOB,
    JOB_CANCELED,
    TIMEOUT,
    Step,
    StepReply,
    StepRequest,
)

#: parts of the errors with which tasks may fail
_EXPECTED = ("programs.Failure", "Failure: ", "TaskFailed", "TimeoutError", "CancelledError")


class KnownJob(Struct):
    ended: dict[int, Step] = {}  #: the recorded steps
    history: list[str] = []  #: what its function has seen since the last retry
    signals: dict[str, list[int]] = {}  #: the accepted values, by name
    effects: dict[tuple[int, int], tuple[int, ...]] = {}  #: by step and attempt: its value
    attempts: dict[int, int] = {}  #: by step: the highest one that had an effect
    names: dict[int, str] = {}  #: by step: the name of its effect
    strays: bool = False  #: whether its replays differ from now on
    was_canceled: bool = False  #: by a user
    known_at_end: int = 0  #: the last `Step.order` that the function can have seen before it has ended
    identity: str = ""  #: of a submitted job: the cluster and the request, as the clients know them
    round: int = 0
    received: list[str] = []  #: the names of the signals that earlier rounds have received
    received_at_end: list[str] = []  #: the same, once this round has ended
    values: set[tuple[int, ...]] = set()  #: those that earlier rounds have recorded, which started jobs may outlive

    def copy(self) -> "KnownJob":
        job = KnownJob(*map(copy, astuple(self)))
        job.signals = {name: list(values) for name, values in self.signals.items()}
        return job


class Model:
    """Violations are stored, because the runtime would catch them as exceptions of the user."""

    def __init__(self, rng: Random, state: Callable[[], State], blobs: dict[Blob, bytes]) -> None:
        self.jobs: defaultdict[int, KnownJob] = defaultdict(KnownJob)
        self.counts: Counter[str] = Counter()
        self.failure_rate = 0.0
        self._rng, self._state, self._blobs = rng, state, blobs
        # What other systems remember, which no restore takes back. An effect is named by its program.
        self._effects: dict[str, str] = {}  #: by key
        self._keys: dict[str, str] = {}  #: by effect
        self._fences: dict[str, int] = {}  #: by effect: the highest one
        self._highest_fence = 0
        self._violation = ""

    def violate(self, text: str) -> None:
        self._violation = self._violation or text

    def require(self, condition: object, text: str, *details: object) -> None:
        if not condition:
            self.violate(f"{text}: {details!s:.600}")

    def raise_violation(self) -> None:
        if self._violation:
            raise Violation(self._violation)

    # ---- what processes do

    def effect(self, process: Process, step: CurrentAttempt, name: str) -> tuple[tuple[int, ...], bool]:
        """Return a new value, and whether the step fails."""
        job, number, placement = (
            self.jobs[process.uid],
            step.step,
            self._state().placements.get(process.placement.id),
        )
        if process.round != job.round:  # its executor was lost
            job = KnownJob()
        step = step._replace(attempt=process.placement.attempt)  # the state knows an attempt by this number
        self.require((number, step.attempt) not in job.effects, "two effects in one attempt", process, step)
        self.counts["effects after a loss"] += name in self._keys and number not in job.attempts
        self.require(self._effects.setdefault(step.key, name) == name, "two effects have one key", step, name)
        self.require(self._keys.setdefault(name, step.key) == step.key, "an effect has two keys", step, name)
        if placement is not None and placement.has(process.index):  # otherwise only its attempt number fences it
            version = self._state().job_of(process.uid).spec.groups[0].work.program.id
            self.require(process.version == version, "a step runs old code", process, step)
            self.require(number not in job.ended, "a recorded step runs again", process, step)
            self.require(step.attempt > job.attempts.get(number, 0), "attempts do not rise", process, step)
            self.require(step.fence > self._fences.get(name, 0), "the fence of an effect does not rise", step, name)
        job.names[number] = name
        self._fences[name] = max(step.fence, self._fences.get(name, 0))
        self.counts["repeated effects" if number in job.attempts else "effects"] += 1
        job.attempts[number] = max(step.attempt, job.attempts.get(number, 0))
        value = job.effects[number, step.attempt] = process.uid, number, step.attempt, self._rng.getrandbits(32)
        return value, self._rng.random() < self.failure_rate

    def check_start(self, fence: int) -> None:
        """Tasks are sent to an executor. Their fence must also lock out other jobs, such as one with the same id."""
        self.require(self._highest_fence < fence < 1 << 53, "a fence goes back", fence, self._highest_fence)
        self._highest_fence = fence

    def check_value(self, process: Process, value: tuple[Any, ...]) -> None:
        job, number = self.jobs[value[0]], value[1]
        if value[:4] in job.values:
            return
        recorded = job.effects.get((number, job.ended[number].attempt)) if number in job.ended else None
        self.require(value[:4] == recorded, "a value is not the recorded one", process, value[:4], recorded)

    def check_seen(self, process: Process, what: str) -> None:
        if process.position == len(process.history):
            process.history.append(what)
        else:
            self.counts["replayed"] += 1
        before = process.history[process.position]
        self.require(what == before, "a replay sees something else", process, before, what)
        process.position += 1

    def check_canceled(self, process: Process, error: BaseException) -> None:
        """The function has received `Canceled`."""
        self.require(process.canceled is None, "Canceled is raised twice", process)
        process.canceled = error
        self.check_seen(process, "Canceled")
        if process.placement.id in self._state().placements:
            steps = self._state().steps.of(process.uid).steps.values()
            positions = [step for step in steps if step.spec.kind == CANCELED]
            self.require(len(positions) == 1, "Canceled has no single recorded position", process, positions)

    def check_signal(self, process: Process, name: str, value: int) -> None:
        sent, at = self.jobs[process.uid].signals.get(name, []), process.signals.count(name)
        self.require(sent[at : at + 1] == [value], "a signal is out of order", process, value, at, sent)
        process.signals.append(name)

    def check_first(self, process: Process, names: list[str], value: int) -> None:
        """The winner of a race has arrived before the next signal of each loser. Values rise with each signal."""
        for name in names:
            waiting = self.jobs[process.uid].signals.get(name, [])[process.signals.count(name) :]
            self.require(min(waiting, default=value) >= value, "a later signal wins a race", process, value, waiting)

    def check_request(self, process: Process, data: bytes) -> None:
        request, job = msgpack.decode(data, type=StepRequest), self.jobs[process.uid]
        self.require(not (process.has_strayed and request.begin), "a replay that differs begins a step", process)
        self.counts["calls moved to a task"] += request.has_failed
        if request.begin and request.begin[0].kind == CANCELED and process.placement.id in self._state().placements:
            calls = [step for step in self._state().steps.of(process.uid).steps.values() if step.group]
            unknown = [step for step in calls if step.outcome is None or step.order > request.after]
            self.require(not unknown, "Canceled is raised before the calls have stopped", unknown)
        if request.begin and request.begin[0].kind == CONTINUE and process.placement.id in self._state().placements:
            job.received_at_end = process.signals
        if request.begin and request.begin[0].kind == END:
            job.known_at_end = max(job.known_at_end, request.after)

    def note_reply(self, process: Process, data: bytes) -> None:
        process.was_refused |= (is_full := msgpack.decode(data, type=StepReply).is_full)
        self.counts["refused"] += is_full

    def check_leave(self, process: Process, error: str) -> None:
        if process.has_strayed:
            self.require("replay differs" in error and "programs.py:" in error, "the line is not named", error)
            self.counts["diverged"] += 1
        elif error:
            self.require(process.was_refused and "differs" not in error, "a correct program fails", process, error)

    def check_end(self, process: Process, error: str) -> None:
        self.require(not process.has_strayed, "a replay that differs is not reported", process)
        is_passed_on = any(step.outcome.error == error for step in self.jobs[process.uid].ended.values())
        is_expected = not error or is_passed_on or any(one in error for one in _EXPECTED)
        self.require(is_expected, "an unexpected error", process, error)

    # ---- what the state records

    def check_state(self, state: State) -> None:
        for uid, job_id in state.job_ids.items():
            known, steps = self.jobs[uid], state.steps.of(uid).steps
            if 1 in steps and steps[1].spec.round > known.round:
                self._begin_round(state, uid)
            self._check_cancel(state, state.jobs[job_id])
            for number, step in known.ended.items():
                now = steps.get(number)
                if now is not None and now != step:  # the end of an attempt may be reported after its outcome
                    times = {name: getattr(now, name) for name in ("started_at_ms", "ran_ms", "running_since_ms")}
                    known.ended[number] = replace(step, **times)
                self.require(now == known.ended[number], "a recorded step has changed", step, now)
            for number, step in steps.items():
                if step.outcome is not None and number not in known.ended:
                    known.ended[number] = step
                    self._check_new(state, state.jobs[job_id], step)
            if state.groups[uid, MASTER_GROUP].awaits:
                self.require(MASTER_GROUP not in state.waiting.get(uid, ()), "a suspended job is queued", job_id)

    def _begin_round(self, state: State, uid: int) -> None:
        known, steps = self.jobs[uid], state.steps.of(uid).steps
        self.require(len(steps) == len(state.group_names[uid]) == 1, "a new round has old steps or groups", steps)
        self.require(uid not in state.of_job, "a new round has old tasks", uid)
        known.values |= set(known.effects.values())
        known.ended, known.history, known.effects, known.attempts = {}, [], {}, {}
        known.round, known.received, known.strays = known.round + 1, known.received_at_end, False
        self.counts["rounds"] += 1

    def _check_cancel(self, state: State, job: Job) -> None:
        if not job.cancel_order:
            return
        steps = state.steps.of(job.uid).steps.values()
        has_raised = any(step.spec.kind == CANCELED for step in steps)
        self.require(not (job.failure or (has_raised and job.done)), "a canceled job ends otherwise", job.id)
        self.require(job.closed or job.deadline_at_ms, "a canceled job has unlimited time", job.id)
        if not (has_raised or job.closed):
            begun = [step for step in steps if step.group and not step.outcome and step.order >= job.cancel_order]
            self.require(not begun, "a call begins between the cancel and Canceled", begun)
        for step in steps:
            child = state.job_of(step.child_uid)
            if child and step.order < job.cancel_order:
                self.require(child.closed or child.cancel_order, "a child is not canceled", child.id)

    def _check_new(self, state: State, job: Job, step: Step) -> None:
        known, spec, outcome = self.jobs[job.uid], step.spec, step.outcome
        self.counts[f"{spec.kind} {'failed' if outcome.error else 'ended'}"] += 1
        if step.child_uid and outcome.error == f"job {step.child_id} was canceled":
            self.require(self.jobs[step.child_uid].was_canceled, "a step fails that no user has canceled", step)
        unclaimed = [one.id for one in state.jobs.values() if one.restore_note and one.id in outcome.error]
        self.require(not unclaimed, "a child is not adopted after a rebuild", step)
        if outcome.cause:
            cause = state.steps.of(job.uid).steps[outcome.cause].outcome
            self.require(cause.error and not cause.cause, "a step is skipped without a failure", step)
            self.counts["skipped"] += 1
        if spec.wait_ms and not outcome.error:
            self.require(step.ended_at_ms >= step.began_at_ms + spec.wait_ms, "a timer ends early", step)
        if spec.kind == CALL and not outcome.error:
            value = calls.decode(self._blobs.get(outcome.data, outcome.data))
            self.require(value[:4] == known.effects.get((spec.number, step.attempt)), "a wrong outcome", step)
            self.require(step.attempt == known.attempts[spec.number], "an outcome of an old attempt", step)
            inputs = [known.ended.get(number) for number in spec.needs]
            self.require(None not in inputs, "a step has run before one that it needs", step)

    def repeat_from(self, state: State, uid: int, from_step: int, child_step: int) -> None:
        """A retry repeats these steps. Effects that had succeeded need new keys, and received signals are used up."""
        known, steps = self.jobs[uid], state.steps.of(uid).steps
        if child_step:
            self.require(steps[child_step].outcome is None, "a parent does not wait for its child again", child_step)
            known.ended.pop(child_step, None)
        if not from_step:
            return
        unclaimed = {number for step in known.ended.values() for number in step.spec.unclaimed}
        for number, step in list(known.ended.items()):
            is_revived = step.outcome == FUTURE_CANCELED and number not in steps
            if step.spec.kind == END or (number < from_step and not is_revived):
                continue
            self.require(number not in steps, "a retry from an earlier step keeps this", step)
            del known.ended[number]
            if step.spec.kind == CALL and not step.outcome.error:
                self._effects[self._keys.pop(known.names[number])] = "an effect before --from"
                self.counts["renewed keys"] += 1
            if step.arrival and number not in unclaimed:
                known.signals[step.spec.name].remove(calls.decode(step.outcome.data))

    def check_retry(self, state: State, uid: int) -> None:
        """A job was continued. Only failures are repeated: none on which a step depends, and all that came late."""
        known, steps = self.jobs[uid], state.steps.of(uid).steps
        gone = {number: step for number, step in known.ended.items() if steps.get(number) != step}
        has_raised = any(step.spec.kind == END for step in gone.values())
        for number, step in list(known.ended.items()):
            if number in gone and step.spec.name == TIMEOUT:
                later = [one for one in steps.values() if one.spec.number > number]
                self.require(
                    has_raised or not later, "a retry repeats a timeout on which a step depends", step, later
                )
                del known.ended[number]
            elif number in gone:
                was_stopped = step.outcome == JOB_CANCELED
                self.require(was_stopped or (has_raised and step.outcome.error), "a retry repeats this", step)
                self.counts["failures repeated"] += step.spec.kind != END
                del known.ended[number]
            elif step.outcome.error and not step.outcome.is_canceled and step.spec.kind in (CALL, JOB):
                causes = [one for one in step.spec.needs if one in gone and gone[one].outcome == step.outcome]
                self.require(not (causes and step.outcome.data), "a failure stays, but not its cause", step, causes)
                is_unseen = has_raised and step.order > known.known_at_end
                self.require(not is_unseen, "a retry keeps a failure that the function has not seen", step)
        known.history, known.known_at_end = [], 0
        self.counts["retries"] += 1
