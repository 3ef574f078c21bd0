"""The client, which submits jobs, follows them, and reads their results."""

import os
import random
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any, Self, Unpack

from msgspec.structs import replace

from tiflow import ids
from tiflow.client.checkpoints import Checkpoints
from tiflow.client.fetch import Fetcher
from tiflow.client.files import FileList, TaskFile, list_files
from tiflow.client.logs import LogChunk, read_logs
from tiflow.client.options import (
    JobOptions,
    PoolOptions,
    TaskOptions,
    check_type,
    checked,
    group_spec,
    is_fast,
    job_spec,
    outputs,
)
from tiflow.client.pool import PoolExecutor
from tiflow.client.projects import Projects
from tiflow.client.results import Collector, Result
from tiflow.client.schedules import Schedules
from tiflow.client.submission import check, check_imported, current_directory, python_work
from tiflow.clock import SystemClock
from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    TaskFailed,
    Unavailable,
)
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.channel import TIMEOUT_S, MasterChannel
from tiflow.rpc.executors import ExecutorChannels
from tiflow.rpc.own_task import own_task
from tiflow.rpc.tls import Tls
from tiflow.spec.attempts import JobErrors, TaskAttempts
from tiflow.spec.items import items_count, items_encode
from tiflow.spec.job_file import command
from tiflow.spec.model import MASTER_GROUP, JobSpec, Work, advertised
from tiflow.spec.parse import master_work
from tiflow.spec.python import calls, reducers
from tiflow.spec.python.encoding import decode_plain
from tiflow.spec.sources import with_items
from tiflow.spec.update import master_of
from tiflow.spec.upgrade import check_ready, pending_upgrade
from tiflow.spec.views import (
    ClusterInfo,
    Ended,
    ExecutorInfo,
    Explanation,
    HoldInfo,
    JobChange,
    JobEvent,
    JobInfo,
    JobPage,
    JobStory,
    JobUpdate,
    MasterInfo,
    MoveInfo,
    TaskInfo,
)
from tiflow.values import parse_addresses, split_commas

DEFAULT_MASTER_ADDRS = "127.0.0.1:10240"
POLL_S_MIN, POLL_S_MAX = 0.002, 0.1  #: pauses of a wait with a time limit
LIST_MAX = 1_000
NO_ROWS = 1 << 53  #: first row for a watch that needs no rows


class JobList(tuple[JobInfo, ...]):
    """A page of jobs, as a tuple of `JobInfo`."""

    next: int = 0  #: `before_uid` for the next page; 0 on the last page
    warning: str = ""  #: why archived jobs are missing; "" if none are

    @classmethod
    def of(cls, page: JobPage) -> Self:
        """Create a list from the answer of a master."""
        listed = cls(page.jobs)
        listed.next, listed.warning = page.next, page.warning
        return listed


class Client:
    """A client of a tiflow cluster. Thread-safe.

    Each call is repeated until a master answers, so a change of leader only delays it. Errors are subclasses of
    `TiflowError`. A call can be repeated after an error; give jobs an `id` so that none is submitted twice.

    Example::

        client = tiflow.Client("ip0:10240,ip1:10240,ip2:10240")
        job = client.run_python(count_words, paths)
        for result in job.results():
            print(result.index, result.value)

    Args:
        master_addrs: Addresses of one or more masters, as "host:port,host:port" or a list. Default: the environment
            variable TIFLOW_MASTER_ADDRS, which is set in every task, or 127.0.0.1:10240.
        timeout_s: Time after which a call fails if no master answers.
        refused_s: Time after which a call fails if all masters refuse the connection. Default: `timeout_s`.
        ca_path: PEM file with the certificate authority of a cluster with mutual TLS. Default: TIFLOW_CA_PATH.
        cert_path: PEM file with the client's certificate. Default: TIFLOW_CERT_PATH.
        key_path: PEM file with the private key of the certificate. Default: TIFLOW_KEY_PATH.

    Raises:
        InvalidArgument: An address is invalid, or the certificates do not match.
    """

    def __init__(
        self,
        master_addrs: str | Sequence[str] | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        refused_s: float | None = None,
        ca_path: str = "",
        cert_path: str = "",
        key_path: str = "",
    ) -> None:
        check_type("master_addrs", master_addrs, str | Sequence[str] | None)
        check_type("timeout_s", timeout_s, float)
        check_type("refused_s", refused_s, float | None)
        if master_addrs is None:
            master_addrs = os.environ.get("TIFLOW_MASTER_ADDRS") or DEFAULT_MASTER_ADDRS
        addresses = parse_addresses(master_addrs, "master_addrs")
        if not addresses:
            raise InvalidArgument("master_addrs is empty; write at least one address, for example 127.0.0.1:10240")
        paths = {"ca_path": ca_path, "cert_path": cert_path, "key_path": key_path}
        if not any(paths.values()):
            paths = {name: os.environ.get(f"TIFLOW_{name.upper()}", "") for name in paths}
        self._reconnect = partial(Client, addresses, timeout_s=timeout_s, refused_s=refused_s, **paths)
        self._tls = Tls.given(**paths)
        self._masters = MasterChannel(addresses, timeout_s, refused_s=refused_s, tls=self._tls)
        self._executors = ExecutorChannels(self._masters)
        self._rng = random.SystemRandom()
        self._clock = SystemClock()
        self.projects = Projects(self._masters)  #: projects with their quotas; see `Projects`
        #: schedules, which start jobs at the times of a cron expression; see `Schedules`
        self.schedules = Schedules(self._masters, self._rng, self._clock, lambda id, uid: JobHandle(self, id, uid))

    def close(self) -> None:
        """Close all connections."""
        self._masters.close()
        self._executors.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client for functions of a script that refer to it. Each worker process connects only once."""
        return reducers.once(self, self._reconnect)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # ---- submit jobs

    def submit(self, spec: JobSpec, *, from_job: str = "") -> "JobHandle":
        """Submit a job from a description, for example from a job file.

        When this returns, the job is replicated and survives the loss of a master. If `spec.id` is empty, an id is
        generated. Files that contain the items are read now, on this machine.

        Example::

            job = client.submit(tiflow.load_job("wordcount.toml"))

        Args:
            spec: The description of the job.
            from_job: Id of a long-running job of the same type that has ended. The new job starts with a copy of its
                checkpoints.

        Returns:
            A handle for the job.

        Raises:
            InvalidArgument: The description is invalid. The message names the field, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
            NotFound, FailedPrecondition: `from_job` does not exist, has not ended, or has another type.
        """
        check_imported()
        check_type("from_job", from_job, str)
        if not isinstance(spec, JobSpec):
            raise InvalidArgument(f"spec = {spec!r:.80}: must be a job, as tiflow.load_job returns it")
        spec = with_items(spec)
        while not spec.id:
            with suppress(AlreadyExists):  # at hundreds of jobs per second, two get the same id every few minutes
                return self._submit(replace(spec, id=ids.new_id(self._rng, self._clock.now_ms())), from_job)
        return self._submit(spec, from_job)

    def _submit(self, spec: JobSpec, from_job: str) -> "JobHandle":
        check(spec)
        with ids.submission_token() as token:
            if from_job:
                job = self._masters.call(api.ContinueJob(spec, from_job, token, self._clock.now_ms()))
            else:
                job = self._masters.call(api.SubmitJob(spec, token, self._clock.now_ms(), own_task()))
        return JobHandle(self, job.id, job.uid)

    def run_python(
        self,
        function: str | Callable[..., Any],
        items: Iterable[Any],
        *,
        path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] | None = None,
        **options: Unpack[TaskOptions],
    ) -> "JobHandle":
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
            path: Directories to put in front of `sys.path` on the executors. Default: the directory that contains the
                module of the function, or the current directory for a name.
            options: See `TaskOptions`.

        Returns:
            A handle for the job. Without items, the job is Finished at once.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
        """
        given = checked(options, TaskOptions)
        if not (callable(function) or isinstance(function, str)):
            raise InvalidArgument(f'function = {function!r}: must be a function, or its name as "module:name"')
        if isinstance(path, str | os.PathLike):
            path = [path]
        paths = None if path is None else [os.path.abspath(entry) for entry in path]
        work, blocks = python_work(function, items, paths)
        return self._run_tasks(work, items_count(blocks), blocks, given)

    def run_command(
        self,
        argv: Sequence[str | os.PathLike[str]],
        *,
        count: int | None = None,
        items: Iterable[Any] | None = None,
        env: Mapping[str, str] | None = None,
        cwd: str | os.PathLike[str] = "",
        result: str = "",
        **options: Unpack[TaskOptions],
    ) -> "JobHandle":
        """Run a program `count` times, or once for each item.

        Example::

            job = client.run_command(["gzip", "{item}"], items=["a.log", "b.log"])
            job.wait()

        Args:
            argv: The program and its arguments. `{index}` and `{item}` are replaced by the index and the item of the
                task, here and in the values of `env` and in `cwd`.
            count: Number of tasks, instead of `items`. Default: 1.
            items: Strings, or values that are inserted as JSON.
            env: Additional environment variables.
            cwd: Directory in which tasks start. Default: the current directory if the executor has it, otherwise an
                empty directory.
            result: With "stdout", the result of a task is its output: a string, or bytes if it is not UTF-8. Default:
                tasks have no result.
            options: See `TaskOptions`.

        Returns:
            A handle for the job.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
        """
        given = checked(options, TaskOptions)
        check_type("env", env, dict[str, str] | None)
        check_type("count", count, int | None)
        if not isinstance(cwd, str | os.PathLike):
            raise InvalidArgument(f"cwd = {cwd!r}: must be a path")
        if isinstance(argv, str):
            raise InvalidArgument(f'argv = "{argv}": must be a list, for example ["sh", "-c", "{argv}"]')
        if items is not None and count is not None:
            raise InvalidArgument(f"count = {count}: conflicts with items; remove one of them")
        blocks = () if items is None else items_encode(items)
        tasks = items_count(blocks) if items is not None else 1 if count is None else count
        work = command(argv, env or {}, os.fspath(cwd), result, current_directory())
        return self._run_tasks(work, tasks, blocks, given)

    def _run_tasks(self, work: Work, count: int, items: tuple[bytes, ...], options: dict[str, Any]) -> "JobHandle":
        name = options.get("name", "main")
        group = group_spec(name, work, options, count=count, items=items, **outputs(options, current_directory()))
        fast = is_fast(options)
        job = self.submit(job_spec((group,), options))
        return JobHandle(self, job.id, job.uid, fast=True) if fast else job

    def run_job(
        self,
        type: str,
        config: Mapping[str, Any] | None = None,
        *,
        path: Sequence[str | os.PathLike[str]] = (),
        **options: Unpack[JobOptions],
    ) -> "JobHandle":
        """Run a long-running job of a job type (see `tiflow.framework`).

        Its job master starts and supervises workers. The job ends when its job master does.

        Example::

            job = client.run_job("fake", {"worker-count": 4})

        Args:
            type: Name of the job type. Executors that have it installed have a label `job-type.NAME`.
            config: Configuration for the job type. It is checked here if the type is installed on this machine.
            path: Directories to put in front of `sys.path` of the job master and the workers.
            options: See `JobOptions`. Options for tasks, such as `resources`, apply only to the job master.

        Returns:
            A handle for the job.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
            AlreadyExists: Another job has the same id.
            ResourceExhausted: A quota of the project is reached.
        """
        given = checked(options, JobOptions)
        work = master_work(type, config or {}, tuple(os.path.abspath(entry) for entry in path))
        group = group_spec(MASTER_GROUP, work, given)
        group = replace(group, selectors=(*group.selectors, advertised(type)))
        return self.submit(job_spec((group,), given, open=True))

    def executor(self, **options: Unpack[PoolOptions]) -> PoolExecutor:
        """Return a `concurrent.futures.Executor` that runs its calls on the cluster.

        Example::

            with client.executor() as pool:
                print(list(pool.map(len, ["a", "bb"])))

        Args:
            options: See `PoolOptions`.

        Raises:
            InvalidArgument: An option is invalid. The message names the option, its value and the remedy.
            AlreadyExists: Another job has the same id.
            FailedPrecondition: No executor runs the same minor version of Python.
        """
        return PoolExecutor(self._masters, self._executors, ids.new_id(self._rng, self._clock.now_ms()), **options)

    # ---- jobs

    def job(self, id: str) -> "JobHandle":
        """Return a handle for an existing job. Raises NotFound."""
        return JobHandle(self, id, self.get(id).uid)

    def get(self, id: str) -> JobInfo:
        """Return the state and the progress of a job, and why its tasks wait. Raises NotFound."""
        return self._masters.call(api.GetJob(id=id, waiter=own_task()))

    def spec(self, id: str) -> JobSpec:
        """Return the current description of a job, without the items of its tasks. Raises NotFound."""
        spec = self._masters.call(api.GetJob(id=id, with_spec=True)).spec
        assert spec is not None
        return spec

    def explain(self, id: str) -> tuple[Explanation, ...]:
        """Explain why tasks of a job wait, for each group that has waiting tasks. Raises NotFound."""
        return self._masters.call(api.ExplainJob(id=id))

    def list(self, *, limit: int = 100, state: str = "", before_uid: int = 0) -> JobList:
        """List jobs, the newest first, including archived ones.

        Args:
            limit: Maximum number of jobs.
            state: Only list jobs in this state, for example "Running". Default: all states.
            before_uid: The `next` of the previous page, to get the page after it.
        """
        return JobList.of(self._masters.call(api.ListJobs(limit=limit, state=state, before_uid=before_uid)))

    def events(self, id: str) -> Iterator[JobEvent]:
        """Yield the events in the history of a job, the oldest first. Raises NotFound."""
        after = (0, 0)
        while True:
            request = api.JobEvents(id=id, after_revision=after[0], after_seq=after[1], limit=LIST_MAX)
            events = self._masters.call(request).events
            yield from events
            if len(events) < LIST_MAX:
                return
            after = (events[-1].revision, events[-1].seq)

    def story(self, id: str, *, group: str = "", index: int | None = None) -> JobStory:
        """Return the history of the tasks of a job: placements, starts, ends and lost executors.

        Args:
            id: The job id.
            group: Name of the task's group. Required with `index`.
            index: Index of a task. Default: all tasks of the job.

        Raises:
            NotFound: The job or the task does not exist.
        """
        return self._masters.call(api.GetJobStory(id=id, group=group, index=index))

    def cancel(self, id: str) -> JobInfo:
        """Cancel a job. An ended job does not change.

        Running tasks get SIGTERM, and SIGKILL after their grace period. Use `wait` to wait for their end.
        """
        return self._masters.call(api.CancelJob(id=id))

    def pause(self, id: str) -> JobInfo:
        """Stop placing tasks of a job. An ended job does not change.

        Tasks that are already placed run to their end. The job master and the workers of a long-running job are
        stopped, and resume from their checkpoints after `resume`.
        """
        return self._masters.call(api.PauseJob(id=id))

    def resume(self, id: str) -> JobInfo:
        """Resume a paused job."""
        return self._masters.call(api.ResumeJob(id=id))

    def retry(self, id: str, *, group: str = "", tasks: Iterable[int] = ()) -> JobInfo:
        """Run the failed and canceled tasks of an ended job again.

        Tasks that succeeded keep their results. Skipped groups run if their dependencies now succeed. The timeouts of
        the job and its counts of failures and retries start over.

        Args:
            id: The job id.
            group: Only retry tasks of this group. Default: all groups.
            tasks: Only retry the tasks with these indexes in `group`. Default: all tasks.

        Raises:
            NotFound: The job does not exist.
            FailedPrecondition: The job has not ended or has no task to retry, or it cannot be retried because it is a
                pool.
            InvalidArgument: The job has no such group or task.
        """
        request = api.RetryJob(
            id=id,
            token=ids.new_uid(self._rng),  # generated once, so that a repeated request has no further effect
            group=group,
            tasks=tuple((index, index + 1) for index in sorted(set(tasks))),
        )
        return self._masters.call(request)

    def restart(self, id: str, member: str = "") -> JobInfo:
        """Start new attempts of the members of a long-running job. They continue from their checkpoints.

        Running members are stopped first, and members that wait after a failure start at once. A job that has failed
        or was canceled continues as a whole; workers that had succeeded do not run again.

        Args:
            id: The job id.
            member: `master` or the name of a worker. Default: all members.

        Raises:
            NotFound: The job or the member does not exist.
            FailedPrecondition: The job has no job master, has finished, or is being canceled.
        """
        return self._masters.call(api.RestartJob(id=id, token=ids.new_uid(self._rng), member=member))

    def update(self, id: str, new: JobSpec | Mapping[str, Any]) -> JobChange:
        """Change a long-running job. Its job master restarts, and replaces the workers whose declaration changes.

        Example::

            client.update("replicate", tiflow.load_job("replicate.toml"))
            client.update("fake", {"worker-count": 8})

        Args:
            id: The job id.
            new: The new description of the job, or only its complete new config. The config, the path, the retry
                policy, and timeout, grace and limits may change.

        Raises:
            NotFound: The job does not exist.
            InvalidArgument: The description is invalid, or the job type refuses the config. Nothing has changed.
            FailedPrecondition: Another key differs, or the job has no job master or has finished.
        """
        if isinstance(new, Mapping):
            old = self.spec(id)
            work = master_of(old)
            new = replace(old, groups=(replace(old.groups[0], work=master_work(work.type, new, work.path)),))
        if not isinstance(new, JobSpec):
            raise InvalidArgument(f"new = {new!r:.80}: must be a config, or a job as tiflow.load_job returns it")
        spec = replace(new, id=id)
        check(spec)
        return self._masters.call(api.UpdateJob(spec))

    def delete(self, id: str) -> None:
        """Delete an ended job with its results, logs and files. Raises FailedPrecondition if it has not ended."""
        self._masters.call(api.DeleteJob(id=id), done_if=NotFound)

    def watch(self, id: str) -> Iterator[JobInfo]:
        """Yield the state of a job now and after each change, until it has ended. Raises NotFound."""
        for update in self._watch(id, 0, lambda: NO_ROWS):
            yield update.job

    def wait(self, id: str, *, timeout_s: float | None = None) -> JobInfo:
        """Wait until a job has ended, and return its final state.

        This does not raise if the job failed: check `JobInfo.state`.

        Args:
            id: The job id.
            timeout_s: Maximum waiting time. Default: unlimited.

        Raises:
            NotFound: The job does not exist.
            OutcomeUnknown: The job has not ended within `timeout_s`.
        """
        check_type("timeout_s", timeout_s, float | None)
        pause_s = POLL_S_MIN
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            job = self.get(id)
            if job.ended:
                return job
            if deadline_s is None:
                for update in self._watch(id, job.uid, lambda: NO_ROWS):
                    job = update.job
                if job.ended:
                    return job
                continue
            if time.monotonic() >= deadline_s:
                raise OutcomeUnknown(
                    f"job {id} is still {job.state} after {timeout_s:g} s "
                    f"({job.succeeded + job.failed + job.canceled + job.skipped} of {job.total} tasks have ended)"
                )
            time.sleep(min(pause_s, max(0.0, deadline_s - time.monotonic())))
            pause_s = min(1.5 * pause_s, POLL_S_MAX)

    def results(
        self, id: str, *, ordered: bool = True, outcomes: bool = False, pickles: bool = True
    ) -> Generator[Result, None, None]:
        """Yield the result of each task as soon as it is available, until the job has ended.

        A result that is lost with its executor is computed again.

        Example::

            for result in client.results("wordcount", ordered=False):
                print(result.index, result.value)

        Args:
            id: The job id.
            ordered: Yield the results in the order of the tasks. With False, in the order in which the tasks end.
            outcomes: For a task without a result, yield a `Result` with its error instead of raising TaskFailed.
            pickles: Load pickled values, which can run arbitrary code. Use False for jobs of untrusted users: such
                values are then replaced by a representation in JSON types.

        Raises:
            NotFound: The job does not exist.
            TaskFailed: A task failed, was canceled or was skipped.
        """
        return self._results(id, 0, ordered=ordered, outcomes=outcomes, pickles=pickles)

    def history(self, id: str) -> Iterator[Ended]:
        """Yield the recorded ends of tasks up to now, the oldest first.

        Commands that succeeded without a result are not recorded.
        """
        reader = _Position()
        for update in self._watch(id, self.get(id).uid, lambda: reader.row):
            for record in update.rows:
                reader.row = record.row + 1
                yield record
            if reader.row >= update.job.result_rows:
                return

    def failures(self, id: str, *, limit: int = 10) -> tuple[Result, ...]:
        """Return the first tasks of a job that failed after their last retry, with their errors. Raises NotFound."""
        rows = (row for row in self.history(id) if row.outcome != "succeeded")
        each = (
            Result(row.group, index, None, row.error, row.attempt, "failed")
            for row in rows
            for index in range(row.start, row.stop)
        )
        return tuple(islice(each, limit))

    def errors(self, id: str) -> JobErrors:
        """Return the failed tasks of a job, grouped by their errors. Raises NotFound."""
        return self._masters.call(api.GetErrors(id))

    def attempts(self, id: str, index: int = 0, *, group: str = "main") -> TaskAttempts:
        """Return a task and its attempts: where and when each ran, and why it ended. Raises NotFound."""
        return self._masters.call(api.GetAttempts(id, group, index))

    def tasks(self, id: str, *, group: str = "", start: int = 0, limit: int = 100) -> tuple[TaskInfo, ...]:
        """List the tasks of a job with their states.

        Args:
            id: The job id.
            group: Only list tasks of this group, in order of their indexes. Default: all groups, running tasks first.
            start: Index of the first task, with `group`.
            limit: Maximum number of tasks.

        Raises:
            NotFound: The job or the group does not exist.
        """
        return self._masters.call(api.ListTasks(id=id, group=group, start=start, limit=limit, waiter=own_task()))

    def logs(
        self,
        id: str,
        index: int = 0,
        *,
        group: str = "",
        attempt: int = 0,
        follow: bool = False,
        stream: str = "",
        tail_bytes: int = 0,
        since_s: float = 0,
    ) -> Iterator[LogChunk]:
        """Yield the output of a task.

        Example::

            for chunk in client.logs("wordcount", 3, follow=True):
                sys.stdout.buffer.write(chunk.data)

        Args:
            id: The job id.
            index: Index of the task.
            group: Name of the task's group. Default: the first group.
            attempt: Number of the attempt. Default: the latest one.
            follow: Wait for the task to start, and continue until it has ended.
            stream: "stdout" or "stderr". Default: both.
            tail_bytes: Only read the last bytes. Default: all.
            since_s: Only read the output of the last seconds. Default: all.

        Raises:
            NotFound: The job, the task or its output does not exist. The message has the reason.
        """
        check_type("since_s", since_s, float)
        job = self.get(id)
        names = [progress.name for progress in job.groups]
        group = group or names[0]
        if group not in names:
            raise NotFound(f"group {group} of job {id} not found; its groups are {', '.join(names)}")
        total = job.groups[names.index(group)].total
        if not 0 <= index < total:
            raise NotFound(
                f"task {index} of group {group} of job {id} not found; the group has {total} tasks, numbered from 0"
            )
        request = pb.LogsRequest(
            job_uid=job.uid,
            group=group,
            index=index,
            attempt=attempt,
            follow=follow,
            stream=stream,
            tail_bytes=tail_bytes,
            since_ms=round(since_s * 1_000),
        )
        return read_logs(self, self._executors, id, request)

    def files(self, id: str) -> FileList:
        """List the files that were kept for a job, as selected by its `outputs`. Raises NotFound.

        Only the files of the latest attempt of each task are listed. They are kept until the job is deleted.
        """
        job = self._masters.call(api.GetJob(id=id, with_spec=True))
        return list_files(self._executors, job, self.executors(), self.history(id))

    def read_file(self, file: TaskFile) -> Iterator[bytes]:
        """Yield the content of a file from `files`, in parts. Raises NotFound or Unavailable."""
        request = pb.FetchRequest(
            job_uid=file.job_uid, group=file.group, index=file.index, attempt=file.attempt, file=file.name
        )
        return self._executors.read(file.address, request)

    def checkpoints(self, id: str, *, attempt: int = 0, holder: str = "", uid: int = 0) -> Checkpoints:
        """Return the checkpoints of a long-running job.

        Args:
            id: The job id.
            attempt: Attempt of the job master or worker that uses the checkpoints. Later attempts fence earlier ones.
                Default: read-only access, which does not fence any attempt.
            holder: Name of the worker. Default: the job master.
            uid: Unique number of the submission. Default: the current job with this id.
        """
        return Checkpoints(self._masters, api.Holder(job_id=id, uid=uid, name=holder, attempt=attempt))

    # ---- the cluster

    def executors(self) -> tuple[ExecutorInfo, ...]:
        """List the registered executors, including those that are gone."""
        return self._masters.call(api.ListExecutors())

    def drain(self, name: str, *, deadline_s: float | None = None) -> ExecutorInfo:
        """Place no more tasks on an executor, also after a restart, until `undrain`.

        The members of long-running jobs are moved to other executors at once.

        Args:
            name: Name of the executor.
            deadline_s: Time after which running tasks are stopped and placed elsewhere. This does not count as a
                failure. Default: they run to their end. A repeated call can only shorten the deadline.

        Raises:
            NotFound: The executor does not exist.
        """
        check_type("deadline_s", deadline_s, float | None)
        deadline_ms = None if deadline_s is None else round(deadline_s * 1_000)
        return self._masters.call(api.DrainExecutor(name=name, deadline_ms=deadline_ms))

    def undrain(self, name: str) -> ExecutorInfo:
        """Place tasks on a drained executor again. Raises NotFound."""
        return self._masters.call(api.UndrainExecutor(name=name))

    def raft_status(self, *, all: bool = True) -> tuple[MasterInfo, ...]:
        """Return the state of each master, or only of the one that answers if `all` is False."""
        return self._masters.call(api.RaftStatus(all=all))

    def cluster_status(self) -> ClusterInfo:
        """Return an overview of the cluster. Without a leader, it only contains the masters."""
        try:
            return self._masters.call(api.ClusterStatus())
        except Unavailable:
            return ClusterInfo(masters=self.raft_status())

    def finalize_upgrade(self) -> int:
        """Finalize an upgrade, if one is pending, and return the format of the log. This enables the new features,
        and masters can no longer go back to the previous release.

        Raises:
            FailedPrecondition: A master runs an older release or is unreachable. Nothing has changed.
        """
        try:
            return self._masters.call(api.FinalizeUpgrade())
        except FailedPrecondition:
            # an older master neither knows this request nor passes on the formats of the others
            masters = [self._ask_format(master) for master in self.raft_status()]
            if upgrade := pending_upgrade(0, masters):
                check_ready(upgrade)
            raise

    def _ask_format(self, master: MasterInfo) -> MasterInfo:
        if master.reachable and not master.format:
            with suppress(Unavailable), MasterChannel((master.address,), 2.0, tls=self._tls) as channel:
                return channel.call(api.RaftStatus())[0]
        return master

    def backup(self) -> Iterator[bytes]:
        """Yield the parts of a backup of the masters' state. `tiflow cluster backup` writes them to a file."""
        with closing(self._masters.stream(api.BackupCluster, limit_s=None)) as parts:
            yield from parts

    def move_metadata(self, to: str, on_progress: Callable[[MoveInfo], object] = lambda progress: None) -> None:
        """Move archived jobs and checkpoints while jobs run, and wait until the cluster uses the new place.

        Args:
            to: "masters", or the URL of an empty database: mysql+pymysql://USER:PASSWORD@HOST/DATABASE.
            on_progress: Called about once per second.

        Raises:
            InvalidArgument, FailedPrecondition: The move is not possible or has failed. Nothing has changed.
        """
        check_type("to", to, str)
        while not (progress := self._masters.call(api.MoveMetadata(to))).done:
            on_progress(progress)

    def hold(self, duration_s: float, *, new_masters: str | Sequence[str] = (), wait_s: float = 15.0) -> HoldInfo:
        """Let executors keep their tasks even if all masters stop. Check `unconfirmed` of the result before that.

        A hold can be extended, but not ended early. The tasks of a machine that dies meanwhile wait for its end.

        Args:
            duration_s: Duration from now, at most one hour.
            new_masters: Further addresses at which executors look for masters.
            wait_s: Time limit for executors to confirm the hold. Those of older releases never do.

        Raises:
            FailedPrecondition: The hold was over before all executors had confirmed it.
        """
        check_type("duration_s", duration_s, float)
        check_type("wait_s", wait_s, float)
        low_s, high_s = api.HOLD_MS_MIN // 1_000, api.HOLD_MS_MAX // 1_000
        if not low_s <= duration_s <= high_s:
            raise InvalidArgument(f"duration_s = {duration_s:g}: must be between {low_s} and {high_s}")
        self._masters.call(api.HoldCluster(round(duration_s * 1_000), tuple(split_commas(new_masters))))
        until_s = time.monotonic() + wait_s
        while (hold := self._masters.call(api.ClusterStatus()).hold) is not None:
            if not hold.unconfirmed or time.monotonic() >= until_s:
                return hold
            time.sleep(0.2)
        raise FailedPrecondition(f"the hold of {duration_s:g} s ended before it was confirmed; use a longer one")

    def transfer_leadership(self, to: str = "") -> str:
        """Transfer the leadership to another master, and return the address of the new leader.

        Args:
            to: Name or address of the new leader. Default: the follower with the most complete log.

        Raises:
            InvalidArgument: `to` is not a master of the cluster.
            Unavailable: The master did not become the leader in time.
        """
        for master in self.raft_status() if to else ():
            if to in (master.name, master.address):
                to = master.address
        return self._masters.call(api.RaftTransfer(to=to)).address

    def raft_snapshot(self) -> dict[str, int]:
        """Let all reachable masters write a snapshot. Return the last log index in each one, by master address."""
        indexes = {}
        for master in self.raft_status():
            if master.role != "unreachable":
                with MasterChannel((master.address,), self._masters.timeout_s, tls=self._tls) as channel:
                    indexes[master.address] = channel.call(api.RaftSnapshot())
        return indexes

    # ---- helpers

    def _watch(
        self, id: str, uid: int, from_row: Callable[[], int], fast: bool = False
    ) -> Generator[JobUpdate, None, None]:
        """Yield updates until the job has ended. A later job with the same id is ignored."""
        bound = uid

        def request() -> api.WatchJob:
            return api.WatchJob(id=id, uid=bound, from_row=from_row(), waiter=own_task(), uncommitted=fast)

        with closing(self._masters.stream(request)) as updates:
            for update in updates:
                bound = update.job.uid
                yield update

    def _results(
        self, id: str, uid: int, *, ordered: bool, outcomes: bool, pickles: bool, fast: bool = False
    ) -> Generator[Result, None, None]:
        bound = uid or self.get(id).uid

        def states(group: str, start: int) -> dict[int, str]:
            try:
                return {task.index: task.state for task in self.tasks(id, group=group, start=start, limit=LIST_MAX)}
            except NotFound:
                return {}  # the group was dropped

        fetch = Fetcher(self._masters, self._executors, id, bound)
        decode = calls.decode if pickles else decode_plain
        collector = Collector(
            lambda from_row: self._watch(id, bound, from_row, fast), fetch, states, decode, fast=fast
        )
        try:
            for result in collector.ordered() if ordered else collector.arrivals():
                if not (outcomes or result.ok):
                    raise TaskFailed(result.error, id, result.group, result.index)
                yield result
                del result  # free its memory while waiting for the next one
        finally:
            collector.close()


@dataclass
class _Position:
    row: int = 0  #: next row to read


@dataclass(frozen=True)
class JobHandle:
    """A handle for a submitted job, with methods that correspond to those of `Client`.

    Example::

        job = client.run_command(["make", "test"])
        print(job.wait().state)
    """

    client: Client  #: client that submitted the job
    id: str  #: job id
    uid: int  #: unique number of the submission; a later job with the same id has another one
    fast: bool = False  #: whether it was submitted with ``durability="fast"``

    def _ipython_display_(self) -> None:
        from tiflow.client import notebook

        notebook.show(self.id, self.info)

    def info(self) -> JobInfo:
        """Return the state and the progress of the job. See `Client.get`."""
        return self.client.get(self.id)

    def wait(self, *, timeout_s: float | None = None) -> JobInfo:
        """Wait until the job has ended, and return its final state. See `Client.wait`."""
        if timeout_s is None:  # a single request is enough if there is nothing to explain
            with suppress(NotFound):
                job = deque(self.client._watch(self.id, self.uid, lambda: NO_ROWS), maxlen=1)[0].job
                if job.state == "Finished" and job.succeeded == job.total and not job.long_running:
                    return job
        return self.client.wait(self.id, timeout_s=timeout_s)

    def results(
        self, *, ordered: bool = True, outcomes: bool = False, pickles: bool = True
    ) -> Generator[Result, None, None]:
        """Yield the result of each task as soon as it is available. See `Client.results`."""
        return self.client._results(
            self.id, self.uid, ordered=ordered, outcomes=outcomes, pickles=pickles, fast=self.fast
        )

    def cancel(self) -> JobInfo:
        """Cancel the job. See `Client.cancel`."""
        return self.client.cancel(self.id)

    def pause(self) -> JobInfo:
        """Stop placing tasks of the job. See `Client.pause`."""
        return self.client.pause(self.id)

    def resume(self) -> JobInfo:
        """Resume the paused job. See `Client.resume`."""
        return self.client.resume(self.id)

    def retry(self, *, group: str = "", tasks: Iterable[int] = ()) -> JobInfo:
        """Run the failed and canceled tasks again. See `Client.retry`."""
        return self.client.retry(self.id, group=group, tasks=tasks)

    def restart(self, member: str = "") -> JobInfo:
        """Restart the members of the long-running job. See `Client.restart`."""
        return self.client.restart(self.id, member)

    def update(self, new: JobSpec | Mapping[str, Any]) -> JobChange:
        """Change the long-running job. See `Client.update`."""
        return self.client.update(self.id, new)

    def delete(self) -> None:
        """Delete the ended job. See `Client.delete`."""
        self.client.delete(self.id)

    def tasks(self, *, group: str = "", start: int = 0, limit: int = 100) -> tuple[TaskInfo, ...]:
        """List the tasks of the job with their states. See `Client.tasks`."""
        return self.client.tasks(self.id, group=group, start=start, limit=limit)

    def logs(self, index: int = 0, **options: Any) -> Iterator[LogChunk]:
        """Yield the output of a task. See `Client.logs`."""
        return self.client.logs(self.id, index, **options)
