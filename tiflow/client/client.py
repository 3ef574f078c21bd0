"""The client, which connects to a cluster and submits jobs. Its other methods are in `jobs` and `cluster`."""

import os
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, Unpack, overload

from msgspec.structs import replace

from tiflow.base import ids
from tiflow.base.arguments import check_type
from tiflow.base.startup import Deferred
from tiflow.client.admin.audit import Audit
from tiflow.client.admin.cluster import Admin
from tiflow.client.admin.projects import Projects
from tiflow.client.admin.secrets import Secrets
from tiflow.client.admin.tokens import Tokens
from tiflow.client.handle import JobHandle
from tiflow.client.job import Job
from tiflow.client.job_list import JobList, find_jobs, several
from tiflow.client.jobs import POLL_S_MAX, POLL_S_MIN, JobMethods
from tiflow.client.schedules import Schedules
from tiflow.errors import AlreadyExists, InvalidArgument, NotFound, OutcomeUnknown
from tiflow.python.runner import refuse_in_workflow
from tiflow.python.specs import group_spec
from tiflow.rpc import api
from tiflow.rpc.own_task import own_task
from tiflow.spec.items import items_count, items_encode
from tiflow.spec.job_file import in_project, job_spec, with_options
from tiflow.spec.model import DEFAULT_PROJECT, MASTER_GROUP, JobSpec, Python, Work, advertised
from tiflow.spec.names import project_in
from tiflow.spec.options import COMMAND, JOB_TYPE, START, FollowUp, Options, check_options
from tiflow.spec.parse import master_work
from tiflow.spec.paths import absolute
from tiflow.views.job_filter import JobFilter, parse_states
from tiflow.views.records import Deployment, JobInfo

if TYPE_CHECKING:
    from tiflow.client import starting, submission
    from tiflow.client.calls.executor import Executor
    from tiflow.client.calls.runner import ClusterRunner
    from tiflow.client.shipping import ship as shipping
    from tiflow.client.shipping.refs import Handle
    from tiflow.client.shipping.uploads import Upload
    from tiflow.client.workflows.deployment import DeployedFunction
    from tiflow.spec import job_file, sources
else:  # most commands do not need them
    submission = Deferred("tiflow.client.submission")
    starting = Deferred("tiflow.client.starting")
    shipping = Deferred("tiflow.client.shipping.ship")
    job_file = Deferred("tiflow.spec.job_file")
    sources = Deferred("tiflow.spec.sources")

ROUND_PAUSE_S_MAX = 2.0  #: longest pause of `as_completed`, which is reached with 1,000 jobs

T = TypeVar("T")
Spec: TypeAlias = JobSpec | Mapping[str, Any] | str | os.PathLike[str]


class Client(JobMethods):
    """A client of a tiflow cluster, as `tiflow.connect` returns it. Thread-safe.

    Each call is repeated until a master answers, so a change of leader only delays it. Errors are subclasses of
    `TiflowError`. A call can be repeated after an error; give jobs an `id` so that none is submitted twice.

    Example::

        client = tiflow.connect("ip0:10240,ip1:10240,ip2:10240")
        job = client.run_python(count_words, paths)
        for result in job.results():
            print(result.index, result.value)
    """

    def _attach(self) -> None:
        self.projects = Projects(self._masters)  #: projects with their quotas; see `Projects`
        self.tokens = Tokens(self._masters)  #: tokens of people and programs; see `Tokens`
        self.secrets = Secrets(self._masters)  #: secrets of jobs; see `Secrets`
        self.admin = Admin(self._masters)  #: masters, executors and the audit log; see `Admin`
        self.audit = Audit(self._masters)  #: who has done what; see `Audit`
        #: schedules, which start jobs at the times of a cron expression; see `Schedules`
        self.schedules = Schedules(
            self._masters,
            self._rng,
            self._clock,
            lambda id, uid: JobHandle(self, id, uid),
            self.project,
            self._new_upload,
        )

    def _new_calls(self) -> "ClusterRunner":
        from tiflow.client.calls.runner import ClusterRunner

        return ClusterRunner(self)

    def _ipython_display_(self) -> None:
        from tiflow.client.display import notebook

        sender = self._calls.sender
        notebook.show_calls(
            f"cluster {','.join(self._masters.addresses)}", sender.tally, sender.is_silent, self._calls.is_closed
        )

    def submit(
        self,
        spec: JobSpec,
        *,
        from_job: str = "",
        project: str = "",
        on_failure: FollowUp | None = None,
        on_success: FollowUp | None = None,
    ) -> JobHandle:
        """Submit a job from a description, for example from a job file.

        When this returns, the job is replicated and survives the loss of a master. If `spec.id` is empty, an id is
        generated. Files that contain the items are read now, on this machine.

        Example::

            job = client.submit(tiflow.load_job("wordcount.toml"))

        Args:
            spec: The description of the job.
            from_job: Id of a long-running job of the same type that has ended. The new job starts with a copy of its
                checkpoints.
            project: Replaces the project of `spec`. Default: `Client.project`, if `spec` has the project "default".
            on_failure: Replaces that of `spec`; see `Options`.
            on_success: The same.

        Returns:
            A handle for the job.

        Raises:
            InvalidArgument: The description is invalid. The message names the field, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
            NotFound, FailedPrecondition: `from_job` does not exist, has not ended, or has another type.
        """
        submission.check_imported()
        check_type("from_job", from_job, str)
        if not isinstance(spec, JobSpec):
            raise InvalidArgument(f"spec = {spec!r:.80}: must be a job, as tiflow.load_job returns it")
        spec = with_options(spec, {"on_failure": on_failure, "on_success": on_success})
        spec = sources.with_items(in_project(spec, project, self.project))
        return self._ship_and_submit(spec, self._new_upload(spec.project), from_job)

    def _ship_and_submit(self, spec: JobSpec, upload: "Upload", from_job: str = "") -> JobHandle:
        with shipping.shipped(spec, upload, spec.id or "any") as spec:
            while not spec.id:
                with suppress(AlreadyExists):  # at hundreds of jobs per second, two get the same id every few minutes
                    return self._submit(replace(spec, id=ids.new_id(self._rng, self._clock.now_ms())), from_job)
            return self._submit(spec, from_job)

    def _submit(self, spec: JobSpec, from_job: str) -> JobHandle:
        with ids.submission_token() as token:
            if from_job:
                job = self._masters.call(api.ContinueJob(spec, from_job, token, self._clock.now_ms()))
            else:
                job = self._masters.call(api.SubmitJob(spec, token, self._clock.now_ms(), own_task()))
        return JobHandle(self, job.id, job.uid)

    def check(self, spec: JobSpec, *, project: str = "") -> JobInfo:
        """Check a job like `submit`, but do not submit it.

        Returns:
            The job as it would be. Its `waiting` says for each group how many executors have room, or why none has.

        Raises:
            InvalidArgument, AlreadyExists, ResourceExhausted: See `submit`.
        """
        check_type("spec", spec, JobSpec)
        spec = sources.with_items(in_project(spec, project, self.project))
        spec = replace(spec, id=spec.id or ids.new_id(self._rng, self._clock.now_ms()))
        with shipping.shipped(spec, self._new_upload(spec.project, dry_run=True)) as spec:
            return self._masters.call(api.CheckJob(spec))

    def put(self, value: T, *, project: str = "") -> "Handle[T]":
        """Store a value in the cluster, and return a handle that tasks accept in its place.

        Large arguments are sent only once anyway, but each call has to pickle and hash them. A handle saves that.
        When this returns, the value is on two machines.

        Example::

            weights = client.put(array)
            losses = list(client.map(train, itertools.repeat(weights), [0.1, 0.2, 0.5]))

        Args:
            value: Any value that can be pickled. Later changes to it have no effect.
            project: Project of the jobs that will use it. Default: as for jobs.

        Raises:
            InvalidArgument: The value cannot be pickled.
            ResourceExhausted: The quota of the project is reached, or the disks of the cluster are full.
        """
        return starting.put(self, value, project)

    def clone(self, id: str, *, new_id: str = "") -> JobHandle:
        """Submit a job again, with the same description and items.

        Args:
            id: Id of the existing job.
            new_id: Id of the new job. Default: a generated one.

        Raises:
            NotFound: The job does not exist.
            FailedPrecondition: The job is a pool.
            AlreadyExists, ResourceExhausted: See `submit`.
        """
        while not new_id:
            with suppress(AlreadyExists):  # as in `submit`
                return self.clone(id, new_id=ids.new_id(self._rng, self._clock.now_ms()))
        with ids.submission_token() as token:
            job = self._masters.call(api.CloneJob(id, new_id, token, self._clock.now_ms()))
        return JobHandle(self, job.id, job.uid)

    def deploy(self, job: Callable[..., Any], *, project: str = "", dry_run: bool = False) -> Deployment:
        """Store a durable job with its code in the cluster, as a schedule with the name of the function.

        With the option `cron` it starts by itself; `function` starts it with arguments. This replaces the previous
        version and its settings, but a paused schedule stays paused. Jobs that have started keep their code.

        Args:
            job: A function of `tiflow.workflow`, or what its method `options` returns.
            project: Default: that of the function, or the current project.
            dry_run: Change nothing, and return what would happen.

        Raises:
            InvalidArgument: An option is invalid, or the function has `cron` and needs arguments.
            AlreadyExists: A schedule of a job file has the same name.
        """
        from tiflow.client.workflows.deployment import deploy

        check_type("project", project, str)
        return deploy(self, job, project, dry_run)

    def function(self, name: str) -> "DeployedFunction":
        """Return a deployed workflow by its name, for callers that do not have its code.

        Example::

            print(client.function("order").options(id="order-42").start("book", express=True).result())
        """
        from tiflow.client.workflows.deployment import DeployedFunction

        check_type("name", name, str)
        return DeployedFunction(self, name)

    def run(self, function: Callable[..., T], /, *args: Any, **options: Unpack[Options]) -> T:
        """Call `function(*args)` on an executor, as a job with one task, and return its value.

        Example::

            assert client.run(pow, 2, 10, priority=80) == 1024

        Args:
            function: The function. Use `functools.partial` to pass keyword arguments to it.
            args: Its arguments.
            options: See `Options`.

        Raises:
            TaskFailed: The function failed in its last attempt, or the job was canceled.
            InvalidArgument, AlreadyExists, ResourceExhausted: See `run_python`.
        """
        return next(self._call_each(function, [args], options))

    def map(
        self,
        function: Callable[..., T],
        items: Iterable[Any],
        /,
        *more: Iterable[Any],
        **options: Unpack[Options],
    ) -> Generator[T, None, None]:
        """Yield the values of `function` for the items in order, like the built-in `map`.

        All calls are submitted at once, as one job. It keeps running if you stop reading its values.

        Example::

            assert list(client.map(pow, [2, 3], [10, 2])) == [1024, 9]

        Args:
            function: The function.
            items: Its first argument for each call.
            more: Its further arguments. The shortest iterable determines the number of calls.
            options: See `Options`.

        Raises:
            TaskFailed: A call failed in its last attempt, or was canceled. The values before it were yielded.
            InvalidArgument, AlreadyExists, ResourceExhausted: See `run_python`.
        """
        if callable(function) and not more:  # faster: without a wrapper, the function can be sent by name
            items = iter(items) if isinstance(items, str | bytes) else items  # which `run_python` refuses
            return (result.value for result in self.run_python(function, items, **options).results())
        return self._call_each(function, zip(items, *more, strict=False), options)

    def _call_each(
        self, function: Callable[..., T], rows: Iterable[tuple[Any, ...]], options: Options
    ) -> Generator[T, None, None]:
        if not callable(function):
            raise InvalidArgument(f"function = {function!r:.80}: must be a function; run_python also accepts a name")
        job = self.run_python(function, (submission.Arguments(row, {}) for row in rows), **options)
        return (result.value for result in job.results())

    def run_python(
        self,
        function: str | Callable[..., Any],
        items: Iterable[Any],
        *,
        path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] | None = None,
        **options: Unpack[Options],
    ) -> JobHandle:
        """Run a task for each item that calls `function(item)` on an executor.

        Tasks start in the current directory if the executor has it, otherwise in an empty directory.

        Example::

            job = client.run_python(count_words, paths, resources={"memory": "1GiB"})
            counts = [result.value for result in job.results()]

        Args:
            function: A function, or its name as "module:name". Functions that can be imported are sent by name, and
                those that are defined in the script or in another function by value. Executors do not import the
                script.
            items: Arguments for the calls. They and the return values can be of any type that can be pickled.
            path: Directories to put in front of `sys.path` on the executors. Default: those from which this
                process imports, with installed packages as a last resort; for a name, the current directory.
            options: See `Options`.

        Returns:
            A handle for the job. Without items, the job is succeeded at once.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
        """
        given = check_options(options, START)
        if not (callable(function) or isinstance(function, str)):
            raise InvalidArgument(f'function = {function!r}: must be a function, or its name as "module:name"')
        if isinstance(path, str | os.PathLike):
            path = [path]
        paths = None if path is None else [absolute(entry) for entry in path]
        submission.check_imported()
        with self._upload_for(given) as upload:
            work, blocks, attachments = submission.python_work(function, items, paths, upload)
            return self._run_tasks(
                work, given, upload, count=items_count(blocks), items=blocks, attachments=attachments
            )

    def run_command(
        self,
        argv: Sequence[str | os.PathLike[str]],
        *,
        count: int | None = None,
        items: Iterable[Any] | None = None,
        cwd: str | os.PathLike[str] = "",
        result: str = "",
        stdin: str | bytes | os.PathLike[str] | None = None,
        **options: Unpack[Options],
    ) -> JobHandle:
        """Run a program `count` times, or once for each item.

        Example::

            job = client.run_command(["gzip", "{item}"], items=["a.log", "b.log"])
            job.wait()

        Args:
            argv: The program and its arguments. `{index}` and `{item}` are replaced by the index and the item of the
                task, here and in the values of variables and in `cwd`.
            count: Number of tasks, instead of `items`. Default: 1.
            items: Strings, or values that are inserted as JSON.
            env_vars: Additional environment variables. They can also be given as `env`, unless that has packages,
                whose programs are then first in PATH.
            cwd: Directory in which tasks start. Default: the current directory if the executor has it, otherwise an
                empty directory.
            result: With "stdout", the result of a task is its output: a string, or bytes if it is not UTF-8. Default:
                tasks have no result.
            stdin: What each task reads: text, bytes, or the `pathlib.Path` of a file on this machine. `{index}` and
                `{item}` are replaced in text and in the path. Default: nothing.
            options: See `Options`.

        Returns:
            A handle for the job.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
        """
        given = check_options(options, COMMAND)
        check_type("count", count, int | None)
        if not isinstance(cwd, str | os.PathLike):
            raise InvalidArgument(f"cwd = {cwd!r}: must be a path")
        if isinstance(argv, str):
            raise InvalidArgument(f'argv = "{argv}": must be a list, for example ["sh", "-c", "{argv}"]')
        if items is not None and count is not None:
            raise InvalidArgument(f"count = {count}: conflicts with items; remove one of them")
        blocks = () if items is None else items_encode(items)
        tasks = items_count(blocks) if items is not None else 1 if count is None else count
        work = job_file.command(argv, os.fspath(cwd), result, submission.current_directory())
        submission.check_imported()
        return self._run_tasks(work, given, self._upload_for(given), count=tasks, items=blocks, stdin=stdin)

    def _upload_for(self, options: dict[str, Any]) -> "Upload":
        return self._new_upload(self._project_for(options) or DEFAULT_PROJECT)

    def _project_for(self, options: Mapping[str, Any]) -> str:
        return options.get("project") or project_in(str(options.get("id", "")), self.project)

    def _run_tasks(self, work: Work, options: dict[str, Any], upload: "Upload", **fields: Any) -> JobHandle:
        group = group_spec("main", work, options, **fields, directory=submission.current_directory())
        if isinstance(work, Python) and work.python and not self._has_same_python:  # otherwise it would wait forever
            self._has_same_python = submission.usable_slots(self._masters, group.selectors) > 0
        return self._ship_and_submit(in_project(job_spec((group,), options), upload.project, ""), upload)

    def run_job(
        self,
        type: str,
        config: Mapping[str, Any] | None = None,
        *,
        path: Sequence[str | os.PathLike[str]] = (),
        **options: Unpack[Options],
    ) -> JobHandle:
        """Run a long-running job of a job type (see `tiflow.framework`).

        Its job master starts and supervises workers. The job ends when its job master does.

        Example::

            job = client.run_job("fake", {"worker-count": 4})

        Args:
            type: Name of the job type. Executors that have it installed have a label `job-type.NAME`.
            config: Configuration for the job type. It is checked here if the type is installed on this machine.
            path: Directories to put in front of `sys.path` of the job master and the workers.
            options: See `Options`. Options for tasks, such as `resources`, apply only to the job master.

        Returns:
            A handle for the job.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
        """
        given = check_options(options, JOB_TYPE)
        work = master_work(type, config or {}, tuple(absolute(entry) for entry in path))
        group = group_spec(MASTER_GROUP, work, given)
        group = replace(group, selectors=(*group.selectors, advertised(type)))
        return self.submit(job_spec((group,), given, open=True), project=given.get("project", ""))

    def executor(
        self,
        max_workers: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        **options: Any,
    ) -> "Executor":
        """Return a `concurrent.futures.Executor` that runs its calls on the cluster. It ends with this client.

        Example::

            with client.executor() as executor:
                print(list(executor.map(len, ["a", "bb"])))

        Args:
            max_workers: Maximum number of calls that run at the same time; unlimited by default.
            initializer: Function that each worker process calls before its first call.
            initargs: Arguments of `initializer`.
            options: See `Options`. The options of a task win over these.

        Raises:
            InvalidArgument: An option is invalid. The errors of the cluster are raised by the futures.
        """
        from tiflow.client.calls.executor import Executor

        refuse_in_workflow()
        return Executor(self._calls, max_workers, initializer, initargs, **options)

    def job(self, id: str, *, uid: int | None = None) -> Job[Any]:
        """Return the job of the current project that has this id now, or with `PROJECT:ID` a job of any project.

        Args:
            id: The job id.
            uid: The `JobInfo.uid` of the job, as `jobs` lists it. This saves a request.

        Raises:
            NotFound: The job does not exist.
        """
        check_type("id", id, str)
        if uid is not None:
            return Job(self, id, uid)
        job = self._masters.call(api.GetJob(id))
        return Job(self, job.id, job.uid)

    def jobs(
        self,
        *,
        limit: int = 100,
        state: str | Iterable[str] = "",
        project: str | Iterable[str] = "",
        type: str | Iterable[str] = "",
        labels: Mapping[str, str] | None = None,
        schedule: str = "",
        search: str = "",
        submitted_after_ms: int = 0,
        submitted_before_ms: int = 0,
        before_uid: int = 0,
    ) -> JobList:
        """List the jobs that match all filters, the newest first, including archived ones.

        Args:
            limit: Maximum number of jobs.
            state: One or more states, for example "running". Default: all states.
            project: One or more projects. Default: all projects.
            type: One or more types, for example "command". Default: all types.
            labels: Labels that a job must have.
            schedule: Only list the runs of this schedule.
            search: A part of the id.
            submitted_after_ms: Only list jobs that were submitted after this time.
            submitted_before_ms: Only list jobs that were submitted before this time.
            before_uid: The `next` of the previous page, to get the page after it.
        """
        check_type("limit", limit, int)
        wanted = JobFilter(
            state=parse_states(several(state), "state"),
            project=several(project),
            type=several(type),
            label=tuple(f"{key}={value}" for key, value in (labels or {}).items()),
            schedule=schedule,
            q=search,
            submitted_after_ms=submitted_after_ms,
            submitted_before_ms=submitted_before_ms,
        )
        return find_jobs(self._masters, wanted, limit or 100, before_uid)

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

        When this returns, the job is on the disks of a majority of the masters. Files that contain the items are read
        now, on this machine.

        Example::

            client.start("wordcount.toml", id="wordcount-2")
            client.start({"type": "fake", "config": {"worker-count": 4}})

        Args:
            spec: The path of a job file, a dict with its keys, or what `tiflow.load_job` returns.
            from_job: Id of an earlier job. Without `spec`, the new job is a copy of it, with the same items. With
                `spec`, both are long-running jobs of one type, and the new job starts with a copy of the checkpoints.
            dry_run: Only check the job, and return it as it would be. Its `waiting` says for each group how many
                executors have room, or why none has.
            options: Options that replace the values of the job file.

        Raises:
            InvalidArgument: The job is invalid. The message names the key, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
            NotFound, FailedPrecondition: `from_job` does not exist, or cannot be copied or continued.
        """
        return starting.start_spec(self, spec, from_job, options, dry_run=dry_run)

    def command(
        self,
        argv: Sequence[str | os.PathLike[str]],
        *,
        items: Iterable[Any] | None = None,
        count: int | None = None,
        cwd: str | os.PathLike[str] = "",
        stdin: str | bytes | os.PathLike[str] | None = None,
        result: str = "",
        **options: Unpack[Options],
    ) -> Job[Any]:
        """Start a job that runs a program once, `count` times, or once for each item.

        Example::

            client.command(["gzip", "{item}"], items=["a.log", "b.log"], retries=2).result()

        Args:
            argv: The program and its arguments. `{index}` and `{item}` are replaced by the index and the item of the
                task, here and in the values of `env` and in `cwd`.
            items: Strings, or values that are inserted as JSON.
            count: Number of tasks, instead of `items`. Default: 1.
            cwd: Directory in which tasks start. Default: the current directory if the executor has it, otherwise an
                empty directory.
            stdin: What each task reads: text, bytes, or the `pathlib.Path` of a file on this machine. `{index}` and
                `{item}` are replaced in text and in the path. Default: nothing.
            result: With "stdout", the result of a task is its output: a string, or bytes if it is not UTF-8. Default:
                the result is None.
            options: The options of calls and of jobs.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
        """
        return starting.start_command(self, argv, items, count, cwd, stdin, result, options)

    def as_completed(
        self, jobs: Iterable[JobHandle], timeout_s: float | None = None
    ) -> Generator[JobHandle, None, None]:
        """Yield each of the jobs once, when it has ended.

        As in `concurrent.futures`, failed and canceled jobs are yielded, too, and reading their results raises.

        Example::

            for job in client.as_completed(jobs):
                print(job.id, [result.value for result in job.results()])

        Args:
            jobs: Handles of the jobs.
            timeout_s: Time limit for all jobs, from the start of the iteration. Default: unlimited.

        Raises:
            NotFound: A job was deleted.
            OutcomeUnknown: Some jobs have not ended within `timeout_s`. They keep running.
        """
        check_type("timeout_s", timeout_s, float | None)
        began_s, pause_s = time.monotonic(), POLL_S_MIN
        pending: dict[int, JobHandle] = {}
        for index, job in enumerate(jobs):
            if not hasattr(job, "uid"):  # handles of tiflow.aio have another class
                raise InvalidArgument(f"jobs[{index}] = {job!r:.80}: must be a handle, as client.job(ID) returns it")
            pending.setdefault(job.uid, job)
        while True:  # polls, because a stream for each job would need a thread for each job
            left_s = float("inf") if timeout_s is None else began_s + timeout_s - time.monotonic()
            ended = []
            for job in pending.values():
                info = self.get(job.id)
                if info.uid != job.uid:
                    raise NotFound(f"job {job.id} was deleted, and another job has its id")
                if info.ended:
                    ended.append((info.ended_at_ms or 0, job.uid))
            for _, uid in sorted(ended):
                yield pending.pop(uid)
            if not pending:
                return
            if left_s <= 0:
                first = next(iter(pending.values())).id
                raise OutcomeUnknown(f"job {first} has not ended after {timeout_s:g} s (jobs left: {len(pending)})")
            time.sleep(min(max(pause_s, POLL_S_MIN * len(pending)), ROUND_PAUSE_S_MAX, left_s))
            pause_s = min(1.5 * pause_s, POLL_S_MAX)
