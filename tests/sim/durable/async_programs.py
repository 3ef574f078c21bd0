"""Random programs for `async def` workflows. As in `programs`, all that any branch has seen goes into the arguments
of the next step, so a replay that interleaves the branches in another way differs.

After a restore, branches may take their steps in another order, so here the key of a step names its effect.
"""

import asyncio
import itertools
from contextlib import suppress
from random import Random
from typing import Any

import tiflow
from tests.sim.durable import programs
from tiflow.python.runner import workflow_runner

_WEIGHTS = {"call": 6, "submit": 2, "result": 2, "sleep": 2, "signal": 2, "race": 1.5, "now": 0.5, "fail": 0.2}
_WEIGHTS |= {"own": 4, "cancel": 1}
_WITH_BLOCKS = {"branches": 6, "timeout": 3, "attempt": 2, "guard": 2, "locked": 1, "child": 1, "renew": 0.3}
_WITH_BLOCKS |= {"shield": 1.5}
_BOOKS = [["book"], ["now"], ["book"], ["book"]]
#: branches at several depths, for schedules that cancel their jobs
BOOKINGS = [
    [
        "branches",
        "group",
        [
            _BOOKS,
            [["shield", [["book"]] * 2]],
            [["branches", "group", [_BOOKS, [["branches", "gather", [_BOOKS] * 2]]]]],
        ],
    ]
]
_JOINS = ("gather", "group", "as_completed", "first")


def draw(rng: Random, length: int) -> list[Any]:
    return [programs.ASYNC, *_draw(rng, length, 2)]


def _draw(rng: Random, length: int, depth: int) -> list[Any]:
    def block() -> list[Any]:
        return _draw(rng, rng.randint(1, 3), depth - 1)

    arguments = {
        "call": lambda: [rng.choice(programs.OPTIONS)],
        "sleep": lambda: [rng.choice((0, 0.01, 5, 86_400))],
        "signal": lambda: [rng.choice(programs.SIGNALS)],
        "race": lambda: [rng.choices(programs.SIGNALS, k=2), rng.choice((None, 0, 30))],
        "branches": lambda: [rng.choice(_JOINS), [block() for _ in range(rng.randint(2, 3))]],
        "timeout": lambda: [rng.choice((0.001, 0.02, 30)), block()],
        "attempt": lambda: [block(), block()],
        "guard": lambda: [block(), block()],
        "shield": lambda: [block()],
        "locked": lambda: [rng.choice(programs.OPTIONS)],
        "child": lambda: [[programs.ASYNC, *block()]],
        "renew": lambda: [[programs.ASYNC, *block()]],
    }
    weights = _WEIGHTS | _WITH_BLOCKS if depth else _WEIGHTS
    return [[name, *arguments.get(name, list)()] for name in rng.choices(list(weights), weights.values(), k=length)]


class AsyncRun:
    def __init__(self, run: programs.Run) -> None:
        self._run, self._process = run, programs.Process.current
        self._history = workflow_runner.get().history
        self._futures, self._lock, self._children = list[Any](), asyncio.Lock(), itertools.count()

    async def main(self, program: list[Any]) -> int:
        await self.block(program)
        return self._run.seen

    def see(self, what: Any) -> None:
        self._process.check_alive()
        if self._history.has_raised and self._process.canceled is None:
            self._process.model.check_canceled(self._process, asyncio.CancelledError())
        self._run.see(what)

    async def block(self, program: list[Any]) -> None:
        for name, *arguments in program:
            self._process.check_alive()
            await getattr(self, name)(*arguments)

    async def call(self, options: dict[str, Any]) -> None:
        self.see(await programs.act.options(**options)("", self._run.seen, 0))
        self.see(asyncio.get_running_loop().time())

    async def submit(self) -> None:
        self._futures.append(programs.act.submit("", self._run.seen, 0, *self._futures[-1:]))

    async def result(self) -> None:
        for future in self._futures[-1:]:
            self.see(await future)

    async def cancel(self) -> None:
        for future in self._futures[-1:]:
            self.see(future.cancel())

    async def child(self, program: list[Any]) -> None:
        await self._await_own(programs.interpret.submit(program, f"child {next(self._children)}", self._run.seen))

    async def own(self) -> None:
        await self._await_own(programs.act.submit("", self._run.seen, 0))

    async def _await_own(self, future: Any) -> None:
        """Await a step that no other task knows, and check the rule of cancellation. The first check also fails if a
        retry keeps a canceled step, but repeats the reason for its cancellation."""
        model = self._process.model
        try:
            self.see(await future)
        except asyncio.CancelledError:
            self._process.check_alive()
            outcome = getattr(self._history.steps.get(future.number), "outcome", None)
            model.require(asyncio.current_task().cancelling(), "a step is canceled, but not its await", future)
            model.require(outcome, "a canceled await resumes before its step has stopped", future)
            model.require(not (outcome and outcome.is_failed_cleanup), "an await hides a failed cleanup", future)
            model.counts["canceled awaits"] += 1
            raise

    async def shield(self, body: list[Any]) -> None:
        task = asyncio.create_task(self.block(body))
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            await task
            self._process.model.counts["shielded"] += 1
            raise

    async def sleep(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)
        self.see(asyncio.get_running_loop().time())

    async def now(self) -> None:
        self.see(tiflow.timer(0).number)  # a step that a task takes without waiting

    async def signal(self, name: str) -> None:
        self._receive(name, await tiflow.signal(name))

    def _receive(self, name: str, value: int) -> None:
        self._process.model.check_signal(self._process, name, value)
        self.see(value)

    async def race(self, names: list[str], timeout: float | None) -> None:
        """The model notices if a future that has lost swallows a signal."""
        signals = {tiflow.signal(name): name for name in names}
        futures = [*signals, *self._futures[-1:]]
        done, _ = await asyncio.wait(futures, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        for future in done:
            self.see(repr(future))
            if future in signals:
                self._receive(signals[future], future.result())

    async def branches(self, join: str, blocks: list[list[Any]]) -> None:
        if join == "gather":
            await asyncio.gather(*map(self.block, blocks))
        elif join == "as_completed":
            for one in asyncio.as_completed(list(map(self.block, blocks))):
                self.see(await one)
        elif join == "group":
            try:
                async with asyncio.TaskGroup() as group:
                    for block in blocks:
                        group.create_task(self.block(block))
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None
        else:
            tasks = [asyncio.create_task(self.block(block)) for block in blocks]
            done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            self.see([tasks.index(task) for task in (*done, *pending)])
            for task in pending:
                task.cancel()

    async def timeout(self, duration_s: float, body: list[Any]) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                await self.block(body)
            self.see("in time")

    async def attempt(self, body: list[Any], handler: list[Any]) -> None:
        try:
            await self.block(body)
        except programs.CAUGHT as error:
            self.see(repr(error))
            await self.block(handler)

    async def guard(self, body: list[Any], undo: list[Any]) -> None:
        try:
            await self.block(body)
        except asyncio.CancelledError:
            self.see("undo")
            await self.block(undo)
            raise

    async def book(self) -> None:
        """In a program without timeouts, a canceled job must know of earlier successes, and finish each cleanup."""
        require, future = self._process.model.require, programs.act.submit("", self._run.seen, 0)
        try:
            await self._await_own(future)
        except programs.CAUGHT:
            if asyncio.current_task().cancelling():
                raise
        except asyncio.CancelledError:
            self.see("undo")
            step = self._history.steps[future.number]
            is_hidden = step.outcome and not step.outcome.error and step.order < self._history.cancel_order
            require(not is_hidden, "a cancellation hides a success", future)
            try:
                await self.attempt([["call", {}]], [])
            except asyncio.CancelledError:
                require(False, "a cleanup is interrupted", future)
            self._process.model.counts["undone"] += 1
            raise

    async def locked(self, options: dict[str, Any]) -> None:
        """Other branches notice the release of the lock, so the step's own exception would make the leader check
        a retry first. The simulated retries have no such check."""
        try:
            async with self._lock:
                await self.call(options)
        except programs.CAUGHT as error:
            raise programs.Failure(repr(error)) from None

    async def renew(self, program: list[Any]) -> None:
        tiflow.continue_as_new(program, "next")

    async def publish(self, name: str) -> None:
        self._run.publish(name)

    async def fail(self) -> None:
        raise programs.Failure(self._run.seen)
