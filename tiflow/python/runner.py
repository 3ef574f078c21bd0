"""What `Task` and `Workflow` have in common, and the interface of whatever runs their calls.

Every call is handed to the current runner. While a workflow function is running, the runner is that workflow's
replay, which records steps. Everywhere else, the runner belongs to the current client, and sends calls to the
cluster.
"""

import functools
import inspect
import os
import pkgutil
import re
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from datetime import timedelta
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Never, Protocol, Self, TypeAlias
from weakref import WeakSet

from msgspec import json

from tiflow.base.annotations import signature_of
from tiflow.base.durations import duration_ms
from tiflow.base.startup import if_imported
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import running
from tiflow.python.scheduled import with_scheduled
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.deployed.signatures import VAR_KEYWORD, VAR_POSITIONAL, Parameter, check_fit
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import MAPS_OF_ROWS, NO_APP, TASKS_PER_JOB_MAX, Millis
from tiflow.spec.option_kinds import CALL_KINDS
from tiflow.spec.options import FOLLOW_UPS, NEED_RETRIES, STEP, Place, retry_functions
from tiflow.spec.steps import WAIT_MS_MAX

Arguments: TypeAlias = tuple[tuple[Any, ...], dict[str, Any]]  #: the positional and keyword arguments of one call
Converter = Callable[[object], Any]  #: converts the value of a typed signal, or raises InvalidArgument

WRAPPERS_MAX = 100  #: depth to which decorators and partials are followed
_FUNCTION_NAME = re.compile(r"[\w.]+:[\w.]+")  #: URLs and secrets have a slash
SHAPES_MAX = 100  #: see `Function._shapes`
#: what to write instead of the methods of a Celery task
_CELERY_METHODS = {
    "delay": "{}.start(...)",
    "apply_async": "{}.options(...).start(...)",
    "delay_on_commit": "tiflow.django.start_on_commit({}, ...)",
}


class Function:
    """A function, or its name as ``"module:name"``, with the options that the user has given.

    It behaves like the function: it has the same name, docstring and signature, it becomes a method in a class, and
    it is pickled by name if it can be imported. Its own fields are slots, so `functools.wraps` does not copy them.

    Attributes:
        _explicit_options: The options that were given. Subclasses check them.
        _caller_options: The options that were set after decoration, even to None. A call by name sends only these.
        _unset_options: The names of the options that were set to None, so that the app's defaults do not apply.
    """

    __slots__ = (
        "__dict__",
        "__weakref__",
        "_as_step",
        "_caller_options",
        "_explicit_options",
        "_method",
        "_retry_functions",
        "_reusable",
        "_shapes",
        "_unset_options",
        "_wrapped",
    )
    is_workflow = False
    is_command = False
    __name__: str
    __qualname__: str

    def __init__(self, function: Callable[..., Any] | str, options: Mapping[str, Any]) -> None:
        merged = {**options_of(function), **options}
        self._explicit_options = {name: value for name, value in merged.items() if value is not None}
        self._caller_options: dict[str, Any] = {}
        self._retry_functions = retry_functions(merged["retry_on"]) if "retry_on" in merged else []
        self._unset_options = tuple(sorted(merged.keys() - self._explicit_options.keys()))
        #: The calls that are known to fit the function, each as the number of positional arguments and the keywords.
        #: Callers look here before they call `_check_arguments`, so that a correct call costs next to nothing.
        self._shapes: set[tuple[int | str, ...]] = set()
        self._reusable: Any = None  #: what the client has prepared for the newest `submit` or `start`
        self._as_step: Any = None  #: what a replay has derived from the options
        if isinstance(function, Function):
            self._caller_options = {**function._caller_options, **options}
            self._unset_options += function._unset_options
            self._shapes = function._shapes
            function = function._origin
        self._wrapped = function  #: another `Function`, if this object is a copy of it with different options
        if isinstance(function, str):
            self.__module__, _, self.__qualname__ = function.partition(":")
            self.__name__ = self.__qualname__.rpartition(".")[2]
            if not all(map(str.isidentifier, (*self.__module__.split("."), *self.__qualname__.split(".")))):
                raise InvalidArgument(f'function = {function!r:.80}: must be a function, or "module:function"')
        else:
            self.__name__ = self.__qualname__ = name_of(function)
            functools.update_wrapper(self, function, updated=())

    @property
    def _origin(self) -> "Function":
        return self._wrapped if isinstance(self._wrapped, Function) else self

    @property
    def function(self) -> Callable[..., Any] | str:
        """The undecorated function, or its name."""
        return self._origin._wrapped

    @property
    def _target(self) -> Callable[..., Any] | str:
        """What to send to a worker: the object that the module has under the function's name, or else the function.

        The decorator has rebound the function's name to this object, so the function itself cannot be imported.
        """
        named = find_by_name(self)
        functions = self._retry_functions
        is_named = isinstance(named, Function) and named._origin is self._origin
        if is_named and (not functions or functions == named._retry_functions):  # type: ignore[attr-defined]
            return named  # type: ignore[return-value]
        if functions:  # only this object can bring them to the worker
            return self
        return self.function

    def _run_here(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the undecorated function in this process."""
        if replacements and self._origin in replacements:
            return replacements[self._origin](*args, **kwargs)
        function = self.function
        if isinstance(function, str):
            return pkgutil.resolve_name(function)(*args, **kwargs)
        return function(*args, **with_scheduled(function, args, kwargs))

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._run_here(*args, **kwargs)

    def _check_arguments(self, positional: int, keywords: Collection[str]) -> None:
        """Raise InvalidArgument if Python would refuse to call the function with such arguments."""
        function = self.function
        if not self.is_command and not isinstance(function, str):
            try:  # a decorator may pass other arguments than it receives, so the outermost signature counts
                declared = signature_of(function, follow_wrapped=False).parameters.values()
            except (TypeError, ValueError):  # some built-in functions have no signature
                pass
            else:
                check_fit(self.__name__, list(map(plain_parameter, declared)), positional, keywords)
        if len(self._shapes) < SHAPES_MAX:
            self._shapes.add((positional, *keywords))

    def _check_outermost(self) -> None:
        """Raise TypeError if another decorator is above this one, because the cluster would skip that decorator."""
        named = find_by_name(self)
        if named is self or named is self._wrapped:
            return
        if named is not self._target and any(layer is self._origin for layer in layers(named)):
            raise TypeError(
                f"{self.__name__} has a decorator above the tiflow decorator, which the cluster would skip; move "
                "it below the tiflow decorator"
            )

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        if instance is None:
            return self
        # reuse one object, so that bound methods compare equal and weak references to them stay alive
        if not hasattr(self, "_method"):
            self._method = functools.update_wrapper(_Method(self), self, updated=())
        return MethodType(self._method, instance)  # type: ignore[return-value]

    if not TYPE_CHECKING:  # type checkers must not accept misspelled names

        def __getattr__(self, name: str) -> Any:
            """Provide the attributes of the function, such as `cache_clear`, and `__code__` for `inspect`."""
            if name in (*Function.__slots__, "function", "_origin") or isinstance(self._wrapped, str):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            if name in _CELERY_METHODS and not hasattr(self._wrapped, name):
                instead = _CELERY_METHODS[name].format(self.__name__)
                raise AttributeError(f"{self.__name__} has no method {name}; write {instead}")
            return getattr(self._wrapped, name)

        def __setattr__(self, name: str, value: Any) -> None:
            """IPython's autoreload updates a function by assigning it the `__dict__` of its edited version."""
            if name == "__dict__" and "__wrapped__" in value:
                self._wrapped = value["__wrapped__"]
            object.__setattr__(self, name, value)

    def __reduce__(self) -> str | tuple[Any, ...]:
        if self.__module__ != "__main__" and find_by_name(self) is self:
            return self.__qualname__
        state = self._wrapped, self._explicit_options, self._caller_options, self._unset_options, vars(self)
        return _new, (type(self),), state, None, None, _set_state

    def __repr__(self) -> str:
        return f"<tiflow.{type(self).__name__} {self.__module__}:{self.__qualname__}>"


class _Method(functools.partial[Any]):
    """The function behind a bound method. The method exposes this object's attributes, which lack its instance."""

    def __getattr__(self, name: str) -> Any:
        if name in ("submit", "map", "start", "astart", "start_map", "options"):
            raise AttributeError(
                f"{name} of the method {self.__qualname__} would not get the object; take the method from its class, "
                f"and pass the object, as in {self.__qualname__}.submit(the_object, ...)"
            )
        return getattr(self.func, name)


def _new(kind: type[Function]) -> Function:
    made = object.__new__(kind)
    made._reusable = made._as_step = None
    made._shapes = set()
    return made


def _set_state(made: Function, state: tuple[Any, ...]) -> None:
    made._wrapped, made._explicit_options, made._caller_options, made._unset_options, attributes = state
    made._retry_functions = retry_functions(made._explicit_options.get("retry_on"))
    vars(made).update(attributes)
    # Each replay loads the tasks of a script again, and should not have to check the most common call again.
    if type(made._wrapped) is FunctionType and not made._wrapped.__code__.co_kwonlyargcount:
        made._shapes.add((made._wrapped.__code__.co_argcount,))


def plain_parameter(parameter: inspect.Parameter) -> Parameter:
    """Describe a parameter without its type hint and its default."""
    is_required = parameter.default is parameter.empty and parameter.kind not in (VAR_POSITIONAL, VAR_KEYWORD)
    return Parameter(parameter.name, int(parameter.kind), is_required)


def callable_of(function: Callable[..., Any] | str) -> Callable[..., Any]:
    """Return what a worker calls for a function, for its name, or for a task."""
    if replacements and isinstance(function, Function) and function._origin in replacements:
        return function._origin
    target = function._target if isinstance(function, Function) else function
    if isinstance(target, str):
        return functools.partial(call_by_name, target, tuple(options_of(function)))
    return target


def undecorated(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function of a task if the task would only pass the call of a worker on, and otherwise the task."""
    if not isinstance(function, Function) or function.is_workflow or replacements:
        return function
    has_limits = "limit" in function._explicit_options or "concurrency" in function._explicit_options
    if has_limits or function._retry_functions or type(function._wrapped) is not FunctionType:
        return function
    return function._wrapped


def call_by_name(name: str, given: Collection[str], /, *args: Any, **kwargs: Any) -> Any:
    """Import the function ``"module:name"``, and call it. See `check_named` for `given`."""
    function = pkgutil.resolve_name(name)
    check_named(name, function, given)
    running.callee.set(function)
    return function(*args, **kwargs)


def check_named(name: str, function: object, given: Collection[str]) -> None:
    """Raise CannotRun if calling a function by name alone would bypass its decorator. `given` holds the names of
    the caller's options."""
    if wraps_workflow(function):
        raise CannotRun(
            f'function = "{name}": is a workflow, and a task would not record its steps; import it and use its '
            "start method, or deploy it"
        )
    own = options_of(function)
    lost = [f"{key}={own[key]!r:.80}" for key in own if key in CALL_KINDS and key not in (*given, "output")]
    if lost:
        raise CannotRun(
            f'function = "{name}": its decorator has {", ".join(lost)}, which cannot be applied when it is called by '
            "name; pass these options together with the name, or import the task and call it"
        )


def resolved(function: object) -> object:
    """Import the function that a result of `callable_of` only names. Return any other callable unchanged."""
    if isinstance(function, functools.partial) and function.func is call_by_name:
        with running.importing():
            return pkgutil.resolve_name(function.args[0])
    return function


def is_async(function: object) -> bool:
    """Return whether a callable is an async def function, wraps one, or may turn out to be one."""
    for layer in layers(function):
        if layer is call_by_name or any(map(inspect.iscoroutinefunction, (layer, type(layer).__call__))):
            return True
    return False


def wraps_workflow(function: object) -> bool:
    """Return whether a callable is a workflow, or wraps one."""
    return any(issubclass(type(layer), Function) and layer.is_workflow for layer in layers(function))


def find_by_name(function: object) -> object:
    """Return what the module of a function has under the function's name, or None."""
    found: object = sys.modules.get(getattr(function, "__module__", None) or "")
    for part in getattr(function, "__qualname__", "").split("."):
        found = getattr(found, part, None)
    return found


def layers(function: Any) -> Iterator[Any]:
    """Yield a callable, and then everything that it wraps as a partial, a bound method or a decorator."""
    for _ in range(WRAPPERS_MAX):
        if function is None:
            return
        yield function
        if isinstance(function, functools.partial):
            function = function.func
        elif isinstance(function, MethodType):
            function = function.__func__
        else:
            function = getattr(function, "__wrapped__", None)


def options_of(function: object, place: Place | None = None) -> Mapping[str, Any]:
    """Return the options of the task or workflow that a callable is or wraps. For `place`, see `options_for`."""
    for layer in layers(function):
        if not issubclass(type(layer), Function):
            continue
        if place is None:
            return layer._explicit_options  # type: ignore[no-any-return]
        return options_for(layer, place)
    return {}


def options_for(function: Function, place: Place) -> dict[str, Any]:
    """Return the options for one way of calling a function. They must still be passed to `check_options`.

    The options of a decorator are defaults, so those that cannot apply here are left out. The options of the caller
    all stay, and are refused if they cannot apply. So is `gang`, because a member of a gang cannot run alone, and
    the `outputs` of a step, because the files would be lost. For functions, `replay.specs.check_files` does that.

    In the processes of an app, the app's `defaults` lie beneath the options of each Python task. A workflow gets
    only their follow-ups. Other callers need not know the defaults, because the deployed function has them.
    """
    options, defaults = function._explicit_options, app_defaults()
    if defaults and not function.is_command:
        unset = set(function._unset_options)
        if function.is_workflow:
            unset.update(defaults.keys() - FOLLOW_UPS)
        if "retries" in unset:
            unset.update(NEED_RETRIES)
        options = (
            _with_follow_ups({name: defaults[name] for name in defaults if name not in unset}, function) | options
        )
    if not options:
        return {}
    kept = {*place.options, *function._caller_options, "gang"}
    if options.get("outputs") and place is STEP and function.is_command:
        kept.add("outputs")
    if options.get("unique") is None and "if_exists" not in function._caller_options:
        kept.discard("if_exists")
    return {name: value for name, value in options.items() if name in kept}


def app_defaults() -> Mapping[str, Any]:
    """Return the `defaults` of the app. Only the app's own processes and eager mode know them."""
    if running.own_app().defaults == NO_APP.defaults:
        return eager_defaults
    return json.decode(running.own_app().defaults, type=dict)


def _with_follow_ups(defaults: dict[str, Any], function: Function) -> dict[str, Any]:
    """Import the follow-ups that the defaults of an app name as "module:function". These get no such default."""
    imported = {}
    for key in FOLLOW_UPS:
        name = defaults.get(key)
        if type(name) is not str or not _FUNCTION_NAME.fullmatch(name):
            continue
        try:
            imported[key] = pkgutil.resolve_name(name)
        except (ImportError, AttributeError) as error:
            raise InvalidArgument(f'defaults.{key} = "{name}": cannot be imported ({error}); correct it') from None
    if any(getattr(one, "_origin", None) is function._origin for one in imported.values()):
        return {name: value for name, value in defaults.items() if name not in imported}
    return defaults | imported


def check_iterables(method: str, iterables: tuple[Iterable[Any], ...]) -> None:
    """Raise TypeError or InvalidArgument unless these are the items of a map."""
    if not iterables:
        raise TypeError(f"{method} needs at least one iterable, as in fetch.{method}(urls)")
    if any(isinstance(one, Future) for one in iterables):
        raise TypeError(f"{method} needs the items now, not a future of them; write {method}(future.result())")
    is_table = any(hasattr(type(one), "columns") and hasattr(type(one), "shape") for one in iterables)
    if is_table and running.follows(MAPS_OF_ROWS):
        raise TypeError(
            f'{method} would get the columns of this table; pass its rows, in pandas as to_dict("records")'
        )
    if any(isinstance(one, range) and one[TASKS_PER_JOB_MAX:] for one in iterables):  # before it fills the memory
        raise InvalidArgument(f"items: must be at most {TASKS_PER_JOB_MAX}; process several items per task")


def name_of(function: object) -> str:
    """Return the name by which users know a callable."""
    while isinstance(function, functools.partial):
        function = function.func
    return str(getattr(function, "__name__", type(function).__name__))


class Submitter(Protocol):
    """Runs the calls of `submit` and `map`."""

    def submit(self, function: Function, calls: Iterable[Arguments]) -> list[Any]:
        """Begin calls that end with the caller, and return a `Future` for each one.

        Unless `calls` is a sequence, taking an item runs the user's code, which may change the earlier items or
        raise an exception.
        """


class Starter(Protocol):
    """Starts jobs."""

    def start(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Start a job that makes one call and belongs to the cluster, and return the job."""

    def start_many(self, function: Function, rows: Iterable[tuple[Any, ...]], kwargs: dict[str, Any]) -> list[Any]:
        """Start a job for each row of positional arguments, and return the jobs. Each call also gets `kwargs`."""

    def start_map(self, function: Function, iterables: Sequence[Iterable[Any]], kwargs: dict[str, Any]) -> Any:
        """Start a job that makes a call for each item, and return the job. Each call also gets `kwargs`."""


class Runner(Submitter, Starter, Protocol):
    """Runs the calls of tasks and workflows as the steps of a workflow."""

    def call(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the value of a plain call."""

    def contenders(self, futures: list[Any]) -> list[Any]:
        """Return some of the futures and jobs, including the one that ends first."""

    def completed(
        self, futures: "Sequence[Future[Any]]", timeout_s: float | None, *, needs_all: bool = False
    ) -> "Iterator[Future[Any]]":
        """Yield each distinct future once it is done. Raise TimeoutError after `timeout_s`.

        `gather`, `wait` and `as_completed` are built on this method. `needs_all` means that the caller cannot use
        any of the futures until all are done, so a workflow does not need to wake up for each one.
        """

    def timer(self, duration_ms: int) -> Any:
        """Return a `Future` that is done after a duration."""

    def continue_as_new(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Never:
        """Leave the function of the workflow, which then begins again with these arguments."""

    def is_replaying(self) -> bool:
        """See `tiflow.is_replaying`."""

    def position(self) -> tuple[int, int, Millis]:
        """Return the round, the number of steps so far, and about when the function first got here, or 0."""

    def began_ms(self) -> Millis:
        """Return when the first attempt of the run began; 0 in that attempt."""

    def now_ms(self) -> Millis:
        """Return the time, which is the same in each replay."""

    def publish(self, name: str, data: bytes) -> None:
        """Publish an encoded value, unless an earlier replay has done that."""

    def signal(self, name: str, convert: Converter | None) -> Any:
        """Return a `Future` for the next signal with this name."""

    def request(self, name: str, convert: Converter | None) -> Any:
        """Like `signal`, but the value of the future is a request to which the workflow can reply."""

    def send_signal(self, name: str, value: object, to: object) -> None:
        """Send a signal to another job; see `tiflow.signal`."""


#: the replay, while a workflow function is running outside of its steps
workflow_runner: ContextVar[Runner | None] = ContextVar("workflow_runner", default=None)
#: likewise, for a workflow that was called as a plain function, and so has no replay
in_plain_workflow: ContextVar[bool] = ContextVar("in_plain_workflow", default=False)
#: while an `async def` workflow is running outside of its steps: returns the coroutine for a call of a task
awaited_call: ContextVar[Callable[[Function, Any, Any], Any] | None] = ContextVar("awaited_call", default=None)
#: the threads that the function of a workflow has started. They belong to no step, even while a step runs
workflow_threads: WeakSet[threading.Thread] = WeakSet()


#: whether this thread works for a coroutine, and so must choose the connection that the coroutine would choose
serves_coroutine: ContextVar[bool] = ContextVar("serves_coroutine", default=False)
#: replaces `asyncio.to_thread` in eager mode, where the thread that starts a call also runs it
eager_to_thread: Callable[[Callable[[], Any]], Awaitable[Any]] | None = None
#: in eager mode: what a test runs instead of tasks and workflows
replacements: dict[Function, Callable[..., Any]] = {}
eager_defaults: Mapping[str, Any] = {}  #: in eager mode: `defaults` of the app in the current directory
wall_time: Callable[[], float] = time.time  #: eager mode simulates this clock


async def start_in_thread(start: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call a method `start` without blocking the event loop."""
    import asyncio  # most worker processes never need it

    if workflow_runner.get() is not None:  # a step, which only the thread of the workflow can take
        return start(*args, **kwargs)

    def call() -> Any:
        serves_coroutine.set(True)  # in the thread's copy of the context
        return start(*args, **kwargs)

    to_thread = eager_to_thread or asyncio.to_thread
    return await to_thread(_in_current_language(call))


def _in_current_language(call: Callable[[], Any]) -> Callable[[], Any]:
    """Let a call in another thread pickle lazy texts in the active language, which Django hides from that thread."""
    if not running.has_django():
        return call
    from django.conf import settings
    from django.utils import translation

    language = translation.get_language()
    if language == settings.LANGUAGE_CODE:  # activating a language would fail before `django.setup()`
        return call
    translated: Callable[[], Any] = translation.override(language)(call)
    return translated


def replay_runner() -> Runner | None:
    """Return the replay if the caller is the function of a workflow. Raises RuntimeError in a thread that the
    function has started, whose calls would not be recorded."""
    runner = workflow_runner.get()
    if runner is not None:
        return runner
    attempt = running.current()
    if attempt is not None and (not attempt.step or threading.current_thread() in workflow_threads):
        raise RuntimeError(ONLY_OWN_THREAD)
    return None


def running_loop() -> object:
    """Return the event loop that runs the caller, or None."""
    get_loop = if_imported("asyncio", "get_running_loop")
    if get_loop is None:
        return None
    try:
        return get_loop()
    except RuntimeError:
        return None


ONLY_OWN_THREAD = "only the thread of a workflow can take steps; use `submit` to run them in parallel"
NO_EVENT_LOOP = (
    "a workflow cannot take steps in an event loop that it has started, because their order would vary; write the "
    "workflow as `async def`"
)


def wait_ms(duration: Any, key: str) -> Millis:
    """Convert the duration of a wait. A negative number counts as zero. Raises InvalidArgument."""
    if isinstance(duration, timedelta):
        duration = duration.total_seconds()
    if type(duration) in (int, float):
        duration = max(duration, 0)
    return duration_ms(duration, key, 0, WAIT_MS_MAX)


def refuse_submit_in_app(function: Function) -> None:
    """Raise FailedPrecondition if this process calls an app from outside, because its code may differ."""
    if os.environ.get(APP_VARIABLE) and running.app_task_spec() is None:
        name = function.__name__
        raise FailedPrecondition(
            f"{APP_VARIABLE} is set, and only the tasks and workflows of the app can use submit and map; write "
            f"{name}.start(...) or {name}.start_map(...)"
        )


def refuse_in_workflow() -> None:
    """Raise FailedPrecondition if the function of a workflow uses a client."""
    if workflow_runner.get() is not None:
        raise FailedPrecondition(
            "a workflow cannot use a client, a job or an executor, because each replay would repeat the request; "
            "use `submit`, or move this code into a task"
        )
