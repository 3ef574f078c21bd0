"""The decorator `tiflow.job`, and what its functions can wait for."""

import functools
import inspect
import os
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from types import CodeType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypedDict, TypeVar, Unpack, cast, overload

from tiflow.base.values import parse_duration_ms
from tiflow.client.options import FollowUp, check_name
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import running
from tiflow.sdk.task import pool_options
from tiflow.spec.model import Limits, Millis
from tiflow.spec.steps import NAME_CHARS_MAX, WAIT_MS_MAX

if TYPE_CHECKING:
    from tiflow.client.handle import JobHandle

P = ParamSpec("P")
T = TypeVar("T")

SCHEDULE_OPTIONS = ("cron", "timezone", "overlap", "missed")
_OWN_OPTIONS = ("id", "labels", "on_failure", "on_success")


class DurableOptions(TypedDict, total=False):
    """Options of `tiflow.job` and `Job.options`. Each one is optional, and None restores its default."""

    id: str | None  #: job id, by which it gets signals; a second job with it is refused. By default a generated one
    cron: str | None  #: when it starts after `tiflow deploy`; with the next four as in `Schedules.create`
    timezone: str | None
    overlap: str | None
    missed: str | None
    timeout: float | str | None  #: time limit for the whole job, in seconds or as in ``"2h"``; at most 30 days
    #: as in `CommonOptions`, or another function of `tiflow.job`; if that has a parameter, it gets the event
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


class Job(Generic[P, T]):
    """A function that can run as a durable job, as `tiflow.job` returns it."""

    def __init__(self, function: Callable[P, T], options: Mapping[str, Any]) -> None:
        self._function = function
        self._options = {name: value for name, value in options.items() if value is not None}
        for name in options:
            check_name(name, DurableOptions.__annotations__)
        self._job_options()  # reports mistakes at the line that has them

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run the function in this process. Options have no effect. In another job, it takes steps for that one."""
        return self._function(*args, **kwargs)

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> "JobHandle":
        """Start a job on the current cluster. From then on it does not need this process.

        In another job, this is a step of that one, and returns a future like those of tasks.

        Raises:
            FailedPrecondition: `tiflow.cluster` was not called.
            InvalidArgument: An option is invalid, or an argument cannot be pickled.
            AlreadyExists: Another job has the same `id`.
        """
        if running.job is not None:
            return cast("JobHandle", running.job.start(self._function, self._job_options(), args, kwargs))
        from tiflow.client.connection import current
        from tiflow.client.workflows.submission import submit

        return submit(current().client, self, args, kwargs)

    def options(self, **options: Unpack[DurableOptions]) -> "Job[P, T]":
        """Return the same function with other options, as in ``order.options(id="order-42").submit(42)``."""
        return Job(self._function, self._options | options)

    def _job_options(self) -> dict[str, Any]:
        """Return `JobOptions`."""
        own = {name: value for name, value in self._options.items() if name in _OWN_OPTIONS}
        given = pool_options({n: value for n, value in self._options.items() if n not in (*own, *SCHEDULE_OPTIONS)})
        if "timeout_s" in given:
            given["job_timeout_s"] = given.pop("timeout_s")
        return given | own


@overload
def job(function: Callable[P, T], /, **options: Unpack[DurableOptions]) -> Job[P, T]: ...
@overload
def job(**options: Unpack[DurableOptions]) -> Callable[[Callable[P, T]], Job[P, T]]: ...
def job(function: Callable[..., Any] | None = None, /, **options: Unpack[DurableOptions]) -> Any:
    """Make a function a durable job, with the methods `submit` and `options` of `Job`. Calling it still runs it here.

    The cluster records the outcome of each task that the job calls or submits. After a crash or a wait, the function
    runs again from its top, and gets the recorded outcomes instead. So it must take the same steps each time.

    Example::

        @tiflow.job
        def order(item):
            payment = charge(item)
            tiflow.sleep("3d")
            send_mail(payment)

        with tiflow.cluster():
            order.submit("book")

    Args:
        function: A function without `async` and `yield`. Other decorators belong below this one.
        options: See `DurableOptions`.

    Raises:
        TypeError: There is no such option.
        InvalidArgument: An option is invalid. Some are only checked by `submit`.
    """
    if function is None:
        return functools.partial(job, **options)
    if not inspect.isfunction(function):
        raise TypeError(f"tiflow.job needs a function, got {function!r:.80}; options have names, as in cron=...")
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise TypeError(
            f"{function.__name__}: a job cannot have `async` or `yield`, because its steps must have a fixed order; "
            "its tasks can be async, and `submit` runs them in parallel"
        )

    if _defines_class(inspect.unwrap(function).__code__):
        raise TypeError(
            f"{function.__name__}: a job cannot define a class, because each replay would make another one, which "
            "recorded values do not have; move it to the top of the module"
        )

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:  # a real function, as for tasks
        return function(*args, **kwargs)

    made: Job[..., Any] = Job(call, options)
    vars(call).update(submit=made.submit, options=made.options)
    return call


def _defines_class(code: CodeType) -> bool:
    """The body of a class is the only inner code that does not get new locals."""
    inner = (one for one in code.co_consts if isinstance(one, CodeType))
    return any(not one.co_flags & inspect.CO_NEWLOCALS for one in inner)


def as_job(function: object) -> Job[..., Any] | None:
    """Return the `Job` of a decorated function; None for all other objects."""
    owner = getattr(vars(function).get("submit"), "__self__", None) if inspect.isfunction(function) else function
    return owner if isinstance(owner, Job) else None


def sleep(duration: float | str | timedelta | datetime) -> None:
    """Wait for seconds, a duration such as ``"3d"``, or until a time with a time zone.

    In a durable job this is a step, during which the job has no process. Elsewhere it is `time.sleep`.

    Raises:
        InvalidArgument: The duration is invalid, or longer than ten years.
    """
    if isinstance(duration, datetime):
        if duration.tzinfo is None:
            raise InvalidArgument(f"duration = {duration}: has no time zone, and executors may differ; add one")
        duration = duration.timestamp() - time.time()
    duration_ms = _duration_ms(duration, "duration")
    if running.job is None:
        time.sleep(duration_ms / 1_000)
    else:
        running.job.sleep(duration_ms)


def wait_for_signal(name: str, timeout: float | str | timedelta | None = None) -> Any:
    """In a durable job, return the value of the next signal with this name; see `Client.signal`.

    Signals that came earlier are kept, in order. The job has no process while it waits.

    Raises:
        TimeoutError: None has come within `timeout`, which is given as for `sleep`.
        FailedPrecondition: This is not the function of a durable job.
    """
    check_signal_name(name)
    timeout_ms = None if timeout is None else _duration_ms(timeout, "timeout")
    if running.job is None:
        raise FailedPrecondition(
            "only the function of a job gets signals, and only in the cluster; start it with `submit`"
        )
    return running.job.wait_for_signal(name, timeout_ms)


def check_signal_name(name: object) -> None:
    if not (isinstance(name, str) and 0 < len(name) <= NAME_CHARS_MAX and name.isprintable()):
        raise InvalidArgument(f"name = {name!r:.80}: must be a text of 1 to {NAME_CHARS_MAX} printable characters")


def _duration_ms(value: Any, key: str) -> Millis:
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, int | float) and not isinstance(value, bool):
        value = f"{max(value, 0):.3f}s"
    return parse_duration_ms(value, key, 0, WAIT_MS_MAX)
