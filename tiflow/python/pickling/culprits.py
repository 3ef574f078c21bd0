"""Finds the part of a value that cannot be pickled, for error messages. This runs only after pickling has failed."""

import inspect
import os
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from types import CoroutineType, FunctionType, MethodType, ModuleType
from typing import Any

from tiflow.python.pickling.pickler import Pickler, describe_problem_globals
from tiflow.python.previews import parameter_names

PARTS_MAX = 10_000  #: how many parts of a value are searched for the culprit
KEY_CHARS_MAX = 60  #: a longer key is left out, because a shortened secret could not be masked


def describe_arguments(function: object, args: Sequence[Any], kwargs: Mapping[str, Any], call: str = "") -> str:
    """Say which argument of a call cannot be pickled. `call` tells the call from the others of its map."""
    suffix = f" of {call}" if call else ""
    return _blame_argument(function, args, kwargs, suffix) or f"the arguments{suffix} cannot be pickled"


def note_arguments(error: Exception, function: object, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Add a note to an error that must keep its type, if an argument cannot be pickled."""
    problem = _blame_argument(function, args, kwargs)
    if problem:
        error.add_note(f"tiflow: {problem}")


def _blame_argument(function: object, args: Sequence[Any], kwargs: Mapping[str, Any], suffix: str = "") -> str:
    parameters = dict(enumerate(parameter_names(function)))
    named = [(parameters.get(position, f"args[{position}]"), value) for position, value in enumerate(args)]
    for name, value in (*named, *kwargs.items()):
        culprit = _culprit_in(value)
        if culprit is not None:
            return _sentence(f"the argument {name}", value, culprit, suffix)
    return ""


def describe_value(name: str, value: object) -> str:
    """Say which part of a value cannot be pickled. `name` is a phrase such as "the result"."""
    culprit = _culprit_in(value)
    if culprit is None:
        culprit = value
    return _sentence(name, value, culprit)


def describe_result(value: object) -> str:
    return describe_value("the result", value)


def describe_function(function: object) -> list[str]:
    """Say which globals or other variables prevent a function from being sent, if any."""
    problems = describe_problem_globals(function)
    if problems:
        return problems
    culprit = _culprit_in(function)
    if culprit is None:
        return []
    return [_sentence("the function", function, culprit)]


class _Probe(Pickler):
    """Remembers the last object that was not plain data. If pickling fails, it has failed at this object."""

    last: object = None

    def reducer_override(self, obj: Any) -> Any:
        self.last = obj
        return super().reducer_override(obj)

    def _reduce_input(self, obj: object) -> Any:
        return int, ()  # a future is replaced by its value, and the probe must not wait for it or take a step


def _culprit_in(value: object) -> object:
    """Return the object at which pickling fails; None if the value can be pickled."""
    with open(os.devnull, "wb") as nowhere:
        probe = _Probe(nowhere)
        try:
            probe.dump(value)
        except Exception as error:  # noqa: BLE001  whatever a __reduce__ raises
            is_too_deep = isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError)
            if is_too_deep or probe.last is None:
                return value
            return probe.last
    return None


def _sentence(name: str, value: object, culprit: object, suffix: str = "") -> str:
    kind = culprit if isinstance(culprit, type) else type(culprit)
    if kind is CoroutineType:
        return f"{name}{suffix} contains a call that was not awaited, and a coroutine cannot be pickled"
    path = _path_to(culprit, name, value)
    if path is None:
        return f"{name}{suffix} contains an object of type {kind.__name__}, which cannot be pickled"
    return f"{path}{suffix}, of type {kind.__name__}, cannot be pickled"


def _path_to(culprit: object, name: str, value: object) -> str | None:
    """Return the shortest path to the culprit or to an instance of it, such as `the result.rows[2]`, or None."""
    waiting, left = deque([(name, value)]), PARTS_MAX
    while waiting:
        path, part = waiting.popleft()
        if part is culprit or type(part) is culprit:
            return path
        with suppress(Exception):  # the part has no attributes, or another thread has changed it
            for found in islice(_parts_of(path, part), left):
                waiting.append(found)
                left -= 1
    return None


def _parts_of(path: str, value: Any) -> Iterator[tuple[str, object]]:
    """Yield the parts of a value with their paths. A variable of a function begins a new path."""
    if isinstance(value, dict):
        for key, inner in value.items():
            is_shown = type(key) in (str, int) and len(repr(key)) <= KEY_CHARS_MAX
            yield f"{path}[{key!r}]" if is_shown else f"{path}[...]", inner
    elif isinstance(value, list | tuple):
        for position, inner in enumerate(value):
            yield f"{path}[{position}]", inner
    elif isinstance(value, FunctionType):
        variables = inspect.getclosurevars(value)
        yield from ((f"the variable {name}", inner) for name, inner in variables.nonlocals.items())
        yield from ((f"the global {name}", inner) for name, inner in variables.globals.items())
    elif isinstance(value, partial):
        yield from ((f"the argument {name}", inner) for name, inner in value.keywords.items())
        yield "the argument args", value.args
    elif isinstance(value, MethodType):
        yield "the argument self", value.__self__
    elif not isinstance(value, ModuleType):
        for name, inner in vars(value).items():
            yield f"{path}.{name}", inner
