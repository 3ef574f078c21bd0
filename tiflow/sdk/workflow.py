"""The decorator `tiflow.workflow`, and what its functions can wait for."""

import functools
import inspect
import time
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from types import CodeType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, Unpack, overload

from tiflow.base.values import parse_duration_ms
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import running
from tiflow.spec.model import Millis
from tiflow.spec.options import DEPLOY, Options, check_options
from tiflow.spec.steps import NAME_CHARS_MAX, WAIT_MS_MAX

if TYPE_CHECKING:
    from tiflow.client.handle import JobHandle

P = ParamSpec("P")
T = TypeVar("T")

SCHEDULE_OPTIONS = ("cron", "timezone", "overlap", "missed")


class Workflow(Generic[P, T]):
    """A function that can run as a durable job, as `tiflow.workflow` returns it."""

    def __init__(self, function: Callable[P, T], options: Mapping[str, Any]) -> None:
        self._function = function
        self._options = {name: value for name, value in options.items() if value is not None}
        check_options(options, DEPLOY)  # reports mistakes at the line that has them

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run the function in this process. Options have no effect. In another job, it takes steps for that one."""
        return self._function(*args, **kwargs)

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> "JobHandle":
        """Start a job on the current cluster. From then on it does not need this process."""
        if running.job is not None:
            raise FailedPrecondition("a workflow cannot use `start`; use `submit` to start a child")
        from tiflow.client.connect import current_client
        from tiflow.client.workflows.submission import submit

        return submit(current_client(), self, args, kwargs)

    def submit(self, /, *args: Any, **kwargs: Any) -> Any:
        """In another workflow, start this workflow as a child and return its future."""
        if running.job is None:
            raise FailedPrecondition("only a workflow can submit another workflow; use `start`")
        return running.job.start(self._function, self._job_options(), args, kwargs)

    def options(self, **options: Unpack[Options]) -> "Workflow[P, T]":
        """Return the same function with other options, as in ``order.options(id="order-42").start(42)``."""
        return Workflow(self._function, self._options | options)

    def _job_options(self) -> dict[str, Any]:
        """Return `Options`."""
        return {name: value for name, value in self._options.items() if name not in SCHEDULE_OPTIONS}


@overload
def workflow(function: Callable[P, T], /, **options: Unpack[Options]) -> Workflow[P, T]: ...
@overload
def workflow(**options: Unpack[Options]) -> Callable[[Callable[P, T]], Workflow[P, T]]: ...
def workflow(function: Callable[..., Any] | None = None, /, **options: Unpack[Options]) -> Any:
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
        options: See `Options`.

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

    made: Workflow[..., Any] = Workflow(call, options)
    vars(call).update(start=made.start, submit=made.submit, options=made.options)
    return call


def _defines_class(code: CodeType) -> bool:
    """The body of a class is the only inner code that does not get new locals."""
    inner = (one for one in code.co_consts if isinstance(one, CodeType))
    return any(not one.co_flags & inspect.CO_NEWLOCALS for one in inner)


def as_job(function: object) -> Workflow[..., Any] | None:
    """Return the `Workflow` of a decorated function; None for all other objects."""
    owner = getattr(vars(function).get("submit"), "__self__", None) if inspect.isfunction(function) else function
    return owner if isinstance(owner, Workflow) else None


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


class _Signal:
    def __init__(self, name: str) -> None:
        self._name = name

    def result(self, timeout: float | str | timedelta | None = None) -> Any:
        timeout_ms = None if timeout is None else _duration_ms(timeout, "timeout")
        return running.job.wait_for_signal(self._name, timeout_ms)


def signal(name: str) -> _Signal:
    """In a workflow, return a future of the next signal with this name."""
    check_signal_name(name)
    if running.job is None:
        raise FailedPrecondition("only a workflow receives signals, and only in the cluster; run it with `start`")
    return _Signal(name)


def check_signal_name(name: object) -> None:
    if not (isinstance(name, str) and 0 < len(name) <= NAME_CHARS_MAX and name.isprintable()):
        raise InvalidArgument(f"name = {name!r:.80}: must be a text of 1 to {NAME_CHARS_MAX} printable characters")


def _duration_ms(value: Any, key: str) -> Millis:
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, int | float) and not isinstance(value, bool):
        value = f"{max(value, 0):.3f}s"
    return parse_duration_ms(value, key, 0, WAIT_MS_MAX)
