"""A database that hangs does not block all threads."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest

from tiflow.daemon.threads import BoundedThreads
from tiflow.errors import InvalidArgument


async def test_callers_that_give_up_do_not_exceed_the_limit_of_threads():
    threads, go, began = BoundedThreads(2), threading.Event(), []

    def hang() -> None:
        began.append(threading.current_thread())
        go.wait(30)
        raise OSError("the caller has given up")

    callers = [asyncio.create_task(threads.run(hang)) for _ in range(5)]
    try:
        async with asyncio.timeout(30):
            while len(began) < 2:  # noqa: ASYNC110  noqa: ASYNC110  set by another thread
                await asyncio.sleep(0.001)
        for caller in callers:
            caller.cancel()
        await asyncio.gather(*callers, return_exceptions=True)
        late = asyncio.create_task(threads.run(lambda: 7))
        await asyncio.sleep(0.01)
        assert (len(began), late.done()) == (2, False)
    finally:
        go.set()
    assert await late == 7


async def test_a_number_that_is_too_large_for_the_database_is_refused():
    with (
        closing(sqlite3.connect(":memory:", check_same_thread=False)) as database,
        pytest.raises(InvalidArgument, match="a number in the request is too large"),
    ):
        await BoundedThreads(1).run(lambda: database.execute("select ?", [1 << 63]))
