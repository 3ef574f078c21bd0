"""Runs the function of a durable job from its top. Steps that were recorded return their outcomes at once."""

import threading
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from tiflow.errors import AlreadyExists, TaskStopped
from tiflow.python import calls, running
from tiflow.python.raised import CallFailed, Raised
from tiflow.python.running import Attempt, Process
from tiflow.replay import data, specs
from tiflow.replay.data import Arguments, Store
from tiflow.replay.futures import StepFuture
from tiflow.replay.ledger import Ledger
from tiflow.replay.perform import first_failure, perform, value_of
from tiflow.spec.failures import describe
from tiflow.spec.keys import derive_key
from tiflow.spec.model import GroupSpec, Millis
from tiflow.spec.options import retry_policy
from tiflow.spec.steps import (
    ANY,
    BEGIN_MAX,
    CALL,
    END,
    JOB,
    NEEDS_MAX,
    SIGNAL,
    SLEEP,
    TIMEOUT,
    WAIT_MS_MAX,
    Outcome,
    StepSpec,
)

UNSENT_BYTES_MAX = 512 << 10
UNSENT_NEEDS_MAX = 10_000
#: a plain call of a task with other options than these runs in a task of its own
_LOCAL_OPTIONS = frozenset({"retries", "retry_on", "backoff", "backoff_max", "output", "concurrency"})


class _Unsent(Struct):
    """Calls of a function with the same options."""

    group: GroupSpec
    name: str
    begin: list[StepSpec] = []
    items: list[Arguments] = []


class Replay:
    """`running.job` while the function runs. Its methods may end the process instead of returning."""

    def __init__(self, process: Process, attempt: Attempt, store: Store) -> None:
        self.ledger = Ledger(process, is_first_attempt=attempt.number == 1)
        self._process, self._attempt, self._store = process, attempt, store
        self._thread = threading.get_ident()
        self._unsent: dict[object, _Unsent] = {}
        self._unsent_bytes = self._unsent_needs = self._unsent_steps = 0
        self._limited: dict[object, list[int]] = {}  #: the calls with `max_workers`, by function and options
        self._seen: dict[int, int] = {}  #: by step: `Ledger.count` when the function first learned of its end
        self._given_up: dict[int, int] = {}  #: by step: `Ledger.count` when a wait for it last timed out
        self._expired: dict[int, int] = {}  #: by timer: the same, when it has ended a wait
        self._read: set[int] = set()  #: steps whose outcome the function has got
        self._inputs: dict[int, tuple[int, ...]] = {}  #: by step: those whose futures are among its arguments

    # ---- calls of tasks. `options` are `PoolOptions`

    def call(self, function: Any, options: Mapping[str, Any], args: Any, kwargs: Any) -> Any:
        """Run a call here if it needs nothing else, and return its value."""
        if not _LOCAL_OPTIONS.issuperset(options):
            return self.submit(function, options, args, kwargs).result()
        spec = self._next(CALL, function, args, kwargs)
        if spec.number not in self.ledger.steps:
            self._call_here(spec, function, options, (args, kwargs))
        self._inputs[spec.number] = self.ledger.steps[spec.number].spec.needs
        return StepFuture(spec.number).result()

    def _call_here(self, spec: StepSpec, function: Any, options: Mapping[str, Any], both: Any) -> None:
        if (dumped := self._dump(spec, both)) is None:
            return
        pickled, spec = dumped[0], replace(spec, needs=dumped[1])
        self.wait_for_all(spec.needs)
        inputs = [self.ledger.steps[number] for number in spec.needs]
        retry = retry_policy(options)
        if retry is not None and not retry.allows_retry(1):
            retry = None
        began_s = time.monotonic()
        try:
            running.job, self._process.unwinds = None, True
            try:
                outcome = perform(
                    function, spec.number, spec.path, pickled, inputs, retry, self._attempt, self._store
                )
            finally:
                running.job, self._process.unwinds = self, False
        except CallFailed:
            outcome = None
        except TaskStopped as error:
            self._process.leave("" if self._process.stopped else describe(error))
        if self._process.stopped:  # the step may have been cut short
            self._process.leave()
        if outcome is not None:
            self.ledger.send(begin=(spec,), outcome=outcome, run_ms=_milliseconds(time.monotonic() - began_s))
        elif (unsent := self._unsent_for(spec, function, options)) is not None:  # the leader schedules its retries
            self._add(unsent, spec, pickled, len(spec.needs))
            self.flush(has_failed=True)

    def submit(self, function: Any, options: Mapping[str, Any], args: Any, kwargs: Any) -> StepFuture:
        """Begin a call in a task of its own. It is sent when the function waits for anything."""
        spec = self._next(CALL, function, args, kwargs)
        before: tuple[int, ...] = ()
        if most := options.get("concurrency"):
            earlier = self._limited.setdefault((function, repr(options)), [])
            before = (earlier[-most],) if len(earlier) >= most else ()
            earlier.append(spec.number)
        if (known := self.ledger.steps.get(spec.number)) is not None:
            self._inputs[spec.number] = known.spec.needs[: -len(before) or None]
        elif (dumped := self._dump(spec, (args, kwargs))) and (unsent := self._unsent_for(spec, function, options)):
            self._inputs[spec.number] = dumped[1]
            self._add(unsent, replace(spec, needs=dumped[1] + before), dumped[0], len(dumped[1]))
            is_large = self._unsent_bytes > UNSENT_BYTES_MAX or self._unsent_needs > UNSENT_NEEDS_MAX
            if is_large or self._unsent_steps == BEGIN_MAX:
                self.flush()
        return StepFuture(spec.number)

    def _next(self, kind: str, function: Any, args: Any, kwargs: Any) -> StepSpec:
        self._check_thread()
        arguments = [data.digest(one) for one in args], sorted((key, data.digest(one)) for key, one in kwargs.items())
        bound = data.digest(data.bound_values(function))
        return self.ledger.next(kind, specs.name_of(function), data.digest(f"{arguments} {bound}"))

    def _check_thread(self) -> None:
        if self._process.is_leaving:  # a `finally` block runs only because the workflow must wait
            self._process.leave()
        if threading.get_ident() != self._thread:
            raise RuntimeError(
                "only the thread of a durable job can take steps; use `submit` to run them in parallel"
            )

    def _dump(self, spec: StepSpec, value: object) -> tuple[bytes, tuple[int, ...]] | None:
        try:
            return data.dump(value)
        except Exception as error:  # noqa: BLE001  whatever the user's __reduce__ raises
            self._fail(spec, error)
            return None

    def _unsent_for(self, spec: StepSpec, function: Any, options: Mapping[str, Any]) -> _Unsent | None:
        try:
            work = specs.work_of(self._attempt.spec, function)  # each time, because a closure may have changed
            if (key := (work, repr(options))) not in self._unsent:
                self._unsent[key] = _Unsent(specs.group_of_steps(self._attempt.spec, work, options), spec.name)
                if len(self._unsent) > 1:  # or else a large function would be sent again with each call
                    self._unsent_bytes += sum(map(len, work.functions))
        except Exception as error:  # noqa: BLE001  as above
            self._fail(spec, error)
            return None
        return self._unsent[key]

    def _fail(self, spec: StepSpec, error: BaseException) -> None:
        """Record that a step cannot begin. A replay does not try it again, so it must be its outcome."""
        self.ledger.send(begin=(spec,), outcome=self._store.failure(Raised.capture(error, self._attempt.mask)))

    def _add(self, unsent: _Unsent, spec: StepSpec, pickled: bytes, inputs: int) -> None:
        kept = self._store.keep(pickled)
        unsent.begin.append(spec)
        unsent.items.append(Arguments(pickled=kept, step=spec.number, path=spec.path, inputs=inputs))
        self._unsent_bytes += len(kept) + len(spec.name) + 200
        self._unsent_needs += len(spec.needs)
        self._unsent_steps += 1

    def flush(self, **fields: Any) -> None:
        """Send the calls that were submitted."""
        batches, self._unsent = self._unsent.values(), {}
        self._unsent_bytes = self._unsent_needs = self._unsent_steps = 0
        for unsent in batches:
            group = specs.with_items(unsent.group, f"{unsent.name}-{unsent.begin[0].number}", unsent.items)
            self.ledger.send(begin=tuple(unsent.begin), group=group, **fields)

    # ---- other steps

    def start(self, function: Any, options: Mapping[str, Any], args: Any, kwargs: Any) -> StepFuture:
        """Start another job, when the futures among its arguments have ended. `options`: `JobOptions`."""
        spec = self._next(JOB, function, args, kwargs)
        if spec.number not in self.ledger.steps and (dumped := self._dump(spec, (args, kwargs))):
            self.wait_for_all(dumped[1])
            if failure := first_failure([self.ledger.steps[number] for number in dumped[1]]):
                self.ledger.send(begin=(replace(spec, needs=dumped[1]),), outcome=failure)
            else:
                self._start(spec, function, options, dumped[0])
        self._inputs[spec.number] = self.ledger.steps[spec.number].spec.needs
        return StepFuture(spec.number)

    def _start(self, spec: StepSpec, function: Any, options: Mapping[str, Any], pickled: bytes) -> None:
        id = f"{spec.name}-{derive_key(self._attempt.job_key, spec.path)[:16]}"
        try:
            args, kwargs = data.load(pickled, lambda number: value_of(self.ledger.steps[number], self._store))
            item = replace(data.job_arguments(args, kwargs, self._store.keep), is_child=True)
            child = specs.child(self._attempt.spec, function, {"id": id, **options}, item)
        except Exception as error:  # noqa: BLE001  as above
            self._fail(spec, error)
        else:
            if taken := self.ledger.send(begin=(spec,), child=child):
                self._fail(spec, AlreadyExists(taken))

    def sleep(self, duration_ms: Millis) -> None:
        self.wait_for_all([self._begin_wait(SLEEP, "", duration_ms)])

    def wait_for_signal(self, name: str, timeout_ms: Millis | None) -> Any:
        """Raises TimeoutError."""
        self.wait_for_all([number := self._begin_wait(SIGNAL, name, timeout_ms)])
        outcome = self.ledger.steps[number].outcome
        self._seen.setdefault(number, self.ledger.count)
        assert outcome is not None
        if outcome.error:
            raise TimeoutError(f"the signal {name} has not come within {(timeout_ms or 0) / 1_000:g} s")
        return calls.decode(self._store.read(outcome.data))

    def _begin_wait(self, kind: str, name: str, wait_ms: Millis | None) -> int:
        self._check_thread()
        spec = self.ledger.next(kind, name, wait_ms=wait_ms)
        if spec.number not in self.ledger.steps:
            self.flush()
            self.ledger.send(begin=(spec,))
        return spec.number

    # ---- waiting

    def wait_for_all(self, numbers: Iterable[int]) -> None:
        self._check_thread()
        self.flush()
        for number in sorted(numbers, reverse=True):  # the last one tends to end last, which saves replays
            while not self.ledger.has_ended(number):
                spec, linger_ms = self.ledger.steps[number].spec, self.ledger.linger_ms
                is_far = spec.kind == SIGNAL or (spec.wait_ms or 0) >= linger_ms
                self.ledger.send(awaits=number, linger_ms=0 if is_far else linger_ms)

    def in_order_of_ends(self, numbers: set[int], timeout_s: float | None) -> Generator[int, None, None]:
        """Yield the steps as they end. Raises TimeoutError, if a timer has ended before them."""
        ledger, left = self.ledger, set(numbers)
        timer = 0 if timeout_s is None else self._begin_wait(SLEEP, TIMEOUT, _milliseconds(timeout_s))
        ended = sorted(filter(ledger.has_ended, (*left, timer)), key=lambda number: ledger.steps[number].order)
        known = len(ledger.ended)
        while left:
            for number in ended:
                if number == timer:
                    self._expired[timer] = ledger.count
                    self._given_up.update(dict.fromkeys(left, ledger.count))
                    raise TimeoutError(f"{len(left)} of {len(numbers)} steps have not ended after {timeout_s} s")
                left.remove(number)
                self._seen.setdefault(number, ledger.count)
                yield number
                if not left:
                    return
            self.wait_for_all(())
            if known == len(ledger.ended):
                ledger.send(awaits=ANY, linger_ms=ledger.linger_ms)
            ended = [number for number in ledger.ended[known:] if number in left or number == timer]
            known = len(ledger.ended)

    def failed(self, number: int) -> bool:
        return first_failure([self.ledger.steps[number]]) is not None

    def read(self, number: int) -> tuple[Any, BaseException | None]:
        """Wait for a call or a job. Return its value and its exception."""
        if not self.ledger.has_ended(number):
            self.wait_for_all([number])
        self._seen.setdefault(number, self.ledger.count)
        self._read.add(number)
        try:
            return value_of(self.ledger.steps[number], self._store), None
        except BaseException as error:  # noqa: BLE001  what the step has raised
            return None, error

    # ---- the end

    def finish(self, value: Any) -> Any:
        """Wait for all steps, and return the value with the values of its futures. Raises the first exception of a
        step that nothing has read."""
        self.ledger.check_complete("the end of the function")
        self.flush()
        self.wait_for_all(self.ledger.running())
        if type(value) not in (type(None), bool, int, float, str, bytes):
            pickled, numbers = data.dump(value)
            value = data.load(pickled, lambda number: StepFuture(number).result()) if numbers else value
        read = self._read.union(*self._inputs.values())
        for number, step in sorted(self.ledger.steps.items()):
            if step.spec.kind in (CALL, JOB) and number not in read and self.failed(number):
                StepFuture(number).result()
        return value

    def finish_calls(self) -> None:
        """Wait for the calls of a function that has raised an exception. Some may be there to clean up."""
        self.flush()
        running_steps, canceled = self.ledger.running(), set[int]()  # children, and the calls that wait for them
        for number in sorted(running_steps):
            spec = self.ledger.steps[number].spec
            if spec.kind == JOB or not canceled.isdisjoint(spec.needs):
                canceled.add(number)
        self.wait_for_all(set(running_steps) - canceled)

    def record_end(self, make: Callable[[], Outcome]) -> None:
        """Record the outcome of the function, with the failures and timeouts that a retry must keep."""
        ledger = self.ledger
        timers = (number for number, seen_at in self._expired.items() if seen_at < ledger.count)
        needs = tuple(sorted(self._kept_failures().union(timers))[:NEEDS_MAX])
        if (spec := ledger.next(END)).number not in ledger.steps:
            ledger.send(begin=(replace(spec, needs=needs),), outcome=make())

    def _kept_failures(self) -> set[int]:
        """Return the failed steps that the function has seen, or stopped waiting for, before it began another step,
        and their failed inputs. If it has met none since its last step, a retry ends the same, so all are kept."""
        count, failed = self.ledger.count, set(filter(self.failed, self.ledger.ended))
        met_at = self._given_up | self._seen
        if count not in self._expired.values() and not any(met_at.get(number) == count for number in failed):
            return failed
        kept = {number for number in failed if met_at.get(number, count) < count}
        for number in reversed(self._inputs):
            if number in kept:
                kept.update(failed.intersection(self._inputs[number]))
        return kept


def _milliseconds(seconds: float) -> Millis:
    return int(min(max(0.0, seconds) * 1_000, WAIT_MS_MAX))
