"""The calls of one connection, which end with it."""

import sys
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from tiflow.client.calls.pool import PoolExecutor
from tiflow.client.calls.pool_job import THREAD_NAME, BrokenPool, PoolJob
from tiflow.client.calls.pool_output import name_of
from tiflow.client.calls.runner import ClusterRunner
from tiflow.client.calls.tally import Tally
from tiflow.client.calls.unread import Unread
from tiflow.client.connection import Connection
from tiflow.client.submission import current_directory
from tiflow.errors import FailedPrecondition

POOLS_MAX = 64  #: that accept calls; each is a job, and has two threads here


class Pools:
    """The pools of a connection. Thread-safe."""

    def __init__(self, client: Connection, new_pool: Callable[..., PoolExecutor]) -> None:
        self.runner = ClusterRunner(client, self.send)
        self._new_pool = new_pool
        self._lock = threading.RLock()
        self._pools: dict[str, PoolExecutor] = {}  #: by function and options; least recently used first
        self._jobs: weakref.WeakSet[PoolJob] = weakref.WeakSet()  #: also those of earlier pools that still have calls
        self._unread, self._tally = Unread(), Tally()
        self._is_closing = self._is_closed = False

    def send(self, function: Callable[..., Any], options: Mapping[str, Any], arguments: Sequence[Any]) -> list[Any]:
        """Submit calls to the pool for this function and these `PoolOptions`, and return their futures."""
        options = {"labels": {"function": name_of(function)[:60]}, **options}
        key = repr((sorted(options.items()), current_directory(), sys.path))  # a pool keeps these two as they were
        with self._lock:
            if (pool := self._pools.pop(key, None)) is not None:
                self._pools[key] = pool
                with suppress(BrokenPool):  # its calls have failed; later ones get a new job
                    return pool._job.submit(function, arguments)
            self._pools[key] = pool = self.executor(**options)
            if len(self._pools) > POOLS_MAX:
                self._pools.pop(next(iter(self._pools))).shutdown(wait=False)
            return pool._job.submit(function, arguments)

    def executor(self, **options: Any) -> PoolExecutor:
        """Return a new pool that ends with the connection."""
        with self._lock:
            is_callback = threading.current_thread().name.startswith(THREAD_NAME)
            if self._is_closed or (self._is_closing and not is_callback):
                raise FailedPrecondition("the connection to the cluster is closed; call tiflow.connect() again")
            pool = self._new_pool(**options)
            pool._job.unread, pool._job.tally.parent = self._unread, self._tally
            self._jobs.add(pool._job)
            return pool

    def close(self, *, cancel: bool, fetch: bool) -> None:
        """Wait for all calls, or with `cancel` stop them. With `fetch`, their results stay readable."""
        try:
            if not (cancel or self._is_closed):
                self._wait()
                for line in self._unread.lines():
                    print(line, file=sys.stderr)
        finally:
            jobs = self._abort()
        if fetch:
            for job in jobs:
                job.fetch_left()

    def _wait(self) -> None:
        """Wait for all calls, also for those that their callbacks submit."""
        joined: set[PoolJob] = set()
        while True:
            with self._lock:
                self._is_closing = True
                self._pools.clear()
                if not (jobs := set(self._jobs) - joined):
                    return
            for job in jobs:
                job.close()
            for job in jobs:
                job.join()
            joined |= jobs

    def _abort(self) -> list[PoolJob]:
        """Stop the calls that have not ended, and return the jobs that had some."""
        with self._lock:
            self._is_closed, jobs = True, [job for job in self._jobs if not job._over]
            self._pools.clear()
        for job in jobs:
            job.abort()
        return jobs
