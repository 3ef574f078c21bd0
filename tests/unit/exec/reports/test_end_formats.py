"""Each way in which a task can end gives the same bytes on the wire and in the spool as in release 0.3.0.

The agent and its drivers are real. The test plays the processes and the clock. `end_formats.txt` was recorded by
running these cases with the executor's earlier code. Its columns are the case, the wire and the spool, in base64.
"""

import os
import sys
from base64 import b64encode
from collections.abc import AsyncIterator
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from tests.unit.exec.conftest import context_in
from tests.unit.exec.fake_leader import eventually
from tiflow.exec.agent.actions import Assignment, call_id
from tiflow.exec.agent.core import Agent
from tiflow.exec.ends import KINDS, STOPS, Cause, End
from tiflow.exec.reports import salvage, spool
from tiflow.exec.run.runner import AgentRunner
from tiflow.exec.supervisor.protocol import Exited, StartFailed
from tiflow.exec.worker.protocol import shared_calls
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.gangs import GANG_BROKEN
from tiflow.spec.model import Command, Python, TaskSpec

FAILURE = End(None, 5, "E", cpu_us=6, memory_bytes=7, exception=b"x", retry_after_ms=8, step=9)
MESSAGES = {
    "returns": End(b"r", 5, cpu_us=6, memory_bytes=7),
    "raises": replace(FAILURE, final=True),
    "snoozes": replace(FAILURE, is_snooze=True),
    "fault": replace(FAILURE, is_fault=True),
    "unloaded": replace(FAILURE, is_unloaded=True),
    "stops": replace(FAILURE, stopped=True),
    "leaves": End(None, 0, stopped=True, leaves=True),
    "forges": replace(FAILURE, result=b"r", stopped=True, is_snooze=True, is_fault=True),
}
EXITS = {"exits": Exited("", 0, 6, 7), "fails": Exited("", 3 << 8, 6, 7), "unstarted": StartFailed("", "E", True)}
REASONS = ("none", "timeout", "canceled", "gang", "shutdown", "lost")


class World:
    """An executor with one slot and no processes."""

    def __init__(self, directory: Path) -> None:
        self.now_s = 1_000.0
        self.agent = Agent(1)
        self.fds: list[int] = []  #: the worker's socket and shared memory
        supervisor = Mock(kill_all=AsyncMock(), run_helper=AsyncMock(side_effect=OSError("full")))
        supervisor.start_worker.side_effect = lambda _, fds, variables=None: self.fds.extend(map(os.dup, fds[:2]))
        context = context_in(directory, agent=self.agent, supervisor=supervisor)
        context.spool.begin(pb.Hello(incarnation=1))
        self.spool = context.spool
        self.runner = AgentRunner(context)
        self.runner.perform(self.agent.grant(1e6, self.now_s))

    def start(self, kind: str, fence: int = 1) -> None:
        work = Python("m:f") if kind in ("batch", "shared") else Command(("true",))
        spec = TaskSpec(work, timeout_ms=1_000, grace_ms=60_000, outputs=("*",) if kind == "full-disk" else ())
        self.runner.assign([Assignment(fence, "j", 1, spec, 0, 1, 1, worker="w" if kind == "shared" else "")])
        (self.slot,) = self.agent.slots.slots_of([1])
        (self.process,) = self.runner.drivers.processes()

    def stop(self, reason: str) -> None:
        since_s = self.now_s
        self.now_s += 2
        if reason == "timeout":
            self.agent.tick({self.slot: (1, 0, since_s)}, self.now_s)
        elif reason in ("canceled", "gang"):
            self.agent.revoke([1], self.now_s, GANG_BROKEN if reason == "gang" else reason)
        elif reason == "shutdown":
            self.agent.release(self.now_s)
        elif reason == "lost":
            self.agent.lose(self.slot, self.now_s)

    def work(self, message: End | None) -> None:
        """Let the worker begin its task, and end it with a message if there is one."""
        memory = SharedMemory(self.fds[1])
        memory.begin_message(1)
        memory.claim_task(1, 0)
        if message is not None and self.slot < 0:
            os.write(self.fds[0], shared_calls.frame(shared_calls.Ended(call_id(1, 0), message)))
        elif message is not None:
            memory.publish_end(message)
            memory.finish_message()
        memory.close()

    async def exit(self, event: Exited | StartFailed) -> None:
        self.runner.handle_event(replace(event, token=self.process.token))
        await eventually(lambda: not self.agent.leases.has(1))

    def check(self, case: str, salvaged: Any = ()) -> None:
        self.spool.keep(self.agent.report_queue)
        batches = spool.batches([*self.agent.report_queue.unacknowledged(), *salvaged])
        wire = b"".join(batch.SerializeToString() for batch in batches)
        spooled = Path(self.spool.path).read_bytes()
        line = f"{case} {b64encode(wire).decode()} {b64encode(spooled).decode()}"
        assert line in Path(__file__).with_name("end_formats.txt").read_text().splitlines(), batches


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    world = World(tmp_path)
    for name, module in list(sys.modules.items()):
        if name.startswith("tiflow.exec.") and hasattr(module, "now"):
            monkeypatch.setattr(module, "now", lambda: world.now_s)
    monkeypatch.setattr(world.agent, "next_tick", lambda: None)  # only `World.stop` ticks
    world.runner.workers.forget()  # cancels the forks of clean workers
    monkeypatch.setattr(world.runner.workers, "refill", lambda: None)
    yield world
    await world.runner.close()
    world.spool.remove()
    for fd in world.fds:
        os.close(fd)


@pytest.mark.parametrize(("kind", "reason", "how"), list(product(("batch", "shared"), REASONS, [*MESSAGES, "dies"])))
async def test_the_end_of_a_function(world: World, kind: str, reason: str, how: str):
    world.start(kind)
    world.stop(reason)

    world.work(MESSAGES.get(how))
    await world.exit(EXITS["fails"])

    world.check(f"{kind}/{reason}/{how}")


@pytest.mark.parametrize(("kind", "reason", "how"), list(product(("command", "full-disk"), REASONS, EXITS)))
async def test_the_end_of_a_command(world: World, kind: str, reason: str, how: str):
    world.start(kind)
    world.stop(reason)

    await world.exit(EXITS[how])

    world.check(f"{kind}/{reason}/{how}")


@pytest.mark.parametrize("how", MESSAGES)
async def test_a_salvaged_end(world: World, how: str):
    world.start("batch")

    world.work(MESSAGES[how])

    world.check(f"salvaged/{how}", salvage.reports(world.fds[1], world.process.sandbox.path))


async def test_the_ends_of_tasks_that_have_not_begun(world: World):
    agent, spec = world.agent, TaskSpec(Python("m:f"))
    world.start("shared")
    agent.mark_threads(world.slot)
    world.stop("canceled")
    agent.assign([Assignment(fence, "j", 1, spec, 0, 3, 1, is_ready=False) for fence in range(4, 10)], world.now_s)

    world.start("shared", fence=2)  # its process is stopping
    agent.refuse(3, 0, 3, "E")
    agent.not_prepared(4, "E", final=True)
    agent.not_prepared(5, "", final=False)
    agent.version_tried(6, world.now_s, has_loaded=False)
    agent.revoke([7], world.now_s, GANG_BROKEN)
    agent.revoke_tasks(8, [1], world.now_s)
    agent.drain(world.now_s)

    world.check("waiting")


def test_a_worker_cannot_claim_the_causes_that_the_agent_decides():
    flags = [name for name in End.__struct_fields__ if isinstance(getattr(FAILURE, name), bool)]
    claimed = set()
    for result, *values in product((None, b"r"), *[(False, True)] * len(flags)):
        end = replace(FAILURE, result=result, **dict(zip(flags, values, strict=True))).to_task_end()
        claimed.add(end.cause)
        assert (end.exit_code, end.own_cause) == (None, None)

    assert claimed == {Cause.SUCCEEDED, Cause.FAILED, Cause.SNOOZED, Cause.EXECUTOR_FAULT, *STOPS}
    assert {*KINDS, *STOPS} == set(Cause)
