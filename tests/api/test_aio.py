"""The client for asyncio, and jobs in notebooks."""

import asyncio
import inspect
import pickle
import socket
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
import tiflow.aio
from tiflow.aio.cancel import Channel, Scope

from tests.api.conftest import TENANT
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.client.display.progress_bar import ProgressBar

ENDLESS = ["sh", "-c", "echo started; exec sleep 1000"]


@pytest.fixture
async def client(cluster: Cluster) -> AsyncIterator[tiflow.aio.Client]:
    async with tiflow.aio.Client(cluster.master_addrs) as client:
        yield client


def calls() -> int:
    return sum(thread.name == "tiflow-aio" for thread in threading.enumerate())


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(eventually, condition, 30)


async def from_sync(value: Any) -> Any:
    return list(value) if isinstance(value, Iterator) else value


async def from_aio(value: Any) -> Any:
    return [item async for item in value] if inspect.isasyncgen(value) else await value


both_clients = pytest.mark.parametrize(
    ("module", "get"), [(tiflow, from_sync), (tiflow.aio, from_aio)], ids=["sync", "aio"]
)


@both_clients
async def test_the_same_scenario_runs_with_both_clients(cluster: Cluster, module: Any, get: Any):
    client = pickle.loads(pickle.dumps(module.Client(cluster.master_addrs)))
    sizes = [100_000, *[1, 2] * 1_000]
    job = await get(client.run_python("builtins:bytes", sizes))
    assert [len(result.value) for result in await get(job.results())] == sizes
    assert (await get(job.wait(timeout_s=0))).state == "succeeded"
    assert (job.client, {job}) == (client, {await get(client.job(job.id))})

    job = await get(client.run_command(["sh", "-c", "echo no; exit 3"], retries=0))
    with pytest.raises(tiflow.TaskFailed, match="3"):
        await get(job.results())
    assert (await get(job.logs()))[0].data == b"no\n"
    with pytest.raises(tiflow.NotFound):
        await get((await get(client.checkpoints("missing"))).list())
    assert (await get(client.projects.get(TENANT))).weight == 1

    job = await get(client.run_command(ENDLESS))
    with pytest.raises(tiflow.OutcomeUnknown, match=r"after 0\.01 s"):
        await get(job.wait(timeout_s=0.01))
    await get(client.schedules.create("yearly", await get(client.spec(job.id)), "0 0 1 1 *", paused=True))
    for each in (job, await get(client.schedules.trigger("yearly"))):
        await get(each.cancel())
        assert (await get(client.watch(each.id)))[-1].state == "canceled"
        await get(each.delete())
    await get(client.schedules.delete("yearly"))
    await get(client.close())


@both_clients
async def test_run_and_map_return_values_and_raise_failures(cluster: Cluster, module: Any, get: Any):
    client = module.Client(cluster.master_addrs)
    assert await get(client.run(dict)) == {}
    assert await get(client.run(lambda *args: args, (1, 2), {3})) == ((1, 2), {3})
    assert await get(client.map(pow, range(300), [2] * 200)) == [n * n for n in range(200)]
    assert await get(client.map(abs, [])) == []
    with pytest.raises(tiflow.TaskFailed, match=r"task 1 .*ValueError"):
        await get(client.map(int, "1x", retries=0))
    with pytest.raises(tiflow.InvalidArgument, match="function = 'math:sqrt'"):
        await get(client.run("math:sqrt", 4))
    await get(client.close())


@both_clients
async def test_jobs_are_yielded_as_they_end(cluster: Cluster, module: Any, get: Any):
    client = module.Client(cluster.master_addrs)
    step = next if module is tiflow else anext
    slow = await get(client.run_command(["true"], selectors=["missing"]))
    failed = await get(client.run_command(["false"], retries=0))
    jobs = client.as_completed([slow, failed, failed])
    assert await get(step(jobs)) is failed
    with pytest.raises(tiflow.OutcomeUnknown, match=f"job {slow.id} has not ended after 0.01 s"):
        await get(client.as_completed([failed, slow], 0.01))
    await get(slow.cancel())
    assert await get(jobs) == [slow]
    assert await get(client.as_completed([slow, failed], 0)) == [failed, slow]

    await get(slow.delete())
    await get(client.run_python(abs, [], id=slow.id))
    with pytest.raises(tiflow.NotFound, match="deleted"):
        await get(client.as_completed([slow]))
    with pytest.raises(tiflow.InvalidArgument, match="must be a handle"):
        await get(client.as_completed([slow.id]))
    await get(client.close())


@both_clients
async def test_a_terminal_shows_a_bar_on_request(
    cluster: Cluster, module: Any, get: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    shown: list[str] = []
    monkeypatch.setattr(ProgressBar, "show", lambda _, done, total, text: shown.append(f"{done}/{total} {text}"))
    client = module.Client(cluster.master_addrs)
    job = await get(client.run_command(["true"], count=3))
    for options in ({"progress": True}, {"progress": True, "timeout_s": 600}, {}):
        assert (await get(job.wait(**options))).state == "succeeded"
        assert any(line.startswith("3/3") and "3 ok" in line for line in shown) == bool(options)
        shown.clear()
    await get(client.close())


async def test_canceling_run_map_and_as_completed_does_not_cancel_jobs(client: tiflow.aio.Client, cluster: Cluster):
    tasks = [
        asyncio.ensure_future(client.run(abs, 1, id="run", selectors=["missing"])),
        asyncio.ensure_future(anext(client.map(abs, [1], id="map", selectors=["missing"]))),
    ]
    with tiflow.connect(cluster.master_addrs) as other:
        await until(lambda: {"run", "map"} <= {job.id for job in other.list()})
    jobs = [await client.job(id) for id in ("run", "map")]
    await until(lambda: calls() == 2)
    tasks.append(asyncio.ensure_future(anext(client.as_completed(jobs))))
    await until(lambda: calls() == 3)
    for task in tasks:
        task.cancel()
    await until(lambda: calls() == 0)
    for job in jobs:
        assert not (await job.info()).ended
        await job.cancel()


async def test_a_pool_is_awaited(client: tiflow.aio.Client):
    async with await client.executor() as pool:
        assert await asyncio.gather(pool.submit(pow, 2, 3), from_aio(pool.map(abs, [-1, -2]))) == [8, [1, 2]]
        with pytest.raises(ZeroDivisionError):
            await pool.submit(divmod, 1, 0)


async def test_the_event_loop_runs_while_items_are_read(client: tiflow.aio.Client):
    loop = asyncio.get_running_loop()
    items = (asyncio.run_coroutine_threadsafe(asyncio.sleep(0, n), loop).result(10 * SLOWDOWN) for n in (-1, -2))
    job = await client.run_python("builtins:abs", items)
    assert [result.value async for result in job.results()] == [1, 2]


@pytest.mark.tier(2)
async def test_a_thousand_waits_do_not_hold_up_other_calls(client: tiflow.aio.Client):
    job = await client.run_command(ENDLESS)
    waits = asyncio.gather(*(job.wait(timeout_s=600) for _ in range(1_000)))
    await until(lambda: calls() >= 1_000)
    await job.cancel()
    assert {info.state for info in await waits} == {"canceled"}


def test_grpc_still_has_the_private_condition_whose_polling_is_stopped(cluster: Cluster):
    with closing(Channel(cluster.master_addrs, None, ())) as channel, Scope(threading.Lock()):
        assert "wait" in vars(channel.unary_stream("/any")(b"")._state.condition)


async def test_cancel_break_and_close_end_the_call_but_not_the_job(client: tiflow.aio.Client):
    job = await client.run_command(ENDLESS)
    async for _ in job.logs(follow=True):
        break
    await until(lambda: calls() == 0)

    logs = job.logs(follow=True)
    await anext(logs)
    last, *tasks = map(asyncio.ensure_future, (job.wait(), job.wait(), anext(job.results()), anext(logs)))
    await until(lambda: calls() == 4)
    await job.info()
    for task in tasks:
        task.cancel()
    await until(lambda: calls() == 1)
    assert all(task.cancelled() for task in tasks)

    await client.close()
    with pytest.raises(tiflow.OutcomeUnknown, match="closed"):
        await last
    await until(lambda: calls() == 0)
    assert (await job.info()).state == "running"
    await job.cancel()


async def test_a_canceled_request_is_not_retried():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with tiflow.aio.Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=600) as client:
            task = asyncio.create_task(client.run_command(["true"]))
            with (await asyncio.to_thread(silent.accept))[0]:
                task.cancel()
                await until(lambda: calls() == 0)


async def test_a_notebook_shows_progress_and_errors(client: tiflow.aio.Client, monkeypatch: pytest.MonkeyPatch):
    shown = [""]
    output = SimpleNamespace(update=lambda view, raw: shown.append(view["text/html"]))
    monkeypatch.setitem(sys.modules, "IPython.display", SimpleNamespace(display=lambda view, **options: output))
    (await client.run_python("builtins:int", ["1", "<script>"], retries=0))._ipython_display_()
    await until(lambda: '<progress value="2" max="2">' in shown[-1])
    assert "&lt;script&gt;" in shown[-1]
