"""Checkpoints and published values: what programs do with them, how their batches travel, and what must hold.

This module takes the place of `tiflow.sdk.attempt_values`. Replies get lost, and a copy of a batch may arrive at
any later time. A checkpoint belongs to an effect as the program names it, so the checks do not rely on its key.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

from msgspec import Struct

import tiflow
from tests.sim.durable.process import Process
from tests.sim.durable.programs import ASYNC
from tiflow.errors import FailedPrecondition, Rejected, TaskStopped
from tiflow.master.translation.published import checkpoint_of, take
from tiflow.master.views.published import page_of
from tiflow.python import calls
from tiflow.python.runner import replay_runner
from tiflow.sched.actions.data import published
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.sched.state.calls import Call
from tiflow.sdk import attempt_values
from tiflow.spec.published import Author, StoredValue, ValueBatch

if TYPE_CHECKING:
    from tests.sim.durable.model import KnownJob
    from tests.sim.durable.world import World

NAMES = ("x", "y")
VALUES_KEPT = 2
LOST_REPLIES, OVERTAKEN_COPIES = 0.2, 0.3  #: probabilities per delivery
LATE_COPIES = 0.02  #: probability per event


class Value(NamedTuple):
    """What programs save and publish. No two values of a job are equal."""

    effect: str  #: "" if the function of a workflow has published the value
    round: int
    step: int
    seen: int  #: see `programs`; it stands for the arguments of the step
    fence: int = 0
    serial: int = 0
    version: str = ""  #: what an upgrade has added to the arguments of the step; see `programs._effect`


class _Delivery(Struct, eq=False):
    process: Process
    batch: ValueBatch
    fence: int  #: of the attempt that has sent the batch; a parked process gets a new fence when it continues
    is_awaited: bool = True
    error: Exception | None = None


def add_to(rng: Random, block: list[Any]) -> None:
    """Let a program, and the programs within it, publish between their operations."""
    for part in block:
        if isinstance(part, list):
            add_to(rng, part)
    if block and all(isinstance(part, list) and part and isinstance(part[0], str) for part in block):
        first = int(block[0] == ASYNC)
        for _ in range(rng.randint(0, 1 + len(block) // 3)):
            block.insert(rng.randint(first, len(block)), ["publish", rng.choice(NAMES)])


class Values:
    def __init__(self, world: "World") -> None:
        self._world, self._model, self._rng = world, world.model, world.rng
        self._is_on = False
        self._serials = count(1)
        self._unsent: dict[Author, list[tuple[str, bytes]]] = {}
        self._on_the_way: list[_Delivery] = []
        self._answered: list[_Delivery] = []

    @contextmanager
    def turned_on(self) -> Iterator[None]:
        self._is_on = True
        with (
            mock.patch.multiple(attempt_values, publish=self._publish, save=self._send, load=self._load),
            mock.patch.object(published, "VALUES_KEPT", VALUES_KEPT),
        ):
            yield

    # ---- in a process

    def use_in_function(self, name: str, seen: int) -> None:
        process = Process.current
        value = Value("", process.round, replay_runner().history.count + 1, seen)
        tiflow.publish(name, value)
        if call_with_fence(self._world.state, process.fence) and not process.is_check:
            known = self._model.jobs[process.uid]
            is_readable = any(one[:3] == value[:3] for one in known.unrepeated)
            self._model.require(is_readable, "publish returns before its value can be read", process, value)

    def use_in_step(self, effect: str, seen: int, version: str) -> None:
        """Continue from the checkpoint, and save and publish a few times. A step that is refused goes on."""
        if not self._is_on:
            return
        process, attempt = Process.current, tiflow.current()

        def new_value() -> Value:
            return Value(effect, process.round, attempt.step, seen, attempt.fence, next(self._serials), version)

        with suppress(Rejected):
            self._check_checkpoint(process, effect, (seen, version), attempt.checkpoint)
            try:
                for _ in range(self._rng.choice((0, 1, 1, 3))):
                    for name in self._rng.choices(NAMES, k=self._rng.randint(0, 2)):
                        tiflow.publish(name, new_value())
                    attempt.save(new_value())
                    self._check_checkpoint(process, effect, (seen, version), attempt.checkpoint)
            except TaskStopped:
                with suppress(Rejected):
                    attempt.save(new_value())
                raise

    def _publish(self, author: Author, name: str, data: bytes) -> None:
        self._unsent.setdefault(author, []).append((name, data))
        if self._rng.random() < 0.5:
            self._send(author, None)

    def _send(self, author: Author, checkpoint: bytes | None) -> None:
        process = Process.current
        process.check_alive()
        batch = ValueBatch(author, next(self._serials), tuple(self._unsent.pop(author, ())), checkpoint)
        delivery = _Delivery(process, batch, process.fence)
        self._on_the_way.append(delivery)
        process.is_waiting = True
        try:
            process.pause("after a batch")
        finally:
            delivery.is_awaited = False
        if delivery.error is not None:
            raise delivery.error

    def _load(self, author: Author) -> bytes:
        return checkpoint_of(self._world.state, author)

    def _check_checkpoint(
        self, process: Process, effect: str, arguments: tuple[int, str], found: Value | None
    ) -> None:
        saved = self._model.jobs[process.uid].checkpoints.get(effect)
        if saved is not None and (saved.seen, saved.version) != arguments:
            saved = None  # a step with other arguments starts from the beginning
        self._model.require(found == saved, "a step reads another checkpoint than its newest", process, found, saved)
        self._model.counts["checkpoints resumed"] += found is not None and found.fence != process.fence

    # ---- between the processes and the leader

    def events(self) -> list[Callable[[], None]]:
        events: list[Callable[[], None]] = [partial(self._deliver, one) for one in self._on_the_way]
        if self._answered and self._rng.random() < LATE_COPIES:
            recent = self._answered[-self._rng.choice((3, 10, 1_000)) :]
            events += [partial(self._commit, self._rng.choice(recent))] * 10
        return events

    def _deliver(self, delivery: _Delivery) -> None:
        delivery.error = self._commit(delivery)
        if self._rng.random() < LOST_REPLIES:
            return
        self._on_the_way.remove(delivery)
        earlier = [one for one in self._answered[-10:] if one.batch.author == delivery.batch.author]
        if earlier and self._rng.random() < OVERTAKEN_COPIES:
            self._commit(self._rng.choice(earlier))
        if delivery.error is None or isinstance(delivery.error, FailedPrecondition):
            self._answered.append(delivery)
        if delivery.is_awaited:
            delivery.process.is_waiting = False

    def _commit(self, delivery: _Delivery) -> Exception | None:
        model, state = self._model, self._world.state
        process, batch = delivery.process, delivery.batch
        has_ended = call_with_fence(state, delivery.fence) is None
        if process.is_function and (process.uid, batch.author.step) in state.steps:
            has_ended = True
        error = self._world.apply(take, batch).error
        if has_ended:
            model.require(isinstance(error, FailedPrecondition), "an outdated attempt can save", process, batch)
            model.counts["outdated batches"] += 1
        elif error is None:
            self._note_taken(model.jobs[process.uid], batch)
        else:
            model.require(not isinstance(error, FailedPrecondition), "a running attempt cannot save", process, error)
        return error

    def _note_taken(self, known: "KnownJob", batch: ValueBatch) -> None:
        if batch.serial in known.batches:
            self._model.counts["repeated batches"] += 1
            return
        known.batches.add(batch.serial)
        for name in NAMES:
            values = [calls.decode(data) for one, data in batch.values if one == name]
            read = [value for one, value in known.published if one == name]
            self._model.require(read[len(read) - len(values) :] == values, "a batch cannot be read", values, read)
        if batch.checkpoint is not None:
            value = calls.decode(batch.checkpoint)
            saved = known.checkpoints.get(value.effect)
            if saved is None or saved.serial < value.serial:
                known.checkpoints[value.effect] = value

    # ---- readers

    def check(self) -> None:
        """Read all values again after a log entry."""
        if not self._is_on:
            return
        for job in self._world.jobs:
            for name in NAMES:
                self._read(job, name)

    def _read(self, job: Call, name: str) -> None:
        model, known = self._model, self._model.jobs[job.uid]
        read = [value for one, value in known.published if one == name]
        stored = page_of(self._world.state, job, name, None).values
        first = stored[0].position if stored else 0
        model.require([one.position for one in stored] == list(range(first, first + len(stored))), "a gap", stored)
        model.require(first + len(stored) >= len(read), "the newest values are lost", job.request.id, read)
        if first:
            has_continued = known.round or self._world.state.workflows[job.uid].continues
            model.require(has_continued and len(stored) >= VALUES_KEPT, "values are dropped", job.request.id)
            model.counts["reads after a drop"] += 1
        for one in stored:
            if one.position < len(read):
                model.require(calls.decode(one.data) == read[one.position], "a value has changed", one, read)
            else:
                read.append(self._check_new(known, one, read))
                known.published.append((name, read[-1]))

    def _check_new(self, known: "KnownJob", stored: StoredValue, earlier: list[Value]) -> Value:
        model, value = self._model, calls.decode(stored.data)
        is_repeat = value in known.unrepeated
        if not value.effect:  # a replay may have seen something else
            is_repeat = any(one[:3] == value[:3] for one in known.unrepeated)
        model.require(not is_repeat, "a value is published twice", value)
        known.unrepeated.add(value)
        model.counts["values of steps" if value.effect else "values of functions"] += 1
        if not value.effect:
            return value
        of_effect = [one for one in earlier if one.effect == value.effect and one in known.unrepeated]
        if of_effect:
            model.require(of_effect[-1].fence <= value.fence, "a value of an old attempt comes late", value)
            model.require(stored.restarts == (of_effect[-1].fence < value.fence), "a wrong restart", stored, value)
        else:  # after a retry from an earlier step, a call that had failed keeps its key
            model.require(not stored.restarts or known.has_rewound, "a first value is a restart", value)
        model.counts["restarts"] += stored.restarts
        return value
