"""Treats each call in a worker process as Django treats a request: database connections do not outlive their
`CONN_MAX_AGE`, and a connection that has broken is replaced. This applies once Django is loaded."""

import sys
from collections.abc import Awaitable, Callable
from types import CoroutineType
from typing import Any


def is_configured() -> bool:
    return bool(sys.modules["django.conf"].settings.configured)


def like_request(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call a function, and close the unusable and expired connections of this thread before and after it."""
    _close_old()
    try:
        value = function(*args, **kwargs)
    finally:
        _close_old()
    if type(value) is CoroutineType:
        return like_async_request(value)
    return value


async def like_async_request(call: Awaitable[Any]) -> Any:
    """Await a call whose queries run in a thread of their own, as under ASGI. So no call closes a connection that
    another call is using. The connections end with that thread."""
    from asgiref.sync import ThreadSensitiveContext, sync_to_async
    from django.db import connections

    async with ThreadSensitiveContext():
        try:
            return await call
        finally:
            await sync_to_async(connections.close_all)()


def _close_old() -> None:
    from django.db import connections, reset_queries

    reset_queries()  # with DEBUG, Django remembers them
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:  # a step may run inside a transaction of its workflow
            connection.close_if_unusable_or_obsolete()
