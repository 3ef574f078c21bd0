"""Releases 0.1.0 to 0.4.0 have spooled the end of a task as a kind and an exit code, which could be invented. Their
masters never stored those codes, so rows need no conversion."""

from typing import Any

from tiflow.spec.causes import Cause

#: The `failed_input_exit_code` of an archived view with exactly this error may be the ending of a lost executor.
LOST_INPUT_ERROR = "a call that it depends on has failed"
#: The kind and the invented exit code of each cause; with 0, the exit code is the real one.
FORMS: dict[int, tuple[str, int]] = {
    Cause.STARTED: ("started", 0),
    Cause.SUCCEEDED: ("succeeded", 0),
    Cause.SNOOZED: ("failed", 1_006),
    **dict.fromkeys((Cause.RAISED, Cause.CRASHED), ("failed", 0)),
    Cause.NOT_STARTED: ("failed", 1_000),
    Cause.EXECUTOR_FAULT: ("failed", 1_001),
    Cause.TIMED_OUT: ("failed", 1_004),
    Cause.HUNG: ("failed", 1_005),
    Cause.CANCELED: ("canceled", 0),  # or 1,003 in a gang, which made no difference
    **dict.fromkeys((Cause.GIVEN_BACK, Cause.RELEASED), ("released", 0)),
    Cause.NOT_LOADED: ("released", 1_000),
    Cause.RUN_ALONE: ("released", 1_002),
    Cause.PROCESS_STOPPING: ("released", 1_007),
}
_CAUSES = {form: cause for cause, form in FORMS.items()} | {("snoozed", 0): Cause.SNOOZED}


def cause_of(kind: str, exit_code: int, *, has_exception: bool, has_begun: bool) -> int:
    """Return the cause that the masters of these releases have read from a report; 0 if the kind is unknown."""
    cause = _CAUSES.get((kind, exit_code)) or _CAUSES.get((kind, 0), 0)
    if cause == Cause.CRASHED and (has_exception or exit_code > 0):
        return Cause.RAISED
    if cause == Cause.RELEASED and not has_begun:
        return Cause.GIVEN_BACK
    return cause


def spooled_with_cause(fields: list[Any]) -> list[Any]:
    """Return the fields of a spooled report with a cause in place of its kind. 1.0.0 has appended the cause."""
    _, _, _, kind, _, error, exit_code, _, run_us, _, _, _, exception, _, _, _, *appended = fields
    if isinstance(kind, str):
        guess = cause_of(kind, exit_code, has_exception=exception is not None, has_begun=bool(run_us or error))
        fields[3] = appended[0] if appended else guess
    return fields
