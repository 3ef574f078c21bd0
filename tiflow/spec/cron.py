"""The times at which a cron expression fires in a time zone.

Times are in milliseconds since the Unix epoch. Expressions have five fields, as in cron(5), or six, with the second
first. Names (MON, JAN), steps, lists, `L` (the last day) and `MON#2` (the second Monday) are supported.

Clock changes are handled as in Debian's cron. Five fields whose minute and hour do not start with `*` fire once a day
at each of their times: right after the gap if a time is skipped, and only once if it occurs twice. All others follow
the local clock: they do not fire in a skipped hour, and fire twice in a repeated one.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from tiflow.errors import InvalidArgument
from tiflow.spec.model import CRON_CHARS_MAX, Millis


def fire_times(cron: str, timezone: str, after_ms: Millis) -> Iterator[Millis]:
    """Yield the times after `after_ms` at which the expression fires, in order.

    Raises:
        InvalidArgument: The expression is invalid or the time zone is unknown.
    """
    last_ms = after_ms
    for at_ms in _times(cron, timezone, after_ms, reverse=False):
        if at_ms > last_ms:  # several skipped times become one, and a repeated time counts once
            last_ms = at_ms
            yield at_ms


def next_fire_ms(cron: str, timezone: str, after_ms: Millis) -> Millis:
    """Return the first time after `after_ms` at which the expression fires.

    Raises:
        InvalidArgument: The expression is invalid or never fires again, or the time zone is unknown.
    """
    at_ms = next(fire_times(cron, timezone, after_ms), None)
    if at_ms is None:
        raise InvalidArgument(f'cron = "{cron}": never fires, because no date matches it')
    return at_ms


def last_fire_ms(cron: str, timezone: str, until_ms: Millis) -> Millis | None:
    """Return the last time up to `until_ms` at which the expression fired; None if it never did.

    Raises:
        InvalidArgument: The expression is invalid or the time zone is unknown.
    """
    return next(
        (at_ms for at_ms in _times(cron, timezone, until_ms + 1_000, reverse=True) if at_ms <= until_ms), None
    )


def schedule_of(job_id: str) -> str:
    """Return the name in an id that has the form of `run_id`; "" for other ids."""
    found = re.fullmatch(r"(.+)-\d{8}T[\d.]+Z", job_id)
    return found[1] if found else ""


def run_id(schedule: str, at_ms: Millis) -> str:
    """Return the id of the job that a schedule starts at a time, for example `nightly-20261125T013000Z`."""
    at = datetime.fromtimestamp(at_ms // 1_000, UTC)
    fraction = f".{at_ms % 1_000:03}" if at_ms % 1_000 else ""
    return f"{schedule}-{at:%Y%m%dT%H%M%S}{fraction}Z"


def show_local(at_ms: Millis, timezone: str) -> str:
    """Format a time in a time zone: `2026-11-25 02:30:00 CET`."""
    return f"{datetime.fromtimestamp(at_ms / 1_000, _zone(timezone)):%Y-%m-%d %H:%M:%S %Z}"


def _times(cron: str, timezone: str, from_ms: Millis, *, reverse: bool) -> Iterator[Millis]:
    start = datetime.fromtimestamp(from_ms // 1_000, UTC).astimezone(_zone(timezone))
    if len(cron) > CRON_CHARS_MAX:
        raise InvalidArgument(f"cron: must have at most {CRON_CHARS_MAX} characters, got {len(cron)}")
    try:
        times = CronSim(cron, start, reverse)
    except (CronSimError, ValueError, AssertionError) as error:
        raise InvalidArgument(
            f'cron = "{cron}": {str(error).lower() or "cannot be read"}; write MINUTE HOUR DAY MONTH WEEKDAY, for '
            'example "*/5 * * * *" or "30 2 * * MON-FRI", with an optional SECOND in front'
        ) from None
    try:
        for time in times:
            yield (time - _EPOCH) // _MILLISECOND
    except OverflowError:  # a date after the year 9999
        return


def _zone(timezone: str) -> ZoneInfo:
    try:
        return ZoneInfo(timezone)
    except (KeyError, ValueError, OSError):
        raise InvalidArgument(
            f'timezone = "{timezone[:140]}": is not known; write a name from the IANA database, for example '
            "Europe/Berlin"
        ) from None


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
