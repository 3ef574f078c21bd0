"""The event loop of async workflows: its clock, and what it refuses."""

import asyncio
import subprocess
import sys
import time
from contextlib import aclosing, suppress
from pathlib import Path

import anyio
import pytest
from anyio.to_thread import run_sync

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.work.durable import fail_unless, same
from tiflow.errors import FailedPrecondition
from tiflow.testing import EagerClient, replay

LONG_S = 60 * SLOWDOWN


def now() -> float:
    return asyncio.get_running_loop().time()


def test_a_step_in_the_process_of_the_workflow_uses_up_a_deadline(cluster: Cluster):
    @tiflow.workflow
    async def bid():
        deadline = now() + 0.04
        await tiflow.task(lambda: time.sleep(0.05))()
        await same(now())
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                return await asyncio.sleep(0.01, "in time")
        return "too late"

    with tiflow.connect(cluster.master_addrs):
        job = bid.start()
        assert job.result(LONG_S) == "too late"
        replay(bid, job)
        assert [step.name for step in steps_of(job).steps if step.kind == "sleep"][:2] == ["timeout", ""]


@pytest.mark.tier(2)
def test_a_retry_of_the_first_step_does_not_change_the_times_of_kept_steps(cluster: Cluster, tmp_path: Path):
    @tiflow.workflow
    async def flow():
        first = fail_unless.submit(tmp_path / "log", "first", tmp_path / "gate")
        await asyncio.sleep(0.01)
        await same(now())
        return await first

    with tiflow.connect(cluster.master_addrs):
        job = flow.start()
        eventually(lambda: job.info().state == "failed", within_s=LONG_S)
        (tmp_path / "gate").touch()
        job.retry()
        assert job.result(LONG_S) == "first"


def test_a_time_on_which_no_step_depends_is_the_same_after_a_retry_of_the_first_step(cluster: Cluster, tmp_path):
    @tiflow.workflow
    async def flow():
        first = fail_unless.submit(tmp_path / "log", "first", tmp_path / "gate")
        await tiflow.task(lambda: time.sleep(0.05)).submit()
        assert now() > 0
        return await first

    with tiflow.connect(cluster.master_addrs):
        job = flow.start()
        assert job.wait(LONG_S).state == "failed"
        (tmp_path / "gate").touch()
        job.retry()
        assert job.result(LONG_S) == "first"
        replay(flow, job)


def test_a_cleanup_sees_the_time_of_the_cancellation(tiflow_eager: EagerClient):
    @tiflow.workflow
    async def flow():
        try:
            await tiflow.signal("never")
        finally:
            tiflow.publish("days", now() // 86_400)

    job = flow.start()
    tiflow_eager.skip_time("3d")
    job.cancel()

    assert job.get("days") == 3


def test_the_clock_keeps_running_after_new_code_has_prolonged_a_sleep(tiflow_eager: EagerClient):
    days = [1]

    @tiflow.workflow
    async def flow():
        await asyncio.sleep(days[0] * 86_400)
        await tiflow.timer("2d")
        return round(now() / 86_400)

    job = flow.start()
    days[0] = 7

    assert job.result() == 9


@pytest.mark.parametrize("has_limiter", [False, True])
def test_anyio_runs_no_function_of_a_workflow_even_in_an_idle_thread(tiflow_eager: EagerClient, has_limiter: bool):
    calls = []

    @tiflow.workflow
    async def agent():
        await run_sync(calls.append, "workflow", limiter=anyio.CapacityLimiter(1) if has_limiter else None)

    anyio.run(run_sync, calls.append, "before")
    with pytest.raises(FailedPrecondition, match="write the tool as an `async def`"):
        agent.start().result()
    anyio.run(run_sync, calls.append, "after")

    assert calls == ["before", "after"]


IMPORTS_LATE = """
import os, sys, threading, tiflow.testing

def start(thread, start=threading.Thread.start):
    os.write(1, type(thread).__module__.encode())
    start(thread)

threading.Thread.start = start

@tiflow.workflow
async def agent():
    assert "anyio" not in sys.modules
    import anyio.to_thread
    await anyio.to_thread.run_sync(int)

with tiflow.testing.eager():
    agent.start().result()
"""


@pytest.mark.tier(2)
def test_anyio_starts_no_thread_if_the_workflow_itself_imports_it():
    ended = subprocess.run([sys.executable, "-c", IMPORTS_LATE], capture_output=True, text=True, check=False)

    assert "anyio" not in ended.stdout
    assert "cannot run a plain function in a thread" in ended.stderr


def test_each_replay_visits_a_set_of_gathers_in_the_same_order(tiflow_eager: EagerClient):
    """The arguments of the steps are equal, so no check would notice if the tickets went to other batches."""

    @tiflow.workflow
    async def flow():
        done, _ = await asyncio.wait([asyncio.gather(same(number)) for number in range(12)])
        tickets = {batch.result()[0]: tiflow.uuid() for batch in done}
        tiflow.publish("tickets", str(tickets))
        await asyncio.sleep(3)
        return str(tickets)

    job = flow.start()

    assert job.result() == job.get("tickets")


async def in_anyio_group(function, count: int) -> None:
    async with anyio.create_task_group() as group:
        for number in range(count):
            group.start_soon(function, number)


@pytest.mark.parametrize("shape", ["await", "anyio group", "asyncio group"])
def test_a_scope_of_anyio_waits_for_the_work_that_it_has_canceled(tiflow_eager: EagerClient, shape: str):
    @tiflow.workflow
    async def hold():
        try:
            await tiflow.signal("never")
        finally:
            await asyncio.sleep(10)

    async def book(_number=0):
        await hold.submit()

    @tiflow.workflow
    async def flow():
        with anyio.move_on_after(1):
            try:
                if shape == "await":
                    await book()
                elif shape == "anyio group":
                    await in_anyio_group(book, 3)
                else:
                    async with asyncio.TaskGroup() as group:
                        group.create_task(book())
            finally:
                await asyncio.sleep(100)  # the scope cancels this wait too
        return await same(round(now()))

    assert flow.start().result() == 11


def test_each_replay_cancels_the_scopes_of_anyio_in_the_same_order(tiflow_eager: EagerClient):
    @tiflow.workflow
    async def flow():
        tickets = {}

        async def wait(number):
            try:
                with anyio.CancelScope():
                    await asyncio.Event().wait()
            finally:
                tickets[number] = tiflow.uuid()

        with anyio.move_on_after(1):
            await in_anyio_group(wait, 12)
        tiflow.publish("tickets", str(tickets))
        await asyncio.sleep(3)
        return str(tickets)

    job = flow.start()

    assert job.result() == job.get("tickets")


SCOPES_AFTER_LATE_IMPORT = """
import asyncio, importlib.util, sys, tiflow.testing

@tiflow.workflow
async def flow():
    assert importlib.util.find_spec("anyio")
    import anyio
    tickets = {}

    async def wait(number):
        try:
            with anyio.CancelScope():
                await asyncio.Event().wait()
        finally:
            tickets[number] = tiflow.uuid()

    async with anyio.create_task_group() as group:
        for number in range(12):
            group.start_soon(wait, number)
        asyncio.get_running_loop().call_soon(group.cancel_scope.cancel)
        await wait(12)
    tiflow.publish("tickets", str(tickets))
    await asyncio.sleep(3)
    return str(tickets)

with tiflow.testing.eager():
    assert "anyio" not in sys.modules
    job = flow.start()
    assert job.result() == job.get("tickets")
"""


@pytest.mark.tier(2)
def test_the_scopes_of_anyio_keep_their_order_if_the_workflow_itself_imports_it():
    subprocess.run([sys.executable, "-c", SCOPES_AFTER_LATE_IMPORT], check=True)


@pytest.mark.parametrize("iterations", [1, 500])
def test_a_task_that_leaves_its_shield_begins_no_step_in_a_canceled_scope(tiflow_eager: EagerClient, iterations: int):
    @tiflow.workflow
    async def hold():
        try:
            await tiflow.signal("never")
        finally:
            await asyncio.sleep(10)

    async def book():
        await hold.submit()

    @tiflow.workflow
    async def flow():
        results = []
        async with anyio.create_task_group() as group:
            group.start_soon(book)
            await asyncio.sleep(1)
            with anyio.CancelScope(shield=True):
                group.cancel_scope.cancel()
                for _ in range(iterations):
                    await asyncio.sleep(0)
            results.append(await same("too late"))
        return results

    assert flow.start().result() == []


def test_aclosing_closes_a_generator_right_after_a_break(tiflow_eager: EagerClient):
    async def pages(events):
        try:
            yield
        finally:
            events.append(await same("close"))

    @tiflow.workflow
    async def search():
        events = []
        async with aclosing(pages(events)) as results:
            async for _ in results:
                break
        return [*events, "later"]

    assert search.start().result() == ["close", "later"]
