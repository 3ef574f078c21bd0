"""The steps of workflows as users see them. Their outcomes are pickles, which this module does not load."""

from collections.abc import Mapping
from contextlib import suppress

from msgspec import Struct, json

from tiflow.python.encoding import NoJson, decode_plain
from tiflow.spec.model import MASTER_GROUP, Blob, Millis
from tiflow.spec.steps import CALL, Fold, Step, StepPage

PREVIEW_CHARS = 200
PREVIEWED_BYTES_MAX = 4 << 10


class StepInfo(Struct, frozen=True):
    """A step of a workflow. A call that runs in the process of the job is recorded when it has ended."""

    number: int  #: counts from 1, in the order in which the function has begun the steps
    #: call, job, start, sleep, signal, cancel (of a future), canceled (where `Canceled` was raised), continue (as
    #: new), or end for the outcome of the function itself
    kind: str
    name: str  #: of the task, the job or the signal; "" for other steps
    state: str  #: waiting, running, succeeded, failed or canceled
    line: str  #: FILE:LINE at which the function has begun it
    began_at_ms: Millis  #: when it was recorded
    ended_at_ms: Millis | None = None  #: its end; None before that
    due_at_ms: Millis | None = None  #: end of the sleep or timeout, while the job waits for it
    attempt: int = 0  #: the latest or next attempt of a call; 0 for other steps
    group: str = ""  #: with `index`: the task that has the output of a call; "" for other steps
    index: int = 0  #: see `group`
    child: str = ""  #: id of the job that it has started; "" if none
    #: its value as shortened JSON. "" for large values, for results of calls that are not plain values,
    #: and for signals if the caller is only a viewer
    preview: str = ""
    size_bytes: int = 0  #: size of the recorded value or exception
    error: str = ""  #: why it has failed; "" if it has not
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
    return "canceled" if step.outcome.is_canceled else "failed"


def _step_info(step: Step, page: StepPage) -> StepInfo:
    spec, outcome = step.spec, step.outcome
    data, error = (outcome.data, outcome.error) if outcome else (b"", "")
    state, attempt = page.states.get(spec.number) or (state_of(step, {}), step.attempt)
    return StepInfo(
        number=spec.number,
        kind=spec.kind,
        name=spec.name,
        state=state,
        line=spec.line,
        began_at_ms=step.began_at_ms,
        ended_at_ms=step.ended_at_ms or None,
        due_at_ms=step.due_at_ms if state == "waiting" else None,
        attempt=attempt if spec.kind == CALL else 0,
        group=(step.group or MASTER_GROUP) if spec.kind == CALL else "",
        index=step.index,
        child=step.child_id,
        preview="" if error or isinstance(data, Blob) else preview(data),
        size_bytes=data.size_bytes if isinstance(data, Blob) else len(data),
        error=error if state == "failed" else "",
        fold=page.folds.get(spec.number),
    )


def preview(data: bytes) -> str:
    """Return `StepInfo.preview`. Jobs and clients can record any bytes."""
    if len(data) <= PREVIEWED_BYTES_MAX:
        with suppress(NoJson, ValueError, TypeError, OverflowError, RecursionError):
            value = decode_plain(data)
            text = repr(value) if isinstance(value, float) else json.encode(value).decode()  # JSON lacks NaN
            return text if len(text) <= PREVIEW_CHARS else f"{text[: PREVIEW_CHARS - 1]}…"
    return ""
