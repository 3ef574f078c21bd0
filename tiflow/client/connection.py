"""The lifetime of a `Client`'s connection, which ends with `close`, its `with` block, its task or the program.

A forked child keeps all connections, but the parent still owns its calls, its stored values and its local cluster.
"""

import atexit
import os
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeVar

from tiflow.base.addresses import parse_addresses
from tiflow.base.arguments import check_type
from tiflow.base.systems import after_fork
from tiflow.client.cluster.services import Services
from tiflow.client.connecting.channel import certificate_paths, open_channel
from tiflow.client.connecting.cluster_choice import choose, is_in_task
from tiflow.client.connecting.contexts import ClientContext
from tiflow.client.connecting.current import OpenConnections, Sharing
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError
from tiflow.python import running
from tiflow.python.exiting import is_successful_exit
from tiflow.rpc.to_masters import TIMEOUT_S

if TYPE_CHECKING:  # most commands do not need them, and neither does a process that only starts jobs
    from tiflow.client.connecting.local_cluster import LocalCluster
    from tiflow.client.futures.runner import ClusterRunner
    from tiflow.client.starting.starter import ClusterStarter

T = TypeVar("T")

connections: OpenConnections["Connection"] = OpenConnections()


class Connection:
    """The base of `Client`. See `tiflow.connect` for the arguments.

    `_refused_s` is internal; see `refused_s` of `MasterChannel`.
    """

    #: the connections with calls or a local cluster, which the exit waits for
    _to_close: ClassVar[dict["Connection", None]] = {}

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
        pickles: bool | None = None,
        _refused_s: float | None = None,
    ) -> None:
        check_type("address", address, str | Sequence[str] | None)
        check_type("context", context, str | None)
        check_type("pickles", pickles, bool | None)
        if not isinstance(token, str):  # the message must not show the value
            raise InvalidArgument(f"token: must be a string, got {type(token).__name__}")
        addresses = parse_addresses(address or (), "address")
        if address is not None and not addresses:
            raise InvalidArgument("address is empty; specify at least one address, for example 127.0.0.1:10240")
        name, chosen = choose(ClientContext(addresses, ca_path, cert_path, key_path, token=token), context)
        self.context = name  #: name of the context in use, or "" if there is none
        #: the current project, from TIFLOW_PROJECT or the context. If it is "", the client uses the token's project,
        #: or else `default`
        self.project = chosen.project
        self._paths = certificate_paths(name, chosen)
        self._masters = open_channel(name, chosen, timeout, _refused_s)
        self.services = Services(self._masters, is_on_executor=is_in_task())  # for tiflow itself; not part of its API
        self.services.pickles = pickles
        identity = (token, cert_path, context) if token or cert_path or context else ()
        self._sharing = Sharing(self.services, identity)
        self._local: LocalCluster | None = None  #: the cluster that stops with this connection
        self._own_calls: ClusterRunner | None = None
        self._own_starter: ClusterStarter | None = None
        self._lock = threading.RLock()
        self._awaits_end_of_task = False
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

        self._to_close[self] = None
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
                for other in self._to_close.copy():
                    if other is not self and other.services.masters.given_addresses == self._masters.given_addresses:
                        other._close(cancels_calls=cancels_calls, cancels_jobs=cancels_jobs, fetch=fetch)
            if self._own_calls is not None:
                self._own_calls.close(cancel=cancels_calls, fetch=fetch)
            if self._local is not None and not cancels_jobs:
                self._local.wait_for_jobs(self._masters)
        finally:
            self.services.is_closed = True
            connections.note_closed(self)
            self._to_close.pop(self, None)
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

    def _make_current(self, arguments: dict[str, Any], local: "LocalCluster | None") -> None:
        """Let calls use this connection, which `connect` has made with these arguments and maybe a new cluster."""
        self._sharing.arguments, self._local = arguments, local
        if local is not None:
            self._masters.patience.is_temporary = True
            self._close_at_exit()
        connections.push(self, self._sharing)
        self._close_with_task()

    def _close_with_task(self) -> None:
        """Close with the current task. The connection of a module or of `setup` lasts as long as the process."""
        if running.task_spec is not None and not running.is_imported_code():
            self.services.is_of_tasks = True
            self._end_with_task()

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
            connections.stop_lending(self)
            if stays_usable:
                self.services.is_closed = False
                if self._own_calls is not None:
                    self._own_calls.reopen()

    @classmethod
    def _close_all(cls) -> None:
        error = None
        if not hasattr(sys, "ps1"):  # at a prompt, an exception does not end the program
            error = getattr(sys, "last_value", None)
        while cls._to_close:
            connection, _ = cls._to_close.popitem()
            with suppress(TiflowError):  # the dropped jobs are listed on stderr
                connection._close_after(error)

    def __enter__(self) -> Self:
        """Make this the current connection until the end of the block."""
        with self._lock:
            self._sharing.blocks += 1
        connections.push(self, self._sharing, is_block=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the connection, unless another block still uses it. An exception stops the unfinished calls."""
        with self._lock:
            self._sharing.blocks -= 1
            is_last = self._sharing.blocks == 0
        try:
            if is_last:
                self._close_after(error)
        finally:
            connections.pop(self)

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


def _reconnect(kind: type[T], settings: dict[str, Any], context: str, paths: dict[str, str]) -> T:
    """Unpickle a client. A task ignores the context of its submitter, and uses its own token if it cannot read the
    submitter's certificates."""
    if context and not is_in_task():
        settings = settings | paths | {"context": context}
    elif all(os.access(path, os.R_OK) for path in paths.values() if path):
        settings = settings | paths
    return kind(**settings)


atexit.register(Connection._close_all)
after_fork(Connection._to_close.clear)
