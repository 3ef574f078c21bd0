"""`tiflow.Snooze`, with which a task asks to run again later without having failed. See decisions/limits.md."""

import math
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from tiflow.base.durations import duration_ms
from tiflow.base.text import show
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import running
from tiflow.spec.failures import ENDLESS_RETRY_MS_MIN
from tiflow.spec.limit_option import Limit
from tiflow.spec.model import TIMEOUT_MS_MAX, Python

_WEEKDAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")  #: each form of an HTTP date begins with one


class Snooze(Exception):
    """Raise this in a task to run the call again later. Unlike `Retry`, a snooze is no failure, and uses no retry.

    While the call waits, it holds neither a slot nor the concurrency of its limits. It keeps its idempotency key, its
    checkpoint, and its place in an ordered limit. A call can snooze any number of times, so set `deadline` to bound
    the whole wait. `Job.run_now` ends a snooze early.

    Example::

        if reply.status_code == 429:
            raise tiflow.Snooze(reply.headers["Retry-After"], pause=api, reason="status 429")

    Args:
        after: When the call runs again, in at most 30 days. Pass seconds, a string such as ``"30s"``, a timedelta, a
            datetime with a time zone, or either form of the HTTP header ``Retry-After`` (RFC 9110, section 10.2.3).
            A snooze lasts at least one second, even if this time is shorter or has passed.
        pause: A `Limit` of this task, its name, or a list of these. No call starts under these limits for the same
            time. If a limit has keys, only the key of this call is paused. A longer pause is never shortened.
        reason: A text that `tiflow job get` and the dashboard show while the call waits.

    Raises:
        InvalidArgument: `after` is invalid, or the running call does not hold a limit that `pause` names.
        FailedPrecondition: The function of a workflow creates the exception. It can call `tiflow.sleep` instead.
    """

    def __init__(
        self,
        after: float | str | timedelta | datetime,
        *,
        pause: Limit | str | Sequence[Limit | str] | None = None,
        reason: str = "",
    ) -> None:
        super().__init__(after)
        self.after_ms = max(_delay_ms(after), ENDLESS_RETRY_MS_MIN)
        self.limits = _names_of(pause)
        self.reason = str(reason) or "the task has asked to wait"
        _check_allowed(self.limits)

    def __str__(self) -> str:
        return self.reason


def snoozes_in(error: BaseException) -> list[Snooze]:
    """Return the snoozes that an exception or a group consists of. The list is empty if anything has failed."""
    if isinstance(error, Snooze):
        return [error]
    if not isinstance(error, BaseExceptionGroup):
        return []
    parts = [snoozes_in(part) for part in error.exceptions]
    if not all(parts):
        return []
    return [snooze for part in parts for snooze in part]


def _delay_ms(after: object) -> int:
    if isinstance(after, str):
        after = after.strip()
        if after.startswith(_WEEKDAYS):
            after = _parse_http_date(after)
    if isinstance(after, datetime):
        if after.tzinfo is None:
            raise InvalidArgument(f"after = {after}: has no time zone; add one, as in datetime.now(UTC)")
        after = math.ceil((after.timestamp() - time.time()) * 1_000) / 1_000
    if isinstance(after, timedelta):
        after = after.total_seconds()
    if isinstance(after, int | float):
        after = max(after, 0)  # a time that a server has named may have passed already
    return duration_ms(after, "after", 0, TIMEOUT_MS_MAX)


def _parse_http_date(text: str) -> datetime:
    from email.utils import parsedate_to_datetime

    try:
        date = parsedate_to_datetime(text)
    except ValueError:
        remedy = 'write a date such as "Wed, 01 May 2030 09:00:00 GMT", or a duration such as "30s"'
        raise InvalidArgument(f"after = {show(text)}: is not an HTTP date; {remedy}") from None
    return date.replace(tzinfo=date.tzinfo or UTC)


def _names_of(pause: object) -> tuple[str, ...]:
    if pause is None:
        return ()
    if isinstance(pause, Limit):
        return (pause.name,)
    if isinstance(pause, str):
        return (pause,)
    if isinstance(pause, list | tuple):
        return tuple(name for limit in pause for name in _names_of(limit))
    raise InvalidArgument(f"pause = {show(pause)}: must be a tiflow.Limit, the name of a limit, or a list of these")


def _check_allowed(limits: tuple[str, ...]) -> None:
    """Raise an error at the line of the mistake. The masters do not rely on this check."""
    task = running.own_task_spec()
    if task is None:
        return
    held = [use.limit.name for use in task.limits]
    if isinstance(task.work, Python) and task.work.runs_as == "workflow":
        attempt = running.current()
        if attempt is not None and not attempt.step:
            raise FailedPrecondition("a workflow cannot snooze; call tiflow.sleep, or raise Snooze in a task")
        held = []  # a step that has limits never runs in its workflow's process
    for name in limits:
        if name not in held:
            raise InvalidArgument(
                f"pause = {show(name)}: a task may pause only the limits that it holds; add this limit to the "
                "task's option `limit`"
            )
