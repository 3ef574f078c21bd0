"""A workflow gives the right result, or it fails or warns."""

import asyncio
import datetime
import os
import threading
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import tiflow
import tiflow.testing
from tests.support.cluster import SLOWDOWN, eventually
from tests.support.work.durable import Basket, Invoice, fill, note, replay, run, same, wait_for
from tiflow.errors import FailedPrecondition

LONG_S = 60 * SLOWDOWN

pytestmark = [pytest.mark.tier(2), pytest.mark.usefixtures("client")]


def on_cluster(function):
    return run.start(function).result(timeout=LONG_S)


def warning_events(job):
    return [event.message for event in job.history().events if event.kind == "warning"]


def test_an_object_with_a_generated_id_fails_the_replay_before_the_next_step(tmp_path: Path):
    def buy():
        same(SimpleNamespace(id=uuid.uuid4()))
        replay()
        note(tmp_path / "shipped", "ship")

    with pytest.raises(tiflow.TaskFailed, match=r"was call same at \S+:\d+, and now is call same at \S+:\d+ with"):
        on_cluster(buy)
    assert not (tmp_path / "shipped").exists()


def test_a_replay_that_returns_too_early_names_its_function(tmp_path: Path):
    @tiflow.workflow
    def once():
        if not (tmp_path / "done").exists():
            note(tmp_path / "done", "done")
            replay()

    with pytest.raises(tiflow.TaskFailed, match=r"now is the end of the function at test_replay_checks.py:\d+"):
        once.start().result(timeout=LONG_S)


def test_the_time_ids_and_error_messages_are_the_same_in_a_replay():
    def order():
        try:
            tiflow.task(lambda: {}[object()])()
        except KeyError as error:
            same([f"sorry, {error}", traceback.format_exc()])
        values = same((tiflow.now(), tiflow.uuid(), tiflow.uuid()))
        replay()
        return values

    before = tiflow.now() - datetime.timedelta(seconds=LONG_S)
    at, *ids = on_cluster(order)

    assert at > before
    assert len({*ids, on_cluster(tiflow.uuid), tiflow.uuid()}) == 4


def test_the_directories_of_worker_processes_are_not_compared():
    def job():
        same([Path.cwd(), tiflow.task(os.path.abspath)("data.csv")])
        replay()

    on_cluster(job)


def test_a_value_that_cannot_be_compared_causes_one_warning():
    def buy():
        basket = Basket(["lamp"])
        count = tiflow.task(lambda: len(basket.items))
        return count.submit(), count(), replay()

    job = run.start(buy)

    assert job.result(timeout=LONG_S) == (1, 1, None)
    assert "the same Basket" in job.info().warnings[0]
    (event,) = warning_events(job)
    assert event.startswith("step 1, lambda at test_replay_checks.py:")


@pytest.mark.parametrize("call", [run, on_cluster], ids=["local", "cluster"])
def test_a_step_behaves_the_same_locally_and_on_the_cluster(call):
    def shop():
        basket = Basket([])
        return fill(basket), basket, tiflow.task(asyncio.sleep)(0, "awaited")

    assert call(shop) == (Basket(["added by a step"]), Basket([]), "awaited")
    with pytest.raises(FailedPrecondition, match="look_up_discount ran and changed its argument of type Invoice"):
        call(lambda: Invoice().look_up_discount())
    with pytest.raises(FailedPrecondition, match="changed its argument"):
        call(lambda: Invoice.look_up_discount.options(grace=1)(Invoice()))
    with pytest.raises(FailedPrecondition, match="changed the Invoice that it is bound to"):
        call(lambda: tiflow.task(Invoice().waive)())


def test_a_step_cannot_change_a_variable_of_its_workflow():
    def collect():
        found = []
        tiflow.task(lambda: found.append(1))()

    with pytest.raises(FailedPrecondition, match="the variable found"):
        on_cluster(collect)


def test_an_event_loop_cannot_take_steps_and_neither_can_a_thread_while_a_step_runs():
    async def in_loop():
        return same(1)

    def in_thread():
        begun = threading.Event()
        with ThreadPoolExecutor() as pool:
            future = pool.submit(lambda: begun.wait() and same(1))
            tiflow.task(lambda: begun.set() or future.result())()

    def in_thread_of_step():
        with ThreadPoolExecutor() as pool:
            return pool.submit(same, 1).result()

    with pytest.raises(RuntimeError, match="in an event loop"):
        on_cluster(lambda: asyncio.run(in_loop()))
    with pytest.raises(RuntimeError, match="only the thread of a workflow"):
        on_cluster(in_thread)
    assert on_cluster(tiflow.task(in_thread_of_step)) == 1


def test_a_signal_is_received_once_or_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    def cart():
        items = [tiflow.signal("add").result(), tiflow.signal("add").result()]
        try:
            return tiflow.signal("add").result(timeout=0)
        except TimeoutError:
            note(tmp_path / "begun", "checkout")
            return wait_for(tmp_path / "gate", items)

    job = run.start(cart)
    for item in ("book", "book", "pen"):
        job.signal("add", item, key=item)
    eventually((tmp_path / "begun").exists, within_s=30)
    job.signal("add", "lamp")  # the step of the wait that has timed out takes this one
    job.signal("add", "desk")
    job.signal("remove", "book", key="book")
    (tmp_path / "gate").touch()

    assert job.result(timeout=LONG_S) == ["book", "pen"]
    warning = "the workflow ended without receiving these signals: add (2), remove (1)"
    assert warning_events(job) == list(job.info().warnings) == [warning]
    assert warning in caplog.text
    job.signal("add", "book", key="book")
    with pytest.raises(FailedPrecondition):
        job.signal("add", "cup", key="cup")


@pytest.mark.parametrize("retries", [0, 2])
def test_a_step_that_kills_its_process_follows_its_retries(tmp_path: Path, retries: int):
    @tiflow.task(retries=retries, backoff=0.01)
    def newsletter():
        note(tmp_path / "log", "sent")
        os.kill(os.getpid(), 9)

    def campaign():
        try:
            return newsletter()
        except tiflow.TaskFailed:
            return "handled"

    assert on_cluster(campaign) == "handled"
    assert (tmp_path / "log").read_text().count("sent") == 1 + retries


def test_a_replay_in_a_test_has_the_rules_of_a_new_deploy():
    run = tiflow.workflow(lambda: same.submit(1).result()).start()
    run.wait(LONG_S)

    with pytest.raises(AssertionError, match="is not a value"):
        tiflow.testing.replay(tiflow.workflow(lambda: (future := same.submit(1)) and future.result()), run)
