"""The `tiflow.workflow` decorator, and the timers, signals and other steps that workflows can use."""

import functools
import inspect
import sys
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from types import CodeType, CoroutineType
from typing import TYPE_CHECKING, Any, Generic, Never, ParamSpec, TypeVar, Unpack, overload
from uuid import UUID, uuid4

from tiflow.base.context_variables import SetTo
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import runner as runners
from tiflow.python import running
from tiflow.python.discarded_results import is_bare_call
from tiflow.python.future import Future
from tiflow.python.limits import KeyReader, check_plain_call, is_callee
from tiflow.python.many import rows_of
from tiflow.python.middleware import refuse_headers
from tiflow.python.runner import (
    Converter,
    Function,
    Runner,
    awaited_call,
    in_plain_workflow,
    is_async,
    replay_runner,
    start_in_thread,
    wait_ms,
    workflow_runner,
)
from tiflow.python.running import Continuing, callee
from tiflow.python.signals import Signal, checked_name
from tiflow.python.workflows import Unchecked
from tiflow.sdk.current import current
from tiflow.sdk.runners import current_starter
from tiflow.spec.model import STRICT_FUTURES
from tiflow.spec.option_kinds import SCHEDULE_KINDS
from tiflow.spec.options import DEPLOY, WORKFLOW, Options, check_options
from tiflow.spec.steps import check_name

if TYPE_CHECKING:
    from tiflow.client.jobs.job import Job
    from tiflow.replay.requests import ReceivedRequest

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)  #: see `task.R_co`
V = TypeVar("V")  #: the value of an `async def` function

_NOBODY: Any = ...  #: not None, so that a receiver which is None by mistake is an error


class Workflow(Function, Generic[P, T_co]):
    """A function whose steps the cluster records. Created by `tiflow.workflow`."""

    __slots__ = ()
    is_workflow = True

    def __init__(self, function: Callable[P, T_co], options: Mapping[str, Any]) -> None:
        super().__init__(function, options)
        given = check_options({**self._explicit_options, **options}, DEPLOY)
        KeyReader(self, given)  # check now, so that errors point to the line with the mistake

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T_co:
        """Run the function in this process, ignoring its options.

        If another workflow calls it, its steps are recorded as steps of that workflow.

        Raises:
            FailedPrecondition: The caller is a workflow, and only one of the two functions is `async def`.
        """
        if awaited_call.get() is not None and not is_async(self):
            raise FailedPrecondition(
                f"an async workflow cannot call the plain workflow {self.__name__}; write `await "
                f"{self.__name__}.submit(...)`, or make it `async def`"
            )
        called_by_worker = callee.get()
        check_plain_call(self)
        try:
            with SetTo(in_plain_workflow, workflow_runner.get() is None):
                value = self._run_here(*args, **kwargs)
        except Continuing:
            if is_callee(self, called_by_worker):
                raise
            raise self._cannot_continue(f"{self.__name__}.submit(...).result()") from None
        if type(value) is CoroutineType and not is_callee(self, called_by_worker):
            value = self._inlined(value)
        return value  # type: ignore[no-any-return]

    def _cannot_continue(self, instead: str) -> FailedPrecondition:
        return FailedPrecondition(
            f"{self.__name__} was called as a plain function, so continue_as_new would restart its caller; "
            f"write {instead}"
        )

    def _inlined(self, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Return what a direct call of an async workflow returns."""
        if awaited_call.get() is not None:
            return self._await_in_workflow(coroutine)
        if workflow_runner.get() is None and not in_plain_workflow.get():
            return _await_without_replay(coroutine)
        coroutine.close()
        raise FailedPrecondition(
            f"a plain workflow cannot call the async workflow {self.__name__}; write "
            f"{self.__name__}.submit(...).result(), or make the caller `async def`"
        )

    async def _await_in_workflow(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        try:
            return await coroutine
        except Continuing:
            raise self._cannot_continue(f"`await {self.__name__}.submit(...)`") from None

    @overload
    def start(self: "Workflow[P, Coroutine[Any, Any, V]]", /, *args: P.args, **kwargs: P.kwargs) -> "Job[V]": ...
    @overload
    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> "Job[T_co]": ...
    def start(self, /, *args: Any, **kwargs: Any) -> Any:
        """Start a job on the cluster, and return it. The job keeps running if this process exits.

        In a workflow, this is a step that starts the job once. The returned job then has only `id`, `result` and
        `signal`, and can be gathered and passed as an argument.

        Raises:
            FailedPrecondition: No cluster is configured or connected.
            InvalidArgument: An option is invalid, or the arguments do not match the function or cannot be pickled.
            AlreadyExists: Another job has the same `id`. If that job makes the same call of a deployed function, and
                was not canceled, it is returned instead.
        """
        runner = self._replay() or current_starter()
        if (len(args), *kwargs) not in self._shapes:
            self._check_arguments(len(args), kwargs)
        return runner.start(self, args, kwargs)

    @overload
    async def astart(
        self: "Workflow[P, Coroutine[Any, Any, V]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> "Job[V]": ...
    @overload
    async def astart(self, /, *args: P.args, **kwargs: P.kwargs) -> "Job[T_co]": ...
    async def astart(self, /, *args: Any, **kwargs: Any) -> Any:
        """Like `start`, without blocking the event loop."""
        return await start_in_thread(self.start, args, kwargs)

    @overload
    def start_many(
        self: "Workflow[P, Coroutine[Any, Any, V]]", /, *iterables: Iterable[Any], **kwargs: Any
    ) -> "list[Job[V]]": ...
    @overload
    def start_many(self, /, *iterables: Iterable[Any], **kwargs: Any) -> "list[Job[T_co]]": ...
    def start_many(self, /, *iterables: Iterable[Any], **kwargs: Any) -> Any:
        """Start a separate job for each item of the iterables, and return the jobs. See `Task.start_many`."""
        rows = rows_of(iterables, self._explicit_options)
        self._check_arguments(len(iterables), kwargs)
        runner = self._replay() or current_starter()
        return runner.start_many(self, rows, kwargs)

    @overload
    async def astart_many(
        self: "Workflow[P, Coroutine[Any, Any, V]]", /, *iterables: Iterable[Any], **kwargs: Any
    ) -> "list[Job[V]]": ...
    @overload
    async def astart_many(self, /, *iterables: Iterable[Any], **kwargs: Any) -> "list[Job[T_co]]": ...
    async def astart_many(self, /, *iterables: Iterable[Any], **kwargs: Any) -> Any:
        """Like `start_many`, without blocking the event loop."""
        return await start_in_thread(self.start_many, iterables, kwargs)

    @overload
    def submit(self: "Workflow[P, Coroutine[Any, Any, V]]", /, *args: P.args, **kwargs: P.kwargs) -> "Future[V]": ...
    @overload
    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> "Future[T_co]": ...
    def submit(self, /, *args: Any, **kwargs: Any) -> Any:
        """In another workflow, start this workflow as a child, and return its future.

        Raises:
            FailedPrecondition: The caller is not a workflow.
        """
        runner = self._replay()
        if runner is None:
            raise FailedPrecondition(
                f"only a workflow on the cluster can submit {self.__name__}; write {self.__name__}.start()"
            )
        if (len(args), *kwargs) not in self._shapes:
            self._check_arguments(len(args), kwargs)
        return runner.submit(self, [(args, kwargs)])[0]

    def options(self, **options: Unpack[Options]) -> "Workflow[P, T_co]":
        """Return a copy of the workflow with other options, as in ``order.options(id="order-42").start(42)``."""
        if "signal" not in options:
            return Workflow(self, options)
        from tiflow.python.calls import with_encoded_signal  # a module that only defines workflows does not need it

        return Workflow(self, with_encoded_signal(options))

    def _replay(self) -> Any:
        """Check that this workflow can run now, and return the replay of the calling workflow, if there is one."""
        self._check_outermost()
        if self._caller_options:
            check_options({name: self._caller_options.get(name) for name in SCHEDULE_KINDS}, WORKFLOW)
        return replay_runner()


async def _await_without_replay(coroutine: Coroutine[Any, Any, Any]) -> Any:
    import asyncio  # most worker processes never need these

    from tiflow.replay.lost_changes import await_without_cluster

    context = copy_context()
    context.run(awaited_call.set, await_without_cluster)
    (value,) = await context.run(asyncio.gather, coroutine)  # in a task with that context
    return value


@overload
def workflow(function: Callable[P, T], /, **options: Unpack[Options]) -> Workflow[P, T]: ...
@overload
def workflow(**options: Unpack[Options]) -> Callable[[Callable[P, T]], Workflow[P, T]]: ...
def workflow(function: Callable[..., Any] | None = None, /, **options: Unpack[Options]) -> Any:
    """Turn a function into a `Workflow`. Calling it directly still runs it in this process.

    The cluster records the outcome of each task that the workflow calls or submits. After a crash or a wait, the
    function runs again from the top, and receives the recorded outcomes instead of rerunning the tasks. It must
    therefore take the same steps each time.

    Example::

        @tiflow.workflow
        def order(item):
            payment = charge(item)
            tiflow.sleep("3d")
            send_mail(payment)

        with tiflow.connect():
            order.start("book")

    Args:
        function: A regular or `async def` function. An async workflow awaits every call of a task, and can use
            asyncio's tasks, timeouts, locks and queues. Put other decorators below this one.
        options: See `Options`.

    Raises:
        TypeError: There is no such option.
        InvalidArgument: An option is invalid. Some are only checked by `submit`.
    """
    if function is None:
        return functools.partial(workflow, **options)
    if not inspect.isfunction(function):
        raise TypeError(
            f"tiflow.workflow needs a function, got {function!r:.80}; pass options by name, as in cron=..."
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function.__name__}: a workflow cannot have `yield`; return a list of its values")

    if _defines_class(inspect.unwrap(function).__code__):
        raise TypeError(
            f"{function.__name__}: a workflow cannot define a class, because each replay would create a new class "
            "that recorded values are not instances of; move it to the top of the module"
        )
    refuse_headers(options)
    if "signal" in options:
        raise InvalidArgument("signal: belongs to a single start; pass it to .options(...)")
    return Workflow(function, options)


def _defines_class(code: CodeType) -> bool:
    """Whether the code defines a class. A class body is the only nested code that does not get new locals."""
    inner = (one for one in code.co_consts if isinstance(one, CodeType))
    return any(not one.co_flags & inspect.CO_NEWLOCALS for one in inner)


def sleep(duration: float | str | timedelta | datetime) -> None:
    """Wait for a number of seconds, for a duration such as ``"3d"``, or until a timezone-aware datetime.

    In a workflow this is a step, and the job occupies no process while it waits. Elsewhere it is `time.sleep`.
    An async workflow awaits `asyncio.sleep` or `timer` instead.

    Raises:
        InvalidArgument: The duration is invalid, or longer than ten years.
    """
    if replay_runner() is None:
        time.sleep(_duration_ms(duration) / 1_000)
    else:
        timer(duration).result()


def timer(duration: float | str | timedelta | datetime) -> "Future[None]":
    """In a workflow, return a future that is done when `sleep` would return. The time counts from this call.

    Example::

        done, _ = tiflow.wait([tiflow.signal("paid"), tiflow.timer("3d")], return_when="FIRST_COMPLETED")

    Raises:
        FailedPrecondition: The caller is not a workflow that runs on the cluster.
    """
    future: Future[None] = _waiting_replay("timer", "has timers").timer(_duration_ms(duration))
    return future


def continue_as_new(*args: Any, **kwargs: Any) -> Never:
    """Restart the workflow with these arguments and an empty step history, so that it can loop forever.

    This waits for the workflow's calls and children, and then exits the function, like `sys.exit`. The job keeps its
    id and any signals that it has not received yet. The steps of each round get new idempotency keys.

    In an app, the next round runs the current version. If the arguments do not fit that version, the run keeps its
    version, and `JobInfo.warnings` says why. A child workflow keeps the version of its parent.

    Raises:
        FailedPrecondition: The caller is not a workflow that runs on the cluster.
    """
    _own_replay("can continue as new").continue_as_new(args, kwargs)


def _waiting_replay(function: str, ability: str) -> Any:
    """Like `_own_replay`, for a function that waits for nothing if its caller discards the future."""
    replay = _own_replay(ability)
    if is_bare_call(sys._getframe(2), function) and running.follows(STRICT_FUTURES):
        raise TypeError(
            f"tiflow.{function} only returns a future; to wait, write tiflow.{function}(...).result(), or await it"
        )
    return replay


def _own_replay(ability: str) -> Runner:
    runner = replay_runner()
    if runner is None:
        raise FailedPrecondition(
            f"only a workflow {ability}; run it with `start`, on a cluster or in `tiflow.testing.eager`"
        )
    return runner


def _duration_ms(duration: float | str | timedelta | datetime) -> int:
    if isinstance(duration, datetime):
        if duration.tzinfo is None:
            raise InvalidArgument(f"duration = {duration}: has no time zone, and executors may differ; add one")
        duration = duration.timestamp() - runners.wall_time()
    return wait_ms(duration, "duration")


def now() -> datetime:
    """Return the current time in UTC.

    In a workflow this is a step, which records the leader's clock in milliseconds, so each replay gets the same time.
    """
    runner = replay_runner()
    if runner is None:
        return datetime.fromtimestamp(runners.wall_time(), UTC)
    return datetime.fromtimestamp(runner.now_ms() / 1_000, UTC)


def uuid() -> UUID:
    """Return a new unique id.

    In a workflow this is a step. The id is derived from the step's key, so it is the same in each replay and after a
    restore. Do not use it as a secret. Elsewhere this is `uuid.uuid4`.
    """
    runner = replay_runner()
    if runner is None:
        return uuid4()
    return UUID(runner.call(Function(_uuid, {}), (), {}))


def _uuid() -> str:
    return str(UUID(current().key, version=4))


def in_workflow() -> bool:
    """Return whether the caller is the code of a running workflow, whose calls of tasks are recorded as steps.

    This is False inside a step, and in a workflow that was called as a plain function. A library can use it to decide
    whether to move its I/O into a task.
    """
    return workflow_runner.get() is not None


def is_replaying() -> bool:
    """Return whether the code of a workflow only repeats what an earlier attempt has done.

    This is True until the code passes the point at which that attempt waited, and while an upgrade is checked or a
    step's value is read. It is False in steps, in other threads and outside workflows. Use it to skip a metric or a
    `print`; tiflow itself drops spans and `logging` records meanwhile. After a crash, the code since the last step
    counts as new again. **Never choose a step by it,** because the replay would then differ.
    """
    runner = workflow_runner.get()
    return runner is not None and runner.is_replaying()


def unchecked(value: T) -> T:
    """Mark a whole argument of a step that replays do not compare. The task receives the value itself.

    Use it for a value that may differ without making the recorded result wrong, such as a history with timestamps, or
    a prompt that a new version has edited. Replays tell concurrent calls of one task apart by their arguments, so
    leave a checked argument that differs between such calls. Outside a workflow, the value is returned unchanged.

    Example::

        reply = ask_model(tiflow.unchecked(history), turn=3)
    """
    if workflow_runner.get() is None or type(value) is Unchecked:
        return value
    return Unchecked(value)  # type: ignore[return-value]


@overload
def signal(name: Signal[T]) -> "Future[T]": ...
@overload
def signal(name: str) -> "Future[Any]": ...
@overload
def signal(name: str | Signal[Any], value: object = None, *, to: "str | Job[Any] | Future[Any]") -> None: ...
def signal(name: str | Signal[Any], value: object = None, *, to: Any = _NOBODY) -> "Future[Any] | None":
    """In a workflow, return a future for the value of the next signal with this name; see `Job.signal`. With `to`,
    send a signal to another workflow instead, exactly once, as a step.

    Signals are kept in order until the workflow receives them. A signal is consumed only when a wait reports its
    future as done, or when the future is passed to a task. A wait that times out, or that returns because another
    future finished first, does not consume a signal.

    Args:
        name: Name of the signal, or a `Signal`. A value that does not fit or cannot be unpickled is set aside, and
            the future keeps waiting. The future of a `Signal` cannot be passed to a task.
        value: With `to`, any picklable value of up to 64 KiB.
        to: The id of a job in the same project, a job from `start`, or the future of a child workflow.

    Raises:
        FailedPrecondition: The caller is not a workflow that runs on the cluster. Or the receiver does not exist, has
            ended, is not a workflow or has too many signals; each replay raises the same error.
        InvalidArgument: An argument is invalid.
    """
    if to is not _NOBODY:
        _own_replay("can send a signal as a step").send_signal(checked_name(name, value), value, to)
        return None
    if value is not None:
        raise InvalidArgument("value: needs a receiver; add to=JOB")
    future: Future[Any] = _waiting_replay("signal", "receives signals").signal(*_name_and_converter(name))
    return future


def request(name: str | Signal[Any]) -> "Future[ReceivedRequest]":
    """In a workflow, return a future for the next request with this name; see `Job.ask`.

    A request is a signal whose sender waits for an answer, so the rules of `signal` apply. The result of the future
    is a `tiflow.types.ReceivedRequest`. Neither that object nor the future can be passed to a task.

    Example::

        request = tiflow.request("coupon").result()
        request.reply(apply_coupon(request.value))

    Raises:
        FailedPrecondition: The caller is not a workflow that runs on the cluster.
    """
    future: Future[ReceivedRequest] = _waiting_replay("request", "receives requests").request(
        *_name_and_converter(name)
    )
    return future


def _name_and_converter(name: str | Signal[Any]) -> tuple[str, Converter | None]:
    if isinstance(name, Signal):
        return name.name, name._convert
    check_name(name)
    return name, None
