"""The stream that carries the calls of `submit` and `map`, and their outcomes."""

from typing import Annotated, Any, TypeAlias

from msgspec import Meta, Struct

from tiflow.rpc.api.arguments import EncodedArguments
from tiflow.rpc.api.request import AtMs, CallingTask, Count, Refusal, Request, Text
from tiflow.security.principal import SUBMITTER, TASK
from tiflow.security.rights import Right
from tiflow.spec.model import CLIENT_TTL_MS_MAX, JobSpec, Millis, TaskSpec
from tiflow.views.records import EndedTasks, JobInfo

OPEN_JOBS_MAX = 10_000  #: jobs that one stream of submitted calls follows
PARTS_MAX = 64  #: parts in one message
PART_CALLS_MAX = 1_024
CHANGES_MAX = 200  #: entries in each of the other lists of one message
RELEASED_MAX = 500  #: positions in one message
Position: TypeAlias = Annotated[int, Meta(ge=0, lt=(1 << 32) - PART_CALLS_MAX)]  #: of a submitted call in its job
ClientName: TypeAlias = Annotated[str, Meta(pattern="^[0-9a-f]{32}$", max_length=32)]  #: random and secret


class OpenCalls(Request[JobInfo], frozen=True):
    """Start a job for the calls that a client submits. The job fails if the client is silent for `ttl_ms`."""

    right = Right(SUBMITTER, submits=True, spec="spec", is_routine=True)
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
    has_lesser_author: bool = False  #: whether a call has received code of somebody who may do less than the client


class CallsNews(Struct, frozen=True, array_like=True):
    jobs: tuple[CallsOfJob, ...] = ()
    #: Only in the reply to a message: for each part, the name of its template, or why the part was refused. The name
    #: is "" if the template is no longer stored, and if the part must be sent again because an earlier one must.
    answers: tuple[str | Refusal, ...] | None = None
    #: Only in a reply: the calls that have started, so that the message does not cancel them, as (uid, start, stop).
    spared: tuple[tuple[int, int, int], ...] = ()


class SubmitCalls(Request[CallsNews], frozen=True):
    """Add calls to the jobs of a client, and read their outcomes. Each message renews the client's session.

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
