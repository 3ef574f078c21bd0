"""The rule of cancellation (decisions/replay.md), on a cluster and in eager mode."""

import asyncio
import logging
import time
from contextlib import suppress
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, eventually
from tests.support.work.durable import note, same, wait_for
from tiflow.python.middleware import LOGGER
from tiflow.testing import EagerClient

LONG_S = 60 * SLOWDOWN
CLUSTER = pytest.param("cluster", marks=pytest.mark.tier(2))
only_on_a_cluster = pytest.mark.parametrize("client", [CLUSTER], indirect=True)
in_both_modes = pytest.mark.parametrize("client", ["eager", CLUSTER], indirect=True)


@pytest.fixture(params=["eager"], autouse=True)
def client(client: tiflow.Client) -> tiflow.Client:
    """Pass each parameter to the fixture in conftest.py."""
    return client


@pytest.fixture
def log(tmp_path: Path) -> Path:
    (tmp_path / "log").touch()
    return tmp_path / "log"


def names(log: Path) -> list[str]:
    return log.read_text().split()[::2]


def noted(log: Path, name: str) -> None:
    eventually(lambda: name in names(log), within_s=LONG_S)


def start(function, **options):
    return tiflow.workflow(function).options(**options).start()


def refusing_child(log: Path):
    @tiflow.workflow
    def booking():
        try:
            note(log, "begun")
            tiflow.signal("never").result()
        finally:
            raise LookupError("no refund")

    return booking


@pytest.mark.parametrize("shape", ["await", "gather", "cancel", "force", "plain", "job"])
def test_the_failed_cleanup_of_a_child_fails_its_parent(log: Path, shape: str):
    child = refusing_child(log)

    async def awaiting():
        future = child.submit()
        if shape == "cancel":
            await asyncio.sleep(1)
            return future.cancel()
        others = [same(tiflow.signal("never"))] if shape == "gather" else []
        async with asyncio.timeout(1):
            return await asyncio.gather(*others, future)

    def plain():
        future = child.submit()
        tiflow.sleep(1)
        future.cancel(force=True)

    report = tiflow.task(lambda event: note(log, type(event["exception"]).__name__))
    job = start(plain if shape in ("force", "plain") else awaiting, on_failure=report)
    if shape in ("plain", "job"):
        job.cancel()

    with pytest.raises(LookupError, match="no refund"):
        job.result()
    assert names(log) == ["begun", "LookupError"]


def test_a_job_warns_of_a_failed_cleanup_that_a_gather_has_dropped(log: Path):
    async def flow():
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(tiflow.signal("never"), refusing_child(log).submit()), 1)

    (warning,) = start(flow).wait().warnings

    assert "has failed in its cleanup" in warning


def test_a_canceled_job_fails_with_the_cleanup_of_any_branch():
    async def branch():
        try:
            await tiflow.signal("never")
        finally:
            raise LookupError(await same("no refund"))

    async def flow():
        await asyncio.gather(tiflow.signal("other"), branch())

    job = start(flow)
    job.cancel()

    with pytest.raises(LookupError):
        job.result()


def test_a_parent_learns_that_its_child_has_run_out_of_grace():
    @tiflow.workflow(grace=10)
    def child():
        with suppress(tiflow.Canceled):
            tiflow.sleep(100)
        tiflow.sleep(100)

    async def flow():
        await asyncio.wait_for(child.submit(), 1)

    with pytest.raises(tiflow.TaskFailed, match="has not finished cleaning up"):
        start(flow).result()


@only_on_a_cluster
@pytest.mark.parametrize(
    ("kind", "caller"),
    [("plain", "job"), ("async", "job"), ("plain", "inline"), ("async", "lone"), ("shared", "submit")],
)
def test_the_failed_cleanup_of_a_task_fails_its_job_and_is_logged(log: Path, kind: str, caller: str):
    errors = log.with_name("errors")

    def refuse():
        logging.getLogger(LOGGER).addHandler(logging.FileHandler(errors))  # Sentry receives the same exceptions
        raise LookupError("no refund")

    def book():
        try:
            note(log, "begun")
            time.sleep(3_600)
        finally:
            refuse()

    async def book_async():
        try:
            note(log, "begun")
            await asyncio.sleep(3_600)
        finally:
            refuse()

    task = tiflow.task(book if kind == "plain" else book_async)
    if kind == "shared":
        task = task.options(calls_per_worker=2)

    def plain():
        try:
            task()
        except tiflow.Canceled:
            note(log, "undone")
            raise

    async def awaiting():
        try:
            await (task() if caller == "lone" else task.submit())
        except LookupError:
            await note(log, "undone")
            raise

    job = task.start() if caller == "job" else start(plain if caller == "inline" else awaiting)
    noted(log, "begun")
    job.cancel()

    with pytest.raises(LookupError, match="no refund"):
        job.result(LONG_S)
    assert (job.info().state, job.info().error) == ("failed", "LookupError: no refund")
    assert ("undone" in names(log)) == (caller != "job")
    assert errors.read_text().count("LookupError: no refund") == 1


@only_on_a_cluster
def test_a_shielded_call_continues_when_its_job_is_canceled(log: Path):
    async def transfer():
        await tiflow.task(lambda: (note(log, "debit"), wait_for(log.with_name("gate"))))()
        await note(log, "credit")

    async def pay():
        both = asyncio.create_task(transfer())
        try:
            await asyncio.shield(both)
        finally:
            tiflow.publish("canceled", True)
            await both

    job = start(pay)
    noted(log, "debit")
    job.cancel()
    job.get("canceled", LONG_S)
    log.with_name("gate").touch()

    assert (job.wait(LONG_S).state, names(log)) == ("canceled", ["debit", "credit"])


def test_only_the_shielded_one_of_two_waiting_calls_runs_after_the_cancellation(log: Path):
    async def flow():
        timer, note_after = tiflow.timer(10), tiflow.task(lambda name, _: note(log, name))
        shielded = note_after.submit("shielded", timer)
        try:
            await asyncio.gather(note_after("stopped", timer), asyncio.shield(shielded))
        finally:
            await shielded

    job = start(flow)
    job.cancel()

    assert (job.wait().state, names(log)) == ("canceled", ["shielded"])


@only_on_a_cluster
@pytest.mark.parametrize("canceled", ["await", "future"])
def test_a_fallback_waits_for_the_canceled_call_while_other_branches_answer(log: Path, canceled: str):
    @tiflow.task(grace=LONG_S)
    def hold():
        try:
            note(log, "held")
            time.sleep(3_600)
        finally:
            note(log, "releasing")
            wait_for(log.with_name("gate"))
            note(log, "released")

    async def book(future):
        with suppress(asyncio.CancelledError):
            await future
        await note.submit(log, "booked")

    async def flow():
        future = hold.submit()
        task = asyncio.create_task(book(future))
        await tiflow.signal("abort")
        (task if canceled == "await" else future).cancel()
        (await tiflow.request("done")).reply(task.done())
        await task

    job = start(flow)
    noted(log, "held")
    job.signal("abort")
    noted(log, "releasing")
    assert job.ask("done", timeout=LONG_S) is False
    assert "note" not in [step.name for step in steps_of(job).steps]
    log.with_name("gate").touch()

    job.result(LONG_S)
    assert names(log) == ["held", "releasing", "released", "booked"]


def test_a_fallback_waits_for_the_work_of_a_gather_whose_other_branches_have_ended_at_once(log: Path):
    @tiflow.workflow
    async def hold():
        try:
            await tiflow.signal("never")
        finally:
            await asyncio.sleep(10)
            await note(log, "released")

    async def book(semaphore):
        async with semaphore:
            await hold.submit()

    async def flow():
        semaphore = asyncio.Semaphore(1)
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(book(semaphore), book(semaphore)), 1)
        await note(log, "fallback")

    start(flow).result()

    assert names(log) == ["released", "fallback"]


@only_on_a_cluster
def test_a_retry_repeats_the_calls_that_the_cancellation_has_stopped(log: Path):
    async def flow():
        return await asyncio.gather(same(tiflow.signal("go")), note(log, "once"))

    job = start(flow)
    eventually(lambda: "succeeded" in [step.state for step in steps_of(job).steps], within_s=LONG_S)
    job.cancel()
    assert job.wait(LONG_S).state == "canceled"
    job.retry()
    job.signal("go", 7)

    assert (job.result(LONG_S)[0], names(log)) == (7, ["once"])


def test_the_usual_idioms_of_asyncio_work():
    async def flow():
        for force in (False, True):
            step = same.submit(tiflow.timer(60))
            assert step.cancel(force)
            with pytest.raises(asyncio.CancelledError):
                await step
        loser = asyncio.create_task(tiflow.task(lambda: int("x"))())
        await asyncio.wait([loser])
        loser.cancel()
        done, _ = await asyncio.wait([same.start(1), same.start(2)])
        return sorted(job.result() for job in done)

    assert start(flow).result() == [1, 2]


@in_both_modes
def test_a_workflow_can_wait_until_it_is_canceled(log: Path, client: tiflow.Client):
    async def flow():
        try:
            await asyncio.wait_for(same(1), 3_600)  # its timer stays open
            await asyncio.Future()
        finally:
            await note(log, "ended")

    job = start(flow)
    if not isinstance(client, EagerClient):
        eventually(lambda: "awaits no step or signal" in str(job.info().waiting), within_s=LONG_S)
    job.cancel()

    assert (job.wait(LONG_S).state, names(log)) == ("canceled", ["ended"])
