"""The event loop of a worker process. All async calls share it, because a module-level client such as an
`httpx.AsyncClient` keeps connections that work in only one loop.

The asyncio tasks that `setup` starts belong to the process, and run whenever an async call runs."""

import asyncio
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Coroutine
from contextvars import ContextVar, copy_context
from typing import Any

from tiflow.python import loop_state

CANCEL_S_MAX = 5.0  #: how long a call's leftover asyncio tasks get to handle their cancellation

#: whether this code is an async call, or an asyncio task that a call has started, directly or not
_is_call: ContextVar[bool] = ContextVar("is_call", default=False)
_background: set[asyncio.Task[Any]] = set()  #: the other unfinished asyncio tasks, which outlive calls


def current(create: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop) -> asyncio.AbstractEventLoop:
    """Return the event loop, and make it the current one."""
    if loop_state.loop is None or loop_state.loop.is_closed():
        loop_state.loop = create()
        loop_state.loop.set_task_factory(_new_task)
    asyncio.set_event_loop(loop_state.loop)  # an earlier call may have used `asyncio.run`, which unsets it
    return loop_state.loop


def adopt_after_fork(loop: asyncio.AbstractEventLoop) -> None:
    """Give an inherited event loop, which has no connections, its own epoll instance and wake-up sockets."""
    inherited = loop._ssock, loop._csock  # type: ignore[attr-defined]
    for old, new in zip(inherited, socket.socketpair(), strict=True):
        with new:
            new.setblocking(False)
            os.dup2(new.fileno(), old.fileno(), inheritable=False)
    selector = loop._selector  # type: ignore[attr-defined]
    with select.epoll() as own:
        for fd in selector.get_map():
            own.register(fd, select.EPOLLIN)
        os.dup2(own.fileno(), selector.fileno(), inheritable=False)
    asyncio.set_event_loop(loop)


def stop_tracking_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Remove the task factory that only `run` needs. A factory of the user, such as Sentry's, stays."""
    if loop.get_task_factory() is _new_task:
        loop.set_task_factory(None)


def has_tasks() -> bool:
    """Return whether the event loop has unfinished asyncio tasks."""
    return loop_state.loop is not None and bool(asyncio.all_tasks(loop_state.loop))


def run(coroutine: Coroutine[Any, Any, Any], *, keeps_tasks: bool) -> Any:
    """Run a coroutine and return its value. Then cancel its leftover asyncio tasks, unless `keeps_tasks` is set."""
    loop = current()
    older = asyncio.all_tasks(loop)
    context = copy_context()
    context.run(_is_call.set, not keeps_tasks)
    main = context.run(loop.create_task, coroutine)
    try:
        return loop.run_until_complete(main)
    finally:
        left = asyncio.all_tasks(loop) - older - _background
        if left and not keeps_tasks:
            if main.done():
                print(f"tiflow: canceled {len(left)} asyncio tasks that the call did not await", file=sys.stderr)
            _cancel(loop, left, older)
            if main in left and main.done() and not main.cancelled():
                _raise_failed_cleanup(main)


def _raise_failed_cleanup(main: asyncio.Task[Any]) -> None:
    """The call was interrupted while it waited, so its handlers have run only after that interruption."""
    if getattr(sys.exception(), "stop_reason", None) == "canceled":
        main.result()


def _new_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """The task factory of the event loop."""
    task = asyncio.Task(coroutine, loop=loop, **options)
    if not _is_call.get():
        _background.add(task)
        task.add_done_callback(_background.discard)
    return task


def _cancel(loop: asyncio.AbstractEventLoop, left: set[asyncio.Task[Any]], older: set[asyncio.Task[Any]]) -> None:
    for task in left:
        task.cancel()
    until_s = time.monotonic() + CANCEL_S_MAX
    while left and time.monotonic() < until_s:  # their cleanup may start further tasks
        loop.run_until_complete(asyncio.wait(left, timeout=until_s - time.monotonic()))
        left = asyncio.all_tasks(loop) - older - _background
    if left:
        loop.close()  # the worker process then exits after this call
