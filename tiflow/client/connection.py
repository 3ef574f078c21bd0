"""`tiflow.cluster`: the cluster on which the functions of `tiflow.task` run."""

import atexit
import multiprocessing.util
import os
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Self, TypeVar

from tiflow.base.arguments import check_type
from tiflow.base.systems import after_fork
from tiflow.base.values import parse_address
from tiflow.client.calls.pool import PoolExecutor
from tiflow.client.calls.pool_job import THREAD_NAME, BrokenPool, PoolJob
from tiflow.client.calls.pool_output import name_of
from tiflow.client.calls.runner import ClusterRunner
from tiflow.client.calls.tally import Tally
from tiflow.client.calls.unread import Unread
from tiflow.client.client import Client
from tiflow.client.contexts import Context, read_config
from tiflow.client.display import notebook
from tiflow.client.local_cluster import local_cluster
from tiflow.client.shipping.refs import Handle
from tiflow.client.submission import check_imported, current_directory
from tiflow.client.target import CREDENTIAL_VARIABLES, choose
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import running
from tiflow.python.runner import Arguments
from tiflow.rpc.own_task import own_task

T = TypeVar("T")

POOLS_MAX = 64  #: that accept calls; each is a job, and has two threads here
CONNECT_S = 1.0
#: with one of these, the user means a certain cluster, and a local one would hide that it is down
_VARIABLES = ("TIFLOW_MASTER_ADDRS", "TIFLOW_CONTEXT", *CREDENTIAL_VARIABLES)

_open: list["Cluster"] = []  #: of this process, oldest first
_own: ContextVar[tuple["Cluster", ...]] = ContextVar("clusters", default=())  #: opened by this thread or coroutine


class Cluster:
    """A connection to a cluster, as `tiflow.cluster` returns it. Thread-safe."""

    def __init__(self, client: Client, resources: ExitStack, *, is_local: bool) -> None:
        self.client = client  #: for everything else, such as jobs and schedules
        self.is_local = is_local  #: whether the cluster was started for this process, and stops with `close`
        self.runner = ClusterRunner(self._send)
        self._resources = resources
        self._lock = threading.RLock()
        self._pools: dict[str, PoolExecutor] = {}  #: by function and options; least recently used first
        self._jobs: weakref.WeakSet[PoolJob] = weakref.WeakSet()  #: also those of earlier pools that still have calls
        self._unread, self._tally = Unread(), Tally()
        self._is_closing = self._is_closed = False
        self._pid, self._task = os.getpid(), own_task()
        self._is_of_main_thread = threading.current_thread() is threading.main_thread()

    def _send(
        self, function: Callable[..., Any], options: Mapping[str, Any], arguments: Sequence[Arguments]
    ) -> list[Any]:
        """Submit calls to the pool for this function and these `Options`, and return their futures."""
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
        """Return a new pool, as `Client.executor` does, that ends with this connection."""
        with self._lock:
            is_callback = threading.current_thread().name.startswith(THREAD_NAME)
            if self._is_closed or (self._is_closing and not is_callback):
                raise FailedPrecondition("the connection to the cluster is closed; call tiflow.cluster() again")
            pool = self.client.executor(**options)
            pool._job.unread, pool._job.tally.parent = self._unread, self._tally
            self._jobs.add(pool._job)
            return pool

    def close(self, *, cancel: bool = False) -> None:
        """Wait for all calls, or with `cancel` stop them, and disconnect. Results stay readable."""
        if os.getpid() != self._pid:  # a forked child must not end the calls or the cluster of its parent
            return
        with self._resources:
            try:
                if not (cancel or self._is_closed):
                    self._wait()
                    for line in self._unread.lines():
                        print(line, file=sys.stderr)
            finally:
                jobs = self._abort()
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
        with suppress(ValueError):
            _open.remove(self)
        for job in jobs:
            job.abort()
        return jobs

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the connection. After an exception, calls that have not ended are stopped."""
        if isinstance(error, KeyboardInterrupt) and os.getpid() == self._pid:
            self._abort()  # so that `close` fetches no results
        self.close(cancel=is_failure(error))

    def _ipython_display_(self) -> None:
        notebook.show_cluster(self)

    def __repr__(self) -> str:
        addresses = ",".join(self.client._arguments[0])
        return f"<tiflow.Cluster {addresses}{', local' * self.is_local}{', closed' * self._is_closed}>"


def is_failure(error: BaseException | None) -> bool:
    """Whether a `with` block that ends with this should stop its calls."""
    return error is not None and not (isinstance(error, SystemExit) and not error.code)


def cluster(
    master_addrs: str | Sequence[str] | None = None, *, context: str | None = None, local: bool | None = None
) -> Cluster:
    """Connect to a cluster, on which the functions of `tiflow.task` run from now on.

    Without arguments this is the cluster of the current connection, of TIFLOW_MASTER_ADDRS, of the context, or of
    `tiflow dev`. If there is none of these, one is started on this machine, and stops with this process. The
    connection lasts until the end of the `with` block, or without one until the end of the program.

    Example::

        with tiflow.cluster():
            print(square.submit(7).result())

    Args:
        master_addrs: As for `Client`.
        context: As for `Client`.
        local: True: always start a cluster on this machine. False: never.

    Raises:
        InvalidArgument: An address or the context is invalid.
        FailedPrecondition: The local cluster did not start.
    """
    check_imported()
    check_type("local", local, bool | None)
    is_named = master_addrs is not None or context is not None
    if local and is_named:
        raise InvalidArgument("local = True: starts a new cluster, so leave out master_addrs and context")
    for left in [one for one in _open if one._task != own_task()]:  # by earlier tasks of this worker process
        left.close(cancel=True)
    if not (local or is_named) and (outer := _inherited()):
        master_addrs, context, is_named = outer.client._arguments[0], outer.client.context or None, True
    is_local = not (is_named or _is_configured() or _is_running()) if local is None else local
    with ExitStack() as stack:
        if is_local:
            master_addrs = stack.enter_context(local_cluster())
            if local is None:
                print(
                    f"tiflow: no cluster is configured; started one on this machine, {master_addrs}", file=sys.stderr
                )
        client = stack.enter_context(Client(master_addrs, context=context))
        _open.append(made := Cluster(client, stack.pop_all(), is_local=is_local))
    _own.set((*filter(_open.__contains__, _own.get()), made))
    if multiprocessing.parent_process():  # which may end without `atexit`
        multiprocessing.util.Finalize(None, made.close, exitpriority=10)
    return made


def _inherited() -> Cluster | None:
    """Return the newest open connection of this thread or coroutine, or else of the main thread."""
    found = [one for one in _own.get() if one in _open] or [one for one in _open if one._is_of_main_thread]
    return found[-1] if found else None


def current() -> Cluster:
    """Raises FailedPrecondition."""
    try:
        return _inherited() or _open[-1]
    except IndexError:
        check_imported()
        raise FailedPrecondition(
            "this process is not connected to a cluster; put the call into `with tiflow.cluster():`, or call "
            "tiflow.cluster() once before it"
        ) from None


def put(value: T, *, project: str = "") -> Handle[T]:
    """Store a value in the current cluster, as `Client.put` does."""
    if running.job is not None:
        raise FailedPrecondition("a durable job has no handles; return the value from a task, and pass its future")
    return current().client.put(value, project=project)


def _is_configured() -> bool:
    return any(name in os.environ for name in _VARIABLES) or bool(read_config().current_context)


def _is_running() -> bool:
    """Whether something listens at the addresses that clients use by default."""
    for address in choose(Context(()))[1].master_addrs:
        with suppress(OSError), socket.create_connection(parse_address(address, "master_addrs"), CONNECT_S):
            return True
    return False


def _close_at_exit() -> None:
    has_failed = hasattr(sys, "last_type") and not hasattr(sys, "ps1")  # an exception has ended the script
    while _open:
        _open[-1].close(cancel=has_failed)


atexit.register(_close_at_exit)
after_fork(_open.clear)
