"""`tiflow.Snooze`, costs and the settings of single keys, as users meet them."""

import threading
import time
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest

import tiflow
import tiflow.testing
from tests.support.cluster import Cluster, eventually
from tiflow.errors import FailedPrecondition, InvalidArgument, TaskFailed

LONG_S = 120


@pytest.fixture(params=["eager", "cluster"])
def anywhere(request):
    is_eager = request.param == "eager"
    with tiflow.testing.eager() if is_eager else tiflow.connect(request.getfixturevalue("cluster").master_addrs):
        yield


@pytest.fixture
def connected(cluster: Cluster):
    with tiflow.connect(cluster.master_addrs) as client:
        yield client


def test_a_snooze_takes_durations_times_and_both_forms_of_retry_after():
    due = datetime(2030, 5, 1, 9, 2, tzinfo=UTC)
    dates = ("Wed, 01 May 2030 09:02:00 GMT", "Wednesday, 01-May-30 09:02:00 GMT", "Wed May  1 09:02:00 2030")
    with mock.patch("tiflow.python.snooze.time", time=lambda: due.timestamp() - 120):
        for after in (120, "120", " 120 ", "2m", timedelta(minutes=2), due, *dates):
            assert tiflow.Snooze(after).after_ms == 120_000, after
        for after in (
            0,
            "0",
            -1,
            "1ms",
            1e-9,
            timedelta(0),
            due - timedelta(days=1),
            "Thu, 01 Jan 1970 00:00:00 GMT",
        ):
            assert tiflow.Snooze(after).after_ms == 1_000, after
    for after in (None, "soon", "Wed, soon", due.replace(tzinfo=None), "31d", float("nan")):
        with pytest.raises(InvalidArgument, match="after = "):
            tiflow.Snooze(after)


@pytest.mark.usefixtures("anywhere")
def test_each_kind_of_call_snoozes_without_having_retries():
    @tiflow.task
    def poll(number):
        attempt = tiflow.current().attempt
        if attempt == 1:
            raise tiflow.Snooze("1ms")
        if attempt == 2:
            raise ExceptionGroup("two requests", [tiflow.Snooze(0), tiflow.Snooze("2ms")])
        return number, attempt

    @tiflow.workflow
    def steps():
        second = poll.submit(1)
        return [poll(0), second.result()]

    expected = [(0, 3), (1, 3)]
    one, many, run = poll.start(0), poll.start_map(range(2)), steps.start()
    assert tiflow.gather(poll.map(range(2))) == expected
    assert one.result(LONG_S) == expected[0]
    assert many.result(LONG_S) == expected
    assert run.result(LONG_S) == expected


def test_a_snooze_of_no_time_does_not_spin():
    api, attempts = tiflow.Limit("impatient-api", concurrency=1), []

    @tiflow.task(limit=api, deadline="15s")
    def fetch():
        attempts.append(tiflow.current().attempt)
        raise tiflow.Snooze("0", pause=api)

    with tiflow.testing.eager(), pytest.raises(tiflow.TaskFailed, match="deadline"):
        fetch.start().result()
    assert len(attempts) in (15, 16)


@pytest.mark.usefixtures("anywhere")
def test_a_misplaced_snooze_says_what_to_write():
    @tiflow.task
    def foreign():
        raise tiflow.Snooze(1, pause="mail")

    @tiflow.workflow
    def sleepy():
        raise tiflow.Snooze(1)

    with pytest.raises(InvalidArgument, match="only the limits that it holds"):
        foreign.start().result(LONG_S)
    with pytest.raises(FailedPrecondition, match=r"call tiflow\.sleep"):
        sleepy.start().result(LONG_S)


@pytest.mark.tier(2)
def test_a_snoozed_call_shows_why_it_waits_pauses_its_key_and_can_run_now(connected):
    accounts = tiflow.Limit("snoozing-accounts", concurrency=1, key="account")

    @tiflow.task(limit=accounts, calls_per_worker=10)
    async def fetch(account):
        current = tiflow.current()
        if account == "acme" and current.attempt == 1:
            raise tiflow.Snooze("1h", pause=accounts, reason="status 429")
        return account

    job = fetch.start_map(["acme"])
    eventually(lambda: job.info().snoozed_until_ms)
    info = job.info()
    assert info.retrying is None
    assert info.snoozed_until_ms > 1_000 * (time.time() + 3_000)
    assert "status 429" in info.explanations[0].reason
    assert f"limit {accounts.name} is paused too" in info.explanations[0].reason
    assert fetch.start("globex").result(LONG_S) == "globex"

    job.run_now()
    eventually(lambda: "paused for this account" in job.info().explanations[0].reason)
    (limit,) = connected.limits.list(accounts.name)
    assert [key.key for key in limit.keys if key.paused_until_ms] == ["acme"]
    connected.limits.set(accounts.name, key="acme", paused=False)
    assert job.result(LONG_S) == ["acme"]


@pytest.mark.tier(2)
@pytest.mark.usefixtures("connected")
def test_a_step_that_leaves_a_thread_behind_still_snoozes():
    @tiflow.task
    def leaky():
        if tiflow.current().attempt == 1:
            threading.Thread(target=threading.Event().wait).start()
            raise tiflow.Snooze("1h")
        return "done"

    @tiflow.workflow
    def flow():
        return leaky()

    job = flow.start()
    eventually(lambda: job.info().snoozed_until_ms)
    job.run_now()
    assert job.result(LONG_S) == "done"


@pytest.mark.tier(2)
def test_each_way_to_call_counts_its_cost(connected):
    @tiflow.task(limit=tiflow.Limit("counted-tokens", rate="1000000000000/h", cost="tokens"))
    def ask(tokens=1):
        return tokens

    @tiflow.workflow
    def flow():
        return ask(10_000)

    tiflow.gather([ask.start(), ask.start_map([10, 19.5]), *ask.map([100, 200]), flow.start()])
    assert ask.start(0).info().arguments == "tokens=0"
    (limit,) = connected.limits.list("counted-tokens")
    assert limit.recent_cost == 10_331
    with pytest.raises(InvalidArgument, match="argument tokens: is the cost"):
        ask.start(-1)

    small = ask.options(limit=tiflow.Limit("few-tokens", rate="10/s", cost="tokens"))
    with pytest.raises(InvalidArgument, match="tokens = 11: can never fit"):
        small.start_map([1, 11])
    too_costly, cheap = small.map([11, 1])
    assert cheap.result(LONG_S) == 1
    with pytest.raises(TaskFailed, match="can never fit"):
        too_costly.result(LONG_S)
