"""The base classes of job masters and workers.

A member (a job master or a worker) is a process on an executor. It may die at any time. Another attempt then starts
`run` from the beginning, possibly on another executor: so save what must not be lost (`save`), and load it at the
start of `run` (`load`). Workers keep running when their job master dies or the masters elect another leader; the next
attempt of the job master finds them in `workers`.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, ClassVar, Protocol

from tiflow.framework.endpoints import Metrics, Route, Routes
from tiflow.framework.port import MASTER, About, Request, Response, StopReason
from tiflow.framework.promise import Promise
from tiflow.framework.team import Team
from tiflow.framework.workers import DEFAULT_KIND, WorkerSpec, WorkerView


class Final(Exception):
    """An error that a retry cannot fix. Raise it in `run` or in a hook: the member fails and is not retried."""


class MemberServices(Protocol):
    """The operations to which a member delegates its methods. `tiflow.framework.runtime.Runtime` implements them."""

    about: About
    metrics: Metrics
    promise: Promise
    routes: Routes
    team: Team

    def report(self, status: Mapping[str, Any]) -> None: ...
    async def save(self, key: str, value: Any) -> None: ...
    async def load(self, key: str, default: Any) -> Any: ...
    async def discard(self, key: str) -> None: ...
    async def saved(self, prefix: str) -> list[str]: ...
    async def request(self, to: str, request: Request) -> Response: ...
    async def send(self, to: str, message: Any) -> None: ...
    async def flush(self) -> None: ...
    async def set_workers(self, kinds: Collection[str], workers: Mapping[str, Any]) -> None: ...
    async def workers_ended(self) -> None: ...


class Member:
    """The common base of `JobMaster` and `Worker`.

    Messages, checkpoints, statuses and results may consist of None, bool, int, float, str, bytes, lists and dicts.
    They are encoded with msgpack; size limits apply to the encoded value.
    """

    job_id: str  #: id of the job
    name: str  #: name of the worker, such as "part-3", or "" for the job master
    attempt: int  #: number of this attempt, which is higher than that of every earlier attempt of this member
    #: configuration of the member. It comes from the job file for a job master, and from `set_workers` for a worker
    config: dict[str, Any]
    log: Any  #: a structlog logger that writes to the task's stderr, and adds the job, task and attempt to each entry
    #: how long the event loop may be blocked before the member is killed and replaced; 0 means unlimited
    heartbeat_timeout_s: ClassVar[float] = 20.0
    _runtime: MemberServices

    async def on_start(self) -> None:
        """Prepare the member: load checkpoints (`load`) and register request handlers (`route`).

        This is the first call of each attempt. `run`, the other hooks, messages and requests wait until it returns.
        """

    async def run(self) -> Any:
        """Do the work of the member. Every subclass overrides this method.

        Returns:
            The result. Returning means that the member has succeeded. A worker's result is limited to 256 bytes.

        Raises:
            Final: A retry cannot help; the member has failed.
            Exception: This attempt has failed. The retry policy decides whether another one follows.
        """
        raise NotImplementedError

    async def on_stop(self, reason: StopReason) -> None:
        """Clean up before the member is stopped.

        When this hook returns, `run` is canceled. The process is killed if it does not end within the grace period.

        Args:
            reason: `CANCELED`: the job was canceled or has ended, or the worker is removed or replaced. `PAUSED`: the
                job was paused. `DRAINED`: the executor is drained. `MOVED`: another executor has fewer workers.
                `RESTARTED`, `UPDATED`: a user restarted the member, or changed the job. `TIMEOUT`: the attempt
                exceeded its time limit.
        """

    async def on_message(self, sender: str, message: Any) -> None:
        """Handle a message from another member.

        Messages from the same sender arrive in the order in which they were sent. Messages and hooks are handled one
        at a time. The message is acknowledged when this method returns: before that, save what must survive a crash.
        After a crash, some messages are delivered again.

        Args:
            sender: Name of the worker; "" for the job master.
            message: The value that was sent.
        """

    def report(self, status: Mapping[str, Any]) -> None:
        """Publish the status of the member. Only the newest status is kept.

        `tiflow job get` shows it. The job master finds the status of a worker in `WorkerView.status`.

        Raises:
            ValueError: The status cannot be encoded or exceeds 16 KiB.
        """
        self._runtime.report(status)

    def expect_progress(self, within_s: float | None) -> None:
        """Promise to call this method again within `within_s` seconds. Pass None to withdraw the promise.

        A member that breaks its promise is marked as stuck, and is killed and replaced. This detects hangs that do
        not block the event loop, such as a thread that waits on a dead connection. The timer restarts if the member
        had to wait for unavailable checkpoints or masters, because a replacement would have to wait, too.

        Like `report`, `gauge` and `count`, this method may be called in any thread.

        Raises:
            ValueError: `within_s` is not a positive number.
        """
        self._runtime.promise.renew(within_s)

    async def save(self, key: str, value: Any) -> None:
        """Save a checkpoint. It is durable when this method returns.

        All members of the job share the checkpoints. This method waits while their storage is unavailable.

        Args:
            key: Name of the checkpoint: 1 to 255 printable ASCII characters without spaces.
            value: The value to save, at most 4 MiB.

        Raises:
            ValueError: The key is invalid, or the value cannot be encoded or is too large.
            ResourceExhausted: The job already has 10,000 checkpoints.
        """
        await self._runtime.save(key, value)

    async def load(self, key: str, default: Any = None) -> Any:
        """Return the checkpoint with this key, whichever member saved it, or `default` if there is none."""
        return await self._runtime.load(key, default)

    async def discard(self, key: str) -> None:
        """Delete a checkpoint, if it exists."""
        await self._runtime.discard(key)

    async def saved(self, prefix: str = "") -> list[str]:
        """Return the keys of all checkpoints that start with `prefix`, sorted."""
        return await self._runtime.saved(prefix)

    def gauge(self, name: str, value: float, **labels: str) -> None:
        """Set a gauge. The leader exports it as `tiflow_job_<name>{job, worker, …}` until this attempt ends.

        Raises:
            ValueError: The name or a label is invalid, or the member already has 64 metrics. Each combination of
                labels counts.
        """
        self._runtime.metrics.set(name, value, labels)

    def count(self, name: str, by: float = 1, **labels: str) -> None:
        """Increase a counter, which is exported as `tiflow_job_<name>_total`. The rules of `gauge` apply."""
        self._runtime.metrics.add(name, by, labels)

    def route(self, method: str, path: str, handler: Route) -> None:
        """Register a handler for HTTP requests. Call this method in `on_start`.

        Every master forwards requests for `/api/v1/jobs/{id}/master{path}` to the job master, and requests for
        `/api/v1/jobs/{id}/workers/{name}{path}` to a worker. `/api/v1/jobs/{id}{path}` also reaches the job master,
        unless tiflow itself has a route of that name. Other members of the job use `request`.

        Args:
            method: GET, HEAD, POST, PUT, PATCH or DELETE. A GET handler also answers HEAD.
            path: The exact path, for example "/progress".
            handler: Coroutine function that takes a `Request`. It returns a `Response`, or a value that is converted
                to one: a dict or list (sent as JSON), bytes, str, or None (status 204). A ValueError results in
                status 400, and an unexpected exception in status 500.

        Raises:
            ValueError: The method or the path is invalid, or the path is reserved for tiflow.
        """
        self._runtime.routes.add(method, path, handler)

    async def request(self, to: str, method: str, path: str, body: bytes = b"", query: str = "") -> Response:
        """Send a request to another member of the job and return its response.

        Args:
            to: Name of a worker; "" for the job master.
            method: HTTP method of the route.
            path: Path of the route, for example "/progress".
            body: Body of the request. The request and the response are each limited to 8 MiB.
            query: Query string without the question mark.

        Raises:
            Unavailable: The member cannot be reached now.
            OutcomeUnknown: No response arrived; the member may have handled the request.
            NotFound: The member has ended or does not exist.
            ValueError: The path or the body is invalid.
        """
        return await self._runtime.request(to, Request(method, path, query, {}, body))

    async def flush(self) -> None:
        """Wait until all messages that this attempt has sent are acknowledged."""
        await self._runtime.flush()


class Worker(Member):
    """The base class of workers. The job master declares them with `JobMaster.set_workers`."""

    async def send(self, message: Any) -> None:
        """Send a message to the job master.

        The message is queued when this method returns, and is resent until an attempt of the job master acknowledges
        it. The worker does not end before that. If this attempt dies, its queue is lost, so await `flush` before you
        save a checkpoint that records the message as sent.

        This method waits while 1,000 messages or 8 MiB are queued.

        Raises:
            ValueError: The message cannot be encoded or exceeds 1 MiB.
        """
        await self._runtime.send(MASTER, message)


class JobMaster(Member):
    """The base class of job masters. A job master declares the job's workers. When it ends, the job ends.

    The result of the job master is the result of the job. Workers that still run when it ends are stopped.

    The hooks `on_started`, `on_finished`, `on_failed`, `on_lost` and `on_status` report the changes of workers
    that occur after `on_start`. Hooks and messages are handled in order, one at a time, while `run` continues. The
    `worker` that a hook receives may already be in a newer state. An exception in a hook fails the attempt.
    """

    worker: ClassVar[type[Worker] | None] = None  #: the `Worker` subclass that the job's workers run
    #: maps each kind of worker to its class, for jobs with several kinds of workers
    kinds: ClassVar[Mapping[str, type[Worker]]] = {}
    #: Config keys that `tiflow job update` and `tiflow job run -d --from` may change; None means all keys. Leave out
    #: any key that affects the meaning of checkpoints.
    updatable: ClassVar[Sequence[str] | None] = None

    @classmethod
    def check(cls, config: dict[str, Any]) -> None:
        """Raise ValueError if the job cannot run with this configuration.

        The message should name the key, the value and the remedy. This method is called before a job is submitted (if
        the job type is installed on the client), before an update, and at the start of each job master attempt.
        """

    @classmethod
    def _check_config(cls, config: dict[str, Any]) -> None:
        """Call `check`. Base classes add their checks here, so that users need not call `super().check`."""
        cls.check(config)

    @classmethod
    def _updatable_keys(cls) -> list[str] | None:
        keys = cls.updatable
        if keys is None:
            return None
        if isinstance(keys, str):
            return [keys]
        return list(keys)

    @classmethod
    def kinds_by_name(cls) -> dict[str, type[Worker]]:
        """Return the classes of all workers by kind. The kind of `worker` is "worker"."""
        if cls.worker is None:
            return dict(cls.kinds)
        return {DEFAULT_KIND: cls.worker} | dict(cls.kinds)

    @property
    def workers(self) -> Mapping[str, WorkerView]:
        """All workers of the job by name, including those that earlier attempts of the job master started."""
        return self._runtime.team.views

    async def set_workers(self, workers: Mapping[str, Mapping[str, Any] | WorkerSpec]) -> None:
        """Declare all workers that the job should have. tiflow starts, stops and replaces workers to match.

        A worker whose declaration is unchanged is left alone, whether it is running or has ended. So each attempt of
        the job master can declare its workers again. Workers that were removed or changed are stopped before any new
        worker starts. When this method returns, `self.workers` contains exactly these names.

        Example::

            await self.set_workers({f"part-{n}": {"part": n} for n in range(self.config["workers"])})

        Args:
            workers: Maps each worker's name to its config or a `WorkerSpec`; at most 999 workers. Names consist of
                letters, digits, ".", "_" and "-".

        Raises:
            ValueError: A declaration is invalid. The message names it. No worker was changed.
            ResourceExhausted: A quota of the project is reached.
        """
        await self._runtime.set_workers(self.kinds_by_name(), workers)

    async def workers_ended(self) -> None:
        """Wait until all workers have ended and the resulting hooks have returned. Await this only in `run`."""
        await self._runtime.workers_ended()

    async def send(self, to: str, message: Any) -> None:
        """Send a message to a worker, in the same way as `Worker.send`. It is dropped if the worker has ended.

        Raises:
            ValueError: The worker does not exist, or the message cannot be encoded or exceeds 1 MiB.
        """
        if to not in self.workers:
            raise ValueError(f"worker {to!r:.130} not found")
        await self._runtime.send(to, message)

    async def on_started(self, worker: WorkerView) -> None:
        """Called when an attempt of a worker has started."""

    async def on_finished(self, worker: WorkerView) -> None:
        """Called when a worker has succeeded. `worker.result` is its return value."""

    async def on_failed(self, worker: WorkerView) -> None:
        """Called when an attempt has failed with `worker.error`. If `worker.state` is "failed", no retry follows."""

    async def on_lost(self, worker: WorkerView) -> None:
        """Called when an attempt was lost together with its executor. Another attempt follows."""

    async def on_status(self, worker: WorkerView) -> None:
        """Called when `worker.status` changes. If this hook cannot keep up, it sees only the newest status."""
