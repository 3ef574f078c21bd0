"""Decides which open connection a call uses.

`connect` and `with` push a connection onto the stack of their thread or coroutine. A thread or coroutine without a
connection borrows the main thread's connection, unless its credentials may belong to another user (see `_may_lend`).
"""

import threading
import weakref
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Generic, NamedTuple, TypeVar

from tiflow.base.startup import if_imported
from tiflow.client.cluster.services import Services
from tiflow.errors import FailedPrecondition
from tiflow.python.runner import serves_coroutine
from tiflow.rpc.own_task import own_task

C = TypeVar("C")

#: how many connections without a `with` block a stack remembers; a server may open one per request
WITHOUT_BLOCK_MAX = 8


class Sharing:
    """The facts about a connection that decide who may use it."""

    def __init__(self, services: Services, identity: tuple[object, ...]) -> None:
        self.services = services
        self.identity = identity  #: the credentials that the caller has chosen; () if they are the configured ones
        self.has_rival = False  #: whether this process had used other credentials before these became current
        self.task = own_task()
        self.blocks = 0  #: open `with` blocks
        self.arguments: dict[str, Any] = {}  #: the arguments of `connect` that a nested `connect()` inherits

    @property
    def is_usable(self) -> bool:
        """A worker process runs many tasks, and a task must not inherit a connection that another task left open."""
        if self.services.is_closed:
            return False
        return not self.services.is_on_executor or self.task == own_task()


class _Entry(NamedTuple, Generic[C]):
    """A connection on a stack."""

    connection: C
    sharing: Sharing
    is_block: bool  #: whether a `with` block has added it
    is_of_coroutine: bool
    #: if the block has credentials: the threads that existed before it
    older_threads: "weakref.WeakSet[threading.Thread]"


class OpenConnections(Generic[C]):
    """The open connections of this process."""

    def __init__(self) -> None:
        self._own_stack: ContextVar[tuple[_Entry[C], ...]] = ContextVar("connections", default=())
        self._main_stack: list[_Entry[C]] = []  #: the entries of the main thread and of all its coroutines
        self._open: weakref.WeakKeyDictionary[C, Sharing] = weakref.WeakKeyDictionary()  #: oldest first
        self._identities: set[object] = set()  #: the first two different credentials that have been used

    def push(self, connection: C, sharing: Sharing, *, is_block: bool = False) -> None:
        """Make a connection the current one of this thread or coroutine."""
        entry = _Entry(connection, sharing, is_block, _is_in_coroutine(), weakref.WeakSet())
        if sharing.identity:
            if len(self._identities) < 2:
                self._identities.add(sharing.identity)
            if connection not in self._open:
                sharing.has_rival = len(self._identities) > 1
            if is_block:
                entry.older_threads.update(threading.enumerate())
        self._open[connection] = sharing
        self._own_stack.set(_pushed(self._own_stack.get(), entry))
        if threading.current_thread() is threading.main_thread():
            self._main_stack[:] = _pushed(self._main_stack, entry)

    def pop(self, connection: C) -> None:
        """Undo the newest `push` of a connection."""
        self._own_stack.set(_popped(self._own_stack.get(), connection))
        if threading.current_thread() is threading.main_thread():
            self._main_stack[:] = _popped(self._main_stack, connection)

    def note_closed(self, connection: C) -> None:
        self._open.pop(connection, None)

    def stop_lending(self, connection: C) -> None:
        """Remove a connection from the main thread's stack, so that no other thread borrows it."""
        self._main_stack[:] = [entry for entry in self._main_stack if entry.connection is not connection]

    def current(self, *, is_for_call: bool = True) -> C | None:
        """Return the newest open connection of this thread or coroutine, or else of the main thread.

        A coroutine does not borrow from the `with` block of another coroutine, which may end at any time. Unless
        `is_for_call` is set, a connection that cannot be borrowed is skipped instead of raising an error.

        Raises:
            FailedPrecondition: The connection of the main thread may belong to another user.
        """
        entry = self._current_entry(is_for_call=is_for_call)
        return None if entry is None else entry.connection

    def current_arguments(self) -> dict[str, Any]:
        """Return the arguments of `connect` that made the current connection, or {} if there is none."""
        entry = self._current_entry(is_for_call=False)
        return {} if entry is None else entry.sharing.arguments

    def _current_entry(self, *, is_for_call: bool) -> _Entry[C] | None:
        for entry in reversed(self._own_stack.get()):
            if entry.sharing.is_usable:
                return entry
        if not self._main_stack:
            return None
        is_in_coroutine = _is_in_coroutine() or serves_coroutine.get()
        for entry in reversed(self._main_stack.copy()):
            is_of_request = entry.is_block and entry.is_of_coroutine
            if not entry.sharing.is_usable or (is_of_request and is_in_coroutine):
                continue
            is_unrelated = is_of_request or threading.current_thread() in entry.older_threads
            if _may_lend(entry.sharing, is_unrelated=is_unrelated):
                return entry
            if is_for_call:
                raise _not_lent()
        return None

    def oldest(self) -> C | None:
        """Return the oldest open connection of any thread or coroutine. Raises like `current`."""
        for reference in self._open.keyrefs():  # a copy, because other threads may connect in the meantime
            connection = reference()
            sharing = None if connection is None else self._open.get(connection)
            if sharing is not None and sharing.is_usable:
                if not _may_lend(sharing, is_unrelated=sharing.blocks > 0):
                    raise _not_lent()
                return connection
        return None


def _may_lend(sharing: Sharing, *, is_unrelated: bool) -> bool:
    """Whether a connection may be lent to a thread or coroutine that lacks its own.

    A server may connect with different credentials for each request, and there is no way to tell which request a
    thread is working on. So explicit credentials are only lent if they are the first that this process has used.
    `is_unrelated` says whether they belong to a `with` block that may have nothing to do with the caller.
    """
    return not (sharing.identity and (sharing.has_rival or is_unrelated))


def _not_lent() -> FailedPrecondition:
    return FailedPrecondition(
        "this thread or coroutine has no connection, and the open connection uses a token, certificate or "
        "context that may belong to another user; wrap this call in `with client:` or "
        "`with tiflow.connect(...):`, or run it with asyncio.to_thread"
    )


def _is_in_coroutine() -> bool:
    current_task = if_imported("asyncio", "current_task")
    try:
        return current_task is not None and current_task() is not None
    except RuntimeError:
        return False


def _pushed(stack: Sequence[_Entry[C]], entry: _Entry[C]) -> tuple[_Entry[C], ...]:
    """Return the stack with a new entry. The entry of a `with` block replaces the entry made by `connect`."""
    kept = [one for one in stack if not one.sharing.services.is_closed]
    kept = [one for one in kept if one.is_block or one.connection is not entry.connection]
    without_block = [one for one in kept if not one.is_block]
    if len(without_block) >= WITHOUT_BLOCK_MAX:
        kept.remove(without_block[0])
    return (*kept, entry)


def _popped(stack: Sequence[_Entry[C]], connection: C) -> tuple[_Entry[C], ...]:
    """Return the stack without the newest entry of a connection."""
    for index in reversed(range(len(stack))):
        if stack[index].connection is connection:
            return (*stack[:index], *stack[index + 1 :])
    return tuple(stack)
