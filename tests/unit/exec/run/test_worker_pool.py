"""The timers with which the pool kills exiting workers."""

import asyncio
from unittest.mock import Mock, call

import pytest
import uvloop

from tiflow.exec.run import worker_pool


def test_exits_are_hurried_while_a_worker_without_grace_is_exiting(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(worker_pool, "EVICTION_S", 0)
    monkeypatch.setattr(worker_pool, "ForkServers", Mock())
    context = Mock(agent=Mock(slots=Mock(count=2)))

    async def hurry() -> None:
        pool = worker_pool.WorkerPool(context, Mock(), Mock())
        pool._end(Mock(token="unused", grace_s=0, gpus=Mock(devices=())))
        pool._end(Mock(token="in the way", grace_s=600, gpus=Mock(devices=("0",))))
        pool._end(Mock(token="elsewhere", grace_s=600, gpus=Mock(devices=("1",))))
        pool.hurry_exits_on({"0"})
        await asyncio.sleep(0)

    uvloop.run(hurry())

    assert context.supervisor.release_child.call_args_list == [call("unused"), call("in the way")]
