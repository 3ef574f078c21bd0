"""The event loop of a worker process. All async calls share it, because a module-level client such as an
`httpx.AsyncClient` keeps connections that work in only one loop."""

import asyncio
import sys
from collections.abc import Coroutine
from functools import cache
from typing import Any

CANCEL_S_MAX = 5.0  #: how long a call's leftover asyncio tasks get to handle their cancellation


def current() -> asyncio.AbstractEventLoop:
    """Return the event loop, and make it the current one."""
    if _loop().is_closed():
        _loop.cache_clear()
    asyncio.set_event_loop(_loop())  # an earlier call may have used `asyncio.run`, which unsets it
    return _loop()


def run(coroutine: Coroutine[Any, Any, Any], *, keeps_tasks: bool) -> Any:
    """Run a coroutine and return its value. Then cancel its leftover asyncio tasks, unless `keeps_tasks` is set."""
    loop = current()
    older = asyncio.all_tasks(loop)
    main = loop.create_task(coroutine)
    try:
        return loop.run_until_complete(main)
    finally:
        left = asyncio.all_tasks(loop) - older
        if left and not keeps_tasks:
            if main.done():
                print(f"tiflow: canceled {len(left)} asyncio tasks that the call did not await", file=sys.stderr)
            _cancel(loop, left, older)


@cache
def _loop() -> asyncio.AbstractEventLoop:
    return asyncio.new_event_loop()


def _cancel(loop: asyncio.AbstractEventLoop, left: set[asyncio.Task[Any]], older: set[asyncio.Task[Any]]) -> None:
    for task in left:
        task.cancel()
    loop.run_until_complete(asyncio.wait(left, timeout=CANCEL_S_MAX))
    if asyncio.all_tasks(loop) - older:  # the tasks ignored the cancellation, or started new tasks
        loop.close()
