"""The object through which all parts of a client reach its cluster."""

import random
import threading
from typing import TYPE_CHECKING, Protocol

from tiflow.base.clock import SystemClock
from tiflow.client.cluster.start_streams import StartStreams
from tiflow.rpc.api.request import CallingTask
from tiflow.rpc.metadata import AUTHORIZATION
from tiflow.rpc.own_task import own_task
from tiflow.rpc.pending import Waiting
from tiflow.rpc.request_timeouts import Wait
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.principal import CALLER

if TYPE_CHECKING:  # most commands do not need them, and neither does a process that only starts jobs
    from tiflow.client.cluster.job_waiter import JobWaiter
    from tiflow.client.cluster.large_results import Fetcher
    from tiflow.client.shipping.blobs import ClientBlobs
    from tiflow.client.shipping.uploads import Upload
    from tiflow.rpc.to_executors import ExecutorChannels


class Services:
    """The channels, streams and uploads of one client. Thread-safe. Eager mode replaces this class.

    This object does not refer to its client, so a client that is dropped closes its sockets at once.

    Attributes:
        is_closed: Whether the client was closed. It can then still read jobs, but takes no new work.
        is_on_executor: Whether this process runs tasks. Otherwise there is no need to ask `own_task`, which reads the
            environment.
        is_of_tasks: Whether a task has opened the client, rather than a script, a module or `setup`.
        has_same_python: Whether executors with this version of Python were seen.
        awaited_streams: How many coroutines await a job with a stream of their own.
        pickles: The argument of `connect`.
    """

    starts: StartStreams | None = None  #: None in eager mode
    is_closed = is_on_executor = is_of_tasks = has_same_python = False
    awaited_streams = 0
    pickles: bool | None = None
    _role: tuple[object, str] | None = None  #: the newest token, and its role

    def __init__(self, masters: MasterChannel, *, is_on_executor: bool) -> None:
        self.masters = masters
        self.is_on_executor = is_on_executor
        self.starts = StartStreams(masters, is_on_executor=is_on_executor)
        self.rng = random.SystemRandom()
        self.clock = SystemClock()
        self._lock = threading.RLock()
        self._executors: ExecutorChannels | None = None
        self._job_waiter: JobWaiter | None = None
        self._blobs: ClientBlobs | None = None

    @property
    def executors(self) -> "ExecutorChannels":
        from tiflow.rpc.to_executors import ExecutorChannels

        with self._lock:
            if self._executors is None:
                self._executors = ExecutorChannels(self.masters)
            return self._executors

    @property
    def job_waiter(self) -> "JobWaiter":
        from tiflow.client.cluster.job_waiter import JobWaiter

        with self._lock:
            if self._job_waiter is None:
                self._job_waiter = JobWaiter(self.masters)
            return self._job_waiter

    @property
    def blobs(self) -> "ClientBlobs":
        from tiflow.client.shipping.blobs import ClientBlobs

        with self._lock:
            if self._blobs is None:
                self._blobs = ClientBlobs(self.masters, self.executors)
            return self._blobs

    def new_upload(self, project: str, *, dry_run: bool = False) -> "Upload":
        from tiflow.client.shipping.uploads import Upload

        return Upload(self.blobs, project, dry_run=dry_run)

    def new_fetcher(self, id: str, uid: int, *, rerun_lost: bool, wait: Wait) -> "Fetcher":
        """Return a reader for the large results of a job."""
        from tiflow.client.cluster.large_results import Fetcher

        return Fetcher(self.masters, self.executors, id, uid, is_retry=rerun_lost, wait=wait)

    def sends_only_data(self, wait: Wait | None = None) -> Waiting[bool]:
        """Return whether this client has the role `caller`. A master is asked once for each token."""
        from tiflow.rpc.api.access import GetCaller  # calls with small, plain arguments never need the role

        masters = self.masters
        proof = dict(masters.metadata(masters.preferred)).get(AUTHORIZATION, "")
        if str(proof).startswith("Bearer tt_"):  # each task has a token of its own, and is a submitter
            return False
        known = self._role
        if known is None or known[0] != proof:
            yield from masters.refusing_in_outage(wait)
            principal = yield from masters.calling(GetCaller(), wait=wait)
            known = self._role = proof, principal.role
        return known[1] == CALLER

    def calling_task(self) -> CallingTask | None:
        """Return the task on whose behalf a request is made, if there is one."""
        return own_task() if self.is_on_executor else None

    def leave_to_parent(self, *, is_on_executor: bool) -> None:
        """Forget the streams and the threads of the parent process. This runs in a forked child."""
        self._lock = threading.RLock()
        self._job_waiter = None
        self.starts = StartStreams(self.masters, is_on_executor=is_on_executor)

    def release_values(self) -> None:
        """Let the cluster delete the code and the values that this client has uploaded, unless jobs need them."""
        if self._blobs is not None:
            self._blobs.close()

    def disconnect(self) -> None:
        """Close all sockets. A later request connects again."""
        if self.starts is not None:
            self.starts.close()
        self.masters.close()


class AnyClient(Protocol):
    """A `Client`, as the modules below it see it. A `Job` keeps its client, and is pickled with it."""

    project: str
    services: Services
