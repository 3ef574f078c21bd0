"""Cancels a method of the synchronous client from another thread, by canceling its gRPC calls."""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakMethod, WeakSet

import grpc

from tiflow.security.tls import open_channel


class Canceled(BaseException):
    """Ends a canceled method. It is not an Exception, so that the method does not retry."""


class Scope:
    """The gRPC calls that one thread makes in a `with` block."""

    def __init__(self, starting: threading.Lock) -> None:
        self._starting = starting  #: shared by many scopes, whose threads wait here instead of competing for the GIL
        self._lock = threading.Lock()
        self._calls: WeakSet[Any] = WeakSet()
        self.canceled = False  #: whether further calls are refused

    def __enter__(self) -> None:
        self.check()
        _thread.scope = self

    def __exit__(self, *error: object) -> None:
        _thread.scope = None

    def check(self) -> None:
        if self.canceled:
            raise Canceled

    def start(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        with self._starting:
            self.check()
            call = method(*args, **options)
        _stop_polling(call)
        with self._lock:
            self._calls.add(call)
        if self.canceled:
            call.cancel()
        return call

    def cancel(self) -> None:
        """Cancel the current calls, and refuse further ones."""
        with self._lock:
            self.canceled = True
            calls = list(self._calls)
        for call in calls:
            call.cancel()


def _stop_polling(call: Any) -> None:
    """gRPC wakes each waiting thread ten times per second, for signals that only the main thread handles. A thousand
    threads need a whole core for that, and there is no option for it."""
    with suppress(AttributeError):
        condition = call._state.condition
        wait = WeakMethod(condition.wait)
        condition.wait = lambda timeout=None: wait()()  # type: ignore[misc]


class _Thread(threading.local):
    scope: Scope | None = None  #: None in the background threads of the client, for example those of a pool


_thread = _Thread()


class Channel:
    """A gRPC channel whose calls belong to the scope of their thread. Arguments: see `open_channel`."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._channel = open_channel(*args, **options)
        self.close = self._channel.close

    def unary_unary(self, *args: Any, **options: Any) -> Callable[..., Any]:
        method = self._channel.unary_unary(*args, **options)

        def call(request: Any, **options: Any) -> Any:
            if (scope := _thread.scope) is None:
                return method(request, **options)
            try:
                return scope.start(method.future, request, **options).result()
            except grpc.FutureCancelledError:
                raise Canceled from None

        call.future = method.future  # type: ignore[attr-defined]  # in no scope: threads share such calls
        return call

    def unary_stream(self, *args: Any, **options: Any) -> Callable[..., Any]:
        method = self._channel.unary_stream(*args, **options)

        def call(request: Any, **options: Any) -> Any:
            if (scope := _thread.scope) is None:
                return method(request, **options)
            return scope.start(method, request, **options)

        return call
