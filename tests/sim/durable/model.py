"""The properties of workflows, checked from what processes do and what the state records."""

from collections import Counter, defaultdict
from collections.abc import Callable
from copy import copy
from random import Random
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import astuple, replace

from tests.sim.durable.process import Process
from tests.sim.durable.values import Value, Values
from tests.sim.raft.oracle import Violation
from tiflow.master.translation.steps import rows_of, step_of
from tiflow.python import calls
from tiflow.python.running import AttemptRecord
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.sched.actions.repairs.repeated_steps import cleanup_step
from tiflow.sched.state.calls import Call, Code, Event, Outcome, Phase
from tiflow.sched.state.parts import Rewind
from tiflow.sched.state.state import State
from tiflow.spec.model import Blob
from tiflow.spec.steps import (
    CALL,
    CANCELED,
    CONTINUE,
    END,
    FUTURE_CANCELED,
    JOB,
    JOB_CANCELED,
    SIGNAL,
    SLEEP,
    TIMEOUT,
    RecordedStep,
    StepRequest,
)

#: parts of the errors with which tasks may fail
_EXPECTED = ("programs.Failure", "Failure: ", "TaskFailed", "TimeoutError", "CancelledError")


def steps_of(state: State, uid: int) -> dict[int, RecordedStep]:
    return {row.number: step_of(state, row) for row in rows_of(state, uid)}


def is_paused_by_restore(job: Call) -> bool:
    return job.is_paused and any(note.event is Event.RESTORED for note in job.notes[-1:])


class KnownJob(Struct):
    ended: dict[int, RecordedStep] = {}  #: the recorded steps
    observations: list[str] = []  #: what its function has seen since the last retry
    signals: dict[str, list[int]] = {}  #: the accepted values, by name
    effects: dict[tuple[int, int], tuple[int, ...]] = {}  #: by step and fence: its value
    fences: dict[int, int] = {}  #: by step: the highest one that had an effect under a valid lease
    tasks: set[tuple[int, int]] = set()  #: the step and the attempt of each task that had an effect, in any round
    timed_out: int = 0  #: the last step whose timeout in the workflow's process has reached the leader
    is_retried: bool = False  #: whether the steps that a retry deletes are yet to be checked
    was_retried: bool = False
    rewind: Rewind | None = None  #: what a user has asked the next retry to repeat
    names: dict[int, str] = {}  #: by step: the name of its effect
    strays: bool = False  #: whether its replays differ from now on
    was_canceled: bool = False  #: by a user
    known_at_end: int = 0  #: the last `RecordedStep.order` that the function can have seen before it has ended
    identity: str = ""  #: of a submitted job: the cluster and the request, as the clients know them
    round: int = 0
    received: list[str] = []  #: the names of the signals that earlier rounds have received
    received_at_end: list[str] = []  #: the same, once this round has ended
    values: set[tuple[int, ...]] = set()  #: those that earlier rounds have recorded, which started jobs may outlive
    # The remaining fields are for `values.Values`.
    checkpoints: dict[str, Value] = {}  #: by effect
    published: list[tuple[str, Value]] = []  #: what readers have seen, with the names
    unrepeated: set[Value] = set()  #: the published values, except those of the steps that a user has repeated
    batches: set[int] = set()  #: the serials of the batches that were taken
    has_rewound: bool = False

    def copy(self) -> "KnownJob":
        job = KnownJob(*map(copy, astuple(self)))
        job.signals = {name: list(values) for name, values in self.signals.items()}
        return job


class Model:
    """Violations are stored, because the runtime would catch them as exceptions of the user."""

    values: Values  #: set by the world

    def __init__(self, rng: Random, state: Callable[[], State], blobs: dict[Blob, bytes]) -> None:
        self.jobs: defaultdict[int, KnownJob] = defaultdict(KnownJob)
        self.counts: Counter[str] = Counter()
        self.failure_rate = 0.0
        self.cleanups_fail = False  #: whether some steps are long, and fail when they are canceled
        self.timeouts: dict[int, int] = {}  #: by fence: the step for whose timeout that process was stopped
        self._rng, self._state, self._blobs = rng, state, blobs
        # What other systems remember, which no restore takes back. An effect is named by its program.
        self._effects: dict[str, str] = {}  #: by key
        self._keys: dict[str, str] = {}  #: by effect
        self._fences: dict[str, int] = {}  #: by effect: the highest one
        self._met_quota: set[int] = set()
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

    def effect(self, process: Process, step: AttemptRecord, name: str) -> tuple[tuple[int, ...], bool]:
        """Return a new value, and whether the step fails."""
        job, number, state = self.jobs[process.uid], step.step, self._state()
        if process.round != job.round:  # its executor was lost
            job = KnownJob()
        self.require((number, step.fence) not in job.effects, "two effects in one attempt", process, step)
        self.counts["effects after a loss"] += name in self._keys and number not in job.names
        self.counts["repeated effects" if number in job.names else "effects"] += 1
        self.require(self._effects.setdefault(step.key, name) == name, "two effects have one key", step, name)
        self.require(self._keys.setdefault(name, step.key) == step.key, "an effect has two keys", step, name)
        if call_with_fence(state, process.fence) is not None:  # otherwise only its fencing token protects others
            self._check_effect(process, step, name)
            job.fences[number] = step.fence
        process.ran.append(number)
        job.names[number] = name
        self._fences[name] = max(step.fence, self._fences.get(name, 0))
        value = job.effects[number, step.fence] = process.uid, number, step.fence, self._rng.getrandbits(32)
        return value, self._rng.random() < self.failure_rate

    def _check_effect(self, process: Process, step: AttemptRecord, name: str) -> None:
        job, state = self.jobs[process.uid], self._state()
        self.require(process.version == state.calls[process.uid].version, "a step runs old code", process, step)
        self.require(step.step not in job.ended, "a recorded step runs again", process, step)
        self.require(step.fence > self._fences.get(name, 0), "the fence of an effect does not rise", step, name)
        self.require(step.attempt >= 1, "attempts are not counted from 1", process, step)
        lost = [number for number in process.ran if (process.uid, number) not in state.steps]
        self.require(not lost, "a step begins before the previous one is durable", process, step, lost)
        if step.step == job.timed_out:
            self.require(not process.is_function and step.attempt > 1, "a timeout is not an attempt", process, step)
        if not process.is_function:
            task = step.step, process.assignment.attempt
            self.require(task not in job.tasks, "two attempts share a log", process)
            job.tasks.add(task)

    def stop_reason(self, process: Process) -> str:
        call = call_with_fence(self._state(), process.fence)
        return "canceled" if call is not None and call.lease.stop is Code.CANCELED else "drained"

    def duration(self) -> int:
        """Return for how many events a step runs. Only a long step is still running when its workflow stops it."""
        return self._rng.choice((1, 1, 300)) if self.cleanups_fail else 1

    def fails_cleanup(self, process: Process) -> bool:
        return self.cleanups_fail and process.stop_reason == "canceled" and self._rng.random() < 0.4

    def check_grant(self, call: Call) -> None:
        state = self._state()
        if any(attempt.message for attempt in call.attempts):  # a later suspension replaces that attempt
            self._met_quota.add(call.uid)
        owner = state.calls.get(call.owner)
        if owner is not None and owner.cleanup_from and not call.request.id:
            has_decided = any(row.spec.kind == CANCELED for row in rows_of(state, owner.uid))
            has_met_quota = owner.uid in self._met_quota or any(attempt.message for attempt in owner.attempts)
            self.require(has_decided or has_met_quota, "a call starts between the cancel and Canceled", call)

    def check_start(self, fence: int) -> None:
        """Tasks are sent to an executor. Their fence must also lock out other jobs, such as one with the same id."""
        self.require(self._highest_fence < fence < 1 << 53, "a fence goes back", fence, self._highest_fence)
        self._highest_fence = fence

    def check_value(self, process: Process, value: tuple[Any, ...]) -> None:
        job, number = self.jobs[value[0]], value[1]
        if value[:4] in job.values or (process.is_unconfirmed and value[1:3] == (process.ran[-1], process.fence)):
            return
        recorded = job.effects.get((number, job.fences.get(number))) if number in job.ended else None
        self.require(value[:4] == recorded, "a value is not the recorded one", process, value[:4], recorded)

    def check_seen(self, process: Process, what: str) -> None:
        if process.is_unconfirmed:  # if the step is lost, the next replay may see something else
            process.unconfirmed.append(what)
            return
        if process.position == len(process.observations):
            process.observations.append(what)
        else:
            self.counts["replayed"] += 1
        before = process.observations[process.position]
        self.require(what == before, "a replay sees something else", process, before, what)
        process.position += 1

    def check_canceled(self, process: Process, error: BaseException) -> None:
        """The function has received `Canceled`."""
        self.require(process.canceled is None, "Canceled is raised twice", process)
        process.canceled = error
        # An earlier process may have gone on with calls that it never sent.
        if "Canceled" not in process.observations:
            del process.observations[process.position :]
        self.check_seen(process, "Canceled")
        if process.fence in self._state().index.fences:
            steps = steps_of(self._state(), process.uid).values()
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
        takes_steps = request.finished or request.calls or request.begin
        self.require(not (process.has_strayed and takes_steps), "a replay that differs begins a step", process)
        self.counts["calls moved to a task"] += any(call.failure for call in request.calls)
        kinds, has_lease = {one.spec.kind for one in request.finished}, process.fence in self._state().index.fences
        if CANCELED in kinds and has_lease:
            calls = [step for step in steps_of(self._state(), process.uid).values() if step.index]
            calls = [step for step in calls if not step.spec.is_async]
            unknown = [step for step in calls if step.outcome is None or step.order > request.after]
            self.require(not unknown, "Canceled is raised before the calls have stopped", unknown)
        if CONTINUE in kinds and has_lease:
            job.received_at_end = process.signals
        if END in kinds:
            job.known_at_end = max(job.known_at_end, request.after)

    def check_leave(self, process: Process, error: str) -> None:
        if process.has_strayed:
            self.require("replay differs" in error and "programs.py:" in error, "the line is not named", error)
            self.counts["diverged"] += 1
        elif error:
            self.require("already holds" in error, "a correct program fails", process, error)

    def check_end(self, process: Process, error: str) -> None:
        self.require(not process.has_strayed, "a replay that differs is not reported", process)
        is_passed_on = any(step.outcome.error == error for step in self.jobs[process.uid].ended.values())
        is_expected = not error or is_passed_on or any(one in error for one in _EXPECTED)
        if "had this idempotency key before the retry" in error:  # each call passes what its function has seen
            is_expected = is_passed_on or self.jobs[process.uid].was_retried
        self.require(is_expected, "an unexpected error", process, error)

    # ---- what the state records

    def note_change(self, old: Call | None, new: Call | None) -> None:
        if old and new and old.lease and old.lease.fence in self.timeouts and old.attempts != new.attempts:
            self._check_timeout(old, new)
        if new is None or (old is not None and old.notes == new.notes and old.phase is new.phase):
            return
        if old is not None and old.outcome is not None and old.version != new.version:  # a retry begins steps again
            self.jobs[new.uid].timed_out = 0
        self.counts["suspended"] += new.phase is Phase.SUSPENDED
        self.counts["refused"] += new.phase is Phase.BACKING_OFF and bool(new.attempts[-1:] and new.request.id)
        self.counts["deadlocks"] += new.outcome is not None and new.outcome.code is Code.DEADLOCK
        if old is None:  # it may have returned from the archive for a retry
            was_retried = new.outcome is None and bool(new.started_at_ms)
        else:
            was_retried = old.outcome is not None and (new.outcome is None or old.notes != new.notes)
        if was_retried and any(note.event is Event.RETRIED for note in new.notes):
            self.jobs[new.uid].is_retried = True

    def _check_timeout(self, old: Call, new: Call) -> None:
        if "timed out" not in new.attempts[-1].message:  # the report was lost with its executor
            return
        self.require(new.failures <= old.failures, "the timeout of a step counts against its workflow", new)
        self.jobs[new.uid].timed_out = self.timeouts[old.lease.fence]
        self.counts["timeouts in canceled jobs" if new.cleanup_from else "timeouts"] += 1

    def check_state(self, state: State) -> None:
        for uid in state.index.jobs.values():
            job, known, progress = state.calls[uid], self.jobs[uid], state.workflows[uid]
            if progress.continues or (progress.rewind is not None and known.is_retried):
                continue  # a chore is deleting steps
            steps = steps_of(state, uid)
            if known.is_retried:
                self._check_retry(known, steps)
            if 1 in steps and steps[1].spec.round > known.round:
                self._begin_round(state, uid, steps)
            self._check_cancel(state, job, steps)
            self._allow_unused_changes(job, steps)
            for number, step in known.ended.items():
                self.require(steps.get(number) == step, "a recorded step has changed", step, steps.get(number))
            new = {number: step for number, step in steps.items() if step.outcome and number not in known.ended}
            known.ended |= new
            for step in new.values():
                self._check_new(state, job, step)

    def _allow_unused_changes(self, job: Call, steps: dict[int, RecordedStep]) -> None:
        """A signal may overtake a timer, and a run that ends may pass the signal of a step on. If a recorded step
        depended on such a change, the next replay differs, because its arguments include all that it has seen."""
        known = self.jobs[job.uid]
        for number, step in list(known.ended.items()):
            present = steps.get(number)
            if present is None or present.order == step.order:
                continue
            if step.spec.kind == SLEEP:
                known.ended[number], known.observations = replace(step, order=present.order), []
                self.counts["overtaken timers"] += 1
            elif step.spec.kind == SIGNAL and (job.stop or job.outcome) and present.outcome is None:
                del known.ended[number]

    def _begin_round(self, state: State, uid: int, steps: dict[int, RecordedStep]) -> None:
        known = self.jobs[uid]
        self.require(len(steps) == 1, "a new round has old steps", steps)
        self.require(uid not in state.index.owned_calls, "a new round has old tasks", uid)
        known.values |= set(known.effects.values())
        known.ended, known.observations, known.effects, known.fences, known.names = {}, [], {}, {}, {}
        known.round, known.received, known.strays = known.round + 1, known.received_at_end, False
        known.timed_out = 0
        self.counts["rounds"] += 1

    def _check_cancel(self, state: State, job: Call, steps: dict[int, RecordedStep]) -> None:
        if not job.cleanup_from:
            return
        job_id, cancel_order = job.request.id, state.workflows[job.uid].cancel_order
        is_closed = job.stop is not None or job.outcome is not None
        has_raised = any(step.spec.kind == CANCELED for step in steps.values())
        self.require(not (has_raised and job.phase is Phase.SUCCEEDED), "a canceled job succeeds", job_id)
        end = steps.get(max(steps, default=0))
        if job.outcome == Outcome(Code.CANCELED) and end is not None and end.spec.kind == END:
            self.require(end.outcome.is_canceled, "a failed cleanup is not visible", job_id, end)
        may_wait = job.is_prefetched or (job.lease is None and (state.index.sched_classes or state.index.prefetched))
        is_timed = job.deadline_at_ms or may_wait  # the wait for a slot pauses the grace period
        self.require(is_closed or is_timed, "a canceled job has unlimited time", job_id)
        if not (has_raised or is_closed):
            begun = [
                step for step in steps.values() if step.index and not step.outcome and step.order >= cancel_order
            ]
            begun = [step for step in begun if not step.spec.is_async]  # see `check_grant`
            self.require(not begun, "a call begins between the cancel and Canceled", begun)
        for row in rows_of(state, job.uid) if job.uid not in state.index.chores_by_call else ():
            child = state.calls.get(row.call)
            if row.spec.is_async:
                is_stopped = child and child.stop and not row.job_id and child.stop.code is Code.OWNER_CANCELED
                self.require(row.canceled_by or not is_stopped, "a step is stopped behind its function", row)
            elif child and row.spec.kind == JOB and row.order < cancel_order:
                is_canceled = child.outcome or child.stop or child.cleanup_from
                self.require(is_canceled, "a child is not canceled", child.request.id)

    def _check_new(self, state: State, job: Call, step: RecordedStep) -> None:
        known, spec, outcome = self.jobs[job.uid], step.spec, step.outcome
        self.counts[f"{spec.kind} {'failed' if outcome.error else 'ended'}"] += 1
        self.counts["failed cleanups"] += outcome.is_failed_cleanup
        if spec.kind == JOB and outcome.error == f"job {step.child_id} was canceled":
            uid = state.steps[job.uid, spec.number].call  # a child that has undone its work cannot continue
            has_undone = cleanup_step(state, uid) is not None
            self.require(self.jobs[uid].was_canceled or has_undone, "a step fails that no user has canceled", step)
        unclaimed = [one for one in state.calls.values() if is_paused_by_restore(one)]
        self.require(all(one.request.id not in outcome.error for one in unclaimed), "a child is not adopted", step)
        if outcome.cause:
            cause = known.ended[outcome.cause].outcome
            self.require(cause.error and not cause.cause, "a step is skipped without a failure", step)
            self.counts["skipped"] += 1
        if spec.wait_ms and not outcome.error:
            self.require(step.ended_at_ms >= step.began_at_ms + spec.wait_ms, "a timer ends early", step)
        if spec.kind == CALL and not outcome.error:
            value = calls.decode(self._blobs.get(outcome.data, outcome.data))
            self.require(value[:4] == known.effects.get((spec.number, value[2])), "a wrong outcome", step)
            self.require(value[2] == known.fences.get(spec.number), "an outcome of an old attempt", step)
            inputs = [known.ended.get(number) for number in spec.needs]
            self.require(None not in inputs, "a step has run before one that it needs", step)

    def _repeat_from(self, known: KnownJob, steps: dict[int, RecordedStep], from_step: int, child_step: int) -> None:
        """A retry repeats these steps. Effects that had succeeded need new keys, and received signals are used up."""
        if child_step:
            self.require(child_step not in steps, "a parent does not wait for its child again", child_step)
            known.ended.pop(child_step, None)
        if not from_step:
            return
        first, known.has_rewound = (known.round, from_step), True
        known.checkpoints = {one.effect: one for one in known.checkpoints.values() if (one.round, one.step) < first}
        known.unrepeated = {one for one in known.unrepeated if (one.round, one.step) < first}
        unclaimed = {number for step in known.ended.values() for number in step.spec.unclaimed}
        for number, step in list(known.ended.items()):
            was_canceled = step.outcome == FUTURE_CANCELED or step.is_abandoned or step.outcome.is_failed_cleanup
            is_revived = was_canceled and number not in steps
            if step.spec.kind == END or (number < from_step and not is_revived):
                continue
            self.require(number not in steps, "a retry from an earlier step keeps this", step)
            del known.ended[number]
            if step.spec.kind == CALL and not step.outcome.error:
                self._effects[self._keys.pop(known.names[number])] = "an effect before --from"
                self.counts["renewed keys"] += 1
            if step.arrival and number not in unclaimed:
                known.signals[step.spec.name].remove(calls.decode(step.outcome.data))

    def _check_retry(self, known: KnownJob, steps: dict[int, RecordedStep]) -> None:
        """A job was continued. Only failures are repeated: none on which a step depends, and all that came late."""
        if known.rewind is not None:
            self._repeat_from(known, steps, known.rewind.from_step, known.rewind.child_step)
        known.is_retried, known.was_retried, known.rewind = False, True, None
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
                was_stopped = step.outcome == JOB_CANCELED or step.spec.kind == END
                was_stopped |= step.outcome.is_failed_cleanup or (step.is_abandoned and bool(step.outcome.error))
                # a skipped step has never run, and cannot stay without the steps that it needs
                lost_input = step.outcome.cause and not all(one in steps for one in step.spec.needs)
                may_repeat = was_stopped or lost_input or (has_raised and step.outcome.error)
                self.require(may_repeat, "a retry repeats this", step)
                self.counts["failures repeated"] += step.spec.kind != END
                del known.ended[number]
            elif step.outcome.error and not step.outcome.is_canceled and step.spec.kind in (CALL, JOB):
                causes = [one for one in step.spec.needs if one in gone and gone[one].outcome == step.outcome]
                self.require(not (causes and step.outcome.data), "a failure stays, but not its cause", step, causes)
                is_unseen = has_raised and step.order > known.known_at_end and not step.outcome.is_failed_cleanup
                self.require(not is_unseen, "a retry keeps a failure that the function has not seen", step)
        known.observations, known.known_at_end, known.timed_out = [], 0, 0
        self.counts["retries"] += 1
