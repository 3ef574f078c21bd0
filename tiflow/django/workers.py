"""What a worker process installs once it has loaded Django. Each call is treated as Django treats a request."""

import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import Context, copy_context
from operator import attrgetter

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections, reset_queries
from django.utils.log import AdminEmailHandler

from tiflow.python.middleware import LOGGER, IncomingCall, Middleware, installed

#: Each thread has its own connections, so this also bounds the connections of a process to each database.
THREADS_MAX = 16


def install() -> None:
    """Manage the database connections, and send final failures to the admins like the errors of views."""
    installed.insert(0, DatabaseConnections())  # the outermost, because other middleware may query the database
    for handler in logging.getLogger("django").handlers:
        if isinstance(handler, AdminEmailHandler) and handler not in logging.root.handlers:
            logging.getLogger(LOGGER).addHandler(handler)


class _QueryThread:
    """The thread in which `sync_to_async` runs the queries of some async calls."""

    def __init__(self) -> None:
        self.calls = 0
        self._owner = ThreadSensitiveContext()  # the thread lives as long as this object
        self._variables = Context()  #: what asgiref has set in order to choose the thread

    async def join(self) -> None:
        """Use this thread for the rest of the present asyncio task."""
        if not self._variables:
            before = copy_context()
            await self._owner.__aenter__()  # type: ignore[no-untyped-call]
            for variable, value in copy_context().items():
                if variable not in before:
                    self._variables.run(variable.set, value)
        for variable, value in self._variables.items():
            variable.set(value)


class DatabaseConnections(Middleware):
    """Closes the connections that have outlived their `CONN_MAX_AGE` or have broken, before and after each call.

    Async calls share a few threads for their queries. With a thread for each call, as under ASGI, a process with
    hundreds of waiting calls would use up the connections of its database.
    """

    def __init__(self) -> None:
        self._threads = [_QueryThread() for _ in range(THREADS_MAX)]

    @contextmanager
    def around(self, attempt: IncomingCall) -> Iterator[None]:
        _close_old()
        try:
            yield
        finally:
            _close_old()

    @asynccontextmanager
    async def around_async(self, attempt: IncomingCall) -> AsyncIterator[None]:
        thread = min(self._threads, key=attrgetter("calls"))
        thread.calls += 1
        try:
            await thread.join()
            await sync_to_async(_close_old)(is_shared=thread.calls > 1)
            yield
        finally:
            thread.calls -= 1
            await sync_to_async(_close_old)(is_shared=thread.calls > 0)


def _close_old(*, is_shared: bool = False) -> None:
    """With `is_shared`, another call may be reading from a cursor, so only broken connections are closed."""
    reset_queries()  # with DEBUG, Django remembers them
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block:  # a step may run inside a transaction of its workflow
            continue
        if not is_shared:
            connection.close_if_unusable_or_obsolete()
        elif connection.errors_occurred and connection.connection is not None and not connection.is_usable():
            connection.close()
