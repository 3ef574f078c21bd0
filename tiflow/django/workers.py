"""What a worker process installs once it has loaded Django. Each call is treated as Django treats a request."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar, copy_context
from typing import Any
from weakref import WeakSet

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections, reset_queries
from django.db.backends.signals import connection_created
from django.utils.log import AdminEmailHandler

from tiflow.python.middleware import LOGGER, IncomingCall, Middleware, installed

CONNECTED_CALLS_MAX = 16  #: async calls of one process that keep their connections while they wait

_current_call: ContextVar["_AsyncCall | None"] = ContextVar("current_call", default=None)


def install() -> None:
    """Manage the database connections, and send final failures to the admins like the errors of views."""
    installed.insert(0, DatabaseConnections())  # the outermost, because other middleware may query the database
    for handler in logging.getLogger("django").handlers:
        if isinstance(handler, AdminEmailHandler) and handler not in logging.root.handlers:
            logging.getLogger(LOGGER).addHandler(handler)


class _AsyncCall:
    """The connections of one async call, which belong to the thread in which `sync_to_async` runs its queries."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.has_ended = False
        self._context = copy_context()
        self._cursors: WeakSet[Any] = WeakSet()
        self._releasing: asyncio.Task[None] | None = None  #: the event loop keeps only a weak reference

    def note_cursor(self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        """A wrapper for `connection.execute_wrappers`."""
        self._cursors.add(context["cursor"])
        return execute(sql, params, many, context)

    def release(self) -> None:
        """Close the connections once the call's thread is idle. Django connects again for the next query."""
        self._releasing = self.loop.create_task(sync_to_async(self._close_unused)(), context=self._context.copy())

    def _close_unused(self) -> None:
        if self._cursors:  # the call may still read from a cursor, as `aiterator` does
            return
        for connection in connections.all(initialized_only=True):
            if connection.connection is not None and connection.get_autocommit():
                connection.close()


class DatabaseConnections(Middleware):
    """Closes the connections that have outlived their `CONN_MAX_AGE` or have broken, before and after each call.

    As under ASGI, each async call has its own thread and connections, so no call waits for the queries of another or
    sees its session. Hundreds of waiting calls would use up the connections of a database, so whenever one call too
    many connects, the call that has connected first gives its connections up.
    """

    def __init__(self) -> None:
        self._connected: dict[_AsyncCall, None] = {}  #: in the order in which they have connected
        connection_created.connect(self._on_connection)

    @contextmanager
    def around(self, attempt: IncomingCall) -> Iterator[None]:
        _close_old()
        try:
            yield
        finally:
            _close_old()

    @asynccontextmanager
    async def around_async(self, attempt: IncomingCall) -> AsyncIterator[None]:
        async with ThreadSensitiveContext():
            call = _AsyncCall()
            _current_call.set(call)
            try:
                yield
            finally:
                call.has_ended = True
                self._connected.pop(call, None)
                await sync_to_async(connections.close_all)()

    def _on_connection(self, connection: Any, **_: Any) -> None:
        """This runs in the thread that has connected."""
        call = _current_call.get()
        if call is None or call.has_ended:
            return
        if call.note_cursor not in connection.execute_wrappers:
            # not at the end, which Django removes after `with connection.execute_wrapper(...)`
            connection.execute_wrappers.insert(0, call.note_cursor)
        call.loop.call_soon_threadsafe(self._note_connected, call)

    def _note_connected(self, call: _AsyncCall) -> None:
        if call.has_ended:
            return
        self._connected[call] = None
        if len(self._connected) > CONNECTED_CALLS_MAX:
            oldest = next(iter(self._connected))
            del self._connected[oldest]
            oldest.release()


def _close_old() -> None:
    reset_queries()  # with DEBUG, Django remembers them
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:  # a step may run inside a transaction of its workflow
            connection.close_if_unusable_or_obsolete()
