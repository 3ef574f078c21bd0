"""The decorator `tiflow.workflow`, and what its functions can wait for."""

import functools
import inspect
import os
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from types import CodeType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypedDict, TypeVar, Unpack, overload

from tiflow.client.calls.call_options import pool_options
from tiflow.client.options import FollowUp, check_name
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python.future import Future
from tiflow.python.runner import Function, replay_runner
from tiflow.spec.model import Limits
from tiflow.spec.steps import NAME_CHARS_MAX, wait_ms

if TYPE_CHECKING:
    from tiflow.client.handle import JobHandle

P = ParamSpec("P")
T = TypeVar("T")

SCHEDULE_OPTIONS = ("cron", "timezone", "overlap", "missed")
_OWN_OPTIONS = ("id", "labels", "on_failure", "on_success")


class DurableOptions(TypedDict, total=False):
    """Options of `tiflow.workflow` and `Workflow.options`. Each one is optional, and None restores its default."""

    id: str | None  #: job id, by which it gets signals; a second job with it is refused. By default a generated one
    cron: str | None  #: when it starts after `tiflow deploy`; with the next four as in `Schedules.create`
    timezone: str | None
    overlap: str | None
    missed: str | None
    timeout: float | str | None  #: time limit for the whole job, in seconds or as in ``"2h"``; at most 30 days
    #: as in `CommonOptions`, or another function of `tiflow.workflow`; if that has a parameter, it gets the event
    on_failure: FollowUp | Callable[..., Any] | None
    on_success: FollowUp | Callable[..., Any] | None  #: the same for a job that has finished
    labels: Mapping[str, str] | None  #: as in `CommonOptions`, like the following ones
    priority: int | None
    project: str | None
    secrets: Mapping[str, str] | None  #: its steps get them, too, like the next two
    env: Sequence[str] | str | os.PathLike[str] | None
    working_dir: str | os.PathLike[str] | None
    cpu: float | None  #: as in `CallOptions`, like the following ones; for the process of the function only
    memory: int | str | None
    gpu: int | None
    resources: Mapping[str, float | str] | None
    selectors: Sequence[str] | None
    limits: Limits | None


class Workflow(Function, Generic[P, T]):
    """A function whose steps the cluster records, as `tiflow.workflow` returns it."""

    __slots__ = ()
    is_workflow = True

    def __init__(self, function: Callable[P, T], options: Mapping[str, Any]) -> None:
        super().__init__(function, options)
        for name in options:
            check_name(name, DurableOptions.__annotations__)
        self._job_options()  # reports mistakes at the line that has them

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run the function in this process, without its options. In another workflow, it takes steps for that one."""
        return self.run_here(*args, **kwargs)  # type: ignore[no-any-return]

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> "JobHandle":
        """Start a job on the cluster, and return it. The job does not need this process.

        Raises:
            FailedPrecondition: No cluster is configured or connected, or the caller is a workflow.
            InvalidArgument: An option is invalid, or an argument cannot be pickled.
            AlreadyExists: Another job has the same `id`.
        """
        self.check_outermost()
        if (runner := replay_runner()) is not None:
            runner.start(self, args, kwargs)  # raises the error
        from tiflow.client.connect import current_client  # most worker processes never need the client
        from tiflow.client.workflows.submission import submit

        return submit(current_client(), self, args, kwargs)

    async def astart(self, /, *args: P.args, **kwargs: P.kwargs) -> "JobHandle":
        """Like `start`, without blocking the event loop."""
        import asyncio  # most worker processes never need it

        return await asyncio.to_thread(self.start, *args, **kwargs)

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> "Future[T]":
        """In another workflow, start this workflow as a child, and return its future.

        Raises:
            FailedPrecondition: The caller is not a workflow.
        """
        self.check_outermost()
        runner = replay_runner()
        if runner is None:
            raise FailedPrecondition(
                f"only a workflow on the cluster can submit {self.__name__}; write {self.__name__}.start()"
            )
        future: Future[T] = runner.submit(self, [(args, kwargs)])[0]
        return future

    def options(self, **options: Unpack[DurableOptions]) -> "Workflow[P, T]":
        """Return the same function with other options, as in ``order.options(id="order-42").start(42)``."""
        return Workflow(self, options)

    def _job_options(self) -> dict[str, Any]:
        """Return `JobOptions`."""
        own = {name: value for name, value in self.explicit_options.items() if name in _OWN_OPTIONS}
        given = pool_options(
            {n: value for n, value in self.explicit_options.items() if n not in (*own, *SCHEDULE_OPTIONS)}
        )
        if "timeout_s" in given:
            given["job_timeout_s"] = given.pop("timeout_s")
        return given | own


@overload
def workflow(function: Callable[P, T], /, **options: Unpack[DurableOptions]) -> Workflow[P, T]: ...
@overload
def workflow(**options: Unpack[DurableOptions]) -> Callable[[Callable[P, T]], Workflow[P, T]]: ...
def workflow(function: Callable[..., Any] | None = None, /, **options: Unpack[DurableOptions]) -> Any:
    """Make a function a `Workflow`. Calling it still runs it here.

    The cluster records the outcome of each task that the job calls or submits. After a crash or a wait, the function
    runs again from its top, and gets the recorded outcomes instead. So it must take the same steps each time.

    Example::

        @tiflow.workflow
        def order(item):
            payment = charge(item)
            tiflow.sleep("3d")
            send_mail(payment)

        with tiflow.connect():
            order.start("book")

    Args:
        function: A function without `async` and `yield`. Other decorators belong below this one.
        options: See `DurableOptions`.

    Raises:
        TypeError: There is no such option.
        InvalidArgument: An option is invalid. Some are only checked by `submit`.
    """
    if function is None:
        return functools.partial(workflow, **options)
    if not inspect.isfunction(function):
        raise TypeError(f"tiflow.workflow needs a function, got {function!r:.80}; options have names, as in cron=...")
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise TypeError(
            f"{function.__name__}: a workflow cannot have `async` or `yield`, because its steps need a fixed order; "
            "its tasks can be async, and `submit` runs them in parallel"
        )

    if _defines_class(inspect.unwrap(function).__code__):
        raise TypeError(
            f"{function.__name__}: a workflow cannot define a class, because each replay makes another one, which "
            "recorded values do not have; move it to the top of the module"
        )
    return Workflow(function, options)


def _defines_class(code: CodeType) -> bool:
    """The body of a class is the only inner code that does not get new locals."""
    inner = (one for one in code.co_consts if isinstance(one, CodeType))
    return any(not one.co_flags & inspect.CO_NEWLOCALS for one in inner)


def sleep(duration: float | str | timedelta | datetime) -> None:
    """Wait for seconds, a duration such as ``"3d"``, or until a time with a time zone.

    In a workflow this is a step, during which the job has no process. Elsewhere it is `time.sleep`.

    Raises:
        InvalidArgument: The duration is invalid, or longer than ten years.
    """
    if isinstance(duration, datetime):
        if duration.tzinfo is None:
            raise InvalidArgument(f"duration = {duration}: has no time zone, and executors may differ; add one")
        duration = duration.timestamp() - time.time()
    duration_ms, runner = wait_ms(duration, "duration"), replay_runner()
    if runner is None:
        time.sleep(duration_ms / 1_000)
    else:
        runner.sleep(duration_ms)


def signal(name: str) -> "Future[Any]":
    """In a workflow, return a future for the value of the next signal with this name; see `Job.signal`.

    Signals are kept in order until the workflow receives them. A future receives its signal when a wait reports the
    future as done, or when it is passed to a task. So a wait that times out or loses a race consumes no signal.

    Raises:
        FailedPrecondition: The caller is not a workflow that runs on the cluster.
    """
    check_signal_name(name)
    runner = replay_runner()
    if runner is None:
        raise FailedPrecondition("only a workflow receives signals, and only on the cluster; run it with `start`")
    future: Future[Any] = runner.signal(name)
    return future


def check_signal_name(name: object) -> None:
    if not (isinstance(name, str) and 0 < len(name) <= NAME_CHARS_MAX and name.isprintable()):
        raise InvalidArgument(f"name = {name!r:.80}: must be a text of 1 to {NAME_CHARS_MAX} printable characters")
