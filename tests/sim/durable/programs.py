"""Random programs for workflows, and the job that interprets them.

A program is a list of operations. All that the function has seen goes into the arguments of its next step, so a
replay that sees anything else differs. The program also names each effect, by counting effects and children.
"""

import itertools
from concurrent.futures import ALL_COMPLETED, FIRST_COMPLETED, FIRST_EXCEPTION, CancelledError
from random import Random
from typing import Any
from zlib import crc32

import tiflow
from tests.sim.durable.process import Process
from tiflow.errors import TaskFailed, TaskStopped

SIGNALS = ("a", "b")
ASYNC = ["async"]  #: begins a program of `async_programs`
CLEANUP = "cleanup"  #: the argument of a `Failure` in the cleanup of a step
STRAYS = ("arguments", "task", "sleep", "return", "raise")
_WEIGHTS = {
    "call": 5,
    "submit": 5,
    "map": 2,
    "child": 2,
    "result": 3,
    "gather": 1,
    "wait": 1,
    "done": 1,
    "as_completed": 2,
    "sleep": 1,
    "signal": 2,
    "race": 2,
    "forward": 0.5,
    "attempt": 3,
    "fail": 0.3,
    "timer": 0.7,
    "cancel": 1.5,
    "start": 0.5,
    "guard": 2,
    "renew": 1,
}
_WITH_BLOCKS = ("child", "attempt", "as_completed", "start", "guard", "renew")
OPTIONS = ({}, {}, {"retries": 2, "backoff": 0.01}, {"concurrency": 2}, {"timeout": 600})
_SIZES = (0,) * 12 + (300, 5_000, 70_000)  #: a result of a task, an outcome in the log, a blob


class Failure(Exception):
    """What steps and programs raise."""


CAUGHT = (Failure, TaskFailed, TimeoutError, CancelledError)


def draw(rng: Random, length: int, depth: int = 2) -> list[Any]:
    """Return a program. `depth` limits the nesting of blocks and children."""

    def operation(name: str) -> list[Any]:
        picks = [rng.randrange(4) for _ in range(rng.choice((0, 0, 1, 1, 3)))]
        timeout, options = rng.choice((None, None, 0, 0.02, 30)), rng.choice(OPTIONS)
        blocks = (draw(rng, rng.randint(least, 3), depth - 1) for least in (1, 0, 0))
        arguments = {
            "call": lambda: [options, picks, rng.choice(_SIZES)],
            "submit": lambda: [options, picks, rng.choice(_SIZES)],
            "map": lambda: [options, rng.randint(1, 4), rng.random() < 0.5],
            "child": lambda: [next(blocks), picks],
            "result": lambda: [rng.randrange(4), timeout],
            "gather": lambda: [timeout],
            "wait": lambda: [timeout, rng.choice((ALL_COMPLETED, FIRST_COMPLETED, FIRST_EXCEPTION))],
            "as_completed": lambda: [timeout, draw(rng, rng.randint(0, 1), 0)],
            "sleep": lambda: [rng.choice((0, 0.01, 5, 86_400))],
            "signal": lambda: [rng.choice(SIGNALS), timeout],
            "race": lambda: [rng.choices(SIGNALS, k=rng.randint(1, 3)), picks, timeout, rng.random() < 0.3],
            "forward": lambda: [rng.choice(SIGNALS)],
            "timer": lambda: [rng.choice((0.01, 5))],
            "cancel": lambda: [rng.randrange(2), rng.random() < 0.5],
            "start": lambda: [next(blocks)],
            "guard": lambda: [next(blocks), next(blocks), rng.random() < 0.7],
            "renew": lambda: [next(blocks) + next(blocks), rng.choice((None, *SIGNALS))],
            "attempt": lambda: [*blocks, rng.random() < 0.3],
        }
        return [name, *arguments.get(name, list)()]

    names = [name for name in _WEIGHTS if depth or name not in _WITH_BLOCKS]
    return [operation(name) for name in rng.choices(names, [_WEIGHTS[name] for name in names], k=length)]


@tiflow.task
def act(name: str, seen: int, size: int, *inputs: Any) -> tuple[Any, ...]:
    process, step = Process.current, tiflow.current()
    effect, _, version = name.partition("#")
    process.values.use_in_step(effect or step.key, seen, version)
    process.pause("before the effect")
    for value in _values(inputs):
        process.model.check_value(process, value)
    value, fails = process.model.effect(process, step, effect or step.key)
    try:
        for _ in range(process.model.duration()):
            process.pause("after the effect")
    except TaskStopped:
        if process.model.fails_cleanup(process):
            raise Failure(CLEANUP) from None
        raise
    if fails:
        raise Failure(value)
    return (*value, b"x" * size)


@tiflow.task
def other(*arguments: Any) -> None:
    Process.current.model.violate("a step of a replay that differs has run")


def _values(inputs: Any) -> list[Any]:
    return [one for one in inputs if isinstance(one, tuple)]  # children return numbers


@tiflow.workflow
def interpret(program: list[Any], name: str = "", *inputs: Any) -> Any:
    process = Process.current
    run = Run(name or process.model.jobs[process.uid].identity)
    run.see([value[:4] for value in _values(inputs)])
    if program[:1] == [ASYNC]:
        from tests.sim.durable.async_programs import AsyncRun  # it imports this module

        return AsyncRun(run).main(program[1:])
    try:
        run.block(program)
    except _Return:
        return None
    return run.seen


def _effect(name: str, number: int) -> str:
    """Return the name of an effect, as the version of this process passes it; see `upgrades`."""
    version = Process.current.version
    if version and int(version[-1]) <= number:
        return f"{name}/effect {number}#{version[-1]}"
    return f"{name}/effect {number}"


class _Return(Exception):
    pass


class Run:
    def __init__(self, name: str) -> None:
        self.seen = 0
        self._name = name
        self._process, self._futures = Process.current, list[Any]()
        self._count_from(name)

    def _count_from(self, name: str) -> None:
        self._effects = (_effect(name, number) for number in itertools.count())
        self._children = (f"{name}/child {number}" for number in itertools.count())

    def see(self, what: Any) -> None:
        self._process.check_alive()
        if isinstance(what, tuple):
            self._process.model.check_value(self._process, what)
            what = what[:4]
        self.seen = crc32(repr(what).encode(), self.seen)
        self._process.model.check_seen(self._process, repr(what))

    def block(self, program: list[Any]) -> None:
        for name, *arguments in program:
            self._process.check_alive()
            try:
                getattr(self, name)(*arguments)
            except tiflow.Canceled as error:
                if error is not self._process.canceled:
                    self._count_from(f"{self._name}/cleanup")
                    self._process.model.check_canceled(self._process, error)
                raise

    def _pick(self, picks: list[int]) -> list[Any]:
        return [self._futures[-1 - pick % len(self._futures)] for pick in picks if self._futures]

    def call(self, options: dict[str, Any], picks: list[int], size: int) -> None:
        self.see(
            (act.options(**options) if options else act)(next(self._effects), self.seen, size, *self._pick(picks))
        )

    def submit(self, options: dict[str, Any], picks: list[int], size: int) -> None:
        self._futures.append(act.options(**options).submit(next(self._effects), self.seen, size, *self._pick(picks)))

    def map(self, options: dict[str, Any], count: int, is_chained: bool) -> None:
        inputs = self._futures[-count:] if is_chained else [0] * count
        names = [next(self._effects) for _ in inputs]
        self._futures += act.options(**options).map(names, [self.seen] * len(inputs), [0] * len(inputs), inputs)

    def child(self, program: list[Any], picks: list[int]) -> None:
        self._futures.append(interpret.submit(program, next(self._children), *self._pick(picks), self.seen))

    def result(self, pick: int, timeout: float | None) -> None:
        for future in self._pick([pick]):
            self.see(future.result(timeout))

    def gather(self, timeout: float | None) -> None:
        for value in tiflow.gather(self._futures[-4:], timeout):
            self.see(value)

    def wait(self, timeout: float | None, return_when: str) -> None:
        self.see([future.number for future in tiflow.wait(self._futures[-4:], timeout, return_when).done])

    def done(self) -> None:
        self.see([future.done() for future in self._futures[-2:]])

    def as_completed(self, timeout: float | None, body: list[Any]) -> None:
        for future in tiflow.as_completed(self._futures[-4:], timeout):
            self.see([future.number, repr(future.exception())])
            self.block(body)

    def sleep(self, duration_s: float) -> None:
        tiflow.sleep(duration_s)

    def signal(self, name: str, timeout: float | None) -> None:
        future = tiflow.signal(name)
        value = future.exception(timeout) or future.result()  # the model refuses an exception
        self._process.model.check_signal(self._process, name, value)
        self.see(value)

    def race(self, names: list[str], picks: list[int], timeout: float | None, needs_all: bool) -> None:
        """Wait for signals beside steps. The model notices if a future that has lost swallows a signal."""
        signals = {tiflow.signal(name): name for name in names}
        futures = done = [*signals, *self._pick(picks)]
        if needs_all:
            tiflow.gather(futures, timeout, return_exceptions=True)
        else:
            done = list(tiflow.wait(futures, timeout, FIRST_COMPLETED).done)
        for future in done:
            self.see(repr(future))
            if future in signals:
                self._process.model.check_signal(self._process, signals[future], future.result())
                if not needs_all:
                    self._process.model.check_first(self._process, names, future.result())

    def forward(self, name: str) -> None:
        """Pass a signal to a step, deeper in the arguments than a replay compares them."""
        future = tiflow.signal(name)
        act.submit(next(self._effects), self.seen, 0, [[[[[future]]]]])
        self._process.model.check_signal(self._process, name, future.result())

    def attempt(self, body: list[Any], handler: list[Any], cleanup: list[Any], raises_again: bool) -> None:
        try:
            self.block(body)
        except CAUGHT as error:
            self.see(repr(error))
            self.block(handler)
            if raises_again:
                raise
        finally:
            self.block(cleanup)

    def timer(self, duration_s: float) -> None:
        self._futures.append(tiflow.timer(duration_s))

    def cancel(self, pick: int, force: bool) -> None:
        for future in self._pick([pick]):
            self.see([future.cancel(force), future.cancelled()])

    def start(self, program: list[Any]) -> None:
        self.see(interpret.start(program, next(self._children)).id)

    def guard(self, body: list[Any], undo: list[Any], raises_again: bool) -> None:
        try:
            self.block(body)
        except tiflow.Canceled as error:
            self.see(repr(error))
            self.block(undo)
            if raises_again:
                raise

    def renew(self, program: list[Any], signal: str | None) -> None:
        """With `signal`, this round may leave a step that holds a signal, which the next round must receive."""
        if signal:
            self.race([signal], [], 0, needs_all=False)
            self.sleep(5)
            program = [["signal", signal, None], *program]
        tiflow.continue_as_new(program, f"{self._name}/next")

    def publish(self, name: str) -> None:
        """Only `values.add_to` puts this operation into programs."""
        self._process.values.use_in_function(name, self.seen)

    def fail(self) -> None:
        raise Failure(self.seen)

    def stray(self, how: str) -> None:
        """Take a step, and do something else in each replay that has its outcome."""
        if not self._process.strays:
            act(next(self._effects), self.seen, 0)
            timer = tiflow.timer(60)  # the call is durable once the next step has begun
            self._process.model.jobs[self._process.uid].strays = True
            timer.result()
            return
        self._process.has_strayed = True
        if how in ("return", "raise"):
            raise _Return if how == "return" else Failure(0)
        step = {"arguments": act, "task": other, "sleep": lambda *_: tiflow.sleep(1)}[how]
        step(next(self._effects), self.seen, how == "arguments")
        self._process.model.violate(f"a replay with another {how} goes on")
