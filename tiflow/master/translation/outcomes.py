"""Converts the results in an `Outcome` from and to what executors and clients send, and puts its code into words.

Each of `Outcome.values` is the msgpack of a `model.Result`: a small value, or the location of a large one. After a
failure, the only value is the exception.
"""

from collections.abc import Sequence
from typing import TypeAlias

from msgspec import Raw, msgpack

from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.calls import CANCELLATIONS, Call, Code, FollowUpCause, Kind, Outcome, PastAttempt
from tiflow.sched.state.cluster import Ending, LimitRow
from tiflow.sched.state.state import State
from tiflow.spec.model import ERROR_CHARS_MAX, Blob, KeptResult, Result, decode_exception, decode_results
from tiflow.spec.names import bare

Values: TypeAlias = tuple[tuple[bytes, ...], tuple[Blob, ...]]  #: `Outcome.values` and `Outcome.blobs`

#: The codes with which a single task fails. With any other code, the whole job was stopped, and its unfinished tasks
#: count as canceled.
TASK_FAILURES = frozenset(
    {
        Code.RAISED,
        Code.CRASHED,
        Code.TIMED_OUT,
        Code.NOT_STARTED,
        Code.EXECUTOR_FAULT,
        Code.LOST,
        Code.NOT_REPEATED,
        Code.INPUT_FAILED,
        Code.CANNOT_RUN,
        Code.NO_LIMIT_KEY,
    }
)

#: The sentences for outcomes that have no message of their own.
_SENTENCES = {
    Code.CRASHED: "its process has crashed",
    Code.TIMED_OUT: "timed out (timeout)",
    Code.NOT_STARTED: "its process could not be started",
    Code.EXECUTOR_FAULT: "its executor has failed",
    Code.LOST: "lost with its executor",
    Code.GIVEN_BACK: "given back before it had started",
    Code.RUN_ALONE: "the process that it shared with other calls has died or hung",
    Code.STOPPED: "stopped by its executor",
    Code.DRAINED: "its executor was drained",
    Code.PREEMPTED: "preempted by a task with a higher priority",
    Code.SNOOZED: "the task has asked to wait",
    Code.GANG_BROKEN: "another task of its gang has ended",
    Code.CANCELED: "canceled",
    Code.KILLED: "canceled",
    Code.OWNER_ENDED: "canceled, because its job has ended",
    Code.OWNER_CANCELED: "its parent was canceled",
    Code.FUTURE_CANCELED: "its future was canceled",
    Code.CLIENT_GONE: "its client is gone: it has not renewed its session",
    Code.DEADLINE_PASSED: "timed out (deadline)",
    Code.EXPIRED: "timed out without a placed task (expires)",
    Code.ITEMS_FAILED: "some of its tasks have failed",
    Code.TOO_MANY_FAILURES: "too many tasks failed (max-failures)",
    Code.INPUT_FAILED: "a call that it depends on has failed",
    Code.CANNOT_RUN: "the current version of its app cannot run it; deploy a fix, and retry the job",
    Code.NO_LIMIT_KEY: (
        "the current version of its app counts a limit per argument, and the call has not passed a value that can be "
        "a key; deploy a fix, and retry the job"
    ),
    Code.TOO_MANY_STEPS: "its steps have reached their limit; move some work to other jobs, or return smaller values",
    Code.MISSED: "there was no leader at that time",
    Code.OVERLAPPED: "the previous run has not ended",
    Code.BLOCKED: "an earlier run has not ended and seems stuck",
    Code.TOO_MANY_RUNS: "too many runs have not ended",
    Code.QUOTA_EXCEEDED: "its project has reached a quota",
    Code.ITEMS_UNREADABLE: "its items cannot be read",
    Code.UNKNOWN_ZONE: "the leader does not know its time zone; update the package tzdata on all masters",
}

ENDINGS = {
    Ending.LEASE_EXPIRED: "its lease expired",
    Ending.AGENT_DIED: "its agent died and its tasks were killed",
    Ending.SHUT_DOWN: "it was shut down",
    Ending.REPLACED: "its process was replaced by another one",
    Ending.MASTERS_ABSENT: "its lease expired during an outage of the masters",
    Ending.LAPSED: "it killed its tasks when their leases expired during an outage of the masters",
}

encode_result = msgpack.Encoder().encode
decode_result = decode_exception  #: decodes one of `Outcome.values` to a `model.Result`; raises ValueError
_NONE = (encode_result(msgpack.encode(None)),)


# ---- results


def has_returned_none(job: Call) -> bool:
    """Whether a job has succeeded with the result None, which is the only result that the metadata database keeps."""
    return job.outcome is not None and job.outcome.code is Code.SUCCEEDED and job.outcome.values == _NONE


def values_of_results(data: bytes) -> Values:
    """Convert the msgpack array of results that an executor has reported. Raises ValueError."""
    if not data:
        return (), ()
    return _values_of(decode_results(data))


def values_of_exception(data: bytes) -> Values:
    """Convert the exception that an executor has reported. Raises ValueError."""
    if not data:
        return (), ()
    return _values_of((decode_exception(data),))


def _values_of(results: Sequence[Result]) -> Values:
    values = tuple(map(encode_result, results))
    if KeptResult not in map(type, results):
        return values, ()
    return values, tuple(result.blob for result in results if isinstance(result, KeptResult) and result.is_blob)


def snooze(reason: str, retry_after_ms: int) -> Outcome:
    """Return the outcome of an attempt that has snoozed."""
    return Outcome(Code.SNOOZED, message=reason, retry_after_ms=max(1, retry_after_ms))


def results_of(outcome: Outcome) -> bytes:
    """Return the results of a success as a msgpack array; b"" if there are none."""
    if outcome.code is not Code.SUCCEEDED or not outcome.values:
        return b""
    return encode_result(list(map(Raw, outcome.values)))


def exception_of(outcome: Outcome) -> bytes:
    """Return the encoded exception of a failure; b"" if nothing was raised."""
    if outcome.code is Code.SUCCEEDED or not outcome.values:
        return b""
    return outcome.values[0]


# ---- sentences


def error_text(state: State, call: Call, outcome: Outcome, attempts: Sequence[PastAttempt] | None = None) -> str:
    """Return why a call has not succeeded; "" if it has.

    Args:
        call: The call, or the map or the workflow whose item or step has the outcome.
        attempts: The attempts of that item or step.
    """
    match outcome.code:
        case Code.LOST if Ending.MASTERS_ABSENT in (outcome.exit_code, attempts and attempts[-1].exit_code):
            return "lost too many times, most recently during an outage of the masters"
        case Code.LOST if attempts is None:
            return _losses_text(state, call.lost_on)
        case Code.LOST if attempts:
            return _losses_text(state, [attempt.executor for attempt in attempts if attempt.code is Code.LOST])
        case Code.CLIENT_GONE if call.request.client_ttl_ms:
            return f"its client is gone: no request for {call.request.client_ttl_ms} ms"
        case Code.DEADLOCK:
            return _deadlock_text(state.limits.get(outcome.message), outcome)
        case Code.CANNOT_RUN if not outcome.message and (attempts is None or call.kind is Kind.MAP):
            return _cannot_run_text(state, call)
        case Code.INPUT_FAILED if outcome.message and not outcome.values:  # the call itself has not run
            return f"{_SENTENCES[Code.INPUT_FAILED]}: {outcome.message}"
    if attempts is not None:  # the options of the map or the workflow say nothing about such an outcome
        return code_text(outcome)
    return _text_with_options(state, call, outcome) or code_text(outcome)


def code_text(outcome: Outcome | PastAttempt) -> str:
    """Return the error text of an outcome or an attempt, without looking at its call; "" for a success."""
    code = outcome.code
    if code is Code.SUCCEEDED:
        return ""
    if code is Code.DEADLOCK:
        return _deadlock_text(None, outcome)
    if code is Code.NOT_REPEATED and isinstance(outcome, Outcome):
        return _not_repeated_text(outcome)
    if code is Code.TOO_MANY_FAILURES and outcome.message:
        return f"{_SENTENCES[code]}: {outcome.message}"
    if outcome.message:
        return outcome.message
    if code is Code.RAISED or (code is Code.CRASHED and outcome.exit_code):
        return f"exit code {outcome.exit_code}"
    return _SENTENCES[code]


def attempt_text(attempt: PastAttempt) -> str:
    """Return why an attempt has not succeeded; "" if there is nothing to add to its code."""
    if attempt.code is Code.LOST:
        return ENDINGS[Ending(attempt.exit_code)]
    if attempt.code is Code.PREEMPTED:
        job = f"job {attempt.message}" if attempt.message else "a job of another project"
        return f"to make room for {job} (priority {attempt.exit_code})"
    if attempt.code is Code.GIVEN_BACK or attempt.code in CANCELLATIONS:
        return attempt.message
    return code_text(attempt)


def cause_text(cause: FollowUpCause) -> str:
    """Return the error that a follow-up reports; "" after a success."""
    return code_text(cause.outcome)[:ERROR_CHARS_MAX]


def limit_text(limit: LimitRow) -> str:
    """Name a limit, as in "limit api (per customer)"."""
    if limit.declared.key:
        return f"limit {bare(limit.id)} (per {limit.declared.key})"
    return f"limit {bare(limit.id)}"


def _text_with_options(state: State, call: Call, outcome: Outcome) -> str:
    """Return a sentence that names the option which has stopped a job; "" if no option has."""
    code = outcome.code
    if code in CANCELLATIONS or code in TASK_FAILURES or code is Code.SUCCEEDED:
        return ""

    options = options_of(state, call)
    if code is Code.DEADLINE_PASSED and call.cleanup_from:
        return f"timed out after {options.grace_ms} ms (grace); set a longer `grace` on the workflow"
    if code is Code.DEADLINE_PASSED and options.deadline_ms:
        return f"timed out after {options.deadline_ms} ms (deadline)"
    if code is Code.EXPIRED and options.expires_ms:
        return f"timed out after {options.expires_ms} ms without a placed task (expires)"
    if code is Code.TOO_MANY_FAILURES and call.uid in state.maps:
        progress = state.maps[call.uid]
        return (
            f"{tasks_text(progress.failed - progress.failed_before)} failed (max-failures = {options.max_failures})"
        )
    if code is Code.TOO_MANY_STEPS and call.uid in state.workflows:
        return _steps_text(state, call)
    return ""


def tasks_text(count: int) -> str:
    return "1 task" if count == 1 else f"{count} tasks"


def _steps_text(state: State, workflow: Call) -> str:
    bounds = state.bounds
    if state.workflows[workflow.uid].steps >= bounds.steps_max:
        return f"it has {bounds.steps_max} steps, which is the limit; move some work to other jobs"
    return f"its steps have {bounds.workflow_bytes_max} bytes, which is the limit; return smaller values"


def _losses_text(state: State, executors: Sequence[str]) -> str:
    if not executors:
        return _SENTENCES[Code.LOST]
    which = "always the same executor"
    if len(set(executors)) > 1:
        which = f"{len(set(executors))} different executors"
    text = f"lost {len(executors)} times with its executor ({which})"
    last = state.executors.get(executors[-1])
    if last is not None:
        text += f"; the last one was {last.name}"
    return text


def _not_repeated_text(outcome: Outcome) -> str:
    if outcome.caused_by is Code.SUCCEEDED:
        return "its result was lost with its executor, and the task does not run again (at_most_once)"
    cause = outcome.message
    if not cause and outcome.caused_by is not None:
        cause = _SENTENCES[outcome.caused_by]
    return f"{cause}; the task may have run, so it does not run again (at_most_once)"


def _deadlock_text(limit: LimitRow | None, outcome: Outcome | PastAttempt) -> str:
    needed = f"limit {bare(outcome.message)}" if limit is None else limit_text(limit)
    return (
        f"deadlock: it waits for {needed}, which another job holds, and that job cannot end before this one; use "
        "different limits for workflows and for their steps, or retry this job"
    )


def _cannot_run_text(state: State, call: Call) -> str:
    """Explain why a deployed function cannot run a call, from the app as it is now; the cause is not stored."""
    name = bare(call.request.function)
    app = call.request.function.partition("/")[0]
    if call.request.function in state.index.current:
        return f"{name}: {_SENTENCES[Code.CANNOT_RUN]}"
    if app in state.apps:
        return f"{name}: the app {bare(app)} has no such function; deploy a fix, and retry the job"
    return f"{name}: the app is not deployed anymore, or no longer has this function; deploy it, and retry the job"


def plain_result(state: State, job: Call) -> bytes | None:
    """Return the encoded result of a call, if the state has it and a client needs to know nothing else."""
    outcome = job.outcome
    if job.kind not in (Kind.CALL, Kind.WORKFLOW):
        return None
    if outcome is None or outcome.code is not Code.SUCCEEDED or len(outcome.values) != 1:
        return None
    workflow = state.workflows.get(job.uid)
    if workflow is not None and workflow.signals:  # a signal may have left a warning
        return None
    value = decode_result(outcome.values[0])
    return value if type(value) is bytes else None
