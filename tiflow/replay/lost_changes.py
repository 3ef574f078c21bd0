"""Makes the plain call of a task in a workflow behave the same on the cluster and outside of it.

Such a call looks as if it could change the objects of its caller. But only its result is recorded, so a replay would
lose the change. A step therefore gets copies of its arguments everywhere, and fails if a change would be lost.
"""

import inspect
import io
import pickle
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import lru_cache
from types import CoroutineType
from typing import Any

from tiflow.errors import FailedPrecondition
from tiflow.python.pickling import pickler
from tiflow.python.pickling.closures import SCALARS, bound_arguments, variables
from tiflow.python.pickling.digests import Digest
from tiflow.python.runner import Function, awaited_call, is_async, name_of


class _Snapshot(Digest):
    """The data of a value, excluding anything that may change when a step merely reads the value: private attributes
    of library objects, the position of a buffer, and attributes that were filled lazily since `before`."""

    def __init__(self, value: object, skipped: Collection[str] = (), before: "_Snapshot | None" = None) -> None:
        self._before = before
        self.objects: dict[int, object] = {}  #: by id
        self._filled: set[tuple[int, str]] = set()  #: the attributes that count, with the ids of their objects
        super().__init__(value, skipped)

    def differs_from(self, value: object) -> bool:
        return _Snapshot(value, self.uncompared, self).number != self.number

    def _node(self, value: Any) -> Any:
        self.objects[id(value)] = value
        return super()._node(value)

    def _parts(self, value: Any) -> list[Any]:
        if type(value) in (io.BytesIO, io.StringIO):
            return [value.getvalue()]
        return super()._parts(value)

    def _counts(self, owner: object, name: str, value: object) -> bool:
        kind: type = type(owner)
        before, is_private = self._before, name.startswith("_")
        if is_private and (value is None or _is_of_library(kind)):
            return False
        is_new = before is not None and id(owner) in before.objects and (id(owner), name) not in before._filled
        if is_new and (is_private or hasattr(inspect.getattr_static(kind, name, None), "__get__")):
            return False
        self._filled.add((id(owner), name))
        return super()._counts(owner, name, value)


class _Contents(_Snapshot):
    """Finds the `objects` of a value, including the items of the containers whose hashes are remembered."""

    def _node(self, value: Any) -> Any:
        node = super()._node(value)
        node.unvisited = enumerate(node.parts)
        return node


@lru_cache(maxsize=1_024)
def _is_of_library(kind: type) -> bool:
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return "-packages/" in file or kind.__module__.partition(".")[0] in sys.stdlib_module_names


class ChangeCheck:
    """Remembers the inputs of a call. `owned` names the variables in its closure that belong to the workflow."""

    def __init__(self, function: Any, args: Any, kwargs: Any, owned: Collection[str] = ()) -> None:
        self._function, self._owned = function, owned
        given = (*args, *kwargs.values())
        self._copies = [(one, _Snapshot.reliable(one)) for one in given if type(one) not in SCALARS]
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
        for value, before in self._copies:
            if before.differs_from(value) and id(value) not in _Contents(result).objects:
                return self._lost(f"its argument of type {type(value).__name__}")
        for (what, value), earlier in zip(self._shared_values(), self._shared, strict=False):
            # an object with locks or connections is a client, whose state is not the data of the workflow
            if earlier.uncompared:
                continue
            after = Digest(value)
            if not after.uncompared and after.number != earlier.number:
                return self._lost(what)
        return None

    def _lost(self, what: str) -> FailedPrecondition:
        return FailedPrecondition(
            f"the step {name_of(self._function)} ran and changed {what}, but a workflow only keeps the result of a "
            "step; return the new value, change a copy, or keep a cache in a functools.cached_property"
        )


def _copies(task: Function, args: Any, kwargs: Any) -> tuple[Any, Any, ChangeCheck]:
    with suppress(Exception):  # the cluster would raise this error, but a test may pass a mock
        args, kwargs = pickle.loads(pickler.dumps((args, kwargs), lambda future: future.result()))
        return args, kwargs, ChangeCheck(task, args, kwargs)
    return args, kwargs, ChangeCheck(task, (), {})


async def await_without_cluster(task: Function, args: Any, kwargs: Any) -> Any:
    """Run a step of an async workflow that was itself called as a plain function. A plain task runs in a thread, so
    that other branches and timeouts continue, as they do on the cluster."""
    import asyncio  # most worker processes never need it

    async def call() -> Any:
        awaited_call.set(None)  # in the context of this asyncio task
        if is_async(task):
            return await task(*copied_args, **copied_kwargs)
        return await asyncio.to_thread(task, *copied_args, **copied_kwargs)

    copied_args, copied_kwargs, check = _copies(task, args, kwargs)
    (value,) = await asyncio.gather(call())
    if error := check.error(value):
        raise error
    return value


def call_without_cluster(task: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Run a step of a workflow that was itself called as a plain function."""
    args, kwargs, check = _copies(task, args, kwargs)
    value = task._run_here(*args, **kwargs)
    if type(value) is CoroutineType:
        import asyncio  # most worker processes never need these
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(1) as pool:  # this thread may already run an event loop, as in a notebook
            value = pool.submit(copy_context().run, asyncio.run, value).result()
    if error := check.error(value):
        raise error
    return value
