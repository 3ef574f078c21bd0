"""A real executor with a fake leader: what belongs to an async call, and what belongs to its process."""

from functools import partial

import pytest

from tests.unit.exec.conftest import TASK_TIMEOUT_MS, TIMED_OUT, alive
from tests.unit.exec.fake_leader import eventually, kind_of, python
from tiflow.spec.causes import Cause

CALLS = """
import asyncio, contextlib, os, pathlib, stat, threading

HERE = pathlib.Path(__file__).parent
TASKS = []

async def bystander(i):
    (HERE / "up").touch()
    await asyncio.Event().wait()

async def hangs(i):
    await asyncio.to_thread(threading.Event().wait)

async def pid(i):
    return os.getpid()

async def nests(i):
    body = b"\\x93\\xa7Refused\\x00" + b"\\x91" * 1_000_000 + b"\\x00"
    for fd in range(3, 64):
        with contextlib.suppress(OSError):
            if stat.S_ISSOCK(os.fstat(fd).st_mode):
                os.set_blocking(fd, True)
                # A write to the event loop's own socket may block for good.
                threading.Thread(target=os.write, args=(fd, len(body).to_bytes(4, "little") + body)).start()
    await asyncio.Event().wait()

KEPT, STEPS = [], threading.Semaphore(0)

async def step(i):
    await asyncio.sleep(0.06)  # longer than the interval between measurements
    STEPS.release()
    return os.getpid()

def load_in_steps():
    for _ in range(6):
        STEPS.acquire()
        KEPT.append(b"x" * (10 << 20))

async def model(i):
    await asyncio.to_thread(load_in_steps)
    return os.getpid()

async def waits(i):
    if (HERE / "up").exists():
        await asyncio.Event().wait()
    (HERE / "up").touch()

async def leak(i):
    KEPT.append(b"x" * (10 << 20))
    return await step(i)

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
    return lambda fence, name, **fields: python(fence, f"calls:{name}", 1, path=[tasks], job_uid=1, **fields)


async def test_a_thread_that_outlasts_the_grace_period_of_its_call_ends_the_process(start, leader, tasks, call):
    await start(leader)
    leader.assign(call(1, "bystander", **SHARED), call(2, "pid", **SHARED))
    await eventually((tasks / "up").exists)
    await leader.until(leader.ends)

    leader.assign(call(3, "hangs", timeout_ms=TASK_TIMEOUT_MS, grace_ms=0, **SHARED))
    await leader.until(lambda: len(leader.ends()) == 3)

    assert (kind_of(leader.ends()[3, 0]), leader.ends()[3, 0].error) == ("failed", TIMED_OUT)
    assert leader.ends()[1, 0].cause == Cause.RELEASED
    assert not alive(leader.results(2)[0])


async def test_a_message_that_is_nested_too_deeply_ends_only_the_process_that_sent_it(start, leader, call):
    await start(leader)
    leader.assign(call(1, "nests", **SHARED))
    await leader.until(leader.ends)
    leader.assign(call(2, "pid", **SHARED))
    await leader.until(lambda: len(leader.ends()) == 2)

    assert leader.results(2)


@pytest.mark.parametrize("fields", [{}, SHARED])
async def test_the_asyncio_tasks_of_a_plain_setup_run_during_async_calls(start, leader, call, fields):
    await start(leader)
    leader.assign(call(1, "token", setup="calls:set_up", **fields))
    await leader.until(leader.ends)

    assert leader.results(1) == {0: "fresh"}


async def test_a_process_that_is_never_idle_is_replaced_when_memory_is_short(start, leader, call):
    async def pid_of(fence: int, name: str) -> int:
        leader.assign(call(fence, name, **SHARED))
        await leader.until(partial(leader.ends, fence))
        return leader.results(fence)[0]

    executor = await start(leader, slots=2, resources={"memory": "100MiB"})
    await pid_of(1, "waits")
    first = await pid_of(2, "step")
    leader.assign(call(3, "waits", **SHARED), call(4, "model", **SHARED))

    assert {await pid_of(fence, "step") for fence in range(10, 18)} == {first}
    await leader.until(partial(leader.ends, 4))
    pids = [await pid_of(fence, "leak") for fence in range(20, 26)]

    assert pids[0] == first != pids[-1]
    assert any("short of memory" in text for text in executor.logs().values())
    assert not leader.ends(3)  # the old process lets its calls end
