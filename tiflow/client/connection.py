"""The connection of a `Client`: its settings, its lifetime, and which connection is the current one.

`connect` and `with` push a connection onto the stack of their thread or coroutine. A thread or coroutine without a
connection borrows the main thread's connection, unless its credentials may belong to another user (see `_lend`). A
forked child keeps all connections, but the parent still owns its calls, its stored values and its local cluster.
"""

import atexit
import os
import sys
import threading
import weakref
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeVar

from tiflow.base.addresses import parse_addresses
from tiflow.base.arguments import check_type
from tiflow.base.durations import parse_duration_ms
from tiflow.base.startup import if_imported
from tiflow.base.systems import after_fork
from tiflow.base.task_variables import MASTERS_FILE
from tiflow.client.cluster.services import Services
from tiflow.client.connecting.cluster_choice import choose, inherit, is_in_task
from tiflow.client.connecting.contexts import ClientContext
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError
from tiflow.python import running
from tiflow.python.exiting import is_successful_exit
from tiflow.python.runner import serves_coroutine
from tiflow.rpc.own_task import own_task
from tiflow.rpc.request_timeouts import Patience
from tiflow.rpc.to_masters import TIMEOUT_S, MasterChannel
from tiflow.security.tls import Tls
from tiflow.security.tokens import find_saved_ca

if TYPE_CHECKING:  # most commands do not need them, and neither does a process that only starts jobs
    from tiflow.client.connecting.local_cluster import LocalCluster
    from tiflow.client.futures.runner import ClusterRunner
    from tiflow.client.starting.starter import ClusterStarter

T = TypeVar("T")

#: how many connections without a `with` block a stack remembers; a server may open one per request
WITHOUT_BLOCK_MAX = 8


class _Entry(NamedTuple):
    """A connection on a stack."""

    connection: "Connection"
    is_block: bool  #: whether a `with` block has added it
    is_of_coroutine: bool
    #: if the block has credentials: the threads that existed before it
    older_threads: "weakref.WeakSet[threading.Thread]"


_own_stack: ContextVar[tuple[_Entry, ...]] = ContextVar("connections", default=())
_main_stack: list[_Entry] = []  #: the entries of the main thread and of all its coroutines
_open: "weakref.WeakKeyDictionary[Connection, None]" = weakref.WeakKeyDictionary()  #: oldest first
_to_close: dict["Connection", None] = {}  #: connections with calls or a local cluster, which the exit waits for
_identities: set[object] = set()  #: the first two different credentials that this process has connected with


class Connection:
    """The base of `Client`. See `tiflow.connect` for the arguments.

    `_refused_s` is internal; see `refused_s` of `MasterChannel`.
    """

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        *,
        context: str | None = None,
        token: str = "",
        ca_path: str = "",
        cert_path: str = "",
        key_path: str = "",
        timeout: float | str | timedelta = TIMEOUT_S,
        _refused_s: float | None = None,
    ) -> None:
        check_type("address", address, str | Sequence[str] | None)
        check_type("context", context, str | None)
        if not isinstance(token, str):  # the message must not show the value
            raise InvalidArgument(f"token: must be a string, got {type(token).__name__}")
        addresses = parse_addresses(address or (), "address")
        if address is not None and not addresses:
            raise InvalidArgument("address is empty; specify at least one address, for example 127.0.0.1:10240")
        name, chosen = choose(ClientContext(addresses, ca_path, cert_path, key_path, token=token), context)
        #: the credentials that the caller has chosen; () if they are the configured ones
        self._identity = (token, cert_path, context) if token or cert_path or context else ()
        self._has_rival = False  #: whether this process had used other credentials before these became current
        self.context = name  #: name of the context in use, or "" if there is none
        #: the current project, from TIFLOW_PROJECT or the context. If it is "", the client uses the token's project,
        #: or else `default`
        self.project = chosen.project
        addresses = chosen.master_addrs
        paths = {"ca_path": chosen.ca_path, "cert_path": chosen.cert_path, "key_path": chosen.key_path}
        if not name and _is_replaced_by_token(paths):
            paths |= {"cert_path": "", "key_path": ""}
        self._paths = dict(paths)
        paths["ca_path"] = paths["ca_path"] or find_saved_ca(addresses)
        try:
            tls = Tls.given(**paths)
        except InvalidArgument as error:
            raise InvalidArgument(f"context {name}: {error}") if name else error from None
        self._masters = masters = MasterChannel(
            addresses,
            _seconds(timeout),
            refused_s=_refused_s,
            tls=tls,
            token=chosen.token,
            token_file=chosen.token_file,
            masters_file="" if name else os.environ.get(MASTERS_FILE, ""),
            context=name,
            project=chosen.project,
        )
        if is_in_task():
            of_executor = os.environ.get("TIFLOW_MASTER_ADDRS", "").split(",")
            masters.patience = Patience(is_in_task=True, is_own_cluster=set(addresses) <= set(of_executor))
        self.services = Services(masters, is_on_executor=is_in_task())  # for tiflow itself; not part of its API
        self._named: dict[str, Any] = {}  #: the arguments of `connect` that a nested `connect()` inherits
        self._local: LocalCluster | None = None  #: the cluster that stops with this connection
        self._own_calls: ClusterRunner | None = None
        self._own_starter: ClusterStarter | None = None
        self._lock = threading.RLock()
        self._task = own_task()
        self._awaits_end_of_task = False
        self._blocks = 0  #: open `with` blocks
        after_fork(self._leave_work_to_parent)

    @property
    def _calls(self) -> "ClusterRunner":
        """The calls that this process has submitted through this connection."""
        with self._lock:
            if self._own_calls is None:
                from tiflow.client.futures.runner import ClusterRunner

                self._begin_work()
                self._own_calls = ClusterRunner(self, self._end_with_task)
            return self._own_calls

    @property
    def _starter(self) -> "ClusterStarter":
        with self._lock:
            if self._own_starter is None:
                from tiflow.client.starting.starter import ClusterStarter

                self._begin_work()
                self._own_starter = ClusterStarter(self)
            return self._own_starter

    def _begin_work(self) -> None:
        if self.services.is_closed:
            raise FailedPrecondition("the connection to the cluster is closed; call tiflow.connect() again")
        self._close_at_exit()

    def _close_at_exit(self) -> None:
        import multiprocessing.util

        _to_close[self] = None
        if multiprocessing.parent_process():  # children of multiprocessing exit without running `atexit`
            multiprocessing.util.Finalize(None, self.close, exitpriority=10)

    def _leave_work_to_parent(self) -> None:
        self._lock = threading.RLock()
        if self._own_calls is not None:
            self._own_calls.detach()
        self._own_calls = self._own_starter = self._local = None
        self.services.leave_to_parent(is_on_executor=is_in_task())

    def close(self, *, cancel: bool = False) -> None:
        """Wait for pending `submit` and `map` calls, release the values stored with `put`, and disconnect.

        The results of futures remain readable, and jobs keep running on the cluster. If `connect` started a local
        cluster, this also waits for its jobs, and then stops the cluster. In a forked child, only the child's own
        calls are affected.

        Args:
            cancel: Cancel the calls, and the jobs on a local cluster, instead of waiting for them.

        Raises:
            FailedPrecondition: Some jobs on the local cluster could never have finished, and were dropped.
        """
        self._close(cancels_calls=cancel, cancels_jobs=cancel)

    def _close(self, *, cancels_calls: bool, cancels_jobs: bool, fetch: bool = True) -> None:
        try:
            if self._local is not None:
                for other in _to_close.copy():
                    if other is not self and other.services.masters.given_addresses == self._masters.given_addresses:
                        other._close(cancels_calls=cancels_calls, cancels_jobs=cancels_jobs, fetch=fetch)
            if self._own_calls is not None:
                self._own_calls.close(cancel=cancels_calls, fetch=fetch)
            if self._local is not None and not cancels_jobs:
                self._local.wait_for_jobs(self._masters)
        finally:
            self.services.is_closed = True
            _open.pop(self, None)
            _to_close.pop(self, None)
            self.services.release_values()
            with self._lock:
                local, self._local = self._local, None
            if local is not None:
                local.stop(self._masters)
            self.services.disconnect()

    def _close_after(self, error: BaseException | None) -> None:
        """Close the connection at the end of a block or of the program, which `error` may have caused."""
        if error is None or is_successful_exit(error):
            self.close()
        elif isinstance(error, KeyboardInterrupt):
            self._close(cancels_calls=True, cancels_jobs=True, fetch=False)
        else:
            with suppress(FailedPrecondition):  # the dropped jobs are listed on stderr, and `error` matters more
                self._close(cancels_calls=True, cancels_jobs=False)

    def _end_with_task(self) -> None:
        """Let the current task end like a script: it waits for its calls, unless it has failed."""
        if self.services.is_of_tasks and not self._awaits_end_of_task:
            self._awaits_end_of_task = True
            running.at_end_of_task().push(lambda _kind, error, _trace: self._close_after_task(error))

    def _close_after_task(self, error: BaseException | None) -> None:
        """Release what the task has used. A cache may keep the client for later tasks, which connect it again."""
        stays_usable = not self.services.is_closed and self._local is None
        try:
            self._close_after(error)
        finally:
            self._awaits_end_of_task = False
            _main_stack[:] = [entry for entry in _main_stack if entry.connection is not self]
            if stays_usable:
                self.services.is_closed = False
                if self._own_calls is not None:
                    self._own_calls.reopen()

    def _make_current(self, *, is_block: bool = False) -> None:
        entry = _Entry(self, is_block, _is_in_coroutine(), weakref.WeakSet())
        if self._identity:
            if len(_identities) < 2:
                _identities.add(self._identity)
            if self not in _open:
                self._has_rival = len(_identities) > 1
            if is_block:
                entry.older_threads.update(threading.enumerate())
        _open[self] = None
        _own_stack.set(_pushed(_own_stack.get(), entry))
        if threading.current_thread() is threading.main_thread():
            _main_stack[:] = _pushed(_main_stack, entry)

    def __enter__(self) -> Self:
        """Make this the current connection until the end of the block."""
        with self._lock:
            self._blocks += 1
        self._make_current(is_block=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the connection, unless another block still uses it. An exception stops the unfinished calls."""
        with self._lock:
            self._blocks -= 1
            is_last = self._blocks == 0
        try:
            if is_last:
                self._close_after(error)
        finally:
            _own_stack.set(_popped(_own_stack.get(), self))
            if threading.current_thread() is threading.main_thread():
                _main_stack[:] = _popped(_main_stack, self)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client, without its token, for functions that refer to it. A worker process connects once."""
        from tiflow.python.pickling.reducers import once

        masters = self._masters
        settings = {"address": masters.addresses, "timeout": masters.timeout_s, "_refused_s": masters.refused_s}
        return once(self, partial(_reconnect, type(self), settings, self.context, self._paths))

    def __repr__(self) -> str:
        words = [",".join(self._masters.addresses)]
        if self._local is not None:
            words.append("local")
        if self.services.is_closed:
            words.append("closed")
        return f"<tiflow.Client {', '.join(words)}>"


def _seconds(timeout: float | str | timedelta) -> float:
    if isinstance(timeout, str):
        return parse_duration_ms(timeout, "timeout") / 1e3
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
    check_type("timeout", timeout, float)
    if not timeout > 0:
        raise InvalidArgument(f'timeout = {timeout}: must be a positive duration, for example 15 or "1m"')
    return timeout


def _is_replaced_by_token(paths: dict[str, str]) -> bool:
    """Whether the environment has both this certificate and a token, which takes precedence."""
    has_token = os.environ.get("TIFLOW_TOKEN") or os.environ.get("TIFLOW_TOKEN_FILE")
    return bool(has_token and paths["cert_path"] and paths["cert_path"] == os.environ.get("TIFLOW_CERT_PATH"))


def _reconnect(kind: type[T], settings: dict[str, Any], context: str, paths: dict[str, str]) -> T:
    """Unpickle a client. A task ignores the context of its submitter, and uses its own token if it cannot read the
    submitter's certificates."""
    if context and not is_in_task():
        settings = settings | paths | {"context": context}
    elif all(os.access(path, os.R_OK) for path in paths.values() if path):
        settings = settings | paths
    return kind(**settings)


def _is_in_coroutine() -> bool:
    current_task = if_imported("asyncio", "current_task")
    try:
        return current_task is not None and current_task() is not None
    except RuntimeError:
        return False


def _pushed(stack: Sequence[_Entry], entry: _Entry) -> tuple[_Entry, ...]:
    """Return the stack with a new entry. The entry of a `with` block replaces the entry made by `connect`."""
    kept = [one for one in stack if not one.connection.services.is_closed]
    kept = [one for one in kept if one.is_block or one.connection is not entry.connection]
    without_block = [one for one in kept if not one.is_block]
    if len(without_block) >= WITHOUT_BLOCK_MAX:
        kept.remove(without_block[0])
    return (*kept, entry)


def _popped(stack: Sequence[_Entry], connection: Connection) -> tuple[_Entry, ...]:
    """Return the stack without the newest entry of a connection."""
    for index in reversed(range(len(stack))):
        if stack[index].connection is connection:
            return (*stack[:index], *stack[index + 1 :])
    return tuple(stack)


def with_inherited(named: dict[str, Any]) -> dict[str, Any]:
    """Fill in the missing arguments of `connect` from the current connection, if there is one."""
    outer = current_connection(is_for_call=False)
    if outer is None:
        return named
    return inherit(outer._named, named)


def make_current(connection: Connection, named: dict[str, Any], local: "LocalCluster | None") -> None:
    """Let calls use a connection that `connect` has made with these arguments, and maybe with a new cluster."""
    connection._named, connection._local = named, local
    if local is not None:
        connection._masters.patience.is_temporary = True
        connection._close_at_exit()
    connection._make_current()
    close_with_task(connection)


def close_with_task(connection: Connection) -> None:
    """Close a connection with its task. The connection of a module or of `setup` lasts as long as the process."""
    if running.task_spec is not None and not running.is_imported_code():
        connection.services.is_of_tasks = True
        connection._end_with_task()


def current_connection(*, is_for_call: bool = True) -> Connection | None:
    """Return the newest open connection of this thread or coroutine, or else of the main thread.

    A coroutine does not borrow from the `with` block of another coroutine, which may end at any time. Unless
    `is_for_call` is set, a connection that cannot be borrowed is skipped instead of raising an error.

    Raises:
        FailedPrecondition: The connection of the main thread may belong to another user.
    """
    for entry in reversed(_own_stack.get()):
        if _is_usable(entry.connection):
            return entry.connection
    if not _main_stack:
        return None
    is_in_coroutine = _is_in_coroutine() or serves_coroutine.get()
    for entry in reversed(_main_stack.copy()):
        is_of_request = entry.is_block and entry.is_of_coroutine
        if not _is_usable(entry.connection) or (is_of_request and is_in_coroutine):
            continue
        is_unrelated = is_of_request or threading.current_thread() in entry.older_threads
        try:
            return _lend(entry.connection, is_unrelated=is_unrelated)
        except FailedPrecondition:
            if is_for_call:
                raise
    return None


def oldest_connection() -> Connection | None:
    """Return the oldest open connection of any thread or coroutine. Raises like `current_connection`."""
    for reference in _open.keyrefs():
        connection = reference()
        if connection is not None and _is_usable(connection):
            return _lend(connection, is_unrelated=connection._blocks > 0)
    return None


def _lend(connection: Connection, *, is_unrelated: bool) -> Connection:
    """Lend a connection to a thread or coroutine that lacks its own, or raise FailedPrecondition.

    A server may connect with different credentials for each request, and there is no way to tell which request a
    thread is working on. So explicit credentials are only lent if they are the first that this process has used.
    `is_unrelated` says whether they belong to a `with` block that may have nothing to do with the caller.
    """
    if connection._identity and (connection._has_rival or is_unrelated):
        raise FailedPrecondition(
            "this thread or coroutine has no connection, and the open connection uses a token, certificate or "
            "context that may belong to another user; wrap this call in `with client:` or "
            "`with tiflow.connect(...):`, or run it with asyncio.to_thread"
        )
    return connection


def _is_usable(connection: Connection) -> bool:
    """A worker process runs many tasks, and a task must not inherit a connection that another task left open."""
    if connection.services.is_closed:
        return False
    return not connection.services.is_on_executor or connection._task == own_task()


def _close_all() -> None:
    error = None
    if not hasattr(sys, "ps1"):  # at a prompt, an exception does not end the program
        error = getattr(sys, "last_value", None)
    while _to_close:
        connection, _ = _to_close.popitem()
        with suppress(TiflowError):  # the dropped jobs are listed on stderr
            connection._close_after(error)


atexit.register(_close_all)
after_fork(_to_close.clear)
