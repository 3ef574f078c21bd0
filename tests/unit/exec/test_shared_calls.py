"""A real executor with a fake leader: what belongs to an async call, and what belongs to its process."""

import pytest

from tests.unit.exec.conftest import TASK_TIMEOUT_MS, TIMED_OUT, alive
from tests.unit.exec.fake_leader import eventually, python

CALLS = """
import asyncio, os, pathlib, threading

HERE = pathlib.Path(__file__).parent
TASKS = []

async def bystander(i):
    (HERE / "up").touch()
    await asyncio.Event().wait()

async def hangs(i):
    await asyncio.to_thread(threading.Event().wait)

async def pid(i):
    return os.getpid()

async def refresh():
    await asyncio.to_thread(int)
    return "fresh"

def set_up():
    TASKS.append(asyncio.get_event_loop().create_task(refresh()))

async def token(i):
    return await TASKS[0]
"""
SHARED = {"calls_per_worker": 10, "worker": "w"}


@pytest.fixture
def call(tasks):
    (tasks / "calls.py").write_text(CALLS)
    return lambda placement, name, **fields: python(placement, f"calls:{name}", 1, path=[tasks], job_uid=1, **fields)


async def test_a_thread_that_outlasts_the_grace_period_of_its_call_ends_the_process(start, leader, tasks, call):
    await start(leader)
    leader.assign(call(1, "bystander", **SHARED), call(2, "pid", **SHARED))
    await eventually((tasks / "up").exists)
    await leader.until(leader.ends)

    leader.assign(call(3, "hangs", timeout_ms=TASK_TIMEOUT_MS, grace_ms=0, **SHARED))
    await leader.until(lambda: len(leader.ends()) == 3)

    assert (leader.ends()[3, 0].kind, leader.ends()[3, 0].error) == ("failed", TIMED_OUT)
    assert (leader.ends()[1, 0].kind, leader.ends()[1, 0].exit_code) == ("released", 0)
    assert not alive(leader.results(2)[0])


@pytest.mark.parametrize("fields", [{}, SHARED])
async def test_the_asyncio_tasks_of_a_plain_setup_run_during_async_calls(start, leader, call, fields):
    await start(leader)
    leader.assign(call(1, "token", setup="calls:set_up", **fields))
    await leader.until(leader.ends)

    assert leader.results(1) == {0: "fresh"}
