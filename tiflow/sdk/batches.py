"""Turns a function that takes a list into a function that takes one item (`batch_size`). See decisions/batches.md.

The rest of tiflow sees an ordinary task with `calls_per_worker`. In a worker process, `tiflow.exec.worker.collector`
joins its calls into batches. Everywhere else, each call is a batch of one.
"""

import functools
import inspect
import re
from collections.abc import Callable, Mapping, Sequence, Sized
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeAlias, get_args, get_origin

from tiflow.base.annotations import signature_of
from tiflow.base.arguments import check_type
from tiflow.base.context_variables import SetTo
from tiflow.base.durations import duration_ms
from tiflow.errors import InvalidArgument
from tiflow.python import middleware
from tiflow.python.runner import Function, is_async, layers, name_of
from tiflow.python.running import AttemptRecord, running_batch
from tiflow.sdk.current import current
from tiflow.spec.limit_option import parse_limits
from tiflow.spec.model import CALLS_PER_WORKER_MAX
from tiflow.spec.options import Duration, plain
from tiflow.spec.rules import Between

BATCH_SIZE_MAX = CALLS_PER_WORKER_MAX // 2
WAIT = "100ms"  #: the default of `batch_wait`
WAIT_MS_MAX = 3_600_000
_ALLOWS_NONE = re.compile(r"\b(None|NoneType|Any|object|Optional|Union|Annotated|Awaitable|Coroutine)\b")

Attempts: TypeAlias = Sequence[AttemptRecord]

#: the options that a batched function cannot have, each with the reason
CONFLICTS = {
    "at_most_once": "the calls of a batch run again if one of them crashes the process",
    "heartbeat": "a batch sends no heartbeats, so use timeout",
    "calls_per_worker": "a process already holds twice batch_size calls",
    "recycle_after = 1": "the calls of a batch share a process",
    "outputs": "the calls of a batch share a directory",
    "an ordered limit": "the calls of a batch run together",
}

#: Set by a worker process for its own call of a batched function. Takes the function, the item, and whether
#: middleware must surround the batch. Returns the result, or a coroutine for it.
join_batch: ContextVar[Callable[["Batched", Any, bool], Any] | None] = ContextVar("join_batch", default=None)


class Batched:
    """Takes one item, and returns its result.

    Raises:
        InvalidArgument: An option is invalid, or the function does not take exactly one argument.
    """

    __wrapped__: Callable[..., Any]

    def __init__(self, function: Any, size: object, wait: Duration | None) -> None:
        if size is None:
            raise InvalidArgument("batch_wait: has no effect without batch_size; add batch_size = 100, for example")
        check_type("batch_size", size, int)
        Between(1, BATCH_SIZE_MAX).check("batch_size", size)
        if isinstance(function, str | Function) or not _takes_one_list(function):
            remedy = _remedy_for_parameters(function)
            raise InvalidArgument(
                f"batch_size: needs a function with one parameter, as in def {name_of(function)}(items); {remedy}"
            )
        functools.update_wrapper(self, function, updated=())
        self.size: int = size  # type: ignore[assignment]
        self.wait_s = (
            duration_ms(plain(WAIT if wait is None else wait, "batch_wait"), "batch_wait", 0, WAIT_MS_MAX) / 1e3
        )
        self.is_async = is_async(function)

    @property
    def __signature__(self) -> inspect.Signature:
        """The signature of one call. For ``list[str]``, callers pass a string, and JSON is converted to one."""
        (parameter,) = signature_of(self.__wrapped__).parameters.values()
        hint = parameter.annotation
        if isinstance(hint, str):
            with suppress(Exception):  # the hint may name a type that is not imported at run time
                hint = eval(hint, inspect.unwrap(self.__wrapped__).__globals__)  # as `typing.get_type_hints` does
        (item,) = get_args(hint) if len(get_args(hint)) == 1 else (parameter.empty,)
        return inspect.Signature([parameter.replace(annotation=item, default=parameter.empty)])

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        is_surrounded = middleware.is_deferred()
        if len(args) != 1 or kwargs:
            args = self.__signature__.bind(*args, **kwargs).args
        self._check_item(args[0])
        join = join_batch.get()
        if join is not None:
            return join(self, args[0], is_surrounded)
        return self.call_alone(args[0], [current()] if is_surrounded else ())

    def _check_item(self, item: object) -> None:
        """Raise TypeError if the type hint shows that a caller has passed a list of items in place of one item."""
        if not isinstance(item, list) or not item:
            return
        (parameter,) = self.__signature__.parameters.values()
        kind = get_origin(parameter.annotation) or parameter.annotation
        if kind in type(item[0]).__mro__ and kind not in type(item).__mro__:
            name = name_of(self)
            raise TypeError(
                f"{name} has batch_size, so each call takes one item, not a list; for many items, write "
                f"{name}.start_many(items), or in a script or a workflow {name}.map(items)"
            )

    def replaced_by(self, replacement: Callable[..., Any]) -> "Batched":
        """Return a copy that passes its lists to another function, such as a mock."""

        @functools.wraps(self.__wrapped__)  # a mock has no signature
        def call(items: list[Any]) -> Any:
            return replacement(items)

        copy = Batched(call, self.size, self.wait_s)
        copy.is_async = is_async(replacement)
        return copy

    def call_alone(self, item: object, attempts: Attempts = ()) -> Any:
        """Run a batch of one. For an async function, return a coroutine. `attempts`: see `run`."""
        if not self.is_async:
            return result_of(self.run([item], (), attempts)[0])

        async def call() -> Any:
            return result_of((await self.run_async([item], (), attempts))[0])

        return call()

    def run(self, items: list[Any], calls: Sequence[tuple[int, int]] = (), attempts: Attempts = ()) -> list[Any]:
        """Call a plain function, and return one outcome for each item.

        Args:
            calls: See `running_batch`.
            attempts: The attempt of each call, if middleware must surround the batch.
        """

        def call(items: list[Any]) -> list[Any]:
            count = len(items)  # the function may change the list
            return self._checked(self.__wrapped__(items), count)

        with SetTo(running_batch, calls):
            return self._surrounded(call, attempts)(items)  # type: ignore[no-any-return]

    async def run_async(
        self, items: list[Any], calls: Sequence[tuple[int, int]] = (), attempts: Attempts = ()
    ) -> list[Any]:
        """Like `run`, for an async function."""

        async def call(items: list[Any]) -> list[Any]:
            count = len(items)
            return self._checked(await self.__wrapped__(items), count)

        with SetTo(running_batch, calls):
            return await self._surrounded(call, attempts)(items)  # type: ignore[no-any-return]

    def _surrounded(self, call: Callable[..., Any], attempts: Attempts) -> Callable[..., Any]:
        if not attempts:
            return call
        return middleware.surrounded(functools.wraps(self.__wrapped__)(call), is_async=self.is_async, batch=attempts)

    def _checked(self, results: Any, count: int) -> list[Any]:
        if results is None and self._may_return_none():
            return [None] * count
        remedy = "return a list with one result for each item, in the same order"
        is_table = hasattr(results, "columns")  # it has the length of its rows, but yields its columns
        if is_table or not isinstance(results, Sized) or isinstance(results, str | bytes | Mapping | set | frozenset):
            kind = "a table" if is_table else f"a value of type {type(results).__name__}"
            # The function has done its work, so a retry would only repeat its effects.
            text = f"{name_of(self)} has returned {kind}; {remedy}"
            return [middleware.forbid_retry(TypeError(text)) for _ in range(count)]
        outcomes = list(results)  # type: ignore[call-overload]
        if len(outcomes) != count:
            raise ValueError(f"{name_of(self)} has returned {len(outcomes)} results for {count} items; {remedy}")
        return outcomes  # type: ignore[no-any-return]

    def _may_return_none(self) -> bool:
        """Whether the return annotation allows None. It is read as text, because its types may not be imported."""
        hint = signature_of(self.__wrapped__).return_annotation
        text = hint if isinstance(hint, str) else getattr(hint, "__forward_arg__", inspect.formatannotation(hint))
        return hint is inspect.Signature.empty or bool(_ALLOWS_NONE.search(re.sub(r"\[.*\]", "", text)))


def result_of(outcome: object) -> Any:
    """Return the result of one item, or raise the exception that the function has returned in its place."""
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome


def batched_in(function: object) -> Batched | None:
    """Return the `Batched` that a task wraps, or None."""
    return next((layer for layer in layers(function) if type(layer) is Batched), None)


def check_conflicts(options: Mapping[str, Any], size: int) -> None:
    """Raise InvalidArgument if the checked options of a batched function conflict with batches."""
    limits = parse_limits(options["limit"], "limit") if "limit" in options else ()
    found = options | {  # type: ignore[operator]
        "calls_per_worker": options.get("calls_per_worker") != 2 * size,
        "recycle_after = 1": options.get("recycle_after") == 1,
        "an ordered limit": any(limit.ordered for limit in limits),
    }
    for name in CONFLICTS:
        if found.get(name):
            raise InvalidArgument(conflict_with(name))


def conflict_with(name: str) -> str:
    return f"batch_size: conflicts with {name}, because {CONFLICTS[name]}; remove one of them"


def _takes_one_list(function: Callable[..., Any]) -> bool:
    parameters = list(signature_of(function).parameters.values())
    return len(parameters) == 1 and parameters[0].kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD


def _remedy_for_parameters(function: Any) -> str:
    parameters = list(signature_of(function).parameters.values()) if callable(function) else []
    if parameters and parameters[0].name in ("self", "cls"):
        return "move the method out of its class, and create the object in a function with @functools.cache"
    if parameters and parameters[0].kind is inspect.Parameter.VAR_POSITIONAL:
        return "if another decorator wraps the function, that decorator must use functools.wraps"
    return "put further arguments into each item"
