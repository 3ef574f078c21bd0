"""The steps of workflows as users see them. Their outcomes are pickles, which this module does not load."""

from collections.abc import Mapping

from msgspec import Struct

from tiflow.python import texts
from tiflow.spec.model import MASTER_GROUP, Blob, KeptResult, Millis, Result
from tiflow.spec.steps import CALL, END, JOB, SIGNAL, Fold, Outcome, Step, StepPage

NEEDS_SHOWN_MAX = 1_000


class StepInfo(Struct, frozen=True):
    """A step of a workflow. A call that runs in the process of the job is recorded when it has ended."""

    number: int  #: counts from 1, in the order in which the function has begun the steps
    #: call, job, start, sleep, signal, cancel (of a future), canceled (where `Canceled` was raised), continue (as
    #: new), or end for the outcome of the function itself
    kind: str
    name: str  #: of the task, the job or the signal; "" for other steps
    state: str  #: waiting, running, succeeded, failed, canceled, or skipped because an input has failed
    line: str  #: FILE:LINE at which the function has begun it
    began_at_ms: Millis  #: when it was recorded
    ended_at_ms: Millis | None = None  #: its end; None before that
    due_at_ms: Millis | None = None  #: end of the sleep or timeout, while the job waits for it
    attempt: int = 0  #: the latest or next attempt of a call; 0 for other steps
    group: str = ""  #: with `index`: the task that has the output of a call; "" for other steps
    index: int = 0  #: see `group`
    child: str = ""  #: id of the job that it has started; "" if none
    #: the arguments of a call or a job as a short text with secrets masked, such as ``region='asia', rows=<step 2>``.
    #: Like `result`, it is "" with the option ``show_values=False``
    arguments: str = ""
    result: str = ""  #: its value as a short text with secrets masked; "" for signals if the caller is only a viewer
    size_bytes: int = 0  #: size of the recorded value or exception
    error: str = ""  #: why it has failed or was skipped; "" otherwise
    traceback: str = ""  #: the shortened traceback of the exception with which it has failed
    #: the steps whose futures it takes. Of more than 1,000, only the first 999 and the last one are listed
    needs: tuple[int, ...] = ()
    started_at_ms: Millis | None = None  #: start of the first attempt of a call, or of a child; None if there is none
    #: the rest of its time so far: the wait for its inputs, for an executor or for a retry, a sleep, or a signal
    waited_ms: Millis = 0
    ran_ms: Millis = 0  #: run time of all its attempts so far
    fold: Fold | None = None  #: in a folded list, the series for which this step stands


class JobSteps(Struct, frozen=True):
    """A page of the steps of a workflow."""

    steps: tuple[StepInfo, ...]  #: by number
    total: int  #: all steps of the job
    next: int  #: `start` of the next page; 0 on the last page
    signals: dict[str, int]  #: by name, the signals that have arrived and that the job has not taken yet
    counts: dict[str, int] = {}  #: the number of steps in each state


def job_steps(page: StepPage) -> JobSteps:
    steps = tuple(_step_info(step, page) for step in page.steps)
    return JobSteps(steps, page.total, page.next, page.signals, page.counts)


def state_of(step: Step, pending: Mapping[int, tuple[str, int]]) -> str:
    """Return `StepInfo.state`. `pending` is as `StepPage.states`."""
    if step.outcome is None:
        return pending[step.spec.number][0]
    if not step.outcome.error:
        return "succeeded"
    if step.outcome.cause:
        return "skipped"
    return "canceled" if step.outcome.is_canceled else "failed"


def _step_info(step: Step, page: StepPage) -> StepInfo:
    spec, outcome = step.spec, step.outcome or Outcome()
    state, attempt = page.states.get(spec.number) or (state_of(step, {}), step.attempt)
    has_task = spec.kind == CALL and state != "skipped"
    until_ms = step.ended_at_ms or page.now_ms
    started_at_ms, ran_ms = step.started_at_ms, step.ran_ms
    if spec.kind == JOB and step.child_id:
        started_at_ms, ran_ms = step.began_at_ms, max(0, until_ms - step.began_at_ms)
    elif step.running_since_ms:
        ran_ms += max(0, until_ms - step.running_since_ms)
    return StepInfo(
        number=spec.number,
        kind=spec.kind,
        name=spec.name,
        state=state,
        line=spec.line,
        began_at_ms=step.began_at_ms,
        ended_at_ms=step.ended_at_ms or None,
        due_at_ms=step.due_at_ms if state == "waiting" else None,
        attempt=attempt if has_task else 0,
        group=(step.group or MASTER_GROUP) if has_task else "",
        index=step.index,
        child=step.child_id,
        arguments=spec.arguments or "",
        result=step_result(step, show_values=page.show_values),
        size_bytes=outcome.data.size_bytes if isinstance(outcome.data, Blob) else len(outcome.data),
        error=outcome.error if state in ("failed", "skipped") else "",
        traceback=texts.traceback_text(as_result(outcome)) if state == "failed" else "",
        needs=_needs(step),
        started_at_ms=started_at_ms or None,
        waited_ms=max(0, until_ms - step.began_at_ms - ran_ms),
        ran_ms=ran_ms,
        fold=page.folds.get(spec.number),
    )


def _needs(step: Step) -> tuple[int, ...]:
    needs = step.spec.needs
    if step.spec.kind == END:  # it uses the field for something else
        return ()
    if len(needs) > NEEDS_SHOWN_MAX:
        return (*needs[: NEEDS_SHOWN_MAX - 1], needs[-1])
    return needs


def step_result(step: Step, *, show_values: bool) -> str:
    """Return `StepInfo.result`. `show_values` is the option of the workflow."""
    if step.spec.kind not in (SIGNAL, END):
        show_values = step.spec.arguments is not None
    if step.outcome is None or step.outcome.error or not show_values:
        return ""
    return texts.result_text(as_result(step.outcome))


def as_result(outcome: Outcome) -> Result:
    """Return the data of an outcome in the form that the results of tasks have."""
    data = outcome.data
    if isinstance(data, Blob):
        return KeptResult(data.size_bytes, data.sha256, text=outcome.text)
    return data if data or not outcome.text else KeptResult(0, "", text=outcome.text)
