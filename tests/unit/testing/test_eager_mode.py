"""`tiflow.testing.eager`."""

import asyncio
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

import tiflow
from tests.support.calls import start_command
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.testing import eager


@tiflow.task
def echo(value):
    return value


@tiflow.task
async def divide(a, b):
    await asyncio.sleep(0)
    return a / b


@tiflow.task(retries=2, retry_on=OSError, backoff="1h")
def flaky(failures, error=OSError):
    tiflow.current().report(1, 2)
    if tiflow.current().attempt <= failures:
        raise error(f"attempt {tiflow.current().attempt}")
    return tiflow.current().attempt


@tiflow.workflow
def approval(amount):
    try:
        return echo([amount, tiflow.signal("approved").result(timeout="2d")])
    except TimeoutError:
        return "expired"


@tiflow.workflow
def order(size):
    tiflow.sleep("3d")
    large = echo.submit(b"x" * size)
    child = approval.options(id="child").submit(divide.submit(flaky(2), 2))
    return len(echo(large)), flaky.submit(1), child


@tiflow.workflow
def unrepeatable():
    return echo.submit(uuid.uuid4()).result()


def test_calls_return_ordinary_jobs_and_futures(tiflow_eager):
    value = {"set": {1}, "large": b"x" * 100_000}
    job = echo.options(id="one", labels={"a": "b"}).start(value)
    assert type(job) is tiflow.Job
    assert job.result() == value
    assert tiflow.connect().job("one").result(timeout=0) == value
    assert tiflow.gather([echo.submit([job, echo.submit(2)]), *divide.map([2, 6], b=2)]) == [[value, 2], 1, 3]
    assert echo.start_map([1]).result() == [1]
    assert [one.id for one in tiflow_eager.jobs(labels={"a": "b"})] == ["one"]
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(echo.start, 3).result().result() == 3
    with pytest.raises(AlreadyExists):
        echo.options(id="one").start(2)
    with pytest.raises(FailedPrecondition, match="not available in eager mode"):
        start_command(tiflow_eager, ["true"])


def test_a_workflow_joins_the_job_that_has_the_same_id_and_arguments(tiflow_eager):
    @tiflow.workflow
    def cached(id, value):
        job = echo.options(id=id).start(value)
        return job.is_new, job.result()

    echo.options(id="outside").start(1)
    assert cached.start("outside", 1).result() == (False, 1)
    assert [cached.start("inside", 2).result() for _ in range(2)] == [(True, 2), (False, 2)]
    assert not echo.options(id="inside").start(2).is_new
    with pytest.raises(AlreadyExists, match="different arguments"):
        cached.start("inside", 3).result()


async def test_calls_work_in_an_event_loop(tiflow_eager):
    assert await (await divide.astart(6, 2)) == await divide.submit(6, 2) == 3


@tiflow.task(priority=80, keep="1h", cron="@yearly", expires="1h", output="show")
def with_defaults(value):
    return value


@tiflow.workflow
def with_step(options):
    return with_defaults.options(**options)(1) + with_defaults.submit(2).result()


def test_the_options_of_a_decorator_apply_where_they_can_and_those_of_a_caller_are_never_ignored(tiflow_eager):
    assert with_step.start({}).result() == 3
    assert with_defaults.start(1).result() == with_defaults.submit(1).result() == 1

    for verb in ("start", "submit"):
        with pytest.raises(InvalidArgument, match=r"cron: does not apply to .*; deploy"):
            getattr(with_defaults.options(cron="@daily"), verb)(1)
    with pytest.raises(tiflow.TiflowError, match="keep: does not apply to a task in a workflow"):
        with_step.start({"keep": "1d"}).result()


@pytest.mark.filterwarnings("ignore:workflow unrepeatable calls")
def test_a_test_fails_where_the_cluster_would(tiflow_eager):
    given = [1]
    tiflow.task(list.clear).start(given).result()
    assert given == [1]
    with pytest.raises(InvalidArgument, match="cannot be pickled"):
        echo.start(x for x in "ab")
    with pytest.raises(InvalidArgument, match=r"echo\(value\)"):
        echo.start(other=1)
    with pytest.raises(TypeError, match="pickle"):
        tiflow.task(lambda: (x for x in "ab")).submit().result()
    with pytest.raises(InvalidArgument, match="does not apply to submit"):
        echo.options(id="x").submit(1)
    with pytest.raises(FailedPrecondition, match="would bypass the limit"):
        tiflow.task(lambda: echo.options(concurrency=1)(1)).start().result()
    with pytest.raises(tiflow.TaskFailed, match="the replay differs"):
        unrepeatable.start().result()


def test_retries_do_not_wait(tiflow_eager):
    assert flaky.start(2).result() == flaky.submit(2).result() == 3
    with pytest.raises(OSError, match="attempt 3"):
        flaky.start(3).result()
    with pytest.raises(KeyError, match="attempt 1"):
        flaky.start(3, KeyError).result()


@pytest.mark.parametrize("call", [divide.start, divide.submit])
def test_a_failure_that_nobody_reads_fails_the_block(call):
    with pytest.raises(AssertionError, match=r"never retrieved.*divide.*ZeroDivisionError") as raised, eager():
        call(1, 0)
    assert isinstance(raised.value.__cause__, ZeroDivisionError)


def test_a_delayed_job_waits_until_the_test_skips_time(tiflow_eager):
    later = echo.options(delay="1h", unique="key")
    first, canceled = later.start(1), echo.options(delay=5).start(2)
    assert later.start(1) == first
    with pytest.raises(TimeoutError):
        first.result(timeout=0)
    canceled.cancel()
    tiflow_eager.skip_time()
    assert (first.info().state, canceled.info().state) == ("succeeded", "canceled")
    assert later.start(3).result() == 3


def test_unique_keeps_newer_arguments_unless_it_is_told_to_join(tiflow_eager):
    later = echo.options(delay="1h", unique="key")
    joining = later.options(if_exists="join")

    @tiflow.workflow
    def relay():
        return [later.start(3).is_new, later.start(3).is_new, joining.start(4).is_new]

    jobs = [later.start(1), later.start(2), later.start(2), joining.start(9)]
    assert [job.is_new for job in jobs] == [True, True, False, False]
    assert relay.start().result() == [True, False, False]
    tiflow_eager.skip_time()
    assert tiflow.gather(jobs) == [1, 2, 2, 2]


@pytest.mark.parametrize("option", ["deadline", "expires"])
def test_a_time_limit_follows_the_simulated_clock(tiflow_eager, option: str):
    assert echo.options(**{option: "1h"}).start(echo.options(delay="59m").start(1)).result() == 1
    with pytest.raises(tiflow.TaskFailed, match=option):
        echo.options(**{option: "1h"}).start(echo.options(delay="61m").start(1)).result()


def test_a_workflow_fails_if_it_sleeps_beyond_its_deadline(tiflow_eager):
    @tiflow.workflow(deadline="1d")
    def nap(duration):
        tiflow.sleep(duration)

    assert nap.start("23h").result() is None
    with pytest.raises(tiflow.TaskFailed, match="deadline"):
        nap.start("25h").result()


def test_time_is_skipped_to_a_deadline_only_for_a_result(tiflow_eager):
    @tiflow.workflow(deadline="30d")
    def approve():
        return tiflow.signal("ok").result()

    approved, forgotten = approve.start(), approve.start()
    tiflow_eager.skip_time()
    approved.signal("ok", 1)

    assert approved.result() == 1
    with pytest.raises(tiflow.TaskFailed, match="deadline"):
        forgotten.result()


def test_a_start_does_not_join_a_workflow_that_is_cleaning_up(tiflow_eager):
    @tiflow.workflow
    def sync():
        try:
            tiflow.sleep("1d")
        except tiflow.Canceled:
            tiflow.sleep(1)

    @tiflow.workflow
    def starter():
        job = sync.options(unique="key").start()
        tiflow.sleep(0.1)  # the answer must survive a replay
        return job.id, job.is_new

    old = sync.options(unique="key").start()
    old.cancel()
    new_id, is_new = starter.start().result()
    assert (is_new, tiflow_eager.job(new_id).info().state) == (True, "waiting")
    assert starter.start().result() == (new_id, False)
    tiflow_eager.skip_time("1s")
    assert (old.info().state, tiflow_eager.job(new_id).info().state) == ("canceled", "waiting")


@pytest.mark.parametrize("if_exists", ["join", "queue", "replace"])
def test_a_job_that_starts_itself_with_its_own_key_runs_again(tiflow_eager, if_exists):
    rounds = []

    @tiflow.task(if_exists=if_exists)
    def poll(number):
        if number < 3:
            poll.options(unique="poll").start(number + 1)
        rounds.append(number)

    poll.options(unique="poll").start(1).result()
    assert rounds == [1, 2, 3]
    assert poll.start(3).is_new  # the decorator's option is only a default


def test_a_delayed_job_is_replaced_or_withdrawn(tiflow_eager):
    remind = echo.options(delay="1h", unique="key", if_exists="replace")
    old, new = remind.start(1), remind.start(2)
    assert f"replaced by job {new.id}" in [event.message for event in old.history().events]
    assert (old.info().state, new.is_new) == ("canceled", True)
    assert new.cancel(running=False).state == "canceled"
    assert remind.start(3).cancel(running=False, force=True).state == "canceled"
    with pytest.raises(tiflow.errors.InvalidArgument, match=r"if_exists.*no effect without unique"):
        echo.options(if_exists="queue").start(1)
    with pytest.raises(tiflow.errors.InvalidArgument, match="limit line is ordered"):
        echo.options(limit=tiflow.Limit("line", ordered=True)).submit(1)
    with pytest.raises(tiflow.errors.InvalidArgument, match="must be 1 in an ordered limit"):
        tiflow.Limit("line", concurrency=2, ordered=True)


def test_workflows_have_steps_children_signals_and_timeouts(tiflow_eager):
    job = order.start(100_000)
    assert job.info().state == "waiting"
    tiflow_eager.skip_time("3d")
    tiflow_eager.job("child").signal("approved", "yes")
    assert job.result(timeout=0) == (100_000, 2, [1.5, "yes"])
    assert approval.start(1).result() == "expired"


def test_a_loop_follows_the_simulated_clock_and_calls_a_replaced_task():
    @tiflow.workflow
    def watch(day):
        tiflow.sleep(datetime(2030, 1, day, tzinfo=UTC))
        flaky(day)
        tiflow.continue_as_new(day + 1)

    with eager(now=datetime(2030, 1, 1, tzinfo=UTC)) as client:
        fake = Mock(side_effect=[OSError, None, None])
        client.replace(flaky, fake)
        job = watch.start(2)
        client.skip_time("23h")
        assert not fake.called
        client.skip_time("25h")
        assert [call.args for call in fake.mock_calls] == [(2,), (2,), (3,)]
        assert job.cancel().state == "canceled"
    assert flaky(0) == 1


def test_steps_run_in_the_thread_of_the_test_and_a_failed_cleanup_is_reported():
    @tiflow.workflow
    def careless():
        try:
            assert echo(1) == echo.submit(1).result() == threading.main_thread().ident
            tiflow.sleep("1d")
        except tiflow.Canceled:
            divide(1, 0)

    def cancel():
        with eager() as client:
            client.replace(echo, lambda value: threading.get_ident())
            careless.start().cancel()

    with pytest.raises(AssertionError, match=r"never retrieved.*ZeroDivisionError"):
        cancel()


def test_importing_is_cheap():
    code = "import sys, tiflow.testing; sys.exit(any(name in sys.modules for name in ('asyncio', 'msgspec')))"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_submit_follows_the_rules_of_a_cluster(monkeypatch: pytest.MonkeyPatch):
    with eager():
        assert tiflow.task(cron="@daily")(abs).submit(-1).result() == 1
        monkeypatch.setenv("TIFLOW_APP", "shop")
        with pytest.raises(FailedPrecondition, match=r"write echo\.start"):
            echo.submit(1)
        assert tiflow.task(lambda: echo.submit(1).result()).start().result() == 1


def test_a_repeated_signal_is_ignored_and_one_that_is_left_is_reported():
    @tiflow.workflow
    def cart():
        began = tiflow.now()
        tiflow.signal("pay").result()
        tiflow.sleep("3d")
        return tiflow.signal("add").result(), (tiflow.now() - began).days, echo(tiflow.uuid()).version

    with eager():
        job = cart.start()
        for item in ("book", "book", "pen"):
            job.signal("add", item, key=item)
        job.signal("pay")

        assert job.result() == ("book", 3, 4)
        assert job.info().warnings == ("the workflow ended without receiving these signals: add (1)",)


def test_a_start_can_be_repeated_with_equal_arguments(tiflow_eager):
    once = echo.options(id="once")
    assert once.start({"a": 1, "b": 2}).uid == once.start({"b": 2, "a": 1}).uid


def test_a_call_waits_for_the_jobs_among_its_arguments_and_fails_with_them():
    with tiflow.testing.eager():
        first, failing = echo.options(delay=60).start(4), divide.options(delay=60).start(1, 0)
        jobs = [
            divide.start(first, 2),
            divide.start_map([4, 8], b=first),
            tiflow.workflow(lambda x: [x]).start(first),
        ]
        skipped = echo.start(failing)

        assert [job.info().state for job in (first, *jobs, skipped)] == ["waiting"] * 5
        assert tiflow.gather(jobs) == [2, [1, 2], [4]]
        with pytest.raises(ZeroDivisionError):
            skipped.result()


def test_a_step_with_wrong_arguments_fails_in_its_workflow_instead_of_being_retried():
    @tiflow.task(retries=3)
    def step(needed): ...

    @tiflow.workflow
    def flow():
        with pytest.raises(tiflow.errors.InvalidArgument, match="needs an argument for needed"):
            step()

    with tiflow.testing.eager():
        flow.start().result()


@pytest.mark.parametrize("decorator", [tiflow.task, tiflow.workflow])
def test_a_function_follows_a_job_and_receives_its_arguments(decorator):
    handler = decorator(lambda event: (event["reason"], type(event["exception"]), event["args"], event["kwargs"]))
    hooks = {"on_failure": handler, "on_success": handler}
    with eager() as client:
        assert divide.options(**hooks).start(1, b=0).wait().state == "failed"
        assert next(iter(client.jobs())).id.startswith("eager-1.on-failure")
        divide.options(**hooks).start(1, 1)
        tiflow.workflow(lambda a, b: a / b, **hooks).start(2, 0).wait()
        assert [client.job(job.id).result() for job in client.jobs() if job.follows] == [
            ("exception", ZeroDivisionError, (2, 0), {}),
            ("", type(None), (1, 1), {}),
            ("exception", ZeroDivisionError, (1,), {"b": 0}),
        ]


def test_a_queued_job_runs_with_the_newest_arguments(tiflow_eager):
    debounced = echo.options(unique="key", if_exists="queue", delay="1m")

    @tiflow.workflow
    def indirectly():
        return tiflow.gather([debounced.start(3), debounced.start(4)])

    assert tiflow.gather([debounced.start(1), debounced.start(2)]) == [2, 2]
    assert indirectly.start().result() == [4, 4]


def test_a_job_is_found_in_the_current_block():
    for value in (1, 2):
        with tiflow.testing.eager():
            echo.options(id="report").start(value)
            assert tiflow.job("report").result() == value


def test_a_call_by_name_and_a_call_without_its_scheduled_time_are_refused(tiflow_eager):
    with pytest.raises(tiflow.errors.FailedPrecondition, match="shop/mail by its name"):
        tiflow_eager.function("shop/mail").start()
    with pytest.raises(tiflow.errors.InvalidArgument, match="pass day"):
        tiflow.task(lambda day=tiflow.SCHEDULED: day).start()


def test_a_workflow_receives_only_values_of_the_type_of_its_signal(tiflow_eager):
    seats = tiflow.Signal("seats", set[int])

    @tiflow.workflow
    async def book():
        request = await tiflow.request(seats)
        request.reply(request.value)
        await echo(tiflow.signal(seats))

    job = book.start()
    for wrong in ([True], object(), (1, 1)):
        with pytest.raises(tiflow.errors.InvalidArgument, match="signal seats"):
            job.signal(seats, wrong)
    job.signal("seats", "all")
    assert job.ask(seats, [1, 2]) == {1, 2}
    with pytest.raises(Exception, match="pass the future's result"):
        job.result()


@pytest.mark.parametrize("code", [0, None, 3, ""])
def test_an_exit_has_the_outcome_that_it_has_in_a_worker(tiflow_eager, code):
    leave = tiflow.task(sys.exit)

    assert leave.start(code).wait().state == "failed"
    assert tiflow.workflow(lambda: leave(code)).start().wait().state == "failed"


def test_jobs_are_filtered_by_their_error(tiflow_eager):
    failed = divide.start(1, 0).wait()
    echo.start(1)

    assert [job.id for job in tiflow_eager.jobs(error="zerodivision")] == [failed.id]
