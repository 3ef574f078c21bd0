"""structlog processors that limit how much callers can write to the log of a master or an executor."""

import time
from collections.abc import Callable, Hashable

from structlog import DropEvent
from structlog.typing import EventDict

from tiflow.errors import redact

THROTTLE_S = 60.0
KEYS_MAX = 1_000
THROTTLED_CHARS_MAX = 500  #: length of a field of a throttled event
FIELD_CHARS_MAX = 8_000  #: length of any other field, and of a traceback


class Throttle:
    """Passes one event per minute for each value of the field `throttle`, and truncates its fields.

    Events that callers can trigger at will need this field: `log.warning("login_failed", throttle="login",
    user=name)`. Its value must not come from the caller. The next line that passes reports the number of `suppressed`
    events.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._recent: dict[Hashable, tuple[float, int]] = {}  #: key → time of the next line, suppressed events

    def __call__(self, logger: object, method: str, event: EventDict) -> EventDict:
        key = event.pop("throttle", None)
        if key is None:
            return event
        if key not in self._recent and len(self._recent) >= KEYS_MAX:
            key = "other"
        now_s = self._now_s()
        next_s, suppressed = self._recent.get(key, (now_s, 0))
        if now_s < next_s:
            self._recent[key] = next_s, suppressed + 1
            raise DropEvent
        self._recent[key] = now_s + THROTTLE_S, 0
        if suppressed:
            event["suppressed"] = suppressed
        return {name: _truncated(value, THROTTLED_CHARS_MAX) for name, value in event.items()}


def truncate(logger: object, method: str, event: EventDict) -> EventDict:
    """Truncate long fields. Indent a traceback, so that the message of its exception cannot imitate log lines."""
    if trace := event.get("exception"):
        event["exception"] = trace.replace("\n", "\n  ")
    return {name: _truncated(value, FIELD_CHARS_MAX) for name, value in event.items()}


def _truncated(value: object, chars_max: int) -> object:
    if not isinstance(value, str) or len(value) <= chars_max:
        return value
    value = redact(value)
    if len(value) <= chars_max:
        return value
    half = chars_max // 2  # the end of a message often has its cause or the remedy
    return f"{value[:half]}[{len(value) - 2 * half} characters omitted]{value[-half:]}"
