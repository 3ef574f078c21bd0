"""Two effects never share an idempotency key, on a cluster and in eager mode."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN
from tests.support.work.durable import run, same
from tiflow.client.starting import encoding, workflows
from tiflow.errors import FailedPrecondition
from tiflow.spec.model import UNSET_FIELDS

LONG_S = 60 * SLOWDOWN
CLUSTER = pytest.param("cluster", marks=pytest.mark.tier(2))
only_on_a_cluster = pytest.mark.parametrize("client", [CLUSTER], indirect=True)
SECOND_CALL = "another plain call .* as a workflow.* with a suffix"


@pytest.fixture(params=["eager", CLUSTER], autouse=True)
def client(client: tiflow.Client) -> tiflow.Client:
    """Pass each parameter to the fixture in conftest.py."""
    return client


@tiflow.task
def charge():
    assert tiflow.current().key == tiflow.current().key
    return tiflow.current().key


@tiflow.task
async def charge_async():
    await asyncio.sleep(0)
    return await asyncio.to_thread(lambda: tiflow.current().key)


@tiflow.task
def bill():
    return [charge(), charge()]


@tiflow.task
async def bill_async():
    return await asyncio.gather(charge_async(), charge_async())


@tiflow.task
def bill_recursively(left=2):
    return tiflow.current().key, left and bill_recursively(left - 1)


@pytest.mark.parametrize("task", [bill, bill_async, bill_recursively])
def test_a_second_plain_call_cannot_read_the_key(task):
    shared = task.options(calls_per_worker=2)
    for job in (task.start(), shared.start(), run.start(lambda: task()), run.start(lambda: task.submit())):
        with pytest.raises(FailedPrecondition, match=SECOND_CALL):
            job.result(LONG_S)
    with pytest.raises(FailedPrecondition, match=SECOND_CALL):
        asyncio.run(task()) if task is bill_async else task()


@only_on_a_cluster
def test_the_threads_of_a_task_cannot_share_its_key():
    @tiflow.task
    def bill_in_threads():
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(lambda _: charge(), range(2)))

    with pytest.raises(FailedPrecondition, match=SECOND_CALL):
        bill_in_threads.submit().result(LONG_S)


def test_the_first_plain_call_of_each_attempt_has_the_outer_key():
    @tiflow.task
    def save(value):
        tiflow.current().save(value)
        tiflow.publish("saved", tiflow.current().checkpoint)

    @tiflow.task(retries=1, backoff=0)
    def bill_once():
        key = tiflow.current().key
        save(1), save(2)
        assert charge() == key == tiflow.current().key
        assert tiflow.current().attempt == 2
        return key

    assert bill_once.start().result(LONG_S)
    assert len(set(run.start(lambda: [bill_once(), bill_once(), charge(), charge()]).result(LONG_S))) == 4


@only_on_a_cluster
def test_stored_code_keeps_its_rules(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(encoding, "CURRENT_RULES", UNSET_FIELDS)
    monkeypatch.setattr(workflows, "CURRENT_RULES", UNSET_FIELDS)
    leave = tiflow.task(lambda: (bill(), sys.exit(0)))

    assert leave.start().result(LONG_S) is None
    assert run.start(lambda: [leave(), leave.submit()]).result(LONG_S) == [None, None]


@tiflow.task
def pay(invoice, bank, *, reads_key=True):
    if reads_key:
        with open(bank, "a") as file:
            print(tiflow.current().key, invoice, file=file)
    return bank.with_name("answer").read_text()


@only_on_a_cluster
@pytest.mark.parametrize("way", ["here", "submitted", "future", "unchecked", "no key"])
def test_a_retry_does_not_give_the_key_of_a_step_to_other_arguments(tmp_path: Path, way: str):
    def flow():
        invoice = tiflow.task(lambda: (tmp_path / "invoice").read_text())()
        if way == "unchecked":
            invoice = tiflow.unchecked(invoice)
        if way == "future":
            invoice = same.submit(invoice)
        return (pay.submit if way == "submitted" else pay)(invoice, bank, reads_key=way != "no key")

    bank = tmp_path / "bank"
    (tmp_path / "invoice").write_text("first")
    job = run.start(flow)
    assert "FileNotFoundError" in job.wait(LONG_S).error
    (tmp_path / "answer").write_text("paid")
    (tmp_path / "invoice").write_text("second")
    job.retry(from_step=1, confirm=True)

    if way in ("unchecked", "no key"):
        assert job.result(LONG_S) == "paid"
        return
    assert "had this idempotency key before the retry" in job.wait(LONG_S).error
    job.retry()
    assert "had this idempotency key before the retry" in job.wait(LONG_S).error
    (first,) = bank.read_text().splitlines()
    if way != "future":
        (tmp_path / "invoice").write_text("first")
        job.retry(from_step=1, confirm=True)
        assert job.result(LONG_S) == "paid"
        assert bank.read_text().splitlines() == [first, first]


@only_on_a_cluster
def test_only_the_function_of_a_job_file_may_exit(cluster, tmp_path: Path):
    (tmp_path / "job.toml").write_text('function = "sys:exit"\nitems = [0]\n')

    cluster.cli("job", "run", str(tmp_path / "job.toml"), "--id", "exit", check=True)
    cluster.cli("job", "wait", "exit", check=True)
