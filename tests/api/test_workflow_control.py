"""Canceling workflows and their futures, timers, `start` and `continue_as_new`, on a cluster and in eager mode."""

import os
import signal
import time
from concurrent.futures import CancelledError
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.rest import Http
from tests.support.work.durable import Basket, note, run, same, wait_for
from tiflow.errors import FailedPrecondition
from tiflow.testing import EagerClient

LONG_S = 60 * SLOWDOWN
CLUSTER = pytest.param("cluster", marks=pytest.mark.tier(2))
only_on_a_cluster = pytest.mark.parametrize("client", [CLUSTER], indirect=True)


@pytest.fixture(params=["eager", CLUSTER], autouse=True)
def client(client: tiflow.Client) -> tiflow.Client:
    """Pass each parameter to the fixture in conftest.py."""
    return client


@pytest.fixture
def log(tmp_path: Path) -> Path:
    (tmp_path / "log").touch()
    return tmp_path / "log"


def names(log: Path) -> list[str]:
    return log.read_text().split()[::2]


def noted(log: Path, *expected: str) -> None:
    eventually(lambda: set(expected) <= set(names(log)), within_s=30)


def test_a_canceled_workflow_and_its_child_clean_up_once_and_end_as_canceled(log: Path):
    def child():
        try:
            note(log, "child")
            tiflow.sleep("1h")
        finally:
            note(log, "child-returned")

    def train():
        future = run.submit(child)
        try:
            with suppress(Exception):
                note(log, "rented")
                tiflow.signal("never").result()
        except tiflow.Canceled:
            tiflow.wait([future])
            note.submit(log, f"returned-{future.cancelled()}").result()
        return "swallowed"

    job = run.start(train)
    noted(log, "child", "rented")
    job.cancel()
    job.cancel()

    with pytest.raises(Exception, match="was canceled") as raised:
        job.result(LONG_S)
    assert isinstance(raised.value, tiflow.Canceled)
    assert names(log)[2:] == ["child-returned", "returned-True"]


def test_force_skips_the_cleanup_and_grace_limits_it(log: Path):
    def stubborn(name):
        try:
            note(log, name)
            tiflow.sleep("1h")
        finally:
            note(log, f"{name}-cleans")
            tiflow.signal("never").result()

    forced, late = run.start(stubborn, "forced"), run.start(stubborn, "late")
    brief = run.options(grace=0.2).start(stubborn, "brief")
    noted(log, "forced", "late", "brief")
    forced.cancel(force=True)
    brief.cancel()
    late.cancel()
    noted(log, "late-cleans")
    assert late.info().state == "canceling"
    late.cancel(force=True)

    assert {job.wait(LONG_S).state for job in (forced, late, brief)} == {"canceled"}
    assert "forced-cleans" not in names(log)


@only_on_a_cluster
def test_the_command_line_and_rest_can_force_a_cancel(cluster: Cluster, log: Path):
    def stubborn():
        with suppress(tiflow.Canceled):
            note(log, tiflow.current().job_id)
            tiflow.sleep("1h")
        tiflow.sleep("1h")

    jobs, http = [run.options(grace="1h").start(stubborn) for _ in range(3)], Http.of(cluster)
    noted(log, *(job.id for job in jobs))
    assert jobs[0].cancel().state == "canceling"
    cluster.cli("job", "cancel", "--all", "--yes", "--search", jobs[0].id, "--force", check=True)
    http("POST", f"jobs/{jobs[1].id}/cancel", {"force": True})
    http("POST", "jobs/bulk", {"action": "cancel", "ids": [jobs[2].id], "force": True})

    assert {job.wait(LONG_S).state for job in jobs} == {"canceled"}


@only_on_a_cluster
def test_running_steps_stop_before_the_cleanup_which_has_other_keys(log: Path, tmp_path: Path):
    @tiflow.task
    def book(name):
        (tmp_path / name).write_text(tiflow.current().key)
        try:
            note(log, name)
            wait_for(log if name == "refund" else tmp_path / "gate")
        finally:
            note(log, f"{name}-ended")

    def order():
        try:
            same.submit(book.submit("submitted"))
            book("inline")
        finally:
            book("refund")
            raise LookupError("a bug")

    job = run.start(order)
    noted(log, "submitted", "inline")
    job.cancel()

    assert job.wait(LONG_S).state == "failed"
    assert names(log)[4:] == ["refund", "refund-ended"]
    assert len({(tmp_path / name).read_text() for name in ("submitted", "inline", "refund")}) == 3
    assert "LookupError: a bug" in job.info().error
    with pytest.raises(FailedPrecondition, match="has begun to undo its work"):
        job.retry()


@only_on_a_cluster
def test_a_retry_continues_a_canceled_workflow_that_has_undone_nothing(log: Path, tmp_path: Path):
    job = run.start(lambda: [wait_for.submit(tmp_path / "gate", 7), note(log, "first")][0].result())
    eventually(lambda: len(steps_of(job).steps) == 2, within_s=30)
    job.cancel()
    assert job.wait(LONG_S).state == "canceled"
    (tmp_path / "gate").touch()
    job.retry()

    assert job.result(LONG_S) == 7
    assert names(log) == ["first"]


@only_on_a_cluster
def test_a_retry_keeps_a_handled_timeout_and_repeats_the_call_that_it_has_waited_for(tmp_path: Path):
    def flow():
        approved = same.submit(tiflow.signal("approve"))
        with suppress(TimeoutError):
            approved.result(timeout=0)
        tiflow.task(lambda path: path.read_text())(tmp_path / "fixed")
        return approved.result()

    job = run.start(flow)
    assert job.wait(LONG_S).state == "failed"
    (tmp_path / "fixed").touch()
    job.retry()
    eventually(lambda: len(steps_of(job).steps) == 4 and steps_of(job).steps[3].state != "running", within_s=LONG_S)
    job.signal("approve", 7)

    assert job.result(LONG_S) == 7


def test_waiting_runs_no_finally_block_and_no_exit_method(log: Path):
    def waits():
        with ExitStack() as stack:
            stack.callback(note.function, log, "exit")
            try:
                tiflow.sleep(0.3)
            finally:
                note.function(log, "finally")

    run.start(waits).result(LONG_S)
    assert names(log) == ["finally", "exit"]


def test_a_workflow_waits_for_the_first_of_several_things_and_cancels_the_others(log: Path):
    def review():
        reminder, rejected = tiflow.timer("1d"), tiflow.signal("reject")
        others = [note.submit(log, "reminded", reminder), run.submit(tiflow.sleep, "1d"), reminder]
        (first,) = tiflow.wait([*others, tiflow.signal("approve"), rejected], None, "FIRST_COMPLETED").done
        canceled = [future.cancel() for future in others]
        short = tiflow.timer(0.1)
        return first.result(), canceled, type(others[0].exception()).__name__, same(short), short.cancel()

    job = run.start(review)
    job.signal("reject", "too dear")

    assert job.result(LONG_S) == ("too dear", [True] * 3, "CancelledError", None, False)
    assert not names(log)


@only_on_a_cluster
def test_only_force_cancels_a_running_step_and_waits_until_it_has_stopped(tmp_path: Path):
    def hang():
        try:
            (tmp_path / "started").touch()
            wait_for(tmp_path / "gate")
        finally:
            time.sleep(0.5)  # a workflow that did not wait would get ahead
            (tmp_path / "stopped").touch()

    def impatient():
        future = tiflow.task(hang).submit()
        wait_for(tmp_path / "started")
        return future.cancel(), future.cancel(force=True), (tmp_path / "stopped").exists()

    assert run.start(impatient).result(LONG_S) == (False, True, True)


def test_a_loop_is_one_job_with_new_keys_in_each_round_and_loses_no_signal(log: Path):
    def watch(keys, ballast):
        if len(keys) == 4:
            return len(set(keys)), [tiflow.signal("news").result() for _ in range(2)]
        if not keys:
            tiflow.signal("news").done()  # its step gets the first signal, but the function never receives it
            note(log, "polled")
            tiflow.signal("go").result()
        return tiflow.continue_as_new(watch, [*keys, tiflow.task(lambda: tiflow.current().key).submit()], ballast)

    job = run.start(watch, [], os.urandom(100_000))
    noted(log, "polled")
    for name, value in ("news", 1), ("news", 2), ("go", None):
        job.signal(name, value)

    assert job.result(LONG_S) == (4, [1, 2])


def test_started_jobs_start_once_and_outlive_the_workflow(client: tiflow.Client, log: Path):
    def starter():
        jobs = [run.start(lambda: tiflow.signal("go").result()), same.options(delay=0.1).start(same.submit(5))]
        jobs += [same.start(Basket(["book" * 50_000])), note.start(log, "once")]
        tiflow.sleep(0.2)
        return [job.id for job in jobs]

    jobs = [client.job(id) for id in run.start(starter).result(LONG_S)]
    jobs[0].signal("go", "alive")

    assert tiflow.gather(jobs, LONG_S)[:3] == ["alive", 5, Basket(["book" * 50_000])]
    assert names(log) == ["once"]


def test_a_canceled_future_is_not_mistaken_for_the_cancel_of_the_job():
    def reads():
        timer, caught = tiflow.timer("1d"), []
        timer.cancel()
        for read in timer.result, lambda: tiflow.gather([timer]), lambda: same(timer):
            try:
                read()
            except tiflow.Canceled:
                caught.append("job")
            except CancelledError:
                caught.append("future")
        return caught

    assert run.start(reads).result(LONG_S) == ["future"] * 3


@only_on_a_cluster
def test_a_cleanup_that_fails_on_a_canceled_result_is_reported(log: Path):
    def books():
        booking = same.submit(tiflow.timer("1d"))
        try:
            note(log, "waits")
            booking.result()
        finally:
            note(log, booking.result())

    job = run.start(books)
    noted(log, "waits")
    job.cancel()

    assert job.wait(LONG_S).state == "failed"
    assert "CancelledError" in job.info().error


def test_force_reaches_a_child_whose_future_was_canceled(client: tiflow.Client, log: Path):
    def child():
        try:
            note(log, "started")
            tiflow.sleep("1h")
        finally:
            note(log, "cleans")
            tiflow.signal("never").result()

    def parent():
        future = run.options(id=f"{tiflow.current().job_id}-child").submit(child)
        tiflow.signal("go").result()
        future.cancel()
        tiflow.sleep("1h")

    job = run.start(parent)
    noted(log, "started")
    job.signal("go")
    noted(log, "cleans")
    job.cancel(force=True)

    eventually(lambda: client.job(f"{job.id}-child").info().state == "canceled", within_s=10)


def test_a_workflow_that_another_one_calls_cannot_restart_its_caller():
    inner = tiflow.workflow(lambda: tiflow.continue_as_new(str, "arguments of the inner workflow"))

    with pytest.raises(FailedPrecondition, match="would restart its caller"):
        run.start(inner).result(LONG_S)


def test_each_round_runs_its_own_closures():
    def loop(values):
        count = len(values)
        if count == 3:
            return values
        return tiflow.continue_as_new(loop, [*values, tiflow.task(lambda: count).submit()])

    assert run.start(loop, []).result(LONG_S) == [0, 1, 2]


@pytest.mark.parametrize(("calls", "expected"), [(1, [1]), (2, [1, 2])])
def test_a_canceled_call_leaves_its_signal_unless_another_call_has_it(log: Path, calls: int, expected: list[int]):
    def forwards():
        news = tiflow.signal("news")
        first, *others = [same.submit(news) for _ in range(calls)]
        first.cancel()
        note(log, "canceled")
        return tiflow.gather([*others, tiflow.signal("news"), tiflow.signal("go")])[:-1]

    job = run.start(forwards)
    noted(log, "canceled")
    for name, value in ("news", 1), ("news", 2), ("go", None):
        job.signal(name, value)

    assert job.result(LONG_S) == expected


def test_a_signal_is_reported_if_its_call_was_canceled_with_the_job(log: Path):
    def forwards():
        both = same.submit([tiflow.signal("news"), tiflow.signal("never")])
        tiflow.signal("go").result()
        note(log, "waits")
        return both.result()

    job = run.start(forwards)
    job.signal("news", 1)
    job.signal("go")
    noted(log, "waits")
    job.cancel()

    assert job.wait(LONG_S).warnings == ("the workflow ended without receiving these signals: news (1)",)


def test_a_signal_is_reported_if_another_input_of_its_call_has_failed():
    def forwards():
        failing = tiflow.task(divmod).submit(1, 0)
        both = same.submit([tiflow.signal("news"), failing])
        tiflow.signal("go").result()
        both.exception()

    job = run.start(forwards)
    job.signal("news", 1)
    job.signal("go")

    assert job.wait(LONG_S).warnings == ("the workflow ended without receiving these signals: news (1)",)


@only_on_a_cluster
@pytest.mark.parametrize("raises", [False, True])
def test_a_step_that_handles_sigterm_in_the_process_of_its_workflow_has_no_outcome(log: Path, raises: bool):
    @tiflow.task
    def train():
        signal.signal(signal.SIGTERM, lambda *_: None)
        with open(log, "a") as file:
            print("training", 1, file=file, flush=True)
            while not tiflow.current().stop_reason:
                time.sleep(0.01)
            print(tiflow.current().stop_reason, 1, file=file)
        if raises:
            raise OSError("in the cleanup")
        return "partial"

    def flow():
        try:
            note(log, train())
        except OSError:
            note(log, "failed")
        finally:
            note(log, "cleaned")

    job = run.start(flow)
    noted(log, "training")
    job.cancel()

    with pytest.raises(Exception, match="was canceled"):
        job.result(LONG_S)
    assert names(log) == ["training", "canceled", "cleaned"]
    assert steps_of(job).steps[0].state == "canceled"


def test_a_started_job_works_as_a_future():
    def use_jobs():
        job = same.start("a")
        failing = tiflow.task(lambda: int("x")).start()
        passed = [same([job]), same.submit(job).result(), run.submit(str, job).result(), same.start(job).result()]
        errors = [*tiflow.gather([failing], return_exceptions=True), same.submit(failing).exception()]
        large = run.start(lambda: "x" * 100_000)
        tiflow.sleep(0.1)
        return tiflow.gather([job, job]), passed, list(map(type, errors)), same.submit(large).result().count("x"), job

    job = run.start(use_jobs)

    assert job.result(LONG_S) == (["a", "a"], [["a"], "a", "a", "a"], [ValueError, ValueError], 100_000, "a")


def test_a_wait_for_a_started_job_can_time_out_and_leaves_the_job_alone(client: tiflow.Client):
    def wait_twice():
        job = run.options(id="slow").start(lambda: tiflow.signal("go").result())
        done, _ = tiflow.wait([job], timeout=0.01)
        same(0)
        return len(done), job.result()

    job = run.start(wait_twice)
    with suppress(TimeoutError, FailedPrecondition):  # eager mode skips the timeout, and then cannot go on
        job.wait(0.01)
    eventually(lambda: any(one.id == "slow" for one in client.jobs()))
    if not isinstance(client, EagerClient):
        eventually(lambda: any(step.name == "same" for step in steps_of(job).steps))
    client.job("slow").signal("go", 7)

    assert job.result(LONG_S) == (0, 7)


@only_on_a_cluster
def test_a_replay_has_the_result_of_a_deleted_job_only_if_it_has_waited_for_that_job(client: tiflow.Client):
    def read_later():
        awaited, forgotten = (same.options(id=id).start("x" * 10_000) for id in ("awaited", "forgotten"))
        before = awaited.result()
        tiflow.signal("deleted").result()
        (error,) = tiflow.gather([forgotten], return_exceptions=True)
        return before == awaited.result() == "x" * 10_000, error.error

    job = run.start(read_later)
    eventually(lambda: any(step.kind == "signal" for step in steps_of(job).steps), within_s=30)
    for id in ("awaited", "forgotten"):
        client.job(id).wait(LONG_S)
        client.job(id).delete()
    job.signal("deleted")

    has_value, error = job.result(LONG_S)
    assert has_value
    assert "forgotten has no result: it was deleted or has expired before the workflow waited for it" in error
