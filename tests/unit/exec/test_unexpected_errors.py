"""An unexpected exception fails a task if that task may have caused it. Otherwise it stops the executor."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from tests.unit.exec.conftest import context_in
from tests.unit.exec.fake_leader import eventually, kind_of
from tiflow.daemon.tasks import Scope
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.agent.core import Agent
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.prepare.envs.build import Build
from tiflow.exec.run.runner import AgentRunner
from tiflow.exec.supervisor.protocol import Exited
from tiflow.spec.model import Command, Packages, TaskSpec

BUG = KeyError("a bug")


def start(
    tmp_path: Path, tasks: Scope, spec: TaskSpec, *, is_ready: bool = True
) -> tuple[AgentRunner, ExecutorContext]:
    """Assign one task to a runner whose supervisor starts no processes."""
    agent = Agent(1)
    supervisor = Mock(kill_all=AsyncMock(), run_helper=AsyncMock(side_effect=BUG))
    context = context_in(tmp_path, agent=agent, supervisor=supervisor, spool=Mock(), tasks=tasks)
    runner = AgentRunner(context)
    runner.perform(agent.grant(now() + 600, now()))
    runner.assign([Assignment(1, "j", 1, spec, 0, 1, 1, is_ready=is_ready)])
    return runner, context


async def failure(context: ExecutorContext) -> str:
    await eventually(lambda: not context.agent.leases.has(1))
    (report,) = (one for one in context.agent.report_queue.take().reports if kind_of(one) != "started")
    assert kind_of(report) == "failed"
    return report.error


def tracebacks(logs: list[Any]) -> list[str]:
    return [line["event"] for line in logs if line.get("exc_info")]


async def test_a_bug_in_storing_the_files_of_a_command_fails_its_task(tmp_path: Path):
    with capture_logs() as logs:
        async with Scope("executor") as tasks:
            runner, context = start(tmp_path, tasks, TaskSpec(Command(("true",)), outputs=("*",)))

            runner.handle_event(Exited(runner.drivers.processes()[0].token, 0))

            assert "KeyError: 'a bug'" in await failure(context)
            await runner.close()
    assert tracebacks(logs) == ["task_outputs_failed"]


async def test_a_bug_in_building_an_environment_fails_its_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Build, "run", AsyncMock(side_effect=BUG))
    spec = TaskSpec(Command(("true",)), packages=Packages(("numpy",)))
    with capture_logs() as logs:
        async with Scope("executor") as tasks:
            runner, context = start(tmp_path, tasks, spec, is_ready=False)

            assert "a bug" in await failure(context)
            await runner.close()
    assert tracebacks(logs) == ["preparation_failed"]


@pytest.mark.tier(2)
async def test_a_bug_in_killing_all_tasks_stops_the_executor(tmp_path: Path):
    async def lose_the_lease() -> None:
        async with Scope("executor") as tasks:
            runner, context = start(tmp_path, tasks, TaskSpec(Command(("true",))))
            context.supervisor.kill_all.side_effect = [BUG, None]
            runner.perform(context.agent.expire())
            try:
                await runner.all_killed()
            finally:
                await runner.close()

    with pytest.raises(KeyError, match="a bug"):
        async with asyncio.timeout(30):
            await lose_the_lease()
