"""Decides which exceptions of user code are retried, and describes them. Their `__str__` may raise, too."""

import errno
import sys
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import timedelta

from tiflow.base.durations import duration_ms
from tiflow.errors import redact
from tiflow.spec.model import ERROR_CHARS_MAX, RETRY_FUNCTION, TIMEOUT_MS_MAX, RetryPolicy

CANCELED, DRAINED = "canceled", "drained"
#: what a stopped function or command can be told; see `CurrentAttempt.stop_reason`
STOP_REASONS = (CANCELED, "timeout", "preempted", DRAINED, "shutdown", "gang")
#: These stops only clear the executor, so a thread that has not noticed them keeps its outcome.
CLEARING_STOPS = (DRAINED, "shutdown")
TIMEOUT_NOTE = "tiflow: the task has exceeded its timeout"  #: follows the traceback in the log
_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC, errno.EIO)
#: the classes with which database drivers, Redis, requests and httpx report that they cannot reach their server
_OUTAGES = ("OperationalError", "ConnectionError", "Timeout", "TransportError")
#: The shortest wait before an attempt that uses up nothing. Servers send `Retry-After: 0` and dates that have
#: passed, and without a pause the call would flood both that server and the masters.
ENDLESS_RETRY_MS_MIN = 1_000


class CannotRun(Exception):
    """A task failed in a way that a retry cannot fix."""


class Retry(Exception):
    """Raise this in a task to ask for another attempt, whatever `retry_on` says.

    The attempt counts as one of the task's `retries`. If none is left, the call fails with this exception. To wait
    without using a retry, for example after status 429, raise `Snooze` instead.

    Example::

        if response.status_code == 502:
            raise tiflow.Retry("bad gateway", after="10s")

    Args:
        reason: A text for the history of the job.
        after: The delay before the next attempt, up to 30 days: seconds, a string such as ``"30s"``, or a timedelta.
            By default, the task's `backoff` applies. With unlimited `retries`, the delay is at least one second.

    Raises:
        InvalidArgument: `after` is not a duration.
    """

    after_ms = 0  #: 0 if the backoff applies
    is_spent = False  #: whether its call has failed with it; then it does not also retry a task that reads the result

    def __init__(self, reason: str = "", *, after: float | str | timedelta | None = None) -> None:
        super().__init__(reason)
        if isinstance(after, timedelta):
            after = after.total_seconds()
        if isinstance(after, int | float):
            after = max(after, 0)  # a time that a server has named may have passed already
        if after is not None:
            self.after_ms = max(1, duration_ms(after, "after", 0, TIMEOUT_MS_MAX))


def stop_reason_for_task(reason: str) -> str:
    """Return one of STOP_REASONS. The leader may give no reason, and a newer leader may have further reasons."""
    return reason if reason in STOP_REASONS else "canceled"


def cause_of(error: BaseException) -> BaseException:
    """Unwrap exception groups that contain only one exception."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def is_retried(
    error: BaseException, policy: RetryPolicy, functions: Iterable[Callable[[BaseException], object]] = ()
) -> bool:
    """Whether `retry_on`, which has these functions, includes an exception. The number of attempts is ignored."""
    cause = cause_of(error)
    if not policy.retry_on or (isinstance(cause, Retry) and not cause.is_spent):
        return True
    kinds = {*type(error).__mro__, *type(cause).__mro__}
    if any(_names(str(name), kind) for name in policy.retry_on for kind in kinds):
        return True
    if RETRY_FUNCTION not in policy.retry_on:  # the caller has replaced the option
        return False
    for function in functions:
        try:
            if function(cause):
                return True
        except Exception as problem:  # noqa: BLE001  the call must still fail with its own exception
            with suppress(Exception):  # the class may be frozen
                error.add_note(f"tiflow: not retried, because the function in retry_on raised {describe(problem)}")
    return False


def retry_after_ms(error: BaseException) -> int:
    """Return the delay that an exception asks for, or 0."""
    cause = cause_of(error)
    if isinstance(cause, Retry) and not cause.is_spent:
        return cause.after_ms
    return 0


def _names(name: str, kind: type) -> bool:
    if name in (kind.__name__, f"{kind.__module__}:{kind.__qualname__}"):
        return True
    # a class can have further names, such as json:JSONDecodeError and IOError
    module, _, qualified = name.rpartition(":")
    found: object = sys.modules.get(module or "builtins")
    for part in qualified.split("."):
        found = getattr(found, part, None)
    return found is kind


def describe(error: BaseException) -> str:
    """Return `Type: message`, even if the exception cannot be printed."""
    try:
        text = redact(str(error))
    except BaseException:  # noqa: BLE001  the user's __str__
        text = "(its message cannot be printed)"
    if not text:
        return type(error).__name__
    return f"{type(error).__name__}: {text}"


def describe_with(error: BaseException, remedy: str) -> str:
    """Like `describe`, followed by the remedy if there is one."""
    if not remedy:
        return describe(error)
    return f"{describe(error)}; {remedy}"


def describe_with_notes(error: BaseException) -> str:
    """Like `describe`, followed by the notes of the exception, which include the remedies of tiflow."""
    parts = [describe(error)]
    with suppress(Exception):  # the user's subclass may override anything
        if isinstance(error, BaseExceptionGroup):  # its own message only counts its exceptions
            parts.append(describe_with_notes(error.exceptions[0]))
        parts += [redact(note).removeprefix("tiflow: ") for note in getattr(error, "__notes__", ())]
    return "; ".join(parts)


def traceback_of(error: BaseException) -> str:
    try:
        return redact("".join(traceback.format_exception(error)))
    except BaseException:  # noqa: BLE001  the user's __str__ and __repr__
        return f"{describe(error)}\n"


def cut(text: str) -> str:
    """Redact an error text, shorten it to ERROR_CHARS_MAX, and escape lone surrogates, which UTF-8 cannot encode."""
    text = redact(text).encode("utf-8", "backslashreplace").decode()
    if len(text) <= ERROR_CHARS_MAX:
        return text
    return f"{text[: ERROR_CHARS_MAX - 1]}…"


# ---- why the result of a successful task cannot be read

COPIES_ARE_AWAY = (
    "the task succeeded, but both machines with a copy of its result are offline; start one of them with its data "
    "directory, or submit the job again if their disks are lost"
)


def executor_is_away(name: str) -> str:
    return (
        f"the task succeeded, but its result is on executor {name}, which is offline; the result can be read when "
        "that executor runs again with its data directory"
    )


def lost_for_good(place: str) -> str:
    return f"the task succeeded, but its result is lost for good, because {place} no longer has it"


def with_rerun_remedy(problem: str, job_id: str) -> str:
    remedy = f"`tiflow job results {job_id} --rerun-lost`, or rerun_lost=True in Python"
    return f"{problem}; to run the task again, use {remedy}"


def is_passing_fault(error: BaseException) -> bool:
    """Whether an exception is about the machine or a service, and not about the value that was being loaded."""
    if isinstance(error, MemoryError | ConnectionError | TimeoutError):
        return True
    if isinstance(error, OSError) and error.errno in _SHORTAGES:
        return True
    return any(kind.__name__ in _OUTAGES for kind in type(error).__mro__)
