"""The futures of steps and signals, and how a workflow waits for them. Every replay gets the same answers."""

from bisect import insort
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from concurrent.futures import CancelledError
from enum import Enum
from numbers import Number
from operator import attrgetter, indexOf
from typing import Any, Never, Protocol
from weakref import WeakSet, WeakValueDictionary

from msgspec.structs import replace

from tiflow.base.parts import in_lists
from tiflow.errors import Canceled, FailedPrecondition, InvalidArgument, RemoteError
from tiflow.python import calls, running
from tiflow.python.future import Future, HasFuture, timed_out
from tiflow.python.pickling.digests import scalars_digest
from tiflow.python.previews import Summarized
from tiflow.python.raised import Mask
from tiflow.python.runner import Converter, wait_ms
from tiflow.python.signals import Signal, checked_name
from tiflow.python.workflows import StepInput
from tiflow.replay import refusals
from tiflow.replay.data import WorkerStore
from tiflow.replay.history import WorkflowHistory
from tiflow.replay.perform import foreign_code_in, value_of
from tiflow.spec.caching import is_cached_job
from tiflow.spec.model import STRICT_FUTURES, Millis
from tiflow.spec.steps import (
    ANY,
    AWAIT,
    BEGIN_MAX,
    CALL,
    CANCEL,
    FORCE,
    JOB,
    JOB_ID_CHARS_MAX,
    REFUSED,
    REPLY,
    SEND,
    SIGNAL,
    SLEEP,
    TIMEOUT,
    StepMessage,
    StepOutcome,
    StepSpec,
    outcome_if_skipped,
)

_FUTURE_REMEDY = "write `.result()` or `await` to wait for its value"
_VALUES = (str, bytes, list, dict, Number, Enum)  #: a comparison with these means the future's value
_REMEDY = "use its methods result, exception and done, or tiflow.wait, tiflow.gather and tiflow.as_completed"
#: what `asyncio.wait` needs of a started job
_FOR_ASYNCIO = ("add_done_callback", "remove_done_callback", "done", "cancelled", "exception")


def _is_same(future: object, other: object) -> bool:
    if isinstance(other, _VALUES):
        refuse_as_value(future, _FUTURE_REMEDY)
    return future is other


class AsyncWaits(Protocol):
    """What the futures of an `async def` workflow need from its event loop."""

    def wait(self, future: "StepFuture") -> Coroutine[Any, Any, Any]:
        """Return the result of a future. Canceling the wait cancels a call or a child, and waits for its end."""

    def outcome_of(self, future: "StepFuture") -> tuple[Any, BaseException | None]:
        """Return the value and the exception of a future that is done. A canceled step has asyncio's exception."""

    def cancel(self, future: "StepFuture") -> bool:
        """Cancel a step without waiting for it. Return False if the function knows that the step has ended."""

    def add_callback(self, future: "StepFuture", callback: Callable[["StepFuture"], object]) -> None:
        """Begin a wait, which calls back in the loop when the future is done."""

    def remove_callback(self, future: "StepFuture", callback: Callable[["StepFuture"], object]) -> None:
        """End such a wait. The step continues, and a signal is not consumed."""

    def note_use(self, future: "StepFuture") -> None:
        """Note that what the function does next depends on whether this future is done."""

    def is_pending(self, future: "StepFuture") -> bool:
        """Whether a wait has just ended without this future, so that `done` needs no step to return False."""

    def check_done(self, futures: Sequence["StepFuture"]) -> None:
        """Raise FailedPrecondition unless the function knows that these futures are done."""


def refuse_as_value(holder: object, remedy: str) -> bool:
    """Raise TypeError, because `if tiflow.signal("approved")` would always approve. Older code gets True."""
    if running.follows(STRICT_FUTURES):
        raise TypeError(f"{holder!r} is not a value; {remedy}. To test for None, write `is None`")
    return True


class StepFuture(StepInput, Summarized, Future[Any]):
    """What `submit` returns in a workflow. Its state comes from the recorded step, so it lacks the fields of the
    standard class, and code that needs those fields fails."""

    def __init__(self, waiter: "Waiter", number: int) -> None:
        self.number = number
        self._waiter = waiter
        self._hash = number
        self._outcome: tuple[Any, BaseException | None] | None = None

    def result(self, timeout: Any = None) -> Any:
        if self._waiter.awaits is not None:
            self._waiter.awaits.check_done([self])
            value, error = self._waiter.awaits.outcome_of(self)
        else:
            value, error = self.outcome(timeout)
        if error is not None:
            raise error
        return value

    def blocking_result(self) -> Any:
        """Like `result`, for the short waits of tiflow itself, which may also block an async workflow."""
        value, error = self.outcome()
        if error is not None:
            raise error
        return value

    def exception(self, timeout: Any = None) -> BaseException | None:
        if self._waiter.awaits is not None:
            self._waiter.awaits.check_done([self])
        return self.outcome(timeout)[1]

    def done(self) -> bool:
        """Return whether the step has ended. The answer is recorded, as a wait with a timeout of zero."""
        if self._waiter.awaits is not None and self._waiter.awaits.is_pending(self):
            return False
        try:
            next(self._waiter.completed([self], 0))
        except TimeoutError:
            return False
        return True

    def cancelled(self) -> bool:
        return self._waiter.is_canceled(self.number)

    def cancel(self, force: bool = False) -> bool:
        """See `Future.cancel`. Timers and children are canceled without `force`, too. The answer is recorded.

        With `force`, this waits until a running call or child has stopped, so that the next step can undo its work.
        In an async workflow, a running call is also stopped without `force`, and awaiting the future waits for that.
        """
        if self._waiter.awaits is not None:
            self._waiter.awaits.note_use(self)
            if not force:
                return self._waiter.awaits.cancel(self)
        self._waiter.cancel(self, force=force)
        return self.cancelled()

    def __await__(self) -> Generator[Any, None, Any]:
        if self._waiter.awaits is None:
            raise FailedPrecondition(f"only an `async def` workflow can await a future; {_REMEDY}")
        return self._waiter.awaits.wait(self).__await__()

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        """In an async workflow, `asyncio.wait` needs this method and the next one."""
        if self._waiter.awaits is None:
            self.__getattr__("add_done_callback")
        self._waiter.awaits.add_callback(self, fn)

    def remove_done_callback(self, fn: Callable[[Any], object]) -> None:
        if self._waiter.awaits is not None:
            self._waiter.awaits.remove_callback(self, fn)

    def __getattr__(self, name: str) -> Never:
        raise AttributeError(
            f"the future of a step has no {name}: callbacks, running() and concurrent.futures would differ in a "
            f"replay; {_REMEDY}"
        )

    def outcome(self, timeout: Any = None) -> tuple[Any, BaseException | None]:
        """Wait for the step, and return its value and its exception."""
        if self._outcome is None:
            timeout_ms = None if timeout is None else wait_ms(timeout, "timeout")
            next(self._waiter.completed([self], timeout_ms))
            self._outcome = self._load()
        return self._outcome

    def _load(self) -> tuple[Any, BaseException | None]:
        return self._waiter.read(self.number)

    def __bool__(self) -> bool:
        return refuse_as_value(self, _FUTURE_REMEDY)

    __eq__ = _is_same

    def __hash__(self) -> int:
        return self._hash  # sets of futures have the same order in each replay

    def __repr__(self) -> str:
        return f"<step {self.number}>"


class SignalFuture(StepFuture):
    """What `tiflow.signal` returns. Its `number` is 0 until it has taken a step of the kind SIGNAL.

    Steps with a given name receive the signals with that name, in order. A future claims the oldest free step only
    when a wait reports the future as done, or when the future is passed as an argument. So a future that loses a race
    or times out leaves its signal to the next future. The same applies to a future that was passed to a call, if that
    call is canceled while it waits.
    """

    def __init__(self, waiter: "Waiter", name: str, serial: int, convert: Converter | None) -> None:
        super().__init__(waiter, 0)
        self.name = name
        self.line = ""  #: in an async workflow: the FILE:LINE that awaits the future
        self._hash = serial
        self._convert = convert  #: for a typed signal
        self._inspected: tuple[Any, BaseException | None] | None = None  #: the outcome of the step that it takes

    def cancel(self, force: bool = False) -> bool:
        """Return False. There is nothing to stop, because a future only consumes a signal when it is waited for."""
        return False

    def inspect(self, number: int) -> BaseException | None:
        """Load and convert the value of a step that the future is about to take. Return why that has failed."""
        value, error = self._waiter.read(number)
        if self._convert is not None and error is None:
            try:
                value = self._convert(value)
            except (Exception, SystemExit) as misfit:  # noqa: BLE001  a validator may raise anything
                value, error = None, misfit
        self._inspected = value, error
        return error

    def _load(self) -> tuple[Any, BaseException | None]:
        return self._inspected or super()._load()

    def step_number(self) -> int:
        if self._convert is not None:
            raise TypeError(f"only the workflow can convert the typed signal {self.name}; pass the future's result")
        if not self.number:
            self._waiter.forward(self)
        return self.number

    def __repr__(self) -> str:
        return f"<signal {self.name}>"


class StartedJob(StepInput, Summarized, HasFuture[Any]):
    """What `start` returns in a workflow. `number` is the step that has started the job.

    The first use of its result begins a step of the kind AWAIT, which keeps the outcome for all replays. So a job
    whose result the function never needs takes only one step.
    """

    def __init__(self, waiter: "Waiter", number: int, name: str, id: str, is_new: bool) -> None:
        self.number, self.id, self._is_new = number, id, is_new
        self._waiter, self._name = waiter, name
        self._future: StepFuture | None = None
        waiter.jobs.add(self)

    @property
    def is_new(self) -> bool:
        if is_cached_job(self.id):
            raise FailedPrecondition(
                f"{self._name}: in a workflow, a cached job has no is_new, because a retry of the run asks the cache "
                "again; use only its result"
            )
        return self._is_new

    def result(self, timeout: Any = None) -> Any:
        """See `Job.result`."""
        return self._as_future().result(timeout)

    def signal(self, name: str | Signal[Any], value: object = None) -> None:
        """Send a signal to the job, as a step; see `tiflow.signal`."""
        self._waiter.send_signal(checked_name(name, value), value, self)

    def _as_future(self, pickles: bool | None = None) -> Any:
        if self._future is None:
            self._future = StepFuture(self._waiter, self._waiter.begin(AWAIT, self._name, needs=(self.number,)))
            self._waiter.jobs.discard(self)
        return self._future

    def input_number(self) -> int:
        number: int = self._as_future().number
        return number

    def __await__(self) -> Any:
        return self._as_future().__await__()

    def __getattr__(self, name: str) -> Any:
        if name in _FOR_ASYNCIO and self._waiter.awaits is not None:
            return getattr(self._as_future(), name)
        raise AttributeError(
            f"in a workflow, a job has only id, is_new, result and signal, because {name} could differ in a replay; "
            "pass the id to a task, and use client.job(id) there"
        )

    def __bool__(self) -> bool:
        return refuse_as_value(self, _FUTURE_REMEDY)

    __eq__ = _is_same

    def __hash__(self) -> int:
        return self.number  # sets of jobs have the same order in each replay

    def __repr__(self) -> str:
        return f"<started job {self.id}>"


class Waiter:
    """Waits for the steps of one replay, and remembers what the function has learned about them.

    `flush` sends the calls that the function has submitted; see `Replay.flush`.
    """

    def __init__(
        self, history: WorkflowHistory, store: WorkerStore, flush: Callable[..., None], mask: Mask | None
    ) -> None:
        self._mask = mask
        self._history, self._store, self._flush = history, store, flush
        self.seen: dict[int, int] = {}  #: by step: `WorkflowHistory.count` when the function first learned of its end
        self.given_up: dict[int, int] = {}  #: by step: `WorkflowHistory.count` when a wait for it last timed out
        self.expired: dict[int, int] = {}  #: by timer: `WorkflowHistory.count` when the timer ended a wait
        self.was_read: set[int] = set()  #: steps whose outcome the function has received
        self.awaits: AsyncWaits | None = None  #: set while the function of an async workflow runs
        self.abandoned: dict[int, int] = {}  #: by step: `WorkflowHistory.count` when an async function canceled it
        self.canceled: set[int] = set()  #: the steps that the function has canceled in any way, perhaps too late
        self.signals: WeakSet[SignalFuture] = WeakSet()  #: the futures of signals that have no step yet
        self.jobs: WeakSet[StartedJob] = WeakSet()  #: the started jobs for which no step waits yet
        #: for each signal step that the function has only used as an argument: the steps that received it
        self._receivers: dict[int, set[int]] = {}
        #: the futures of the signal steps above
        self.forwarded: WeakValueDictionary[int, SignalFuture] = WeakValueDictionary()
        self.claims = 0  #: how often a future has taken a signal step or has given one back
        self._signal_count = 0
        self._free: defaultdict[str, list[int]] = defaultdict(list)  #: by name: signal steps that have no future

    def begin(self, kind: str, name: str, duration_ms: Millis | None = None, needs: tuple[int, ...] = ()) -> int:
        """Begin a step that has no task, and return its number."""
        spec = self._history.next(kind, name, sum(needs), duration_ms)
        self._flush()  # a retry may keep a timeout or a cancellation, and repeat the call to which it refers
        if spec.number not in self._history.steps:
            self._history.send(begin=replace(spec, needs=needs), linger_ms=self._history.linger_ms)
        return spec.number

    def send_signal(self, name: str, value: object, to: object) -> None:
        started_by = 0
        if isinstance(to, StartedJob | StepFuture):
            step = self._history.steps.get(to.number)
            if step is not None and (step.spec.kind == JOB or isinstance(to, StartedJob)):
                started_by, to = to.number, step.child_id
        if not isinstance(to, str) or len(to) > JOB_ID_CHARS_MAX:
            raise InvalidArgument(f"to = {to!r:.80}: must be a job id, a started job, or the future of a child")
        self.send(SEND, name, calls.encode_small(value, "value"), started_by, to)

    def send(self, kind: str, name: str, data: bytes, needed: int, to: str = "") -> None:
        """Take a step of the kind SEND or REPLY. Raises FailedPrecondition if the leader has refused the message."""
        history = self._history
        spec = history.next(kind, name, needed or scalars_digest([to]))
        if not history.has_ended(spec.number):
            self._flush()
            spec = replace(spec, needs=(needed,) if needed else ())
            history.send(begin=spec, message=StepMessage(data, to), linger_ms=history.linger_ms)
        self.seen[spec.number] = history.count
        outcome = history.steps[spec.number].outcome
        if outcome is not None and outcome.error:
            raise FailedPrecondition(outcome.error)

    def cancel(self, future: StepFuture, *, force: bool) -> None:
        """Take a step that cancels another step. With `force`, wait until that step has stopped."""
        history, number = self._history, future.number
        self.canceled.add(number)
        if number in self.seen:
            return
        count = history.count
        own = self.begin(CANCEL, FORCE if force else "", needs=(number,))
        if history.has_ended(number) and history.order_of(number) < history.order_of(own):
            self.seen[number] = count
            if self.is_canceled(number):
                self.remove_receiver(number)
        elif force and history.steps[number].spec.kind in (CALL, JOB):
            next(self.completed([future], None))

    def abandon(self, numbers: Sequence[int]) -> None:
        """Have calls and children of an async function stopped. The newest go first, so that none of them starts in
        the slot of an older call."""
        history = self._history
        self._flush()
        self.canceled.update(numbers)
        unsent = []
        for number in sorted(numbers, reverse=True):
            self.abandoned.setdefault(number, history.count)
            if not (history.is_check or history.has_ended(number) or history.steps[number].is_abandoned):
                unsent.append(number)
        for part in in_lists(unsent, BEGIN_MAX):
            history.send(abandons=tuple(part), abandoned_at=history.count)

    def has_failed_cleanup(self, number: int) -> bool:
        outcome = self._history.steps[number].outcome
        return outcome is not None and outcome.is_failed_cleanup and not outcome.cause

    def is_canceled(self, number: int) -> bool:
        """Whether the function has learned that a step was canceled."""
        if number not in self.seen:
            return False
        outcome = self._history.steps[number].outcome
        return outcome is not None and outcome.is_canceled

    def _was_skipped(self, number: int) -> bool:
        """Whether a call was canceled, or never ran because one of its inputs has failed."""
        steps = self._history.steps
        step = steps.get(number)
        if step is None or step.outcome is None:
            return False
        inputs = [steps[one] for one in step.spec.needs if one in steps]
        return step.outcome.is_canceled or outcome_if_skipped(inputs) is not None

    def unreceived(self) -> tuple[int, ...]:
        """Return the signal steps that no future has taken, or that were only passed to skipped calls."""
        found = [number for numbers in self._free.values() for number in numbers]
        for number, receivers in self._receivers.items():
            if receivers and all(map(self._was_skipped, receivers)):
                found.append(number)
        return tuple(found)

    def signal(self, name: str, convert: Converter | None, kind: type[SignalFuture] = SignalFuture) -> SignalFuture:
        self._history.check_caller()
        self._signal_count += 1
        future = kind(self, name, self._signal_count, convert)
        self.signals.add(future)
        return future

    def offer(self, futures: Sequence[SignalFuture]) -> dict[int, SignalFuture]:
        """Return the futures, keyed by the step that each has claimed or would claim. Begin any missing steps."""
        offered, counts = {}, Counter[str]()
        for future in futures:
            number = future.number
            if not number:
                free = self._free[future.name]
                if counts[future.name] == len(free):
                    self._history.callers.deferred_line = future.line
                    free.append(self.begin(SIGNAL, future.name))
                number = free[counts[future.name]]
                counts[future.name] += 1
            offered[number] = future
        return offered

    def take(self, future: SignalFuture, number: int) -> None:
        if not future.number:
            future.number = number
            self._free[future.name].remove(number)
            self.signals.discard(future)
            self.claims += 1

    def receive(self, future: SignalFuture, number: int, *, is_race: bool) -> bool:
        """Hand the signal of a step to the function for good. Return False if the future must keep waiting.
        `is_race` says whether the function also waits for a timer, a call or a child."""
        if not future.number and self._set_aside(future, number):
            if is_race:
                self._free[future.name].append(refusals.replace_step(self, self._history, future.name, number))
            return False
        self.take(future, number)
        self._receivers.pop(number, None)
        self.forwarded.pop(number, None)
        return True

    def _set_aside(self, future: SignalFuture, number: int) -> bool:
        """Refuse the value of a signal step if the future cannot use it, and return whether it was refused."""
        outcome = self._history.steps[number].outcome
        if outcome is None or outcome.error:  # a step that has ended without a signal has no value to refuse
            return False
        error, name = future.inspect(number), refusals.step_name(future.name)
        fault = refusals.describe_fault(future.name, error)
        if not self._history.refuses(name, number, fits=error is None or bool(fault)):
            if fault:  # the function must not catch this error, because a replay would give it the value
                self._history.fail(fault)
            return False
        reply = REFUSED
        if error is not None and not self._history.has_ended(self._history.count + 1):
            reply = refusals.announce(future.name, error, self._mask)
        self._history.callers.deferred_line = future.line
        self.send(REPLY, name, reply, number)
        self._free[future.name].remove(number)
        self.claims += 1
        future._inspected = None
        return True

    def _give_back(self, number: int, future: SignalFuture | None) -> None:
        self.claims += 1
        insort(self._free[self._history.steps[number].spec.name], number)
        if future is not None:
            self.signals.add(future)
            future.number, future._inspected = 0, None

    def forward(self, future: SignalFuture) -> None:
        """Assign a step to a future that is passed as an argument."""
        (number,) = self.offer([future])
        self.take(future, number)
        self._receivers[number] = set()
        self.forwarded[number] = future

    def add_receiver(self, step: int, inputs: Sequence[int]) -> None:
        for number in inputs:
            if number in self._receivers:
                self._receivers[number].add(step)

    def remove_receiver(self, step: int) -> None:
        """Free the signals that only this canceled step would have received."""
        for number in self._history.steps[step].spec.needs:
            if number not in self._receivers:
                continue
            self._receivers[number].discard(step)
            if not self._receivers[number]:
                del self._receivers[number]
                self._give_back(number, self.forwarded.pop(number, None))

    def wait_for_all(self, numbers: Sequence[int]) -> None:
        history = self._history
        history.check_caller()
        self._flush(awaits=max(numbers, default=0))
        for number in sorted(numbers, reverse=True):  # the last one tends to end last, which saves replays
            while not history.has_ended(number):
                history.send(awaits=number, linger_ms=self._linger_ms([number]))

    def _linger_ms(self, numbers: Sequence[int]) -> Millis:
        """Return how long the process should wait for one of these steps before the job is suspended."""
        linger_ms = self._history.linger_ms
        for number in numbers:
            spec = self._history.steps[number].spec
            if spec.kind != SIGNAL and (spec.wait_ms or 0) < linger_ms:
                return linger_ms
        return 0

    def contenders(self, futures: list[Any]) -> list[Any]:
        """Drop the futures that `completed` cannot yield first if it has no timeout. This may wait for a step.

        A loop over `tiflow.wait` passes all pending futures for each step, so they are searched without Python calls.
        """
        history, steps, others = self._history, futures, []
        history.check_caller()
        if set(map(type, futures)) != {StepFuture}:
            steps = [one for one in futures if type(one) is StepFuture]
            others = [one for one in futures if type(one) is not StepFuture]
        numbers = list(map(attrgetter("number"), steps))
        while not (order := min(filter(None, map(history.end_orders.get, numbers)), default=0)):
            if others or not steps or history.must_raise:
                return futures
            self.wait_for_any(numbers)
        return [steps[indexOf(map(history.end_orders.get, numbers), order)], *others]

    def completed(self, futures: Sequence[Any], timeout_ms: Millis | None) -> Iterator[StepFuture]:
        """Yield the futures in the order in which they ended. Raises TimeoutError if the timer ended first."""
        history = self._history
        history.check_caller()
        signals = sorted((one for one in futures if isinstance(one, SignalFuture)), key=hash)
        left = {one.number: one for one in futures if not isinstance(one, SignalFuture)}
        self.offer(signals)  # before the timer, so that a signal that has already arrived is in time
        timer = 0
        if timeout_ms is not None and not all(one.number in self.seen for one in futures):
            timer = self.begin(SLEEP, TIMEOUT, timeout_ms)
        ended = deque(sorted(filter(history.has_ended, (*left, timer)), key=history.order_of))
        known = len(history.ended)
        while left or signals:
            offered = self.offer(signals)  # again, because the caller may have taken a step with another future
            ended.extend(number for number in history.ended[known:] if number in left or number == timer)
            known = len(history.ended)
            number = self._first_signal(offered, ended)
            if history.must_raise and history.is_late(number or next(iter(ended), 0)):
                history.check_canceled()
            if number:
                future = offered[number]
                if not self.receive(future, number, is_race=bool(left or timer)):
                    continue
                signals.remove(future)
            elif not ended:
                self.wait_for_any([*left, *offered], timer)
                continue
            elif (number := ended.popleft()) == timer:
                history.note_outcome(timer)
                self.expired[timer] = history.count
                self.given_up.update(dict.fromkeys(left, history.count))
                labels = [f"signal {one.name}" for one in signals]
                labels += map(self._label_of, sorted(left))
                raise timed_out((timeout_ms or 0) / 1_000, labels)
            else:
                future = left.pop(number)
            history.note_outcome(number)
            self.seen.setdefault(number, history.count)
            yield future

    def _label_of(self, number: int) -> str:
        spec = self._history.steps[number].spec
        return f"step {number} ({spec.name or spec.kind})"

    def _first_signal(self, offered: dict[int, SignalFuture], ended: deque[int]) -> int:
        """Return the step of the signal that arrived first, or 0 if another step ended before any signal.

        Signals that arrived before the workflow asked for them end in the order in which their steps begin, so
        `RecordedStep.order` cannot rank them against each other.
        """
        history = self._history
        arrived = list(filter(history.has_ended, offered))
        if not arrived or (ended and history.order_of(ended[0]) < min(map(history.rank_of, arrived))):
            return 0
        return min(arrived, key=lambda number: history.steps[number].arrival)

    def wait_for_any(self, numbers: list[int], timer: int = 0) -> None:
        if timer:
            numbers.append(timer)
        if len(numbers) == 1:
            self.wait_for_all(numbers)
            return
        known = len(self._history.ended)
        self._flush()
        if known == len(self._history.ended):
            self._history.send(awaits=ANY, linger_ms=self._linger_ms(numbers))

    def all_completed(self, futures: Sequence[Any], timeout_ms: Millis | None) -> None:
        """Wait for all futures. If that raises TimeoutError, none of the futures has taken a signal."""
        signals = sorted((one for one in futures if one in self.signals), key=hash)
        if timeout_ms is None and not self._history.must_raise:  # this wakes the job less often
            self.wait_for_all([*self.offer(signals), *(one.number for one in futures if one.number)])
        try:
            list(self.completed(futures, timeout_ms))
        except (TimeoutError, Canceled):
            for future in signals:
                if future.number:
                    self._give_back(future.number, future)
            raise

    def value_of_unconfirmed(self, spec: StepSpec, outcome: StepOutcome) -> Any:
        """Return the value of a call that has just succeeded in this process, as a replay will load it."""
        self.seen[spec.number] = self._history.count
        self.was_read.add(spec.number)
        assert isinstance(outcome.data, bytes)
        return calls.decode(outcome.data)

    def read(self, number: int) -> tuple[Any, BaseException | None]:
        """Return the value and the exception of a step that has ended."""
        self.was_read.add(number)
        try:
            return value_of(self._history.steps[number], self._store), None
        except Canceled as error:  # the step read a canceled result, which does not mean that this job was canceled
            return None, CancelledError(*error.args)
        except BaseException as error:  # noqa: BLE001  what the step has raised
            self._history.check_caller()  # the store may have told the process to leave
            if isinstance(error, FailedPrecondition | RemoteError):
                foreign = foreign_code_in(self._history.steps[number], self._store)
                if foreign:  # the function must not take this error for the outcome of the step
                    self._history.fail(foreign)
            return None, error
