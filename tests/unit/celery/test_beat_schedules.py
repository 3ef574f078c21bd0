"""The translation of Celery's schedules, compared with the times that Celery computes."""

from datetime import UTC, datetime, timedelta, timezone
from itertools import islice
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import VERSION, Celery
from celery.schedules import crontab, maybe_schedule, schedule, solar
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from tiflow.celery.beat_schedules import cron_of
from tiflow.errors import InvalidArgument
from tiflow.spec.cron import fire_times, normalize
from tiflow.spec.deployed.apps import Timing

BERLIN = "Europe/Berlin"
SPRING, AUTUMN = datetime(2026, 3, 28, 23, tzinfo=UTC), datetime(2026, 10, 24, 23, tzinfo=UTC)


def app_with(**conf: Any) -> Celery:
    app = Celery(set_as_current=False, fixups=[])
    app.conf.update(conf)
    return app


def our_times(entry: Any, app: Celery, after: datetime) -> list[datetime]:
    timing = cron_of("entry", entry, app)
    times = fire_times(normalize(timing.cron), timing.timezone, int(after.timestamp()) * 1_000)
    return [datetime.fromtimestamp(at_ms // 1_000, UTC) for at_ms in islice(times, 12)]


def celery_times(entry: Any, app: Celery, after: datetime) -> list[datetime]:
    times = [after]
    app.now = lambda: times[-1].astimezone(app.timezone)
    bound = maybe_schedule(entry, app=app)
    for _ in range(12):
        times.append(times[-1] + bound.remaining_estimate(app.now()))
    return times[1:]


def field(first: int, last: int) -> st.SearchStrategy[Any]:
    numbers = st.integers(first, last)
    steps = st.integers(1, last).map("*/{}".format)
    return st.just("*") | steps | st.builds("{}-{}".format, numbers, numbers) | st.sets(numbers, min_size=1)


def crontabs(**days: Any) -> st.SearchStrategy[Any]:
    return st.builds(crontab, minute=field(0, 59), hour=field(0, 23), **days)


@pytest.mark.tier(2)
@given(
    entry=crontabs(day_of_week=field(0, 6), month_of_year=field(1, 12))
    | crontabs(day_of_month=field(1, 28), month_of_year=field(1, 12))
    | crontabs(day_of_month=field(1, 31)),
    zone=st.sampled_from([None, "Asia/Kathmandu", "Pacific/Honolulu"]),
    after=st.integers(1_700_000_000, 2_000_000_000).map(lambda at_s: datetime.fromtimestamp(at_s, UTC)),
)
@example(entry=crontab(30, 2), zone=BERLIN, after=AUTUMN)
@example(entry=crontab("*/20"), zone=BERLIN, after=AUTUMN)
@example(entry=crontab("*/20"), zone=BERLIN, after=SPRING)
@example(entry=crontab(0, "*/2"), zone=BERLIN, after=AUTUMN)
@example(entry=crontab(0, "*/2"), zone=BERLIN, after=SPRING)
@settings(max_examples=150, deadline=None)
def test_a_crontab_fires_when_celery_would(entry: Any, zone: str | None, after: datetime):
    # Celery 5.5 is off by an hour when the clocks change: it fires crontab(30, 2) at 1:30 on the next day.
    assume(zone != BERLIN or VERSION >= (5, 6))
    app = app_with(timezone=zone)
    assert our_times(entry, app, after) == celery_times(entry, app, after)


def test_a_skipped_time_fires_earlier_than_in_celery():
    entry, app = crontab(30, 2), app_with(timezone=BERLIN)
    first, *later = our_times(entry, app, SPRING)
    assert celery_times(entry, app, SPRING) == [first + timedelta(minutes=30), *later]


@pytest.mark.parametrize("entry", [7, 90.0, timedelta(days=3, seconds=1), schedule(timedelta(minutes=45))], ids=str)
def test_an_interval_has_the_same_length_as_in_celery(entry: Any):
    app = app_with()
    first = our_times(entry, app, SPRING)[0]
    assert our_times(entry, app, first) == celery_times(entry, app, first)


def test_a_timing_is_readable_and_has_the_rules_of_beat():
    entry = crontab("*/5", "8-12,15", "mon-fri")
    assert cron_of("entry", entry, app_with()) == Timing("0-55/5 8-12,15 * * 1-5", "UTC", "allow", "run-once")
    entry.tz = ZoneInfo(BERLIN)
    assert cron_of("entry", entry, app_with()).timezone == BERLIN


class Workdays(crontab):
    pass


REFUSED = {
    "celery.schedules.solar": (object.__new__(solar), {}),  # its constructor needs another package
    "Workdays": (Workdays(), {}),
    "builtins.str": ("* * * * *", {}),
    "relative": (schedule(3_600, relative=True), {}),
    "nowfun": (crontab(nowfun=datetime.now), {}),
    "day_of_month = 1-7 and day_of_week = 1": (crontab(day_of_month="1-7", day_of_week="mon"), {}),
    "is empty": (crontab(minute=[]), {}),
    "got 1.5 seconds": (1.5, {}),
    "got 0 seconds": (0, {}),
    "366d": (timedelta(days=400), {}),
    "enable_utc": (crontab(), {"enable_utc": False}),
    "IANA": (crontab(), {"timezone": timezone(timedelta(hours=1))}),
    "beat_cron_starting_deadline": (crontab(), {"beat_cron_starting_deadline": 5}),
}


@pytest.mark.parametrize("reason", REFUSED)
def test_an_entry_without_an_exact_translation_is_refused_by_name(reason: str):
    entry, conf = REFUSED[reason]
    with pytest.raises(InvalidArgument, match=rf'beat_schedule\["nightly"\]: .*{reason}'):
        cron_of("nightly", entry, app_with(**conf))


def test_the_key_relative_of_an_entry_is_refused():
    with pytest.raises(InvalidArgument, match="relative"):
        cron_of("nightly", 3_600, app_with(), relative=True)
