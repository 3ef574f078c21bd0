"""What a worker process installs once it has loaded Django. Each call is treated as Django treats a request."""

import asyncio
import logging
import re
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any
from weakref import WeakSet

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import OperationalError, connections, reset_queries
from django.utils.log import AdminEmailHandler

from tiflow.python.middleware import LOGGER, IncomingCall, Middleware, installed

CONNECTED_CALLS_MAX = 16  #: async calls of one process that may be connected to databases at the same time
POLL_S = 0.2  #: how often a call that waits for a connection checks whether it has ended, or asks for one again
#: statements whose effects would end with their connection, such as a lock or a role
_CHANGES_SESSION = re.compile(
    r"^\s*(SET|LISTEN|USE|LOCK|ATTACH|PRAGMA|CREATE\s+TEMP\w*)\b|advisory_lock|get_lock|set_config", re.IGNORECASE
)


def install() -> None:
    """Manage the database connections, and send final failures to the admins like the errors of views."""
    installed.insert(0, DatabaseConnections())  # the outermost, because other middleware may query the database
    logger = logging.getLogger(LOGGER)
    if not _reaches_admins(logger):
        for handler in logging.getLogger("django").handlers:
            if isinstance(handler, AdminEmailHandler):
                logger.addHandler(handler)


def _reaches_admins(logger: logging.Logger) -> bool:
    if any(isinstance(handler, AdminEmailHandler) for handler in logger.handlers):
        return True
    return logger.propagate and logger.parent is not None and _reaches_admins(logger.parent)


class _Permits:
    """Bounds the number of async calls that are connected. Thread-safe."""

    def __init__(self) -> None:
        self._holders: set[_AsyncCall] = set()
        self._changed = threading.Condition()
        self._asking_lock = threading.Lock()  #: only the first waiting call asks the holders

    def acquire(self, call: "_AsyncCall") -> None:
        """Wait until a call may connect. Raises OperationalError if the call is stopped in the meantime."""
        while call not in self._holders:
            if call.has_ended:
                raise OperationalError("the call has ended while it was waiting for a database connection")
            if self._asking_lock.acquire(timeout=POLL_S):
                try:
                    self._try_to_add(call)
                finally:
                    self._asking_lock.release()

    def _try_to_add(self, call: "_AsyncCall") -> None:
        with self._changed:
            if len(self._holders) >= CONNECTED_CALLS_MAX:
                for holder in self._holders:
                    holder.ask_to_disconnect()
                self._changed.wait(POLL_S)
            if len(self._holders) < CONNECTED_CALLS_MAX and not call.has_ended:
                self._holders.add(call)

    def release(self, call: "_AsyncCall") -> None:
        with self._changed:
            self._holders.discard(call)
            self._changed.notify()


class _AsyncCall:
    """The connections of one async call, which belong to the thread in which `sync_to_async` runs its queries."""

    def __init__(self, permits: _Permits) -> None:
        self.has_ended = False
        self._permits = permits
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._cursors: WeakSet[Any] = WeakSet()
        self._needs_session = False
        self._disconnecting: asyncio.Task[None] | None = None

    def prepare_connections(self) -> None:
        """Wrap this thread's Django connections, which lack a hook, so that they wait for a permit to connect."""
        for connection in connections.all():
            connection.connect = partial(self._connect, connection.connect)
            connection.execute_wrappers.append(self._note_query)

    def _connect(self, connect: Callable[[], None]) -> None:
        self._permits.acquire(self)
        needs_session = self._needs_session
        connect()
        self._needs_session = needs_session  # Django repeats its own statements for each connection

    def _note_query(self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        self._cursors.add(context["cursor"])
        if _CHANGES_SESSION.search(str(sql)):
            self._needs_session = True
        return execute(sql, params, many, context)

    def ask_to_disconnect(self) -> None:
        """Close the connections once the call's thread is idle. Django connects again for the next query."""
        self._loop.call_soon_threadsafe(self._begin_to_disconnect, context=self._context)

    def _begin_to_disconnect(self) -> None:
        if not self.has_ended and (self._disconnecting is None or self._disconnecting.done()):
            self._disconnecting = self._loop.create_task(sync_to_async(self._disconnect_if_unused)())

    def _disconnect_if_unused(self) -> None:
        opened = [one for one in connections.all(initialized_only=True) if one.connection is not None]
        has_transaction = not all(one.get_autocommit() for one in opened)
        if has_transaction or self._needs_session or self._cursors:  # `aiterator` keeps its cursor
            return
        connections.close_all()
        self._permits.release(self)


class DatabaseConnections(Middleware):
    """Closes the connections that have outlived their `CONN_MAX_AGE` or have broken, before and after each call.

    As under ASGI, each async call has its own thread and connections, so no call sees the session of another.
    Hundreds of waiting calls would use up the connections of a database, so only a few may be connected. When a
    further call needs a connection, those that are not using theirs give them up.
    """

    def __init__(self) -> None:
        self._permits = _Permits()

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
            call = _AsyncCall(self._permits)
            try:
                await sync_to_async(call.prepare_connections)()
                yield
            finally:
                call.has_ended = True
                try:
                    await sync_to_async(connections.close_all)()
                finally:
                    self._permits.release(call)


def _close_old() -> None:
    reset_queries()  # with DEBUG, Django remembers them
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:  # a step may run inside a transaction of its workflow
            connection.close_if_unusable_or_obsolete()
