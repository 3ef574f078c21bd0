"""`Job`: it is bound to one job, knows the shape of its result, and can be awaited."""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

import tiflow
from tests.support.calls import start, start_command, start_map
from tests.support.cluster import Cluster, eventually
from tiflow.errors import NotFound

NOWHERE = ["nowhere"]
OPERATIONS: list[Callable[[tiflow.Job[Any]], object]] = [
    lambda job: job.info(details=True),
    lambda job: job.wait(),
    lambda job: job.wait(0),
    lambda job: job.result(),
    lambda job: list(job.results()),
    lambda job: job._as_future().result(),
    lambda job: job.tasks(),
    lambda job: list(job.logs()),
    lambda job: job.files(),
    lambda job: job.history(),
    lambda job: job.signal("go"),
    lambda job: job.retry(),
    lambda job: job.pause(),
    lambda job: job.resume(),
    lambda job: job.cancel(),
    lambda job: job.delete(),
]


@pytest.fixture
def client(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[tiflow.Client]:
    monkeypatch.setattr(
        "tiflow.rpc.request_timeouts.ANSWER_S", 60
    )  # even a short wait must get a busy master's answer
    with cluster.client() as client:
        yield client


def test_a_deleted_job_is_not_confused_with_a_newer_one_that_has_its_id(client: tiflow.Client):
    old = start_command(client, ["true"], id="nightly", selectors=NOWHERE)
    old.cancel()
    old.wait()
    old.delete()
    new = start_command(client, ["true"], id="nightly", selectors=NOWHERE)
    before = new.info()

    for operation in OPERATIONS:
        with pytest.raises(NotFound, match="deleted"):
            operation(old)
    assert new.info().revision == before.revision
    assert old != new == client.job("nightly")


def test_any_process_knows_whether_the_result_is_a_value_or_a_list(client: tiflow.Client):
    echo = ["echo", "-n", "a"]
    expected = {
        start(client, abs, -1): 1,
        start(client, "builtins:divmod", 7, 2): (3, 1),
        start(client, list): [],
        start_map(client, abs, [-1]): [1],
        start_map(client, abs, []): [],
        start_map(client, pow, [2, 3], iter([3, 2])): [8, 9],
        start_command(client, echo, result="stdout"): "a",
        start_command(client, echo, result="stdout", items=[0]): ["a"],
        start_command(client, ["true"], count=2): [None, None],
    }
    assert [client.job(job.id).result() for job in expected] == list(expected.values())


def test_a_wait_that_times_out_changes_nothing(client: tiflow.Client):
    job = start_command(client, ["true"], selectors=NOWHERE)
    for timeout in (0, 0.01, "10ms", timedelta(milliseconds=10)):
        with pytest.raises(TimeoutError, match="is still waiting"):
            job.result(timeout)
    job.cancel()
    with pytest.raises(tiflow.Canceled):
        job.result(timeout=0)


async def test_results_are_read_without_blocking_the_loop(client: tiflow.Client):
    job = start_map(client, int, ["1", "x"], selectors=NOWHERE)
    waits = [asyncio.ensure_future(one) for one in (job, anext(job.results()))]
    await asyncio.sleep(0)
    for wait in waits:
        wait.cancel()
    await asyncio.wait(waits)
    assert job.info().state == "waiting"

    values = [value async for value in start_map(client, int, ["1", "x"]).results(return_exceptions=True)]
    assert values[0] == 1
    assert "invalid literal" in str(values[1])


@pytest.mark.tier(2)
async def test_a_canceled_wait_for_the_next_result_loses_no_result(client: tiflow.Client):
    results = start_map(client, int, ["1", "2"]).results()
    wait = asyncio.ensure_future(anext(results))
    await asyncio.sleep(0)
    wait.cancel()
    await asyncio.wait([wait])
    assert [value async for value in results] == [1, 2]


@pytest.mark.tier(2)
async def test_a_thousand_waits_need_no_thread_each(client: tiflow.Client):
    jobs = [start_command(client, ["true"], selectors=NOWHERE) for _ in range(50)]
    threads = threading.active_count()
    waits = asyncio.gather(*(asyncio.ensure_future(job) for job in jobs * 20), return_exceptions=True)
    assert await start(client, abs, -1) == 1
    assert threading.active_count() < threads + 10
    for job in jobs:
        job.cancel()
    assert {type(error) for error in await waits} == {tiflow.errors.CallCanceled}


def test_a_notebook_shows_progress_and_errors(client: tiflow.Client, monkeypatch: pytest.MonkeyPatch):
    shown = [""]
    output = SimpleNamespace(update=lambda view, raw: shown.append(view["text/html"]))
    monkeypatch.setitem(sys.modules, "IPython.display", SimpleNamespace(display=lambda view, **options: output))
    start_map(client, "builtins:int", ["1", "<script>"])._ipython_display_()
    eventually(lambda: '<progress value="2" max="2">' in shown[-1])
    assert "&lt;script&gt;" in shown[-1]
