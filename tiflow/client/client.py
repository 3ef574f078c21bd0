"""The client, which starts and finds jobs. All operations on a job are methods of `Job`."""

import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, Unpack, overload

from tiflow.base.arguments import check_type
from tiflow.base.startup import Deferred
from tiflow.client.connection import Connection
from tiflow.client.jobs.job import Job
from tiflow.client.jobs.job_list import Filters, JobList, find_jobs, job_filter
from tiflow.python.runner import refuse_in_workflow
from tiflow.rpc.api.jobs import GetJob
from tiflow.rpc.pending import Waiting, finish, finish_in_loop
from tiflow.spec.model import JobSpec
from tiflow.spec.options import Options
from tiflow.views.bulk import BulkResult
from tiflow.views.records import JobInfo

if TYPE_CHECKING:
    from tiflow.client.admin import bulk
    from tiflow.client.admin.alerts import Alerts
    from tiflow.client.admin.cluster import Admin
    from tiflow.client.admin.limits import Limits
    from tiflow.client.admin.projects import Projects
    from tiflow.client.admin.schedules import Schedules
    from tiflow.client.admin.secrets import Secrets
    from tiflow.client.admin.tokens import Tokens
    from tiflow.client.apps.manager import Apps
    from tiflow.client.futures.executor import ClusterExecutor
    from tiflow.client.jobs import signals
    from tiflow.client.shipping.refs import Ref
    from tiflow.client.starting import new_jobs
    from tiflow.client.starting.by_name import NamedFunction
    from tiflow.python.signals import Signal
else:  # most commands do not need them
    bulk = Deferred("tiflow.client.admin.bulk")
    new_jobs = Deferred("tiflow.client.starting.new_jobs")
    signals = Deferred("tiflow.client.jobs.signals")

T = TypeVar("T")
Spec: TypeAlias = JobSpec | Mapping[str, Any] | str | os.PathLike[str]


class Client(Connection):
    """A client for a tiflow cluster, returned by `tiflow.connect`. Thread-safe.

    Requests are retried until a master answers, so a change of leader only delays them. Errors are subclasses of
    `TiflowError`. You can retry a call after an error; give each job an `id` so that it is not submitted twice.

    Example::

        client = tiflow.connect("ip0:10240,ip1:10240,ip2:10240")
        print(client.job("wordcount").result())
    """

    # A process that only starts jobs imports none of these parts. They are not stored, because some refer to the
    # client. In such a cycle, a dropped client would keep its sockets open until the next garbage collection.

    @property
    def projects(self) -> "Projects":
        """Projects with their quotas; see `Projects`."""
        from tiflow.client.admin.projects import Projects

        return Projects(self._masters)

    @property
    def tokens(self) -> "Tokens":
        """Tokens of people and programs; see `Tokens`."""
        from tiflow.client.admin.tokens import Tokens

        return Tokens(self._masters)

    @property
    def secrets(self) -> "Secrets":
        """Secrets of jobs; see `Secrets`."""
        from tiflow.client.admin.secrets import Secrets

        return Secrets(self._masters)

    @property
    def alerts(self) -> "Alerts":
        """Destinations of alerts; see `Alerts`."""
        from tiflow.client.admin.alerts import Alerts

        return Alerts(self._masters)

    @property
    def admin(self) -> "Admin":
        """Masters and executors; see `Admin`."""
        from tiflow.client.admin.cluster import Admin

        return Admin(self._masters)

    @property
    def limits(self) -> "Limits":
        """Limits on concurrency and rate; see `Limits`."""
        from tiflow.client.admin.limits import Limits

        return Limits(self)

    @property
    def apps(self) -> "Apps":
        """Deployed apps; see `Apps`."""
        from tiflow.client.apps.manager import Apps

        return Apps(self)

    @property
    def schedules(self) -> "Schedules":
        """Schedules, which start jobs according to a cron expression; see `Schedules`."""
        from tiflow.client.admin.schedules import Schedules

        return Schedules(self)

    def _ipython_display_(self) -> None:
        from tiflow.client.display import notebook

        queue = self._calls.queue
        notebook.show_calls(
            f"cluster {','.join(self._masters.addresses)}", queue.tally, queue.is_silent, self._calls.is_closed
        )

    def put(self, value: T, *, project: str = "") -> "Ref[T]":
        """Store a value in the cluster, and return a reference that you can pass to tasks instead of the value.

        A large argument is uploaded only once even without `put`, but every call still has to pickle and hash it. A
        reference avoids that work. When this method returns, the value is stored on two machines.

        Example::

            weights = client.put(array)
            losses = [train.submit(weights, alpha) for alpha in (0.1, 0.2, 0.5)]

        Args:
            value: Any picklable value. Changing it afterwards does not affect the stored copy.
            project: Project of the jobs that will use the value. Default: the same project as for jobs.

        Raises:
            InvalidArgument: The value cannot be pickled.
            ResourceExhausted: The quota of the project is reached, or the disks of the cluster are full.
        """
        return new_jobs.put(self, value, project)

    def function(self, name: str) -> "NamedFunction":
        """Return a deployed task or workflow by its name, ``APP/FUNCTION``. The caller does not need its code.

        This method sends no request, so it never blocks. If the function is not deployed, `start` raises NotFound.

        Example::

            print(client.function("shop/order").options(id="order-42").start("book", express=True).result())
        """
        from tiflow.client.starting.by_name import NamedFunction

        check_type("name", name, str)
        return NamedFunction(self, name)

    def executor(
        self,
        max_workers: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        **options: Any,
    ) -> "ClusterExecutor":
        """Return a `concurrent.futures.Executor` that runs its calls on the cluster. It closes with this client.

        Example::

            with client.executor() as executor:
                print(list(executor.map(len, ["a", "bb"])))

        Args:
            max_workers: Maximum number of calls that run at the same time; unlimited by default.
            initializer: Function that each worker process calls before its first call.
            initargs: Arguments of `initializer`.
            options: See `Options`. A task's own options override these.

        Raises:
            InvalidArgument: An option is invalid. Errors from the cluster are raised by the futures instead.
        """
        from tiflow.client.futures.executor import ClusterExecutor

        refuse_in_workflow()
        return ClusterExecutor(self._calls, max_workers, initializer, initargs, **options)

    def job(self, id: str, *, uid: int | None = None) -> Job[Any]:
        """Return the job with this id in the current project. Use `PROJECT:ID` for a job in another project.

        Args:
            id: The job id.
            uid: The job's `JobInfo.uid`, as listed by `jobs`. Passing it saves a request.

        Raises:
            NotFound: The job does not exist.
        """
        return finish(self._job(id, uid))

    async def ajob(self, id: str, *, uid: int | None = None) -> Job[Any]:
        """Like `job`, without blocking the event loop."""
        return await finish_in_loop(self._job(id, uid))

    def _job(self, id: str, uid: int | None) -> Waiting[Job[Any]]:
        check_type("id", id, str)
        if uid is not None:
            return Job(self, id, uid)
        job = yield from self._masters.calling(GetJob(id))
        return Job(self, job.id, job.uid)

    def jobs(self, *, limit: int = 100, before_uid: int = 0, **filters: Unpack[Filters]) -> JobList:
        """List the jobs that match all filters, newest first, including archived jobs.

        Args:
            limit: Maximum number of jobs.
            state: One or more states, for example "running", which includes "snoozed". Default: all states.
            project: One or more projects. Default: all projects.
            type: One or more types, for example "command". Default: all types.
            labels: Labels that a job must have.
            function: Only list the calls of this function: "shop/f" for an app, "module:f", "module.f", or "f".
            schedule: Only list the runs of this schedule.
            search: Only list jobs whose id contains this text.
            error: Only list jobs whose error contains this text, in any case.
            signature: Only list the failed jobs of the group with this `SimilarFailures.signature`.
            submitted_after_ms: Only list jobs that were submitted after this time.
            submitted_before_ms: Only list jobs that were submitted before this time.
            ended_after_ms: Only list jobs that ended after this time.
            ended_before_ms: Only list jobs that ended before this time.
            arguments: Only list jobs whose short preview, `JobInfo.arguments`, shows this whole argument, such as
                "customer=7". Other text matches any part of the preview, and bulk actions refuse it. For a viewer,
                this filter raises PermissionDenied.
            version: Only list jobs whose last attempt used this version of their app; see `JobInfo.version`.
            before_uid: To get the next page, pass the `next` attribute of the previous page.
        """
        return finish(self._jobs(limit, before_uid, filters))

    async def ajobs(self, *, limit: int = 100, before_uid: int = 0, **filters: Unpack[Filters]) -> JobList:
        """Like `jobs`, without blocking the event loop."""
        return await finish_in_loop(self._jobs(limit, before_uid, filters))

    def _jobs(self, limit: int, before_uid: int, filters: Filters) -> Waiting[JobList]:
        check_type("limit", limit, int)
        wanted = job_filter(**filters)
        return find_jobs(self._masters, wanted, limit or 100, before_uid)

    def cancel_jobs(
        self,
        *,
        reason: str = "",
        force: bool = False,
        running: bool = True,
        dry_run: bool = False,
        cutoff: int = 0,
        progress: bool = False,
        **filters: Unpack[Filters],
    ) -> BulkResult:
        """Cancel all jobs that match the filters, the waiting jobs first. This does not wait for tasks to stop.

        The action is not atomic. It leaves out the jobs that are submitted after it has begun. Jobs that cannot be
        changed are listed in `BulkResult.errors`, and do not stop the action.

        Example::

            client.cancel_jobs(function="shop/mail", reason="wrong template", progress=True)

        Args:
            reason: Text for the history of each job.
            force: Stop workflows without cleanup.
            running: Whether to also cancel the jobs that have begun.
            dry_run: Only return the jobs that match.
            cutoff: The `BulkResult.cutoff` of a dry run, or the number in the error of an interrupted action.
                Default: now.
            progress: Show a progress bar on stderr, if that is a terminal.
            filters: At least one filter of `jobs`. Here, `project` defaults to the client's project if the client
                has one, and "*" means all projects.

        Raises:
            InvalidArgument: There is no filter, or a filter is empty or invalid.
            PermissionDenied: The caller may not change the jobs of a project that the filters name.
            Unavailable, OutcomeUnknown: The cluster has stopped answering. The message says how to continue.
        """
        return bulk.change_jobs(
            self,
            filters,
            progress,
            "cancel",
            cutoff=cutoff,
            dry_run=dry_run,
            reason=reason,
            force=force,
            running=running,
        )

    def retry_jobs(
        self,
        *,
        same_version: bool = False,
        dry_run: bool = False,
        cutoff: int = 0,
        progress: bool = False,
        **filters: Unpack[Filters],
    ) -> BulkResult:
        """Retry all failed jobs that match the filters. Canceled jobs are included only if `state` names them.

        A job that fails again is not retried a second time, even if you repeat the call with the same `cutoff`. See
        `Job.retry` for `same_version`, and `cancel_jobs` for the other arguments and the errors.

        Example::

            client.retry_jobs(function="shop/mail", error="connection refused")
        """
        return bulk.change_jobs(
            self, filters, progress, "retry", cutoff=cutoff, dry_run=dry_run, same_version=same_version
        )

    def run_jobs_now(
        self, *, dry_run: bool = False, cutoff: int = 0, progress: bool = False, **filters: Unpack[Filters]
    ) -> BulkResult:
        """End the backoffs of all jobs that match the filters. Delays end only with ``state="waiting"``.

        See `Job.run_now` for the effect, and `cancel_jobs` for the arguments and the errors.

        Example::

            client.run_jobs_now(function="shop/mail", error="connection refused")
        """
        return bulk.change_jobs(self, filters, progress, "run_now", cutoff=cutoff, dry_run=dry_run)

    def signal_jobs(
        self,
        name: "str | Signal[Any]",
        value: object = None,
        *,
        key: str | None = None,
        dry_run: bool = False,
        cutoff: int = 0,
        progress: bool = False,
        **filters: Unpack[Filters],
    ) -> BulkResult:
        """Send a signal to all unfinished workflows that match the filters. Workflows that start later miss it.

        Other jobs are left alone. A workflow that refuses the signal, for example because the value does not fit the
        type that its app declares, is listed in `BulkResult.errors`. See `Job.signal` for `name` and `value`, and
        `cancel_jobs` for the other arguments and the errors.

        Example::

            client.signal_jobs("paid", invoice, labels={"customer": "42"}, key=event_id)

        Args:
            key: An idempotency key. A workflow that has already accepted a signal with this name and key ignores the
                repeat, and is not listed in `BulkResult.jobs`. To continue an interrupted call, pass the same key.
        """
        signal = signals.bulk_signal(self, name, value, key)
        return bulk.change_jobs(self, filters, progress, "signal", cutoff=cutoff, dry_run=dry_run, signal=signal)

    def delete_jobs(
        self, *, dry_run: bool = False, cutoff: int = 0, progress: bool = False, **filters: Unpack[Filters]
    ) -> BulkResult:
        """Delete all ended jobs that match the filters, with their results, logs and files.

        Jobs that end after the action has begun are kept. See `cancel_jobs` for the arguments and the errors.

        Example::

            client.delete_jobs(function="shop/mail", state="canceled")
        """
        return bulk.change_jobs(self, filters, progress, "delete", cutoff=cutoff, dry_run=dry_run)

    @overload
    def start(
        self, spec: Spec | None = ..., *, from_job: str = ..., dry_run: Literal[True], **options: Unpack[Options]
    ) -> JobInfo: ...
    @overload
    def start(self, spec: Spec | None = ..., *, from_job: str = ..., **options: Unpack[Options]) -> Job[Any]: ...
    def start(
        self, spec: Spec | None = None, *, from_job: str = "", dry_run: bool = False, **options: Unpack[Options]
    ) -> Job[Any] | JobInfo:
        """Start a job from a job file.

        When this method returns, the job is stored on disk by a majority of the masters. Any item files are read
        immediately, on this machine.

        Example::

            client.start("wordcount.toml", id="wordcount-2")
            client.start({"argv": ["gzip", "{item}"], "items": ["a.log", "b.log"]})

        Args:
            spec: The path of a job file, a dict with the same keys, or the result of `tiflow.load_job`.
            from_job: Id of an earlier job, instead of `spec`. The new job is a copy of that job, with the same items.
            dry_run: Validate the job and return it without starting it. The `waiting` field of the result
                says how many executors have capacity, or why no executor does.
            options: Options that override the values in the job file.

        Raises:
            InvalidArgument: The job is invalid. The message names the key, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
            NotFound, FailedPrecondition: `from_job` does not exist, or cannot be copied.
        """
        return new_jobs.start_spec(self, spec, from_job, options, dry_run=dry_run)
