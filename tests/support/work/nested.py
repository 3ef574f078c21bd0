"""Calls that submit calls themselves."""

import os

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
