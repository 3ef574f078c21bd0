"""A thread for computations whose duration a caller controls, so that the event loop continues in the meantime."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

INLINE_BYTES_MAX = 16 << 10  #: input that is processed in the event loop, in a few milliseconds at worst
LONG_S = 0.02  #: after work that has taken more CPU time than this, its account pauses for the same time

#: `Principal.account` of the current request; "" for the master's own work
current_account: ContextVar[str] = ContextVar("current_account", default="")

_account_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
_thread = ThreadPoolExecutor(1, thread_name_prefix="offload")  # more threads would only compete with the event loop


async def offload(work: Callable[[], T]) -> T:
    """Run `work` in the offload thread.

    Accounts take turns, so a flood mostly delays its own sender. An account also pauses after long work, so that
    others find the thread free for half of the time, instead of waiting behind long work for each of their requests.

    `work` must not change shared data. Calls into C code hold the GIL, so each such call must be short.
    """
    loop = asyncio.get_running_loop()
    lock = _account_locks.setdefault(current_account.get(), asyncio.Lock())
    took_s = 0.0

    def timed() -> T:
        nonlocal took_s
        began_s = time.thread_time()
        try:
            return work()
        finally:
            took_s = time.thread_time() - began_s

    def release_lock() -> None:
        if took_s > LONG_S:
            loop.call_later(took_s, lock.release)
        else:
            lock.release()

    def on_done(_: object) -> None:
        with suppress(RuntimeError):  # the event loop has been closed
            loop.call_soon_threadsafe(release_lock)

    await lock.acquire()
    future = _thread.submit(copy_context().run, timed)
    future.add_done_callback(on_done)  # the lock is held until the work ends, even if the caller gives up
    return await asyncio.wrap_future(future)
