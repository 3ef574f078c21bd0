"""Finds common mistakes in `async def` workflows, which would otherwise skip work without any error.

These checks look at bytecode and at the lifetime of coroutines. They can only raise an error or add a note to one, so
the steps of a correct workflow never depend on them.
"""

import asyncio
import dis
import inspect
import itertools
import sys
import weakref
from dataclasses import dataclass
from types import CodeType
from typing import Any

from tiflow.errors import Canceled, FailedPrecondition
from tiflow.replay.loop import EventLoop
from tiflow.spec.failures import describe

_BOUND_TO_A_LOOP = (asyncio.Lock, asyncio.Semaphore, asyncio.Event, asyncio.Condition, asyncio.Barrier, asyncio.Queue)
_NOT_AWAITABLE = (
    "tiflow: await calls of tasks, futures and jobs, but not publish, reply, now, uuid or sending a signal; for a "
    "map, write `await asyncio.gather(*task.map(...))`"
)
_NOT_A_COROUTINE = (
    "tiflow: `submit`, `signal` and `timer` return futures, which `create_task` does not accept; await the future in "
    "an `async def` function, and pass a call of that function"
)


@dataclass
class _MadeCall:
    """A call of a task whose coroutine the function must await."""

    description: str
    #: the `LoopTask` that has made the call; None if the call was made in an exception handler
    owner: Any

    def check_excused(self) -> None:
        """Raise the error for a call that was not awaited."""
        if self.owner is None or not self.owner.has_given_up():
            raise FailedPrecondition(
                f"the call of {self.description} was never awaited, so it did not run; in an async workflow, await "
                "every call of a task, or use `submit`"
            )


class UnawaitedCalls:
    """The calls of tasks that one replay has made, and must still await."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._made: dict[Any, _MadeCall] = {}  #: by coroutine: the calls since the loop last waited
        self._kept: dict[Any, _MadeCall] = {}  #: by coroutine: the calls that the function may await later

    def add(self, coroutine: Any, description: str) -> None:
        owner = asyncio.current_task(self._loop) if sys.exception() is None else None
        self._made[coroutine] = _MadeCall(description, owner)

    def close(self) -> None:
        for coroutine in (*self._kept, *self._made):
            if _is_unstarted(coroutine):
                coroutine.close()

    def check_none_dropped(self) -> None:
        """Raise an error if the function has dropped the coroutine of a call, before later steps rely on the call."""
        unstarted = [(weakref.ref(one), call) for one, call in self._made.items() if _is_unstarted(one)]
        self._made.clear()
        for reference, call in unstarted:
            if reference() is None:
                call.check_excused()
            else:
                self._kept[reference()] = call

    def check_all_awaited(self) -> None:
        for coroutine, call in (self._kept | self._made).items():
            if _is_unstarted(coroutine) and coroutine not in self._loop.dropped:
                call.check_excused()

    def add_notes(self, error: Exception) -> None:
        text = describe(error)
        if text.startswith("TypeError") and "can't be" in text and "await" in text:  # Python's wording varies
            error.add_note(_NOT_AWAITABLE)
        first = first_in(error)  # a `TaskGroup` wraps the error
        if isinstance(first, TypeError) and "a coroutine was expected" in describe(first):
            error.add_note(_NOT_A_COROUTINE)
        try:
            self.check_all_awaited()
        except FailedPrecondition as forgotten:
            if str(forgotten) not in text:
                error.add_note(f"tiflow: {forgotten}")


def first_in(error: BaseException | None) -> BaseException | None:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _is_unstarted(coroutine: Any) -> bool:
    return inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED


def check_function(code: CodeType, variables: dict[str, Any]) -> None:
    """Refuse a function that shares a lock with other replays, or whose cleanup would silently be skipped because it
    expects `tiflow.Canceled`."""
    shared = {name for name in code.co_names if issubclass(type(variables.get(name)), _BOUND_TO_A_LOOP)}
    may_expect_canceled = "Canceled" in code.co_names and "CancelledError" not in code.co_names
    if not (shared or may_expect_canceled):
        return
    for before, instruction in itertools.pairwise(dis.get_instructions(code)):
        name = instruction.argval
        if instruction.opname == "LOAD_GLOBAL" and name in shared:
            raise FailedPrecondition(
                f"{code.co_name} uses the global {type(variables[name]).__name__} {name}, but each replay needs a "
                "new one; create it in the workflow, or use tiflow.Limit to limit the calls of all jobs"
            )
        if name != "Canceled" or not may_expect_canceled:
            continue
        found = variables.get("Canceled")
        if instruction.opname == "LOAD_ATTR":
            found = getattr(variables.get(before.argval), "Canceled", None)
        if found is Canceled:
            raise FailedPrecondition(
                f"{code.co_name} expects tiflow.Canceled, but an async workflow is canceled like any asyncio task; "
                "write `except asyncio.CancelledError`"
            )
