"""The arguments and specs of workflows, which both clients and replays build."""

import pickle
import re
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeGuard

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.context_variables import SetTo
from tiflow.python import previews
from tiflow.python.encoding import plain_arguments
from tiflow.python.limits import KeyReader, with_own_limit
from tiflow.python.pickling import packing, pickler
from tiflow.python.runner import Function, options_for
from tiflow.spec.data.items import items_encode
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.follow_ups import DEPTH_MAX, TOO_DEEP
from tiflow.spec.limit_option import with_keys
from tiflow.spec.model import Attachment, Blob, JobSpec, TaskSpec
from tiflow.spec.options import FOLLOW_UPS, START, TASK, WORKFLOW, check_options, plain
from tiflow.spec.steps import GRACE, NEEDS_MAX, Data

PLAIN_BYTES_MAX = 4 << 10
NAME_CHARS_MAX = 60
_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9_]")

_found: ContextVar[dict[int, None] | None] = ContextVar("found", default=None)  #: inputs of what is being pickled
_held: ContextVar[list[Any] | None] = ContextVar("held", default=None)  #: the same for a `SavedValue`
_inputs: ContextVar[Callable[[int], Any]] = ContextVar("inputs")  #: returns an input of the loaded pickle


class WorkflowItem(Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The item of a task of a workflow. Other languages can write the first two fields."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    #: replaces the two fields above with a pickle of (args, kwargs). For a step, the pickle also holds the `owned`
    #: argument of its `ChangeCheck`, or None if the step was submitted. A call by name may have a package instead
    pickled: Data = b""
    step: int = 0  #: the step number; 0 for the workflow function itself
    path: str = ""  #: see `StepSpec.path`
    inputs: int = 0  #: the number of steps whose futures are among its arguments
    is_child: bool = False
    #: What a step adds to the number of its task's attempt to get its own. It counts the attempts that were lost with
    #: the workflow's processes, and takes away `StepReply.attempt_floor`.
    earlier: int = 0
    event: bytes = b""  #: for a follow-up, the `EncodedEvent` that replaces its arguments
    has_used_key: bool = False  #: see `WorkflowHistory.with_used_keys`

    def attachments(self, index: int) -> tuple[Attachment, ...]:
        return (Attachment(self.pickled, "value", index, index + 1),) if isinstance(self.pickled, Blob) else ()


class StepInput:
    """The base class of step futures. When passed as arguments, they are replaced by their values."""

    is_step = True  #: tells the pickler to use `__reduce__`, although this is a future
    number: int

    def step_number(self) -> int:
        """Return the step by which a replay compares this future."""
        return self.number

    def input_number(self) -> int:
        """Return the step whose value replaces this future."""
        return self.step_number()

    def __reduce__(self) -> tuple[Any, ...]:
        if (held := _held.get()) is not None:
            held.append(self)
            return _input, (len(held) - 1,)
        if (found := _found.get()) is None:
            raise TypeError(
                "the future of a step, or a job, can only be passed as an argument, and not in a closure or a result"
            )
        number = self.input_number()
        found[number] = None
        return _input, (number,)


class Unchecked:
    """What `tiflow.unchecked` returns in a workflow. `unwrapped` removes it before the arguments are pickled."""

    __slots__ = ("value",)

    def __init__(self, value: object) -> None:
        self.value = value

    def __reduce__(self) -> tuple[Any, ...]:
        if _held.get() is None:
            raise TypeError(
                "tiflow.unchecked must wrap a whole argument of a step, as in ask(tiflow.unchecked(history)); remove "
                "it from containers, results and other values"
            )
        return Unchecked, (self.value,)


def unwrapped(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a step as its task receives them."""
    args = tuple(value.value if type(value) is Unchecked else value for value in args)
    return args, {name: value.value if type(value) is Unchecked else value for name, value in kwargs.items()}


def _input(number: int) -> Any:
    return _inputs.get()(number)


def dump(value: object, resolve: Callable[[Any], Any] | None = None) -> tuple[bytes, tuple[int, ...]]:
    """Pickle a value, and return the steps whose futures it contains. `resolve`: see `pickler.dumps`.

    Raises the errors of pickling.
    """
    found: dict[int, None] = {}
    try:
        with SetTo(_found, found):
            data = pickler.dumps(value, resolve)
    except packing.NeedsPackage:
        raise TypeError(
            "a workflow cannot use handles, or futures from outside, because they end with their client; pass the "
            "value, or return it from a step"
        ) from None
    if len(found) >= NEEDS_MAX:
        raise ValueError(
            f"a step can have fewer than {NEEDS_MAX} futures as arguments; combine them in several steps"
        )
    return data, tuple(found)


def load(data: bytes, value_of: Callable[[int], Any]) -> Any:
    """The reverse of `dump`. `value_of` is called once for each step."""
    values: dict[int, Any] = {}

    def cached_value(step: int) -> Any:
        if step not in values:
            values[step] = value_of(step)
        return values[step]

    with SetTo(_inputs, cached_value):
        return pickle.loads(data)


class SavedValue(NamedTuple):
    """The state of a value at one moment. Unlike `dump`, taking it begins no step for the futures in the value."""

    data: bytes
    futures: list[StepInput]

    @classmethod
    def take(cls, value: object) -> "SavedValue | None":
        """Return None if the value cannot be pickled."""
        futures: list[StepInput] = []
        try:
            with SetTo(_held, futures):
                return cls(pickler.dumps(value), futures)
        except Exception:  # noqa: BLE001  the step that receives the value reports this
            return None

    def restore(self, value: Any) -> Any:
        """Return the value itself if it has not changed, and otherwise a copy of its earlier state."""
        if SavedValue.take(value) == self:
            return value
        return load(self.data, self.futures.__getitem__)


def job_arguments(
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    keep: Callable[[bytes], Data],
    resolve: Callable[[Any], Any] | None = None,
) -> WorkflowItem:
    """Return the item of a job, readable if possible. `keep`: see `WorkerStore.keep`. Raises pickling errors."""
    return plain_item(args, kwargs) or WorkflowItem(pickled=keep(dump((args, kwargs), resolve)[0]))


def plain_item(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> WorkflowItem | None:
    """Return the item of a job whose arguments are small and plain; otherwise None."""
    plain = plain_arguments(args, dict(kwargs))
    if plain is None or memoryview(plain.data).nbytes > PLAIN_BYTES_MAX:
        return None
    return WorkflowItem(list(args), dict(kwargs))


def name_of(function: Callable[..., Any]) -> str:
    """Return a name that can be part of an id."""
    name = getattr(function, "__name__", None) or type(function).__name__
    return _NOT_IN_NAMES.sub("", name).lstrip("_")[:NAME_CHARS_MAX] or "step"


def with_items(task: TaskSpec, items: Sequence[WorkflowItem]) -> TaskSpec:
    blobs = tuple(one for index, item in enumerate(items) for one in item.attachments(index))
    return replace(task, count=len(items), items=items_encode(items), attachments=task.attachments + blobs)


def is_workflow(value: object) -> TypeGuard[Function]:
    return isinstance(value, Function) and value.is_workflow


def follow_ups_of(function: Function) -> dict[str, Function]:
    """Return the tasks and workflows in the options `on_failure` and `on_success` of a function."""
    found, options = {}, options_for(function, TASK)
    for key in FOLLOW_UPS:
        value = options.get(key)
        if isinstance(value, Function) and not value.is_command:
            found[key] = value
    return found


def with_jobs(workflow: Function, spec_of: Callable[[Function], JobSpec]) -> dict[str, Any]:
    """Return the options for the job of a function, with specs for the functions in `on_failure` and `on_success`."""
    place = WORKFLOW if workflow.is_workflow else START
    options = options_for(workflow, place)
    if not options.keys().isdisjoint(FOLLOW_UPS):
        level = [workflow]
        for _ in range(DEPTH_MAX + 1):  # before any spec is built
            level = [one for before in level for one in follow_ups_of(before).values()]
        if level:
            raise InvalidField(next(iter(follow_ups_of(workflow))), TOO_DEEP)
        options |= {key: spec_of(follow_up) for key, follow_up in follow_ups_of(workflow).items()}
    given = check_options(options, place)
    if workflow.is_workflow:
        given.setdefault("grace", GRACE)
    return with_own_limit(given, workflow)


def with_arguments(spec: JobSpec, workflow: Function, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JobSpec:
    """Return a workflow's job with the text of its arguments, and the limit keys that come from those arguments.
    Raises InvalidArgument."""
    limits = {"limit": plain(workflow._explicit_options.get("limit", []))}
    keys = KeyReader(workflow, limits).keys(args, kwargs)
    text = previews.arguments_text(workflow.function, args, kwargs) if spec.task.show_values else ""
    return replace(spec, task=with_keys(spec.task, [keys]), arguments=text)
