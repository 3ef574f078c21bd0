"""The methods that masters serve to clients.

Each method is a class. Its fields make up the request, `Request[...]` declares the type of the reply, `right` says
who may call the method, and other class variables control how it is handled. `tiflow.master.api.handlers` maps each
class to its handler.

Requests and replies are msgpack over gRPC. Fields with their default value are not sent, so an older master refuses a
request only if it actually uses a field that the master does not know. The types here limit numbers and lengths, and
the leader validates jobs.
"""

from collections.abc import Sequence
from functools import cache
from typing import Annotated, Any, ClassVar, Generic, TypeAlias, TypeVar, get_args

from msgspec import Meta, Struct, msgpack
from msgspec.structs import asdict

from tiflow.base.counting import SAFE_BYTES_MAX, UNSAFE_KEYS, VALUES_MAX, has_more_values, has_unsafe_keys
from tiflow.base.decoders import decoder
from tiflow.errors import Internal, InvalidArgument, OutcomeUnknown
from tiflow.security import tokens
from tiflow.security.principal import ADMIN, EXECUTOR, JOIN, METRICS, OPERATOR, SUBMITTER, TASK, VIEWER, Principal
from tiflow.security.rights import MASTERS_ONLY, Right
from tiflow.security.tokens import DEFAULT_TTL_S, TokenInfo
from tiflow.spec.arguments import ARGUMENT_CLASSES_MAX
from tiflow.spec.data.blobs import (
    BLOBS_PER_REQUEST,
    BlobLeaseStatus,
    BlobPart,
    Blobs,
    Key,
    Name,
    Offset,
    Orders,
    ResultFile,
    Route,
    Sources,
)
from tiflow.spec.deployed.apps import AppVersion, Commit
from tiflow.spec.model import (
    ARGUMENTS_MAX,
    CLIENT_TTL_MS_MAX,
    DEFAULT_PROJECT,
    Attachment,
    Blob,
    InputJob,
    JobSpec,
    Millis,
    TaskSpec,
)
from tiflow.spec.published import NEWEST, Author, ValueBatch, ValuePage
from tiflow.spec.record import Record, share_defaults
from tiflow.spec.steps import StepFilter, StepPage
from tiflow.views.apps import AppInfo, Deployment, FunctionDetails, Last, SignalTypes
from tiflow.views.attempts import ATTEMPTS_MAX, JobErrors, PlacedTask, TaskAttempts, TaskStack, Timeline
from tiflow.views.bulk import BulkAction, BulkSlice
from tiflow.views.events import EventBatch
from tiflow.views.hosts import HostInfo
from tiflow.views.job_filter import JobFilter
from tiflow.views.overview import ClusterOverview, Overview, Problem, RebuildReport
from tiflow.views.records import (
    EndedTasks,
    EventPage,
    ExecutorInfo,
    JobInfo,
    JobPage,
    JobStory,
    JobUpdate,
    LimitInfo,
    MasterInfo,
    ProjectInfo,
    ScheduleInfo,
    SecretInfo,
    TaskInfo,
)
from tiflow.views.schedule_grid import ScheduleGrid

SERVICE = "tiflow.internal.Tiflow"  #: name of the gRPC service
#: Ends the name of each method of `SERVICE`; 0.1.0 has no suffix. A master answers an unknown name with its release.
#: So a new suffix makes clients and masters refuse each other in both directions, and rules out a rolling upgrade.
METHOD_SUFFIX = "_v2"
#: the gRPC service under which executors serve the subclasses of `HolderRequest`
STORE_SERVICE = "tiflow.internal.Store"
REQUEST_BYTES_MAX = 6 << 20  #: a job's description takes up to 4 MiB of it
HOLD_MS_MIN, HOLD_MS_MAX = 1_000, 3_600_000  #: short, because a hold cannot be ended early
JSON_ARGUMENTS_BYTES_MAX = 1 << 20
HOSTS_PER_PAGE = 100
WAITED_JOBS_MAX = 2_000
ENDED_JOBS_MAX = 200  #: in a reply to `WaitJobs`
WAIT_MS_MAX = 1_000  #: longest wait of `WaitJobs`; shorter than a client's time limit for one attempt
TTL_MS_MAX = 3_650 * 86_400_000

Reply = TypeVar("Reply")
Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 53)]
AtMs: TypeAlias = Annotated[Millis, Meta(ge=0, le=4_102_444_800_000)]  #: until the year 2100
Text: TypeAlias = Annotated[str, Meta(max_length=4_096)]
TokenId: TypeAlias = Annotated[str, Meta(pattern=f"^{tokens.ID}$", max_length=12)]
Digest: TypeAlias = Annotated[bytes, Meta(min_length=32, max_length=32)]

SAFE = "repeating it is safe"
_DELETES = f'{SAFE}, and "not found" then means that nothing is left to delete'
_ACKNOWLEDGES = "a repeat can also acknowledge newer failures, so check `tiflow status` first"


def _starts(job_id: str) -> str:
    return (
        f"to repeat it without starting a second job, give it the id {job_id} (the option `id`, or `--id`); "
        '"already exists" then means that the job has been started. The id does not cover a job whose `keep` has '
        "passed, or a job that the call has joined through `unique`, so check the effects of such calls first"
    )


class Request(Struct, Generic[Reply], frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base class of all methods. The class name is the method name."""

    right: ClassVar[Right]  #: who may call the method. Every subclass must declare it
    reads: ClassVar[bool] = False  #: whether the method is read-only, so that its outcome is never unknown
    #: How a user can repeat a write whose outcome is unknown, or find out what has happened; {FIELD} stands for a
    #: field. Unlike the client's own repeats, a user's repeat has a new token. Every write must declare this text.
    if_unanswered: ClassVar[str]
    #: whether a healthy master may need longer than the usual time limit of an attempt
    is_slow: ClassVar[bool] = False
    streams: ClassVar[bool] = False  #: whether the method returns a stream of replies
    is_duplex: ClassVar[bool] = False  #: whether the caller also sends a stream; see `rpc.duplex`
    anywhere: ClassVar[bool] = False  #: whether any master can answer, and not only the leader

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not isinstance(vars(cls).get("right"), Right):
            raise TypeError(f"{cls.__name__}: must declare who may call it, for example `right = Right(ADMIN)`")
        if not cls.reads and not vars(cls).get("if_unanswered"):
            raise TypeError(f"{cls.__name__}: must declare `if_unanswered`, which tells users whether to repeat it")

    def advice(self) -> str:
        """Return what a user can do if this request has not been answered."""
        if self.reads or getattr(self, "dry_run", False):
            return SAFE
        return self.if_unanswered.format_map(asdict(self))


class CallingTask(Struct, frozen=True, forbid_unknown_fields=True):
    """The task in which a client runs. While the client waits for another job, its task does not occupy a slot."""

    cluster_id: Text
    job_uid: Count
    index: Count
    attempt: Count


# ---- jobs


class SubmitJob(Request[JobInfo], frozen=True, tag="job"):
    right = Right(SUBMITTER, submits=True, spec="spec")
    if_unanswered = _starts("{spec.id}")
    spec: JobSpec
    token: Text  #: generated once per submission, so that the request can be repeated
    token_at_ms: AtMs
    waiter: CallingTask | None = None


class CloneJob(Request[JobInfo], frozen=True):
    """Submit the description and the items of a job again, under another id."""

    right = Right(SUBMITTER, submits=True, job="id")
    if_unanswered = _starts("{new_id}")
    id: Text
    new_id: Text
    token: Text
    token_at_ms: AtMs
    waiter: CallingTask | None = None


class JsonArguments(Struct, frozen=True, forbid_unknown_fields=True, tag="json"):
    """The arguments of a call as JSON. They are converted according to the function's type hints."""

    text: Annotated[bytes, Meta(max_length=JSON_ARGUMENTS_BYTES_MAX)]  #: [args, kwargs]


class EncodedArguments(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, tag="encoded"):
    """The arguments of a call or a map, which only workers decode. See `TaskSpec` and `CallDetails`."""

    items: tuple[bytes, ...]
    positional: Annotated[int, Meta(ge=0, le=ARGUMENTS_MAX)]
    keywords: Annotated[tuple[Text, ...], Meta(max_length=ARGUMENTS_MAX)] = ()
    attachments: tuple[Attachment, ...] = ()
    map_count: Count | None = None  #: number of calls of a map; None for a single call
    keys: tuple[tuple[str, ...], ...] = ()
    #: display texts for the arguments of a single call (see `texts.describe_arguments`). The master adds the
    #: parameter names
    texts: Annotated[Sequence[tuple[Text, Text]], Meta(max_length=100)] = ()
    digest: Annotated[int, Meta(ge=0)] = 0
    functions: tuple[bytes, ...] = ()  #: see `Arguments.functions`
    input_jobs: tuple[InputJob, ...] = ()
    classes: Annotated[tuple[tuple[Text, Count], ...], Meta(max_length=ARGUMENT_CLASSES_MAX)] = ()  #: see `Arguments`


class StartCall(Request[JobInfo], frozen=True, tag="call"):
    """Start a job that calls a function of an app."""

    right = Right(SUBMITTER, submits=True, app="function")
    if_unanswered = _starts("{new_id}")
    function: Text  #: APP/FUNCTION, or a `StartAnswer.template`
    arguments: JsonArguments | EncodedArguments
    new_id: Text
    token: Text
    token_at_ms: AtMs
    options: dict[str, Any] = {}  #: the caller's own options as JSON values, without `id` and `project`
    #: whether the id is random. If it is not, an existing job with this id and the same call counts as this job
    is_id_generated: bool = False
    target: Text = ""  #: module:qualname of the function, if the caller has its code
    waiter: CallingTask | None = None
    waited_ms: Count = 0  #: how much of its `expires` the call has already spent in an outbox


class GetSignalTypes(Request[SignalTypes], frozen=True):
    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    uid: Count = 0


class SendSignal(Request[None], frozen=True):
    right = Right(SUBMITTER, job="id", uid="uid")
    if_unanswered = "a repeat can deliver the signal twice, unless it has the same idempotency key"
    id: Text
    name: Text
    data: bytes  #: as `calls.encode` returns it
    token: Text
    uid: Count = 0


class WatchReply(Request[bytes], frozen=True):
    """Stream b"" now and then, until `wait_ms` have passed, or until the workflow has answered a signal. The last
    message is then the encoded reply. This is a stream so that waiting senders do not use up their caller's turns."""

    right = Right(SUBMITTER, job="id", uid="uid")
    reads = True
    streams = True
    id: Text
    token: Text  #: of the `SendSignal`
    uid: Count = 0
    wait_ms: Count = 0
    waiter: CallingTask | None = None


class GetLongPreview(Request[str], frozen=True):
    """Return the preview of the arguments that was kept with the failure of a call; "" if it is not available."""

    right = Right(SUBMITTER, job="id", uid="uid")
    reads = True
    id: Text
    uid: Count = 0


class JobArguments(Struct, frozen=True):
    encoded: bytes  #: `spec.arguments.Arguments`
    project: str  #: the owner of their blobs
    is_workflow: bool = False


class GetArguments(Request[JobArguments], frozen=True):
    """Return the arguments of a single call or a workflow. Any other job causes FailedPrecondition."""

    right = Right(SUBMITTER, also=(TASK,), job="id", uid="uid")
    reads = True
    id: Text
    uid: Count = 0


class ListSteps(Request[StepPage], frozen=True):
    right = Right(VIEWER, is_audited=True, job="id", uid="uid")
    reads = True
    id: Text
    uid: Count = 0
    start: Count = 0  #: lowest number
    limit: Annotated[int, Meta(ge=1, le=1 << 53)] = 1_000
    with_input: bool = False  #: requires the submitter role
    filter: StepFilter = StepFilter()


class Publish(Request[None], frozen=True):
    """Store the checkpoint and the values of a running attempt. A task that is being stopped may still do that."""

    right = Right(SUBMITTER, also=(TASK,), repeats=True, job="batch.author.job_id")
    if_unanswered = SAFE
    batch: ValueBatch


class GetCheckpoint(Request[bytes], frozen=True):
    """Return the newest checkpoint of the call of a running attempt; b"" if there is none."""

    right = Right(SUBMITTER, also=(TASK,), job="author.job_id")
    reads = True
    author: Author


class WatchValues(Request[ValuePage], frozen=True):
    """Stream the values that a job has published under a name, until the job has ended or `wait_ms` have passed.

    The values that already exist are sent even with a `wait_ms` of 0. With the name CHECKPOINTS, the values are the
    checkpoints of the job's calls, and their positions are the numbers of the steps or the indexes of the items.
    Only submitters may read checkpoints.
    """

    right = Right(VIEWER, is_audited=True, job="id", uid="uid")
    reads = True
    streams = True
    id: Text
    name: Text
    #: the position of the first value; None for the oldest value that is kept; NEWEST for the newest value only
    start: Annotated[int, Meta(ge=NEWEST, le=1 << 53)] | None = None
    wait_ms: Count = 0
    uid: Count = 0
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


class ListJobs(Request[JobPage], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True
    limit: Count = 100
    before_uid: Count = 0  #: `next` of the previous page; 0: first page
    filter: JobFilter = JobFilter()  #: with a filter, any page may be short, not only the last one


class CancelJob(Request[JobInfo], frozen=True):
    right = Right(SUBMITTER, also=(TASK,), job="id", uid="uid")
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

    right = Right(SUBMITTER, job="id", uid="uid")
    if_unanswered = "a repeat can end the next backoff too, so first check `tiflow job history {id}`"
    id: Text
    token: Text
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class RetryJob(Request[JobInfo], frozen=True):
    """Run the tasks of an ended job again, except those that succeeded."""

    right = Right(SUBMITTER, job="id", uid="uid")
    if_unanswered = (
        "a repeat can run the work yet again, so first check whether `tiflow job history {id}` shows the retry"
    )
    id: Text
    token: Text
    tasks: tuple[tuple[Count, Count], ...] = ()  #: ranges [start, stop) of indexes; (): all tasks
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id
    same_version: bool = False  #: whether a workflow of an app keeps its version
    from_step: Count | Text | None = None  #: number or name of a step that is repeated, with all later steps
    dry_run: bool = False  #: whether to only check that a workflow can continue
    #: required with `from_step`: the `digest` of the `repair` that a dry run has returned, or true for any plan
    confirm: bool | Text = False
    returns_check: bool = False  #: see `UpgradeJob`


class ChangeJobs(Request[BulkSlice], frozen=True):
    """Change one slice of the jobs that match a filter. Without `cutoff`, only return a cut-off and a cursor."""

    right = Right(SUBMITTER, is_filtered=True, repeats=True)  # each changed job has an audit record of its own
    if_unanswered = "to continue safely, repeat it with the cut-off {cutoff} (the argument `cutoff`, or `--cutoff`)"
    action: BulkAction
    filter: JobFilter = JobFilter()
    cutoff: Count = 0  #: jobs that were submitted or have ended after this moment are left alone
    cursor: Text = ""  #: from the previous answer; "": the first slice
    dry_run: bool = False  #: whether to only list the jobs
    reason: Text = ""  #: for the history of each job
    force: bool = False  #: see `CancelJob`
    running: bool = True  #: see `CancelJob`
    same_version: bool = False  #: see `RetryJob`


class UpgradeJob(Request[JobInfo], frozen=True):
    """Move a waiting workflow to the current version of its app, if that version matches the recorded steps."""

    right = Right(SUBMITTER, job="id", uid="uid")
    if_unanswered = SAFE
    id: Text
    dry_run: bool = False  #: whether to only check the new version
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id
    #: whether the reply may be an unfinished check job, which has no `repair`. The caller then waits for the check
    #: and repeats the request
    returns_check: bool = False


NO_ROWS = 1 << 53  #: the `from_row` of a watch that needs no rows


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


class ListTasks(Request[tuple[TaskInfo, ...]], frozen=True):
    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    start: Count = 0
    limit: Count = 100
    waiter: CallingTask | None = None
    states: Annotated[tuple[Text, ...], Meta(max_length=7)] = ()  #: only tasks in these states; (): all
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class GetAttempts(Request[TaskAttempts], frozen=True):
    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    index: Count
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class GetStack(Request[TaskStack], frozen=True):
    """Ask the executor of a running Python task for the task's stack."""

    right = Right(SUBMITTER, job="id", uid="uid")  # a viewer must not signal a task, or write to its log
    reads = True
    is_slow = True
    id: Text
    index: Count | None = None  #: None: the running task that was placed first
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class GetErrors(Request[JobErrors], frozen=True):
    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class GetTimeline(Request[Timeline], frozen=True):
    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    from_ms: Count = 0
    to_ms: Count = 0  #: 0: no end
    limit: Annotated[int, Meta(ge=1, le=ATTEMPTS_MAX)] = ATTEMPTS_MAX
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class ListExecutorTasks(Request[tuple[PlacedTask, ...]], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True
    name: Text
    start: tuple[Count, Count] = (0, 0)  #: placement and index
    limit: Count = 100


class RerunLost(Request[bool], frozen=True):
    """Run a task again because its result is lost.

    Return whether a newer result row will follow. If not, the result can be fetched again, or the job has ended.
    """

    right = Right(SUBMITTER, job="id", uid="uid")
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


# ---- the streams of calls. A client sends its next message only after the reply to the previous message

OPEN_JOBS_MAX = 10_000  #: jobs that one stream of submitted calls follows
PARTS_MAX = 64  #: parts in one message
PART_CALLS_MAX = 1_024
CHANGES_MAX = 200  #: entries in each of the other lists of one message
STARTS_MAX = 150  #: jobs in one message, which fill about two log entries
RELEASED_MAX = 500  #: positions in one message
STREAM_IDLE_S = 30.0  #: a master may end a stream that has carried no message of the client for this time
Position: TypeAlias = Annotated[int, Meta(ge=0, lt=(1 << 32) - PART_CALLS_MAX)]  #: of a submitted call in its job
ClientName: TypeAlias = Annotated[str, Meta(pattern="^[0-9a-f]{32}$", max_length=32)]  #: random and secret


class Refusal(Struct, frozen=True, array_like=True):
    """An error that concerns only a part of a stream."""

    kind: str  #: a key of `errors.CLASSES`
    text: str


Start: TypeAlias = StartCall | SubmitJob


class StartAnswer(Struct, frozen=True, array_like=True):
    """The job that a start has created or joined, or else a `refusal`."""

    uid: int = 0
    id: str = ""
    is_new: bool = False  #: see `Job.is_new`
    template: str = ""  #: for a `SubmitJob`, a name with which `StartCall` starts the same function
    refusal: Refusal | None = None


class StartNews(Struct, frozen=True, array_like=True):
    """A reply, which has an answer for each start. Without answers, the news that the newest job has ended."""

    answers: tuple[StartAnswer, ...] = ()
    reports_end: bool = False  #: in a reply, whether the news of the job's end will follow
    #: the encoded result of a call that has succeeded; None if the client must read the outcome with `WatchJob`
    value: bytes | None = None


class StartJobs(Request[StartNews], frozen=True):
    """Start a batch of independent jobs. Until the next message, the leader also reports the end of a single job."""

    right = Right(SUBMITTER, submits=True, is_filtered=True)
    if_unanswered = "to repeat a start without starting a second job, give it the same id (the option `id`)"
    streams = is_duplex = True

    starts: Annotated[tuple[Start, ...], Meta(min_length=1, max_length=STARTS_MAX)]

    def advice(self) -> str:
        if len(self.starts) == 1:
            return self.starts[0].advice()
        return self.if_unanswered


class OpenCalls(Request[JobInfo], frozen=True):
    """Start a job for the calls that a client submits. The job fails if the client is silent for `ttl_ms`."""

    right = Right(SUBMITTER, submits=True, spec="spec")
    if_unanswered = "the calls of this job have not been sent, so it is safe to submit them again"

    spec: JobSpec  #: its task spec has a count of 0, and describes the first calls
    client: ClientName
    ttl_ms: Annotated[Millis, Meta(ge=1, le=CLIENT_TTL_MS_MAX)]
    token: Text
    token_at_ms: AtMs
    waiter: CallingTask | None = None


class CallsPart(Struct, frozen=True, array_like=True):
    """Calls with one template, at consecutive positions of a job. The scheduler sees one call or one map."""

    uid: Count
    position: Position
    template: Text | TaskSpec  #: a spec with a count of 0, or the name that the leader has given to that spec
    arguments: EncodedArguments
    options: dict[str, Any] = {}  #: the caller's own options as JSON values; see `call_options.TRAVELING`


class Cancellation(Struct, frozen=True, array_like=True):
    """Cancels the calls [start, stop) of the part at `position`. Their outcomes follow as news.

    Without `force`, the client repeats this until each call has an outcome or is in `CallsNews.spared`. The news of a
    start is no answer, because an executor may give that call back before the cancellation arrives.
    """

    uid: Count
    position: Position
    start: Position
    stop: Position
    force: bool  #: whether running calls are stopped, too


class LostResult(Struct, frozen=True, array_like=True):
    """Runs a call of the part at `position` again, unless that has already happened since `attempt`."""

    uid: Count
    position: Position
    index: Position
    attempt: Count


class ReadParts(Struct, frozen=True, array_like=True):
    """What the client no longer needs of a job; see `submissions.release`."""

    uid: Count
    acknowledged: Position
    positions: Annotated[tuple[Position, ...], Meta(max_length=RELEASED_MAX)]
    #: index, attempt and executor of large results
    files: Annotated[tuple[tuple[Position, Position, Text], ...], Meta(max_length=RELEASED_MAX)] = ()


class CallsOfJob(Struct, frozen=True, array_like=True):
    """The news of one job of submitted calls. A new stream repeats the news of all parts that were not released."""

    uid: int
    rows: tuple[EndedTasks, ...] = ()  #: the outcomes of calls, which may also be "canceled"
    ended: tuple[int, ...] = ()  #: the positions of the parts that the client can release
    started: tuple[tuple[int, int], ...] = ()  #: ranges [start, stop) of calls that have got a slot
    executors: tuple[str, ...] = ()  #: the addresses of the executors of new leases
    state: str = ""  #: set in the last news of a job, after its end
    error: str = ""


class CallsNews(Struct, frozen=True, array_like=True):
    jobs: tuple[CallsOfJob, ...] = ()
    #: Only in the reply to a message: for each part, the name of its template, or why the part was refused. The name
    #: is "" if the template is no longer stored, and if the part must be sent again because an earlier one must.
    answers: tuple[str | Refusal, ...] | None = None
    #: Only in a reply: the calls that have started, so that the message does not cancel them, as (uid, start, stop).
    spared: tuple[tuple[int, int, int], ...] = ()


class SubmitCalls(Request[CallsNews], frozen=True):
    """Add calls to the jobs of a client, and read their outcomes. Each message renews the client's lease.

    A message can be repeated in a new stream without any further effect.
    """

    # a canceled task can no longer add calls, but can still end them
    right = Right(SUBMITTER, also=(TASK,), is_filtered=True)
    if_unanswered = (
        "the submitted calls may have run, and would run again if you resubmit them; `tiflow job list` shows their "
        "job"
    )
    streams = is_duplex = True

    client: ClientName = "0" * 32  #: only in the first message of a stream, like `connection`
    connection: Count = 0  #: increases with each stream of the client, so that an older stream has no effect
    #: the uids of further jobs whose news this stream sends
    follow: Annotated[tuple[Count, ...], Meta(max_length=OPEN_JOBS_MAX)] = ()
    parts: Annotated[tuple[CallsPart, ...], Meta(max_length=PARTS_MAX)] = ()
    cancel: Annotated[tuple[Cancellation, ...], Meta(max_length=CHANGES_MAX)] = ()
    lost: Annotated[tuple[LostResult, ...], Meta(max_length=CHANGES_MAX)] = ()
    read: Annotated[tuple[ReadParts, ...], Meta(max_length=CHANGES_MAX)] = ()
    close: Annotated[tuple[Count, ...], Meta(max_length=CHANGES_MAX)] = ()  #: jobs that get no further calls
    abort: Annotated[tuple[Count, ...], Meta(max_length=CHANGES_MAX)] = ()  #: jobs to cancel
    waiter: CallingTask | None = None


# ---- schedules


class CreateSchedule(Request[ScheduleInfo], frozen=True):
    right = Right(SUBMITTER, schedule="name", spec="spec")
    if_unanswered = (
        "repeating it is safe; if the schedule then already exists, check it with `tiflow schedule get {name}`"
    )
    name: Text
    spec: JobSpec  #: description of the runs; its id is ignored
    cron: Text
    timezone: Text
    overlap: Text
    missed: Text
    token: Text
    paused: bool | None = None  #: None: a paused schedule stays paused when it is replaced
    replaces: bool = False  #: whether to update the schedule if it already exists; its runs are kept
    dry_run: bool = False  #: only return the schedule as it would be, with its next times
    function: Text = ""  #: APP/FUNCTION that the runs call; if it is set, `spec` only specifies the project
    arguments: JsonArguments = JsonArguments(b"[[], {}]")  #: arguments for `function`


class GetSchedule(Request[ScheduleInfo], frozen=True):
    right = Right(VIEWER, schedule="name")
    reads = True
    name: Text
    times: Count = 0  #: how many upcoming run times to return


class GetScheduleGrid(Request[ScheduleGrid], frozen=True):
    right = Right(VIEWER, schedule="name")
    reads = True
    name: Text
    columns: Annotated[int, Meta(ge=1, le=100)] = 30
    before_ms: AtMs = 0  #: `next_before_ms` of the previous page; 0: the latest times


class ListSchedules(Request[tuple[ScheduleInfo, ...]], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True


class PauseSchedule(Request[ScheduleInfo], frozen=True):
    right = Right(SUBMITTER, schedule="name")
    if_unanswered = SAFE
    name: Text


class ResumeSchedule(Request[ScheduleInfo], frozen=True):
    right = Right(SUBMITTER, schedule="name")
    if_unanswered = SAFE
    name: Text


class DeleteSchedule(Request[None], frozen=True):
    """Delete a schedule. Its runs continue, including those that wait for their turn."""

    right = Right(SUBMITTER, schedule="name")
    if_unanswered = _DELETES
    name: Text


class StartBackfill(Request[ScheduleInfo], frozen=True):
    """Start runs for past times of a schedule. The reply lists the chosen times in `times_ms`."""

    right = Right(SUBMITTER, schedule="name")
    if_unanswered = "a repeat can run the same times twice, so check the runs in `tiflow schedule get {name}` first"
    name: Text
    start: Text  #: the first date or time in ISO 8601, by default in the time zone of the schedule
    end: Text  #: the last date or time
    token: Text
    concurrency: Count = 1
    only: tuple[Text, ...] = ()  #: "failed", "missing" or both; by default all times run
    dry_run: bool = False
    stop_on_failure: bool = False  #: whether to start no more runs after a run has failed or was canceled


class StopBackfill(Request[ScheduleInfo], frozen=True):
    right = Right(SUBMITTER, schedule="name")
    if_unanswered = SAFE
    name: Text


class TriggerSchedule(Request[JobInfo], frozen=True):
    """Start a run, which waits for the earlier runs unless the schedule's `overlap` is "allow"."""

    right = Right(SUBMITTER, submits=True, schedule="name")
    if_unanswered = "a repeat can start a second run, so check the runs in `tiflow schedule get {name}` first"
    name: Text
    token: Text
    token_at_ms: AtMs


# ---- apps


class DeployApp(Request[Deployment], frozen=True):
    """Deploy a new version of an app and make it current. Its blobs must already be in the cluster."""

    right = Right(SUBMITTER, app="name")
    if_unanswered = SAFE
    name: Text
    version: AppVersion
    token: Text
    replaces: Count = 0  #: the `AppInfo.revision` that the caller last saw; 0: the app is new
    dry_run: bool = False  #: only return what would change
    commit: Commit | None = None
    files: dict[str, str] = {}  #: a checksum of each file, by its name; empty if there are too many files


class RollbackApp(Request[Deployment], frozen=True):
    """Make a stored version of an app current again. See `DeployApp` for the other fields."""

    right = Right(SUBMITTER, app="name")
    if_unanswered = (
        "a repeat is safe only if it names the version {version}; `tiflow app get {name}` shows the current version"
    )
    name: Text
    version: Text
    token: Text
    replaces: Count
    dry_run: bool = False


class PauseApp(Request[AppInfo], frozen=True):
    """Start no more calls of an app. The calls that are running continue, and `AppInfo.running` counts them."""

    right = Right(SUBMITTER, app="name")
    if_unanswered = SAFE
    name: Text


class ResumeApp(Request[AppInfo], frozen=True):
    right = Right(SUBMITTER, app="name")
    if_unanswered = SAFE
    name: Text


class GetApp(Request[AppInfo], frozen=True):
    right = Right(VIEWER, app="name")
    reads = True
    name: Text
    last: Last = "hour"  #: how far the statistics go back
    version: Text = ""  #: show the changes of the newest deploy of this version, instead of the current version
    deploy: Count = 0  #: show the changes of the deploy with this number
    against: Text = ""  #: compare with this version, instead of the version that the deploy replaced


class GetFunction(Request[FunctionDetails], frozen=True):
    right = Right(VIEWER, app="name")
    reads = True
    name: Text  #: name of the app
    function: Text
    last: Last = "hour"  #: how far the statistics go back
    errors: bool = True  #: whether to group the failed jobs, which is the slow part


class GetCatalog(Request[bytes], frozen=True):
    """Return `AppVersion.catalog` of the current version."""

    right = Right(VIEWER, app="name")
    reads = True
    name: Text  #: name of the app


class ListApps(Request[tuple[AppInfo, ...]], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True


class DeleteApp(Request[None], frozen=True):
    right = Right(SUBMITTER, app="name")
    if_unanswered = _DELETES
    name: Text
    revision: Count  #: the `AppInfo.revision` that the caller last saw
    force: bool = False  #: whether to delete the app even if it has jobs that have not ended


# ---- projects


class SetProject(Request[ProjectInfo], frozen=True):
    """Create or change a project. Fields that are None do not change."""

    right = Right(OPERATOR, project="name")
    if_unanswered = SAFE
    name: Text = DEFAULT_PROJECT
    slots_max: Count | None = None  #: quota; 0 means unlimited here and in the next two fields
    tasks_max: Count | None = None
    jobs_max: Count | None = None
    weight: Count | None = None
    data_bytes_max: Count | None = None  #: quota; 0: `data.quota` of the masters
    memory_bytes_max: Count | None = None  #: quota; 0: a share of `metadata.memory-max` of the masters


class ListProjects(Request[tuple[ProjectInfo, ...]], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True


class DeleteProject(Request[None], frozen=True):
    """Delete a project with its tokens, secrets, schedules and ended jobs."""

    right = Right(ADMIN)
    if_unanswered = _DELETES
    name: Text


# ---- limits


class ListLimits(Request[tuple[LimitInfo, ...]], frozen=True):
    """List the limits of all projects that the caller may see."""

    right = Right(VIEWER, is_filtered=True)
    reads = True
    name: Text = ""  #: only the limits with this name


class SetLimit(Request[LimitInfo], frozen=True):
    """Override, pause or resume a limit. Fields that are None do not change."""

    right = Right(SUBMITTER, project="project")
    if_unanswered = SAFE
    name: Text
    project: Name = DEFAULT_PROJECT
    concurrency: Count | None = None  #: 0 means unlimited
    rate: Text | None = None  #: such as "10/s"; "" means unlimited
    paused: bool | None = None
    reset: bool = False  #: whether earlier overrides are dropped first


# ---- executors


class ListExecutors(Request[tuple[ExecutorInfo, ...]], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True


class ReadExecutor(Request[bytes], frozen=True):
    """Relay a call in `executor_calls.REPLIES` to a registered executor. Request and replies are encoded protobuf."""

    right = Right(VIEWER, is_audited=True)  # the right of the relayed method applies, too
    reads = True
    streams = True
    anywhere = True
    uid: Text
    method: Text
    request: Annotated[bytes, Meta(max_length=16 << 10)] = b""


class ReadKeptLog(Request[bytes], frozen=True):
    """Read a log that its executor no longer has: the copy in the shared store, or else the log's end.

    The request is an encoded `LogsRequest` with an attempt, and the replies are encoded `LogChunk` messages. If the
    log exists, the last reply is empty. Otherwise there are no replies.
    """

    right = Right(VIEWER, job="id", uid="uid", is_audited=True)
    reads = True
    streams = True
    id: Text
    request: Annotated[bytes, Meta(max_length=1 << 10)] = b""
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class GetResultStore(Request[str], frozen=True):
    """Return the redacted URL of the shared store from which clients may read results; "" if there is none."""

    right = Right(VIEWER, is_common=True)
    reads = True


class DrainExecutor(Request[ExecutorInfo], frozen=True):
    """Place no more tasks on the executor with this name, until UndrainExecutor."""

    right = Right(OPERATOR)
    if_unanswered = SAFE
    name: Text
    deadline_ms: Millis | None = None  #: time after which running tasks are moved; None: never


class UndrainExecutor(Request[ExecutorInfo], frozen=True):
    right = Right(OPERATOR)
    if_unanswered = SAFE
    name: Text


# ---- masters


class RaftStatus(Request[tuple[MasterInfo, ...]], frozen=True):
    """Return the status of the master that answers or, with `all`, of all masters."""

    right = Right(VIEWER, is_common=True)
    reads = True
    anywhere = True
    all: bool = False


class RaftTransfer(Request[MasterInfo], frozen=True):
    """Transfer the leadership to a master, and return that master once it is the leader."""

    right = Right(OPERATOR)
    if_unanswered = "a repeat can move the leadership again, so check `tiflow raft status` first"
    to: Text = ""  #: name or address; "": the follower with the most complete log


class FinalizeUpgrade(Request[int], frozen=True):
    """Raise the log format to the format of the masters' release, if it is lower. Return the log format."""

    right = Right(ADMIN)
    if_unanswered = SAFE


class ResumeCluster(Request[RebuildReport], frozen=True):
    """End the pause that follows a rebuild from the metadata database. Return what the rebuild has lost."""

    right = Right(ADMIN)
    if_unanswered = SAFE
    limits: bool = False  #: whether to resume the limits that the rebuild has paused too
    dry_run: bool = False


class HoldCluster(Request[None], frozen=True):
    """Begin or extend a hold. GetOverview shows which executors have not confirmed it yet."""

    right = Right(OPERATOR)
    if_unanswered = "a repeat extends the hold; `tiflow status` shows whether the hold has begun"
    duration_ms: Annotated[Millis, Meta(ge=HOLD_MS_MIN, le=HOLD_MS_MAX)]
    new_masters: Annotated[tuple[Annotated[str, Meta(max_length=260)], ...], Meta(max_length=16)] = ()


class RaftSnapshot(Request[int], frozen=True):
    """Make the master that answers write a snapshot and compact its log. Return the snapshot's last index."""

    right = Right(ADMIN)
    if_unanswered = SAFE
    anywhere = True


class GetOverview(Request[Overview], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True
    project: Text = ""  #: only the jobs, schedules and data of this project; "": all that the caller can see


class Acknowledge(Request[tuple[Problem, ...]], frozen=True):
    """Remove the failures of a job or a schedule from the overview, and return them."""

    right = Right(SUBMITTER, job="name")  # schedule names are resolved like job names
    if_unanswered = _ACKNOWLEDGES
    name: Annotated[str, Meta(min_length=1, max_length=4_096)]
    state: Text = ""  #: only the problem with this state; "": all
    #: revision of the overview that the caller saw; later failures remain. 0: the current revision
    revision: Count = 0


class AcknowledgeExecutor(Request[tuple[Problem, ...]], frozen=True):
    right = Right(OPERATOR)
    if_unanswered = _ACKNOWLEDGES
    name: Text
    revision: Count = 0  #: see `Acknowledge`


class AcknowledgeAll(Request[None], frozen=True):
    """Acknowledge all failures in the projects of the caller. For an operator, that includes lost executors."""

    right = Right(SUBMITTER, is_filtered=True)
    if_unanswered = _ACKNOWLEDGES
    revision: Count = 0  #: see `Acknowledge`


class GetStatus(Request[ClusterOverview], frozen=True):
    """Return the masters and the leader's overview. Without a leader, return the answering master's overview."""

    right = Right(VIEWER, is_filtered=True)
    reads = True
    anywhere = True
    project: Text = ""  #: see `GetOverview`


class WatchEvents(Request[EventBatch], frozen=True):
    """Stream the events of the cluster. A batch is also sent at the start, and whenever the leader changes."""

    right = Right(VIEWER, is_filtered=True)
    reads = True
    streams = True
    anywhere = True
    after: Count | None = None  #: a revision; None: begin with the last `tail` events
    tail: Count = 0
    job: Text = ""  #: only the events of the job with this id; "": all


class BackupCluster(Request[bytes], frozen=True):
    """Return the parts of a backup file with the state of the leader, after a barrier."""

    right = Right(ADMIN, is_audited=True)
    reads = True
    streams = True
    as_file: bool = False  #: whether the parts form the file when concatenated; such a stream cannot start over


# ---- machines. If a process does not answer, its `error` is set


class InspectMaster(Request[HostInfo], frozen=True):
    right = Right(VIEWER, is_common=True)
    reads = True
    anywhere = True
    address: Text = ""  #: "": the master that answers


class InspectExecutors(Request[tuple[HostInfo, ...]], frozen=True):
    """Inspect the next HOSTS_PER_PAGE executors that the answering master considers alive."""

    right = Right(VIEWER, is_common=True)
    reads = True
    anywhere = True
    after: Text = ""  #: the last name of the previous page


class ReportMaster(Request[HostInfo], frozen=True):
    """Like InspectMaster, but also return the master's settings and log."""

    right = Right(ADMIN, is_audited=True)
    reads = True
    anywhere = True
    address: Text = ""


class ReportExecutor(Request[HostInfo], frozen=True):
    """Inspect one executor, and also return its settings and log."""

    right = Right(ADMIN, is_audited=True)
    reads = True
    anywhere = True
    name: Text


# ---- access


class GetCaller(Request[Principal], frozen=True):
    right = Right(VIEWER, also=(EXECUTOR, METRICS, JOIN), is_common=True)
    reads = True
    anywhere = True


class CreateToken(Request[TokenInfo], frozen=True):
    """Register a token. The client generates the token, so that the request can be repeated."""

    right = Right(ADMIN)
    if_unanswered = "a repeat creates a second token; if `tiflow token list` shows the token {id}, revoke it"
    id: TokenId
    digest: Digest
    name: Text
    role: Text
    projects: tuple[Text, ...] = ()
    ttl_ms: Annotated[Millis, Meta(ge=0, le=TTL_MS_MAX)] = DEFAULT_TTL_S * 1_000  #: 0: it never expires


class ListTokens(Request[tuple[TokenInfo, ...]], frozen=True):
    right = Right(ADMIN)
    reads = True


class RevokeToken(Request[TokenInfo], frozen=True):
    right = Right(ADMIN)
    if_unanswered = SAFE
    id: TokenId


class RevokeCertificates(Request[int], frozen=True):
    """Revoke the certificates of a name. Return the revocation number, which later certificates must contain."""

    right = Right(ADMIN)
    if_unanswered = (
        "you can repeat it, which also revokes the certificates of {name} that were issued in the meantime"
    )
    name: Text


class IssueCertificate(Request[tuple[bytes, bytes]], frozen=True):
    """Sign an executor's key, and return the trusted CAs and the certificate as PEM.

    The executor needs a join token or a certificate, unless joining is open.
    """

    right = Right(also=(EXECUTOR, JOIN), joins=True)
    if_unanswered = (
        "you can repeat it; if the join token is then refused as used, create another with `tiflow token create`"
    )
    name: Text  #: "": the caller's name
    host: Text
    public_key: Annotated[bytes, Meta(max_length=256)]  #: DER


class GetAuthority(Request[str], frozen=True):
    """Return the hexadecimal SHA-256 of the masters' CA, which is the suffix of new tokens; "" without TLS."""

    right = Right(ADMIN)
    reads = True
    for_executor: bool = False  #: whether to fail if the masters cannot sign the certificate of an executor


class Admission(Struct, frozen=True):
    authority: bytes  #: the certificate of the CA, as PEM
    authority_key: bytes  #: its private key, as PEM
    until_ms: Millis  #: when joining closes


class AdmitMaster(Request[Admission], frozen=True):
    """Send the CA of a new cluster to one of the configured peers, while joining is open."""

    right = Right(joins=True, is_audited=True)
    if_unanswered = SAFE
    anywhere = True
    address: Text  #: advertise address of the peer
    secret: Digest  #: random, and the same when the request is repeated


class CloseJoining(Request[None], frozen=True):
    """Require a token from all executors that join from now on."""

    right = Right(ADMIN)
    if_unanswered = SAFE


class GetTicket(Request[bytes], frozen=True):
    """Return a ticket for a job's results and logs on one executor; b"" if the leader lacks the executor's key."""

    right = Right(VIEWER, is_audited=True, uid="uid")
    reads = True
    uid: Count
    executor: Text  #: uid of the executor


# ---- secrets of jobs


class PutSecret(Request[SecretInfo], frozen=True):
    right = Right(ADMIN)
    if_unanswered = SAFE
    name: Text  #: PROJECT/NAME
    value: str


class ListSecrets(Request[tuple[SecretInfo, ...]], frozen=True):
    right = Right(ADMIN)
    reads = True


class DeleteSecret(Request[None], frozen=True):
    right = Right(ADMIN)
    if_unanswered = _DELETES
    name: Text


class RotateSecretKey(Request[tuple[str, bool]], frozen=True):
    """Re-encrypt the next batch of secrets with a new key.

    Return the id of the new key, and whether all secrets now use it, in which case the other keys are retired. Until
    then, repeat the request with that id.
    """

    right = Right(ADMIN)
    if_unanswered = SAFE
    key_id: Text = ""  #: "": generate a new key


# ---- blobs; see `tiflow.store`


class KeepBlobs(Request[BlobLeaseStatus], frozen=True):
    """Keep blobs under a lease, and replicate them to two machines. Repeat the request until they are safe."""

    right = Right(SUBMITTER, repeats=True, project="project")
    if_unanswered = SAFE
    lease: Name  #: generated by the client
    project: Name
    blobs: Blobs
    avoid: Annotated[tuple[Text, ...], Meta(max_length=100)] = ()  #: holders to which the client could not write
    result: ResultFile | None = None  #: a result file that contains the data of the only blob
    only_lease: bool = False  #: whether the client no longer has the data


class KeepResult(Request[BlobLeaseStatus], frozen=True):
    """Keep the durable result of a placed task as a blob, and replicate it to two machines.

    Repeat the request until the blob is safe. Raises FailedPrecondition if the job no longer needs the result.
    """

    right = Right(also=(EXECUTOR,), repeats=True)
    if_unanswered = SAFE
    placement: Count
    blob: Blob


class ReadResult(Request[bytes], frozen=True):
    """Return the next PART_BYTES of a result blob; b"" if no running executor or master has the blob."""

    right = Right(VIEWER, is_audited=True, job="id", uid="uid")
    reads = True
    id: Text
    uid: Count
    row: Count
    offset: Offset = 0


class RenewLeases(Request[tuple[str, ...]], frozen=True):
    """Renew and end blob leases. Return the leases that the leader does not know.

    A request without leases raises FailedPrecondition unless all masters and executors have stores.
    """

    right = Right(SUBMITTER, also=(TASK,), is_filtered=True)
    reads = True
    renew: Annotated[tuple[Name, ...], Meta(max_length=BLOBS_PER_REQUEST)] = ()
    end: Annotated[tuple[Name, ...], Meta(max_length=BLOBS_PER_REQUEST)] = ()


class FindBlobs(Request[Sources], frozen=True):
    right = Right(SUBMITTER, also=(EXECUTOR,), project="project")
    reads = True
    project: Name
    blobs: Blobs
    holder: Text = ""  #: the holder that sends the request; "": a client


class IsHolderDown(Request[bool], frozen=True):
    """Ask whether to give up a call to a holder that makes no progress."""

    right = Right(SUBMITTER, also=(EXECUTOR,), project="project")
    reads = True
    project: Name
    holder: Text


class RefusePlacement(Request[bool], frozen=True):
    """Tell the leader that an executor lacks the room that tasks need. Return whether they can run elsewhere."""

    right = Right(also=(EXECUTOR,))
    reads = True
    placement: Count
    reason: Text = ""


class JoinGang(Request[tuple[str, int] | None], frozen=True):
    """Tell the leader that an executor is ready to start its members of a gang, and wait up to WAIT_MS_MAX for the
    other executors. Return the host and the port of rank 0; None if the members must not start yet."""

    right = Right(also=(EXECUTOR,))
    if_unanswered = SAFE
    placement: Count
    port: Annotated[int, Meta(ge=0, le=65_535)] = 0  #: a free port, if the placement has rank 0


class ReportBlobs(Request[Orders], frozen=True):
    """Tell the leader what has changed in a store since the last report."""

    right = Right(also=(EXECUTOR,))
    reads = True
    holder: Text
    history: Name  #: the history that the blobs belong to; a leader with another history refuses the report
    series: Name  #: generated for the first report of a series, which starts from an empty store
    is_first: bool = False
    machine: Annotated[str, Meta(max_length=64)] = ""
    added: Annotated[tuple[Key, ...], Meta(max_length=BLOBS_PER_REQUEST)] = ()
    removed: Annotated[tuple[Key, ...], Meta(max_length=BLOBS_PER_REQUEST)] = ()
    lacks_bytes: Count = 0  #: disk space that the holder needs
    is_leaving: bool = False
    awaits_copies: bool = False  #: see `Orders.awaited_copies`


class HolderRequest(Request[Reply], frozen=True):
    """Base class of the methods that executors serve, too. A master relays reads and writes for other holders."""

    #: who may call the method on an executor. There, a ticket makes its owner a viewer of one project
    ticket_right: ClassVar[Right] = MASTERS_ONLY
    right = MASTERS_ONLY
    if_unanswered = SAFE
    anywhere = True
    holder: Text
    project: Name


class WriteBlobs(HolderRequest[int], frozen=True):
    """Append data to blobs that the holder expects. Return how many bytes of the last blob the holder has."""

    right = Right(SUBMITTER, repeats=True, project="project")
    if_unanswered = SAFE
    ticket_right = Right(VIEWER, project="project")
    parts: Annotated[tuple[BlobPart, ...], Meta(max_length=BLOBS_PER_REQUEST)]


class ReadBlobs(HolderRequest[tuple[BlobPart, ...]], frozen=True):
    """Return the next PART_BYTES of the blobs, starting at `offset` in the first blob."""

    right = Right(SUBMITTER, also=(EXECUTOR,), is_audited=True, project="project")
    ticket_right = Right(VIEWER, project="project")
    reads = True
    blobs: Blobs
    offset: Offset = 0
    recheck: bool = False  #: whether the holder must verify the first blob, because the caller received it damaged


class ExpectBlobs(HolderRequest[None], frozen=True):
    """Accept blobs that a client is going to write, if there is room for them."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    blobs: Blobs


class CopyBlobs(HolderRequest[None], frozen=True):
    """Fetch blobs from other holders, or copy a blob from a result. Return once the leader has been told."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    blobs: Blobs
    source: Route | None = None
    result: ResultFile | None = None


# ---- only between masters


class WriteSecretKey(Request[tuple[str, ...]], frozen=True):
    """Store an encryption key for secrets, and return the ids of all keys on this master."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    anywhere = True
    key: Digest


class ReadSecretKey(Request[bytes | None], frozen=True):
    right = MASTERS_ONLY
    reads = True
    anywhere = True
    id: Annotated[str, Meta(pattern="^[0-9a-f]{16}$", max_length=16)]


class Authenticate(Request[Principal], frozen=True):
    """Return the principal of a token that a follower does not know."""

    right = MASTERS_ONLY
    reads = True
    token: Text


class ShareToken(Request[None], frozen=True):
    """Make all masters accept the token that is stored in one master's data directory."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    id: TokenId
    digest: Digest
    address: Text  #: address of that master


class ReadArchive(Request[bytes], frozen=True):
    """Return the next changes in the answering master's archive, as the parts of an encoded `ArchiveReply`."""

    right = MASTERS_ONLY
    reads = True
    streams = True
    anywhere = True
    cluster_id: Text
    after: Count


METHODS: dict[str, type[Request[Any]]] = {
    kind.__name__: kind  # type: ignore[misc]
    for kind in (*Request.__subclasses__(), *HolderRequest.__subclasses__())
    if kind is not HolderRequest
}
#: the methods that a follower answers from its own copy if the caller asks for it
STALE_READS = frozenset((
    GetJob, ListJobs, ListTasks, GetAttempts, GetErrors, GetTimeline, JobEvents, GetJobStory, ListExecutors,
    ListExecutorTasks, GetSchedule, ListSchedules, ListProjects, ListSteps, GetArguments, GetLongPreview,
))  # fmt: skip

encode = msgpack.Encoder().encode


def encode_request(request: Request[Any]) -> bytes:
    requests: Sequence[Request[Any]] = (request,)
    if type(request) is StartJobs:
        requests = [start for start in request.starts if type(start) is SubmitJob]
    for with_records in requests:
        for name in with_records.__struct_fields__:
            value = getattr(with_records, name)
            parts = value if type(value) is tuple else (value,)
            for part in parts:
                if isinstance(part, Record):
                    share_defaults(part)
    try:
        return encode(request)
    except OverflowError:
        raise InvalidArgument(f"{request!r:.200}: a number is too large; use one below 2**63") from None


def outcome_unknown(cause: object, advice: str) -> OutcomeUnknown:
    """Return the error for a user whose request has not been answered. See `Request.advice`."""
    return OutcomeUnknown(f"{cause}; the request may or may not have taken effect; {advice}")


def path(kind: type[Request[Any]], service: str = SERVICE) -> str:
    """Return the path of a method for gRPC."""
    if service == SERVICE:
        return f"/{service}/{kind.__name__}{METHOD_SUFFIX}"
    return f"/{service}/{kind.__name__}"


def check_request_size(kind: type[Request[Any]], data: bytes) -> None:
    """Raise InvalidArgument if an encoded request is too large."""
    if len(data) > REQUEST_BYTES_MAX:
        raise InvalidArgument(f"{kind.__name__}: must have at most {REQUEST_BYTES_MAX} bytes, got {len(data)}")


def decode_request(kind: type[Request[Any]], data: bytes) -> Request[Any]:
    """Decode a request. Raises InvalidArgument, which names the field."""
    size_bytes = len(data)
    if size_bytes > VALUES_MAX:  # each value takes at least one byte
        check_request_size(kind, data)
        if has_more_values(data):
            raise InvalidArgument(
                f"{kind.__name__}: must have at most {VALUES_MAX} keys and values in all lists and tables together; "
                "pass long lists as items or in files"
            )
    if size_bytes > SAFE_BYTES_MAX and has_unsafe_keys(data):
        raise InvalidArgument(f"{kind.__name__}: {UNSAFE_KEYS}")
    try:
        request: Request[Any] = decoder(kind)(data)
    except (ValueError, RecursionError) as error:
        text, _, at = str(error).partition(" - at `$")
        key = at.strip(".`") or kind.__name__
        raise InvalidArgument(f"{key}: {text[:1].lower()}{text[1:500]}") from None
    return request


def decode_reply(kind: type[Request[Reply]], data: bytes) -> Reply:
    """Decode a reply. Raises Internal if it is invalid."""
    try:
        reply: Reply = decoder(reply_type(kind))(data)
    except (ValueError, RecursionError) as error:
        raise Internal(f"the reply to {kind.__name__} cannot be decoded: {error}") from None
    return reply


@cache
def reply_type(kind: type[Request[Any]]) -> Any:
    return get_args(kind.__orig_bases__[0])[0]  # type: ignore[attr-defined]
