"""A thread for computations whose duration a caller controls, so that the event loop continues in the meantime."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from typing import TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

INLINE_BYTES_MAX = 16 << 10  #: input that is processed in the event loop, in a few milliseconds at worst

#: name of the caller of the current request. Callers take turns, so that a flood mostly delays its own sender
current_caller: ContextVar[str] = ContextVar("current_caller", default="")

_turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
_thread = ThreadPoolExecutor(1, thread_name_prefix="offload")  # more threads would only compete with the event loop


async def offload(work: Callable[[], T]) -> T:
    """Run `work` in the offload thread.

    `work` must not change shared data. Calls into C code hold the GIL, so each such call must be short.
    """
    async with _turns.setdefault(current_caller.get(), asyncio.Lock()):
        return await asyncio.get_running_loop().run_in_executor(_thread, copy_context().run, work)
