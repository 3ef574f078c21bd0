"""The methods of the client that read and manage existing jobs."""

import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any

from msgspec import json
from msgspec.structs import replace

from tiflow.base import ids
from tiflow.base.arguments import check_type
from tiflow.base.startup import Deferred
from tiflow.client.admin.cluster import ClusterMethods
from tiflow.client.checkpoints import Checkpoints
from tiflow.client.connection import Connection
from tiflow.client.display.progress import follow, how_far
from tiflow.client.fetch import Fetcher, Kept
from tiflow.client.files import FileList, TaskFile, list_files
from tiflow.client.job_list import LIST_MAX, JobList, find_jobs, several
from tiflow.client.logs import LogChunk, read_logs
from tiflow.client.results import Collector, Result
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, OutcomeUnknown, TaskFailed, Unavailable
from tiflow.python.encoding import decode_plain
from tiflow.rpc import api
from tiflow.rpc.own_task import own_task
from tiflow.spec.failures import describe
from tiflow.spec.job_file import in_project
from tiflow.spec.model import INLINE_BYTES_MAX, MASTER_GROUP, JobSpec, decode_results
from tiflow.spec.parse import master_work
from tiflow.spec.update import master_of
from tiflow.views.attempts import ATTEMPTS_MAX, JobErrors, TaskAttempts, Timeline
from tiflow.views.job_filter import JobFilter, parse_states
from tiflow.views.records import (
    Ended,
    Explanation,
    JobChange,
    JobEvent,
    JobInfo,
    JobStory,
    JobUpdate,
    MemberReply,
    TaskInfo,
)
from tiflow.views.steps import JobSteps, job_steps

if TYPE_CHECKING:
    from tiflow.client.handle import JobHandle
    from tiflow.client.shipping import ship as shipping
    from tiflow.python import calls
    from tiflow.rpc import tiflow_pb2 as pb
else:  # most commands do not need them
    pb = Deferred("tiflow.rpc.tiflow_pb2")
    shipping = Deferred("tiflow.client.shipping.ship")
    calls = Deferred("tiflow.python.calls")

POLL_S_MIN, POLL_S_MAX = 0.002, 0.1  #: pauses of a wait with a time limit
MEMBERS_POLL_S = 0.5  #: longest pause of a wait that shows the progress of a long-running job
NO_ROWS = 1 << 53  #: first row for a watch that needs no rows


class JobMethods(ClusterMethods, Connection):
    """A part of `Client`, which sets the attributes."""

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

    def list(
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

    def cancel(self, id: str, *, reason: str = "", uid: int = 0) -> JobInfo:
        """Cancel a job. An ended job does not change.

        Running tasks get SIGTERM, and SIGKILL after their grace period. Use `wait` to wait for their end.

        Args:
            id: The job id.
            reason: Text for the history of the job.
            uid: Raise NotFound unless the job has this `JobInfo.uid`. Default: any job with this id.
        """
        return self._masters.call(api.CancelJob(id, reason, uid))

    def pause(self, id: str, *, reason: str = "", uid: int = 0) -> JobInfo:
        """Stop placing tasks of a job. An ended job does not change.

        Tasks that are already placed run to their end. The job master and the workers of a long-running job are
        stopped, and resume from their checkpoints after `resume`.

        Args:
            id: The job id.
            reason: Text for the history of the job.
            uid: Raise NotFound unless the job has this `JobInfo.uid`. Default: any job with this id.
        """
        return self._masters.call(api.PauseJob(id, reason, uid))

    def resume(self, id: str, *, reason: str = "", uid: int = 0) -> JobInfo:
        """Resume a paused job.

        Args:
            id: The job id.
            reason: Text for the history of the job.
            uid: Raise NotFound unless the job has this `JobInfo.uid`. Default: any job with this id.
        """
        return self._masters.call(api.ResumeJob(id, reason, uid))

    def retry(self, id: str, *, group: str = "", tasks: Iterable[int] = (), uid: int = 0) -> JobInfo:
        """Run the failed and canceled tasks of an ended job again.

        Tasks that succeeded keep their results. Skipped groups run if their dependencies now succeed. The timeouts of
        the job and its counts of failures and retries start over. A durable job continues at its failed step.

        Args:
            id: The job id.
            group: Only retry tasks of this group. Default: all groups.
            tasks: Only retry the tasks with these indexes in `group`. Default: all tasks.
            uid: Raise NotFound unless the job has this `JobInfo.uid`. Default: any job with this id.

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
            uid=uid,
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
        return self._masters.call(api.RetryJob(id, ids.new_uid(self._rng), member))

    def update(self, id: str, new: JobSpec | Mapping[str, Any]) -> JobChange:
        """Change a long-running job. Its job master restarts, and replaces the workers whose declaration changes.

        Example::

            client.update("mirror", tiflow.load_job("mirror.toml"))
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
        spec = in_project(replace(new, id=id), "", self._masters.project)
        with shipping.shipped(spec, self._new_upload(spec.project)) as spec:
            return self._masters.call(api.UpdateJob(spec))

    def delete(self, id: str, *, uid: int = 0) -> None:
        """Delete an ended job with its results, logs and files. Raises FailedPrecondition if it has not ended.

        Args:
            id: The job id.
            uid: Raise NotFound unless the job has this `JobInfo.uid`. Default: the newest job with this id.
        """
        # without the uid, a request that is repeated after a lost reply would delete an older job with the same id
        if not uid:
            with suppress(NotFound):  # if the archive has lost the job, the request still frees its id
                uid = self.get(id).uid
        self._masters.call(api.DeleteJob(id, uid), done_if=NotFound)

    def watch(self, id: str) -> Iterator[JobInfo]:
        """Yield the state of a job now and after each change, until it has ended. Raises NotFound."""
        for update in self._watch(id, 0, lambda: NO_ROWS):
            yield update.job

    def wait(self, id: str, *, timeout_s: float | None = None, progress: bool = False) -> JobInfo:
        """Wait until a job has ended, and return its final state.

        This does not raise if the job failed: check `JobInfo.state`.

        Args:
            id: The job id.
            timeout_s: Maximum waiting time. Default: unlimited.
            progress: Show the progress on stderr: a bar in a terminal, otherwise a line every few seconds.

        Raises:
            NotFound: The job does not exist.
            OutcomeUnknown: The job has not ended within `timeout_s`.
        """
        check_type("timeout_s", timeout_s, float | None)
        states = self._states(id, timeout_s, with_members=progress)
        if not progress:
            return deque(states, maxlen=1)[0]
        return follow(states)

    def _states(self, id: str, timeout_s: float | None, *, with_members: bool = False) -> Iterator[JobInfo]:
        """Yield states of a job until it has ended. Raises the errors of `wait`. The updates of a watch lack the
        members of a long-running job, so `with_members` polls."""
        pause_s = POLL_S_MIN
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            yield (job := self.get(id))
            if job.ended:
                return
            if deadline_s is None and not (with_members and job.long_running):
                for update in self._watch(id, job.uid, lambda: NO_ROWS):
                    yield (job := update.job)
                if job.ended:
                    return
                continue
            if (left_s := pause_s if deadline_s is None else deadline_s - time.monotonic()) <= 0:
                raise OutcomeUnknown(f"job {id} is still {job.state} after {timeout_s:g} s{how_far(job)}")
            time.sleep(min(pause_s, left_s))
            pause_s = min(1.5 * pause_s, MEMBERS_POLL_S if with_members and job.long_running else POLL_S_MAX)

    def results(
        self, id: str, *, ordered: bool = True, outcomes: bool = False, pickles: bool = True, rerun_lost: bool = False
    ) -> Generator[Result, None, None]:
        """Yield the result of each task as soon as it is available, until the job has ended.

        While the job runs, a result that is lost with its executor is computed again. Once the job has ended, no task
        runs again without `rerun_lost`, and a result that cannot be read is an error.

        Example::

            for result in client.results("wordcount", ordered=False):
                print(result.index, result.value)

        Args:
            id: The job id.
            ordered: Yield the results in the order of the tasks. With False, in the order in which the tasks end.
            outcomes: For a task without a result, yield a `Result` with its error instead of raising TaskFailed.
            pickles: Load pickled values, which can run arbitrary code. Use False for jobs of untrusted users: such
                values are then replaced by their JSON copy. A task whose value has no copy counts as failed.
            rerun_lost: Retry the tasks whose results cannot be read. An ended job then runs again, and may fail.

        Raises:
            NotFound: The job does not exist.
            TaskFailed: A task failed, was canceled, or was skipped in a job that has not finished.
        """
        return self._results(id, 0, ordered=ordered, outcomes=outcomes, pickles=pickles, rerun_lost=rerun_lost)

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

    def timeline(self, id: str, *, from_ms: int = 0, to_ms: int = 0, limit: int = ATTEMPTS_MAX) -> Timeline:
        """Return the attempts of a job in the order of their starts.

        Args:
            id: The job id.
            from_ms: Only attempts that ran at or after this time.
            to_ms: Only attempts that ran at or before this time. Default: no end.
            limit: Maximum number of bars, at most 5,000. If there are more attempts, neighbors are merged.

        Raises:
            NotFound: The job does not exist.
        """
        return self._masters.call(api.GetTimeline(id, from_ms, to_ms, limit))

    def tasks(
        self, id: str, *, group: str = "", state: str | Iterable[str] = "", start: int = 0, limit: int = 100
    ) -> tuple[TaskInfo, ...]:
        """List the tasks of a job with their states.

        Args:
            id: The job id.
            group: Only list tasks of this group, in order of their indexes. Default: all groups, running tasks first.
            state: Only list tasks in this state, for example "failed", or in these states. Needs `group` if the job
                has several.
            start: Index of the first task, with `group`.
            limit: Maximum number of tasks.

        Raises:
            NotFound: The job or the group does not exist.
        """
        states = tuple(sorted(({state} if isinstance(state, str) else set(state)) - {""}))
        return self._masters.call(api.ListTasks(id, group, start, limit, own_task(), states))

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
        tail_lines: int | None = None,
        since_s: float = 0,
        timestamps: bool = False,
    ) -> Iterator[LogChunk]:
        """Yield the output of a task.

        The function of a durable job has a new attempt after each wait. `steps` names the attempt of each call.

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
            tail_lines: Only read the last lines of each stream. Default: all.
            since_s: Only read the output of the last seconds. Default: all.
            timestamps: Set `LogChunk.at_ms`. Its precision is a second, or a thousandth of the attempt's age.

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
            tail_lines=tail_lines,
            since_ms=round(since_s * 1_000),
            timestamps=timestamps,
        )
        return read_logs(self._masters, self._executors, id, request)

    def files(self, id: str) -> FileList:
        """List the files that were kept for a job, as selected by its `outputs`. Raises NotFound.

        Only the files of the latest attempt of each task are listed. They are kept until the job is deleted.
        """
        job = self._masters.call(api.GetJob(id=id, with_spec=True))
        return list_files(self._executors, job, self.executors(), self.history(id))

    def read_file(self, file: TaskFile) -> Iterator[bytes]:
        """Yield the content of a file from `files`, in parts. Raises NotFound or Unavailable."""
        return file.read()

    def ask(self, id: str, path: str, *, post: object = None) -> MemberReply:
        """Send a GET or POST request to a member of a long-running job, and return its answer.

        Args:
            id: The job id.
            path: A route of the job master, or workers/NAME/PATH. It may have a query.
            post: Send a POST request with this value as JSON. It needs the role submitter. Default: a GET request.

        Raises:
            NotFound: The job or the worker does not exist.
            FailedPrecondition: The job has no job master, or the member does not run.
            OutcomeUnknown: The member may or may not have handled the POST request, which is never repeated.
        """
        if post is None:
            return self._masters.call(api.ReadMember(id, path))
        try:
            body = json.encode(post)
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidArgument(f"post: cannot be sent as JSON: {error}") from None
        return self._masters.call(api.PostToMember(id, path, body))

    def checkpoints(self, id: str, *, attempt: int = 0, holder: str = "", uid: int = 0) -> Checkpoints:
        """Return the checkpoints of a long-running job.

        Args:
            id: The job id.
            attempt: Attempt of the job master or worker that uses the checkpoints. Later attempts fence earlier ones.
                Default: read-only access, which does not fence any attempt.
            holder: Name of the worker. Default: the job master.
            uid: Unique number of the submission. Default: the current job with this id.
        """
        return Checkpoints(self._masters, api.CheckpointOwner(job_id=id, uid=uid, name=holder, attempt=attempt))

    def _watch(self, id: str, uid: int, from_row: Callable[[], int]) -> Generator[JobUpdate, None, None]:
        """Yield updates until the job has ended. A later job with the same id is ignored."""
        bound = uid

        def request() -> api.WatchJob:
            return api.WatchJob(id=id, uid=bound, from_row=from_row(), waiter=own_task())

        with closing(self._masters.stream(request)) as updates:
            for update in updates:
                bound = update.job.uid
                yield update

    def signal(self, job: "str | JobHandle", name: str, value: object = None) -> None:
        """Send a value to a durable job, which gets it once from `tiflow.signal(name).result()`, now or later.

        When this returns, the signal is replicated.

        Args:
            job: The job, or its id.
            name: Name of the signal.
            value: Any value of up to 64 KiB that can be pickled.

        Raises:
            NotFound: The job does not exist.
            FailedPrecondition: It is not a durable job, or has ended.
            InvalidArgument: The name or the value is invalid.
        """
        from tiflow.spec.steps import check_signal_name

        id: Any = getattr(job, "id", job)  # handles of tiflow.aio have another class
        check_type("job", id, str)
        check_signal_name(name)
        try:
            data = calls.encode(value)
        except Exception as error:  # a user's __reduce__ may raise anything
            raise InvalidArgument(f"the value cannot be pickled: {describe(error)}") from error
        if len(data) > INLINE_BYTES_MAX:
            raise InvalidArgument(f"value: must have at most {INLINE_BYTES_MAX} bytes, got {len(data)}; send its URL")
        self._masters.call(api.SendSignal(id, name, data, ids.new_uid(self._rng), getattr(job, "uid", 0)))

    def steps(self, id: str, *, start: int = 1, limit: int = 1_000) -> JobSteps:
        """Return the recorded steps of a durable job, and the signals that it has not taken. Loads no pickles.

        Args:
            id: The job id.
            start: Number of the first step.
            limit: Maximum number of steps. A page with large results has fewer; continue at its `next`.

        Raises:
            NotFound, FailedPrecondition: The job does not exist, or is not a durable job.
        """
        return job_steps(self._masters.call(api.ListSteps(id, start=start, limit=limit)))

    def result(self, id: str, *, timeout_s: float | None = None) -> Any:
        """Wait for a durable job, and return the value of its function, or raise its exception.

        Raises:
            TaskFailed: The job was canceled, or has failed in another way than by an exception.
            OutcomeUnknown: It has not ended within `timeout_s`. It keeps running.
            NotFound, FailedPrecondition: It does not exist, or is not a durable job.
        """
        return self._result(id, 0, timeout_s)

    def _result(self, id: str, uid: int, timeout_s: float | None) -> Any:
        if timeout_s is not None:
            self.wait(id, timeout_s=timeout_s)
        position, job = _Position(), JobInfo()
        last: Ended | None = None
        for update in self._watch(id, uid, lambda: position.row):
            job = update.job
            if job.type != "workflow":
                raise FailedPrecondition(f"job {id} is not a function of @tiflow.workflow; read its `results`")
            for ended in update.rows:
                position.row = ended.row + 1
                if ended.group == MASTER_GROUP and ended.results:
                    last = ended
        if job.state == "succeeded" and last is not None:
            return calls.decode(self._read_result(job, last))
        for step in self._masters.call(api.ListSteps(id, job.uid, only_end=True)).steps:
            if step.outcome and step.outcome.error and job.state == "failed":
                data: Any = step.outcome.data
                data = data if isinstance(data, bytes) else self._blobs.read(job.project, data)
                return calls.decode(data)
        raise TaskFailed(job.error or "canceled", id, MASTER_GROUP, 0)

    def _read_result(self, job: JobInfo, row: Ended) -> bytes:
        """Return the encoded result of a row with one task. Raises Unavailable."""
        (result,) = decode_results(row.results)
        if isinstance(result, bytes):
            return result
        fetch = Fetcher(self._masters, self._executors, job.id, job.uid)
        fetch.job_has_ended = True
        fetched = fetch(Kept.of(row, row.start, result), threading.Event())
        if not isinstance(fetched, bytes):
            raise Unavailable(f"job {job.id}: {fetched}")
        return fetched

    def _cursors(self, id: str, uid: int) -> dict[str, int]:
        """Return for each group the index from which on no task was ever placed. Groups with 0 are left out."""
        request = api.WatchJob(id=id, uid=uid, from_row=NO_ROWS, rows_only=True)
        with closing(self._masters.stream(lambda: request)) as updates:
            return {one.group: one.cursor for one in next(updates).placed}

    def _results(
        self, id: str, uid: int, *, ordered: bool, outcomes: bool, pickles: bool, rerun_lost: bool
    ) -> Generator[Result, None, None]:
        bound = uid or self.get(id).uid

        def states(group: str, start: int) -> dict[int, str]:
            try:
                return {task.index: task.state for task in self.tasks(id, group=group, start=start, limit=LIST_MAX)}
            except NotFound:
                return {}  # the group was dropped

        fetch = Fetcher(self._masters, self._executors, id, bound, is_retry=rerun_lost)

        def watch(from_row: Callable[[], int]) -> Iterator[JobUpdate]:
            for update in self._watch(id, bound, from_row):
                fetch.job_has_ended = update.job.ended
                yield update

        collector = Collector(watch, fetch, states, calls.decode if pickles else decode_plain)
        try:
            for result in collector.ordered() if ordered else collector.arrivals():
                if not outcomes and result.exception is not None:
                    raise result.exception
                if not (outcomes or result.ok):
                    raise TaskFailed(result.error, id, result.group, result.index)
                yield result
                del result  # free its memory while waiting for the next one
        finally:
            collector.close()


@dataclass
class _Position:
    row: int = 0  #: next row to read
