"""A call costs the agent the same, however many other calls run or wait beside it.

The agent, its drivers and its pool are real. The test plays the worker processes, and moves the clock.
"""

import asyncio
import math
import os
import socket
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.python_calls import counted_calls
from tests.unit.exec.conftest import context_in
from tests.unit.exec.fake_leader import kind_of
from tiflow.exec.agent.actions import Assignment, Run, call_id
from tiflow.exec.agent.core import Agent
from tiflow.exec.ends import End, TaskEnd
from tiflow.exec.run.runner import AgentRunner
from tiflow.exec.run.workers.process import WorkerProcess
from tiflow.exec.worker.protocol import shared_calls
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.spec.causes import Cause
from tiflow.spec.model import Program, Python, TaskSpec

FEW, MANY = 2, 24
LONG_MS = 120_000


def spec_of(program: str = "shop", **options: Any) -> TaskSpec:
    return TaskSpec(Python("m:f", program=Program(program)), timeout_ms=300_000, keep_warm_ms=300_000, **options)


SPEC = spec_of()


class World:
    """An executor without processes, whose clock moves only in `wait`."""

    def __init__(self, directory: Path, slots: int, patch: pytest.MonkeyPatch) -> None:
        self.now_s = 1_000.0
        self._use_clock(patch)
        self.agent, self.supervisor = Agent(slots), Mock()
        self.supervisor.start_worker.side_effect = self._start_worker
        self.runner = AgentRunner(context_in(directory, agent=self.agent, supervisor=self.supervisor))
        self.runner.perform(self.agent.grant(1e6, self.now_s))
        self.agent.executor_lease.long.renew(self.now_s)
        self._fences = count(1)
        self._memories: dict[str, SharedMemory] = {}  #: the workers' ends, by token
        self._sockets: dict[str, socket.socket] = {}

    def _use_clock(self, patch: pytest.MonkeyPatch) -> None:
        for name, module in list(sys.modules.items()):
            if name.startswith("tiflow.exec.") and hasattr(module, "now"):
                patch.setattr(module, "now", lambda: self.now_s)
            if name.startswith("tiflow.exec.") and hasattr(module, "boot_ns"):
                patch.setattr(module, "boot_ns", lambda: int(self.now_s * 1e9))

    def _start_worker(self, request: Any, fds: list[int], variables: None = None) -> None:
        self._sockets[request.token] = socket.socket(fileno=os.dup(fds[0]))
        self._memories[request.token] = SharedMemory(fds[1])

    def start(self, spec: TaskSpec = SPEC, *, ttl_ms: int = 0, **fields: Any) -> int:
        """Assign a call, and let it begin if it gets a slot. Return its fence."""
        fence = next(self._fences)
        self.runner.assign([Assignment(fence, "j", fence, spec, 0, 1, 1, **fields)])
        if ttl_ms:
            self.runner.add_long_leases({fence: ttl_ms})
        if self.agent.slots.slots_of([fence]):
            process, run = self.find(fence)
            memory = self._memories[process.token]
            memory.begin_message(run.number)
            memory.claim_task(run.number, 0)
            memory.keep_first_task()
            memory.begin_function()
            if run.slot < 0:
                self.agent.mark_begun(run.slot, call_id(run.number, 0), self.now_s)
                self.runner.perform([])
        return fence

    def find(self, fence: int) -> tuple[WorkerProcess, Run]:
        (slot,) = self.agent.slots.slots_of([fence])
        if slot >= 0:
            process = self.runner.workers.busy[slot]
            assert process.run is not None
            return process, process.run
        channel = self.runner.drivers.shared._channels[slot]
        (call,) = self.agent.slots.shared[slot].calls_of(fence)
        return channel.process, channel.calls[call.id].run

    def wait(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        while (at := self.agent.next_tick() or math.inf) <= until_s:
            self.now_s = max(at, self.now_s + 0.001)
            if self.runner._timer is not None:  # or it would fire after `close`, and start processes again
                self.runner._timer.cancel()
            self.runner._tick()
        self.now_s = until_s

    def end(self, fence: int) -> None:
        process, run = self.find(fence)
        if run.slot < 0:
            ended = shared_calls.Ended(call_id(run.number, 0), End(b"", 1))
            self._sockets[process.token].send(shared_calls.frame(ended))
            self.runner.drivers.shared._on_message(run.slot)
        else:
            self._memories[process.token].publish_end(End(b"", 1))
            self._memories[process.token].finish_message()
            self.runner.drivers.python._on_ends(process)

    def take_reports(self) -> list[str]:
        batch = self.agent.report_queue.take()
        self.agent.report_queue.acknowledge(batch.seq)
        return [kind_of(report) for report in batch.reports]

    def long_leases(self) -> dict[str, float]:
        """Return what the supervisor knows."""
        ends: dict[str, float] = {}
        for call in self.supervisor.set_long_leases.call_args_list:
            ends |= call.args[0]
        return {token: end for token, end in ends.items() if end > -math.inf}

    async def close(self) -> None:
        self.supervisor.kill_all = lambda: asyncio.sleep(0)
        await self.runner.close()
        for one in (*self._sockets.values(), *self._memories.values()):
            one.close()


@pytest.fixture
async def new_world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[[int], World]]:
    worlds: list[World] = []

    def new_world(slots: int) -> World:
        worlds.append(World(tmp_path / str(len(worlds)), slots, monkeypatch))
        return worlds[-1]

    yield new_world
    for world in worlds:
        await world.close()


def run_idle_workers(world: World, others: int) -> None:
    for fence in [world.start(spec_of(program)) for program in ("shop", "bank") for _ in range(others // 2)]:
        world.end(fence)


def run_blocked_tasks(world: World, others: int) -> None:
    world.runner.perform(world.agent.block([(world.start(), 0) for _ in range(others)], world.now_s))


def fill_allocations(world: World, others: int) -> None:
    for number in range(2 * others):
        world.start(allocation=1 + number // 2, tentative=True, is_medium=True)


def each(spec: TaskSpec = SPEC, **fields: Any) -> Callable[[World, int], object]:
    return lambda world, others: [world.start(spec, **fields) for _ in range(others)]


WITH_MEMORY = spec_of(resources={"memory": 1})
#: what happens beside the call, and the arguments of the call
CASES: dict[str, tuple[Callable[[World, int], object], dict[str, Any]]] = {
    "busy slots": (each(), {}),
    "idle workers": (run_idle_workers, {}),
    "long leases": (each(ttl_ms=LONG_MS), {"ttl_ms": LONG_MS}),
    "blocked tasks": (run_blocked_tasks, {}),
    "calls that wait for their allocations": (fill_allocations, {"allocation": 1_000}),
    "reserved memory": (each(WITH_MEMORY), {"spec": WITH_MEMORY}),
    "calls in its process": (each(worker="w"), {"worker": "w"}),
    "calls with long leases in its process": (each(worker="w", ttl_ms=LONG_MS), {"worker": "w", "ttl_ms": LONG_MS}),
    "shared processes": (
        lambda world, others: [world.start(worker=f"w{n}") for n in range(others)],
        {"worker": "w0"},
    ),
}


@pytest.mark.parametrize("case", CASES)
async def test_a_call_costs_the_same_beside_many_others(case: str, new_world: Callable[[int], World]):
    def cost_beside(others: int) -> Counter[str]:
        prepare, arguments = CASES[case]
        world = new_world(others + 1)
        prepare(world, others)
        world.wait(0.06)
        world.take_reports()
        for _ in range(2):  # the first call needs a new process
            with counted_calls(with_lines=True) as calls:
                fence = world.start(**arguments)
                world.wait(0.08)
                assert world.take_reports() == ["started"]
                world.end(fence)
                assert world.take_reports() == ["succeeded"]
        return calls

    few, many = cost_beside(FEW), cost_beside(MANY)

    assert not many - few


def test_a_call_costs_the_same_in_a_long_backlog():
    def cost_before(waiting: int) -> Counter[str]:
        agent = Agent(1)
        agent.grant(10.0, 0.0)
        *backlog, newest = (Assignment(fence, "j", fence, SPEC, 0, 1, 1) for fence in range(1, waiting + 3))
        (run,) = agent.assign(backlog, 0.0)
        with counted_calls(with_lines=True) as calls:
            agent.assign([newest], 0.0)
            agent.tasks_ended(run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b""]), 0.0)
            assert agent.batch_ended(run.slot, run.number, 0.0)
        return calls

    assert cost_before(500) == cost_before(FEW)


async def test_a_long_lease_ends_with_its_call_and_follows_each_heartbeat(new_world: Callable[[int], World]):
    world = new_world(2)
    first, second = world.start(ttl_ms=60_000), world.start(ttl_ms=120_000)
    tokens = [world.find(fence)[0].token for fence in (first, second)]
    assert world.long_leases() == {tokens[0]: 1_060, tokens[1]: 1_120}

    world.end(second)
    assert world.find(world.start())[0].token == tokens[1]
    world.runner.add_long_leases({second: 600_000})  # too late
    assert (world.long_leases(), world.agent.executor_lease.long.until) == ({tokens[0]: 1_060}, 1_060)

    world.agent.executor_lease.long.renew(1_010)
    world.runner.perform(())
    assert world.long_leases() == {tokens[0]: 1_070}

    world.end(first)
    assert (world.long_leases(), world.agent.executor_lease.long.until) == ({}, -math.inf)
