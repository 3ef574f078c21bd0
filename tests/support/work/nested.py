"""Calls that submit calls themselves."""

import functools
import os
from typing import Any

import tiflow


def tree(depth: int) -> int:
    """Call this function twice on the cluster, recursively until the depth is 0. Return the number of calls."""
    if depth == 0:
        return 1
    with tiflow.connect(os.environ["TIFLOW_MASTER_ADDRS"]).executor() as pool:
        return 1 + sum(pool.map(tree, [depth - 1] * 2))


def submit_and_leave(path: str, connects: bool) -> None:
    """Submit a call that creates a directory, and do not wait for it."""
    if connects:
        tiflow.connect()
    tiflow.task(os.mkdir).submit(path)


@functools.cache
def _kept() -> tuple[Any, Any, Any]:
    client = tiflow.connect()
    return client, client.executor(), client.put(bytes(100_000))


def submit_with_kept_client(path: str) -> tuple[int, int]:
    """Like `submit_and_leave`, with a client, an executor and a value that an earlier call may have made."""
    client, executor, value = _kept()
    size = client.executor().submit(len, value).result()
    executor.submit(os.mkdir, path)
    return os.getpid(), size
