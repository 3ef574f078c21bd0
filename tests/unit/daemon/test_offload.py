"""No account can keep others from the offload thread."""

import asyncio
import itertools
import threading
from collections.abc import Callable

import pytest

from tiflow.daemon import offload as module
from tiflow.daemon.offload import current_account, offload
from tiflow.security.principal import TASK, USER, Principal


async def call(principal: Principal, work: Callable[[], object]) -> None:
    current_account.set(principal.account)
    await offload(work)


def of_project(project: str, name: str = "token") -> Principal:
    return Principal(USER, name, projects=(project,))


async def test_a_project_does_not_wait_for_the_queue_of_another_however_many_tokens_and_tasks_that_has():
    order = []
    flood = [Principal(kind, f"{number}", projects=("flood",)) for kind in (USER, TASK) for number in range(10)]

    callers = [*flood, of_project("other")]
    await asyncio.gather(*(call(one, lambda one=one: order.append(one.projects[0])) for one in callers))

    assert order.index("other") == 1


async def test_a_project_pauses_after_long_work_even_if_its_caller_has_given_up(monkeypatch: pytest.MonkeyPatch):
    began, may_end, order = threading.Event(), threading.Event(), []
    monkeypatch.setattr(module.time, "thread_time", itertools.chain([0], itertools.repeat(3_600)).__next__)

    def long_work() -> None:
        began.set()
        may_end.wait()

    first = asyncio.create_task(call(of_project("slow"), long_work))
    await asyncio.to_thread(began.wait)
    first.cancel()
    second = asyncio.create_task(call(of_project("slow"), lambda: order.append("slow")))
    may_end.set()
    for _ in range(5):
        await call(of_project("other"), lambda: order.append("other"))
    second.cancel()

    assert order == ["other"] * 5
