"""Each way in which a task can end means the same to release 0.4.0 and to this one, on the wire and in the spool.

The agent and its drivers are real. The test plays the processes and the clock. `end_formats.txt` holds the bytes that
0.3.0 and 0.4.0 produce in these cases. Its columns are the case, the wire and the spool, in base64.
"""

import os
import sys
from base64 import b64decode
from collections.abc import AsyncIterator
from copy import copy
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import Struct, msgpack
from msgspec.structs import replace

from tests.unit.exec.conftest import context_in
from tests.unit.exec.fake_leader import eventually
from tiflow.compat import wire
from tiflow.exec.agent.actions import Assignment, call_id
from tiflow.exec.agent.core import Agent
from tiflow.exec.ends import KINDS, STOPS, End
from tiflow.exec.reports import salvage, spool
from tiflow.exec.run.runner import AgentRunner
from tiflow.exec.supervisor.protocol import Exited, StartFailed
from tiflow.exec.worker.protocol import shared_calls
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.causes import Cause
from tiflow.spec.data.logs import LogEnd
from tiflow.spec.gangs import GANG_BROKEN
from tiflow.spec.model import Command, Python, Result, TaskSpec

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
RECORDED = {
    case: (b64decode(sent), b64decode(spooled))
    for case, sent, spooled in (
        line.split(" ") for line in Path(__file__).with_name("end_formats.txt").read_text().splitlines()
    )
}


class OldReport(Struct, array_like=True):
    """A report in the spool, as each release from 0.1.0 to 0.4.0 writes and reads it."""

    fence: int
    start: int
    stop: int
    kind: str
    results: list[Result] | None = None
    error: str = ""
    exit_code: int = 0
    final: bool = False
    run_us: int = 0
    cpu_us: int = 0
    memory_bytes: int = 0
    bytes: int = 64
    exception: Result | None = None
    step: int = 0
    retry_after_ms: int = 0
    log_ends: tuple[LogEnd, ...] = ()


def read_by_0_4(report: Any) -> Any:
    """Return an event or an `OldReport` without the differences that 0.4.0 ignores."""
    report = copy(report)
    if isinstance(report, pb.TaskEvent):
        report.ClearField("cause")
    if report.kind == "snoozed":  # its executor sends this kind as "failed"
        report.kind = "failed"
    if report.kind == "canceled" or (report.kind == "released" and report.exit_code not in (1_000, 1_002, 1_007)):
        report.exit_code = 0
    return report


def read_today(event: pb.TaskEvent) -> pb.TaskEvent:
    """Return an event without the fields that the leader ignores."""
    event = copy(event)
    wire.add_cause(event)
    event.ClearField("kind")
    if event.cause not in (Cause.RAISED, Cause.CRASHED):
        event.exit_code = 0
    return event


def events_in(batches: list[pb.Events]) -> list[pb.TaskEvent]:
    return [event for batch in batches for event in batch.events]


def old_reports_in(data: bytes) -> list[OldReport]:
    _, *bodies = spool._bodies(data)
    return [read_by_0_4(report) for body in bodies for report in msgpack.decode(body, type=list[OldReport])]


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
        reports = [*self.agent.report_queue.unacknowledged(), *salvaged]
        assert all(report.exit_code < 256 for report in reports)
        sent, path = events_in(spool.batches(reports)), Path(self.spool.path)
        old_sent, old_spool = pb.Events.FromString(RECORDED[case][0]).events, RECORDED[case][1]
        assert [event.cause for event in sent] == [report.cause for report in reports]

        assert list(map(read_by_0_4, sent)) == list(map(read_by_0_4, old_sent)), "a leader of 0.4.0"
        assert list(map(read_today, old_sent)) == list(map(read_today, sent)), "an executor of 0.4.0"
        assert old_reports_in(path.read_bytes()) == old_reports_in(old_spool), "going back to 0.4.0"
        spooled = list(map(read_today, events_in(spool.read(str(path))[1])))
        assert salvaged or spooled == list(map(read_today, sent))
        path.write_bytes(old_spool)
        assert list(map(read_today, events_in(spool.read(str(path))[1]))) == spooled, "a spool of 0.4.0"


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
    for result, exception, *values in product((None, b"r"), (None, b"x"), *[(False, True)] * len(flags)):
        claims = dict(zip(flags, values, strict=True))
        end = replace(FAILURE, result=result, exception=exception, **claims).to_task_end()
        claimed.add(end.cause)
        assert end.exit_code is None

    assert claimed == {Cause.SUCCEEDED, Cause.RAISED, Cause.CRASHED, Cause.SNOOZED, Cause.EXECUTOR_FAULT, *STOPS}
    assert {*KINDS, *STOPS, Cause.STARTED, Cause.GIVEN_BACK} == set(Cause)
