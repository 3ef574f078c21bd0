"""A differential test: each program in `app/behaviors.py` runs in plain asyncio and as a workflow. Both runs must
have the same result, give the same answers, and finish the same steps."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.clocks import SkippingLoop
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.system.like_asyncio.app.behaviors import PROGRAMS, SCRIPTS, log, work
from tiflow.errors import FailedPrecondition

LONG_S = 60 * SLOWDOWN
CANCELED, REFUSED = "the run was canceled", "tiflow has refused the program"

#: What differs in a workflow. docs/guides/from-temporal.md must list each of these differences.
DIFFERENCES: dict[str, dict[str, Any]] = {
    "cancel_trapped": {"result": CANCELED},
    "cancel_trapped_forever_future": {"result": CANCELED},
    "cancel_child_returns_value": {"result": "canceled"},
    "as_completed_generator": {"result": REFUSED, "steps": []},
    "generator_left_by_break": {"result": []},
}


class Observed(NamedTuple):
    result: Any
    answers: list[Any]
    steps: list[str]  #: the steps that have finished, sorted


class Run:
    """One run of a program. The commands of scripts are the async methods of this class and its subclasses."""

    def __init__(self, directory: Path, program: str) -> None:
        self.directory, self.program = directory, program
        self.answers: list[Any] = []
        directory.mkdir()
        (directory / "log").touch()

    def lines(self) -> list[str]:
        return (self.directory / "log").read_text().split()

    async def see(self, line):
        with suppress(TimeoutError):
            async with asyncio.timeout(LONG_S):
                while line not in self.lines():  # noqa: ASYNC110  other processes write the log
                    await asyncio.sleep(0.01)
        assert line in self.lines()

    async def open(self, gate):
        (self.directory / f"gate-{gate}").touch()

    async def sleep(self, seconds):
        """Let a deadline pass. It does no harm if this takes longer."""
        await asyncio.sleep(float(seconds))


async def observe(run: Any) -> Observed:
    run.start()
    for command, *arguments in SCRIPTS[run.program]:
        await getattr(run, command)(*arguments)
    try:
        result = await run.result()
    except (tiflow.Canceled, asyncio.CancelledError):
        result = CANCELED
    except FailedPrecondition as error:
        print(error)
        result = REFUSED
    except ValueError as error:
        result = repr(error)
    return Observed(result, run.answers, sorted(line for line in run.lines() if line.startswith("end:")))


class PlainWorld:
    def __init__(self, directory: Path, program: str) -> None:
        self.directory, self.program, self.state = directory, program, ()
        self.inboxes: dict[str, asyncio.Queue[Any]] = defaultdict(asyncio.Queue)

    def step(self, name):
        return work(self.directory, name)

    def handle(self, name):
        return asyncio.create_task(self.step(name))

    def signal(self, name):
        return self.inboxes[name].get()

    request = signal

    def note(self, text):
        log(self.directory, f"note:{text}")

    def child(self, program):
        return PROGRAMS[program](self)

    def again(self, state):
        self.state = state
        return self.child(self.program)


class PlainRun(Run):
    def start(self):
        self.world = PlainWorld(self.directory, self.program)
        self.task = asyncio.create_task(self.world.child(self.program))

    async def signal(self, name, value):
        self.world.inboxes[name].put_nowait(value)

    async def ask(self, name, value):
        answer = asyncio.Future()
        await self.signal(name, SimpleNamespace(value=value, reply=answer.set_result))
        self.answers.append(await answer)

    async def cancel(self):
        self.task.cancel()

    async def idle(self):
        await asyncio.sleep(1)

    async def result(self):
        return await asyncio.wait_for(self.task, LONG_S)


class WorkflowRun(Run):
    def __init__(self, directory: Path, program: str, client: tiflow.Client) -> None:
        super().__init__(directory, program)
        self.flow = client.function("behaviors/flow")

    def start(self):
        self.job = self.flow.start(self.directory, self.program)

    async def signal(self, name, value):
        self.job.signal(name, value)

    async def ask(self, name, value):
        self.answers.append(self.job.ask(name, value, timeout=LONG_S))

    async def cancel(self):
        self.job.cancel()

    async def idle(self):
        """Wait until all calls are recorded, and the function does not run."""

        def is_idle():
            states = {step.state for step in steps_of(self.job).steps if step.kind == "call"}
            return states and states.isdisjoint({"waiting", "running"}) and not self.job.info().tasks.running

        eventually(is_idle, within_s=LONG_S)

    async def result(self):
        return self.job.result(LONG_S)


@pytest.fixture(scope="module")
def client() -> Iterator[tiflow.Client]:
    with Cluster(masters=1, executors=1, slots=6) as cluster, tiflow.connect(cluster.master_addrs) as connected:
        connected.apps.deploy(Path(__file__).with_name("app"))
        yield connected


@pytest.mark.parametrize("program", SCRIPTS)
@pytest.mark.parametrize("workers", ["healthy", "killed"])
def test_a_workflow_behaves_like_plain_asyncio(client: tiflow.Client, tmp_path: Path, program: str, workers: str):
    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        plain = runner.run(observe(PlainRun(tmp_path / "plain", program)))
    expected = plain._replace(**DIFFERENCES.get(program, {}))
    assert (expected != plain) == (program in DIFFERENCES)
    run = WorkflowRun(tmp_path / "workflow", program, client)
    if workers == "killed":
        (run.directory / "kill").touch()

    try:
        assert asyncio.run(observe(run)) == expected
    finally:
        run.job.cancel(force=True)
