"""Makes the plain call of a task in a workflow behave the same on the cluster and outside of it.

Such a call looks as if it could change the objects of its caller. But only its result is recorded, so a replay would
lose the change. A step therefore gets copies of its arguments everywhere, and fails if a change would be lost.
"""

import pickle
from collections.abc import Collection, Iterator
from contextlib import suppress
from contextvars import copy_context
from types import CoroutineType
from typing import Any

from tiflow.errors import FailedPrecondition
from tiflow.python.pickling import pickler
from tiflow.python.runner import Function, name_of
from tiflow.replay.closures import SCALARS, bound_arguments, variables
from tiflow.replay.digests import Digest


class ChangeCheck:
    """Remembers the inputs of a call. `owned` names the variables in its closure that belong to the workflow."""

    def __init__(self, function: Any, args: Any, kwargs: Any, owned: Collection[str] = ()) -> None:
        self._function, self._owned = function, owned
        given = (*args, *kwargs.values())
        self._copies = [(one, Digest.reliable(one)) for one in given if type(one) not in SCALARS]
        self._shared = [Digest.reliable(value) for _, value in self._shared_values()]

    def _shared_values(self) -> Iterator[tuple[str, Any]]:
        for value in bound_arguments(self._function):
            yield f"the {type(value).__name__} that it is bound to", value
        if self._owned:
            for variable in variables(self._function):
                if variable.name in self._owned:
                    yield f"the variable {variable.name} of its workflow", variable.value

    def error(self, result: Any) -> FailedPrecondition | None:
        """Return an error if the call has changed an input. It may change an argument that it returns."""
        returned = [result]
        if isinstance(result, tuple | list):
            returned += result
        elif isinstance(result, dict):
            returned += result.values()
        for value, before in self._copies:
            if id(value) not in map(id, returned) and Digest(value, before.uncompared).number != before.number:
                return self._lost(f"its argument of type {type(value).__name__}")
        for (what, value), before in zip(self._shared_values(), self._shared, strict=False):
            # an object with locks or connections is a client, whose state is not the data of the workflow
            if not before.uncompared and Digest(value).number != before.number:
                return self._lost(what)
        return None

    def _lost(self, what: str) -> FailedPrecondition:
        return FailedPrecondition(
            f"the step {name_of(self._function)} ran and changed {what}, but a workflow only keeps the result of a "
            "step; return the new value, change a copy, or keep a cache in a functools.cached_property"
        )


def call_without_cluster(task: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Run a step of a workflow that was itself called as a plain function."""
    check = ChangeCheck(task, (), {})
    with suppress(Exception):  # the cluster would raise this error, but a test may pass a mock
        args, kwargs = pickle.loads(pickler.dumps((args, kwargs), lambda future: future.result()))
        check = ChangeCheck(task, args, kwargs)
    value = task.run_here(*args, **kwargs)
    if type(value) is CoroutineType:
        import asyncio  # most worker processes never need these
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(1) as pool:  # this thread may already run an event loop, as in a notebook
            value = pool.submit(copy_context().run, asyncio.run, value).result()
    if error := check.error(value):
        raise error
    return value
