"""Derives the classes for asyncio from the synchronous ones. Type checkers read `__init__.pyi` instead."""

import asyncio
import inspect
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, ClassVar, Self

from tiflow.aio.pool import Pool
from tiflow.aio.threads import Threads
from tiflow.client import checkpoints, client, handle, schedules
from tiflow.client.admin import audit, projects, secrets, tokens
from tiflow.client.calls.pool import PoolExecutor
from tiflow.client.options import check_type
from tiflow.errors import OutcomeUnknown
from tiflow.python import reducers


def _derive(method: Callable[..., Any]) -> Any:
    """Return the counterpart of a synchronous method."""

    def iterate(self: "Wrapper", /, *args: Any, **options: Any) -> AsyncGenerator[Any, None]:
        return self._client._threads.iterate(lambda: method(self._sync, *args, **options))

    async def call(self: "Wrapper", /, *args: Any, **options: Any) -> Any:
        return self._client._wrap(await self._client._threads.call(lambda: method(self._sync, *args, **options)))

    async def wait(self: "Wrapper", /, *args: Any, timeout_s: float | None = None, **options: Any) -> Any:
        # With a time limit, the synchronous method polls, and a thousand of these would overload the leader.
        check_type("timeout_s", timeout_s, float | None)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await call(self, *args, **options)
        options.pop("progress", None)
        try:
            return await call(self, *args, timeout_s=0, **options)
        except OutcomeUnknown as error:
            raise OutcomeUnknown(str(error).replace(" after 0 s ", f" after {timeout_s:g} s ")) from None

    signature = inspect.signature(method)
    if yielded := re.match(r"(?:collections\.abc\.)?((?:Iterator|Generator)\[.*)", str(signature.return_annotation)):
        derived: Any = wraps(method)(iterate)
        derived.__signature__ = signature.replace(return_annotation=f"Async{yielded[1]}".replace(", None]", "]"))
        return derived
    return wraps(method)(wait if method.__name__ == "wait" else call)


class Wrapper:
    """A subclass gets a counterpart of each public method of the class `of`."""

    _classes: ClassVar[dict[type, type["Wrapper"]]] = {}

    def __init_subclass__(cls, of: type | None = None) -> None:
        if of is not None:
            cls._classes[of] = cls
            for name, method in inspect.getmembers(of, inspect.isfunction):
                if not name.startswith("_") and name not in vars(cls):
                    setattr(cls, name, _derive(method))

    def __init__(self, sync: Any, owner: "Client") -> None:
        self._sync = sync
        self._client = owner
        vars(self).update({name: owner._wrap(value) for name, value in vars(sync).items() if name[0] != "_"})


class Client(Wrapper, of=client.Client):
    """A `tiflow.Client` for asyncio, with the same arguments, methods and errors.

    Use `async for` with the methods that yield values, and `await` with all others. Canceling an asyncio task cancels
    its call, and never the job.

    Example::

        async with tiflow.aio.Client() as client:
            job = await client.run_python(count_words, paths)
            async for result in job.results():
                print(result.index, result.value)
    """

    @wraps(client.Client.__init__)  # type: ignore[misc]
    def __init__(self, *args: Any, **options: Any) -> None:
        sync = client.Client(*args, **options)
        self._threads = Threads()
        super().__init__(sync, self)

    async def close(self) -> None:
        """Close all connections. Calls that have not returned raise OutcomeUnknown."""
        self._threads.cancel_all()
        await asyncio.to_thread(self._sync.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        return reducers.once(self, partial(Client, self._sync._masters.addresses, **self._sync._paths))

    def _wrap(self, value: Any) -> Any:
        if value is self._sync:
            return self
        if isinstance(value, PoolExecutor):
            return Pool(value, self._threads)
        wrapper = self._classes.get(type(value))
        return value if wrapper is None else wrapper(value, self)


class JobHandle(Wrapper, of=handle.JobHandle):
    """A `tiflow.JobHandle` for asyncio."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, JobHandle) and self._sync == other._sync

    def __hash__(self) -> int:
        return hash(self._sync)

    def __repr__(self) -> str:
        return f"tiflow.aio.JobHandle(id={self._sync.id!r}, uid={self._sync.uid})"

    def _ipython_display_(self) -> None:
        self._sync._ipython_display_()


class Schedules(Wrapper, of=schedules.Schedules):
    """`client.schedules` for asyncio."""


class Tokens(Wrapper, of=tokens.Tokens):
    """`client.tokens` for asyncio."""


class Secrets(Wrapper, of=secrets.Secrets):
    """`client.secrets` for asyncio."""


class Audit(Wrapper, of=audit.Audit):
    """`client.audit` for asyncio."""


class Projects(Wrapper, of=projects.Projects):
    """`client.projects` for asyncio."""


class Checkpoints(Wrapper, of=checkpoints.Checkpoints):
    """The checkpoints of a job, for asyncio."""
