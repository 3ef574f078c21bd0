"""Requests that read, watch and control jobs."""

from typing import Annotated

from msgspec import Meta

from tiflow.rpc.api.request import SAFE, WAIT_MS_MAX, AtMs, CallingTask, Count, Request, Text, advice_for_start
from tiflow.security.principal import CALLER, SUBMITTER, TASK, VIEWER
from tiflow.security.rights import Right
from tiflow.spec.model import JobSpec, Millis
from tiflow.views.job_filter import JobFilter
from tiflow.views.records import EventPage, JobInfo, JobPage, JobStory, JobUpdate

WAITED_JOBS_MAX = 2_000
ENDED_JOBS_MAX = 200  #: in a reply to `WaitJobs` or `FindJobs`
NO_ROWS = 1 << 53  #: the `from_row` of a watch that needs no rows
UNKNOWN_JOB = 1 << 53  #: in `WaitJobs`, a placeholder for the jobs that the waiting task cannot name


class CloneJob(Request[JobInfo], frozen=True):
    """Submit the description and the items of a job again, under another id."""

    right = Right(SUBMITTER, submits=True, job="id")
    if_unanswered = advice_for_start("{new_id}")
    id: Text
    new_id: Text
    token: Text
    token_at_ms: AtMs
    waiter: CallingTask | None = None


class CheckJob(Request[JobInfo], frozen=True):
    """Return the job as it would be if submitted, with the executors that could run it. Changes nothing."""

    right = Right(SUBMITTER, submits=True, spec="spec")
    reads = True
    spec: JobSpec


class GetJob(Request[JobInfo], frozen=True):
    """Return the state of a job, with the reasons why tasks wait."""

    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    with_spec: bool = False
    waiter: CallingTask | None = None
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class FindJobs(Request[tuple[JobInfo, ...]], frozen=True):
    """Return a job for each id, as in `ListJobs`. Use `GetJob` for each job with the uid 0, which was not found."""

    right = Right(VIEWER, is_filtered=True)
    reads = True
    ids: Annotated[tuple[Text, ...], Meta(max_length=ENDED_JOBS_MAX)] = ()


class ListJobs(Request[JobPage], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True
    limit: Count = 100
    before_uid: Count = 0  #: `next` of the previous page; 0: first page
    filter: JobFilter = JobFilter()  #: with a filter, any page may be short, not only the last one


class CancelJob(Request[JobInfo], frozen=True):
    right = Right(CALLER, also=(TASK,), job="id", uid="uid", is_routine=True)
    if_unanswered = SAFE
    id: Text
    reason: Text = ""  #: for the history of the job
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id
    force: bool = False  #: whether a workflow and its children end without cleaning up
    running: bool = True  #: with False, a job that has begun is not canceled


class DeleteJob(Request[None], frozen=True):
    right = Right(SUBMITTER, job="id", uid="uid")
    if_unanswered = "a repeat can delete another job with the same id, so check `tiflow job get {id}` first"
    id: Text
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class PauseJob(Request[JobInfo], frozen=True):
    """Stop placing tasks of a job. Tasks that are already placed run to completion."""

    right = Right(SUBMITTER, job="id", uid="uid")
    if_unanswered = SAFE
    id: Text
    reason: Text = ""  #: for the history of the job
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class ResumeJob(Request[JobInfo], frozen=True):
    right = Right(SUBMITTER, job="id", uid="uid")
    if_unanswered = SAFE
    id: Text
    reason: Text = ""  #: for the history of the job
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class RunNowJob(Request[JobInfo], frozen=True):
    """End the delay of a job, or the backoffs of its calls."""

    right = Right(CALLER, job="id", uid="uid")
    if_unanswered = "a repeat can end the next backoff too, so first check `tiflow job history {id}`"
    id: Text
    token: Text
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class WatchJob(Request[JobUpdate], frozen=True):
    """Stream the changes of a job, at most every 20 ms, until it ends. Includes its rows from `from_row` on."""

    right = Right(VIEWER, is_audited=True, job="id", uid="uid")
    reads = True
    streams = True
    id: Text
    uid: Count = 0  #: uid of the submission; 0: the current job with this id
    from_row: Count = 0
    waiter: CallingTask | None = None
    only_results: bool = False  #: whether only new rows and the end of the job count as changes


class WaitJobs(Request[tuple[JobInfo, ...]], frozen=True):
    """Wait up to `wait_ms` until one of the jobs has ended, and return some of the ended jobs.

    A job that is archived, deleted or in another project counts as ended, and only its `uid` is returned.

    With a `waiter`, UNKNOWN_JOB never ends, and the task waits for it as long as one request follows another.
    """

    right = Right(VIEWER, is_filtered=True)
    reads = True
    uids: Annotated[tuple[Count, ...], Meta(max_length=WAITED_JOBS_MAX)]
    wait_ms: Annotated[Millis, Meta(ge=0, le=WAIT_MS_MAX)] = 0
    waiter: CallingTask | None = None


class GetResults(Request[dict[int, bytes]], frozen=True):
    """Return the encoded results of calls by uid. Use `WatchJob` for the jobs that are left out."""

    right = Right(VIEWER, is_filtered=True)
    reads = True
    uids: Annotated[tuple[Count, ...], Meta(max_length=ENDED_JOBS_MAX)]


class GetGrid(Request[tuple[int, bytes]], frozen=True):
    """Return the number of tasks of a job, and their states (`master/views/task_states.py`) as gzip."""

    right = Right(VIEWER, job="id")
    reads = True
    id: Text


class RerunLost(Request[bool], frozen=True):
    """Run a task again because its result is lost.

    Return whether a newer result row will follow. If not, the result can be fetched again, or the job has ended.
    """

    right = Right(CALLER, job="id", uid="uid", is_routine=True)
    if_unanswered = SAFE
    id: Text
    uid: Count
    row: Count
    index: Count
    missing: bool = False  #: whether the executor or the store answered that it does not have the result
    others_from: Count | None = None  #: if set, the same executor's other results from this row on are needed, too
    is_retry: bool = False  #: whether a user or a dependent call asks for the rerun; an ended job requires this


class JobEvents(Request[EventPage], frozen=True):
    """Return the events of a job that follow a given event."""

    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    after_revision: Count = 0
    after_seq: Count = 0
    limit: Count = 1_000
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class GetJobStory(Request[JobStory], frozen=True):
    """Return the history of all tasks of a job, or of a single task."""

    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    index: Count | None = None  #: None: all tasks
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id
