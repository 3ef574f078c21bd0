"""The interface between a member (a job master or a worker) and its environment.

In a cluster, the environment is the executor's agent, at the other end of a socket (`tiflow.exec.worker.member`). In
a test, the environment is `tiflow.testing`. Values cross this interface as msgpack bytes.

Each worker is a separate task group, named after the worker. The name of the job master is `""`.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final, Protocol, TypeAlias

from msgspec import Struct

from tiflow.spec.model import MASTER_GROUP as MASTER_GROUP
from tiflow.spec.model import POOL_GROUPS_MAX, GroupSpec, RetryPolicy

MESSAGE_BYTES_MAX: Final = 1 << 20
ENVELOPE_BYTES_MAX: Final = 2 << 20  #: total size of the messages in an envelope
BODY_BYTES_MAX: Final = 8 << 20  #: body of a request or response
CHECKPOINT_BYTES_MAX: Final = 4 << 20
STATUS_BYTES_MAX: Final = 16 << 10  #: maximum size of an encoded status for `Member.report`: 16 KiB
SAMPLES_MAX: Final = 64  #: metrics per member
LABELS_MAX: Final = 8  #: per metric
LABEL_CHARS_MAX: Final = 200
GRACE_S_MAX: Final = 3_600
WORKERS_MAX: Final = POOL_GROUPS_MAX - 1  #: per job; the job master is a group, too
MASTER: Final = ""  #: name of the job master
#: The method of the request in which the leader asks a job master whether it accepts a new config. The body is the
#: config. The response has status 200, or status 400 with the reason.
CHECK_UPDATE: Final = "CHECK-UPDATE"

#: names below /api/v1/jobs/ID/ that are reserved for tiflow; the routes of members cannot start with them
RESERVED_ROUTES: Final = frozenset(
    {
        "cancel",
        "checkpoints",
        "clone",
        "errors",
        "events",
        "explain",
        "grid",
        "logs",
        "master",
        "pause",
        "result",
        "results",
        "resume",
        "retry",
        "signal",
        "stack",
        "steps",
        "tasks",
        "timeline",
        "upgrade",
    }
)

StopReason: TypeAlias = str  #: why a member is stopped: one of the following constants
CANCELED: Final = "canceled"  #: stop reason: the job was canceled or ended, or the worker was removed or replaced
PAUSED: Final = "paused"  #: stop reason: the job was paused
DRAINED: Final = "drained"  #: stop reason: the executor is being drained
RESTARTED: Final = "restarted"  #: stop reason: a user restarted the member or the job
UPDATED: Final = "updated"  #: stop reason: a user changed the job, so its job master restarts
MOVED: Final = "moved"  #: stop reason: the worker is moving to an executor with fewer workers
TIMEOUT: Final = "timeout"  #: stop reason: the attempt exceeded its time limit

# how the previous attempt ended, if another attempt follows it (`WorkerRow.last_end`)
FAILED: Final = "failed"
LOST: Final = "lost"  #: the attempt was lost together with its executor
HANDED_BACK: Final = "handed back"  #: the job was paused, or the executor was drained or could not start the process


class About(Struct, frozen=True):
    """The identity and the configuration of a member."""

    job_id: str
    job_uid: int
    type: str  #: type of the job
    kind: str  #: kind of the worker; "": the job master
    name: str
    attempt: int
    config: bytes  #: msgpack
    path: tuple[str, ...] = ()  #: directories prepended to sys.path; workers inherit them
    files: tuple[str, ...] = ()  #: hashes of the job's uploaded files; workers are replaced if they change
    retry: RetryPolicy = RetryPolicy()  #: workers inherit it, too


class WorkerRow(Struct, frozen=True):
    """The state of a worker.

    `status` is not replicated, and neither are `error` and `last_end` for an attempt that is retried. These fields
    may be missing for a moment after the leader changes.
    """

    name: str
    kind: str
    state: str  #: state of the task: waiting, placed, running, succeeded, failed or canceled
    attempt: int  #: number of the current or next attempt; 0: the worker has ended
    failures: int = 0  #: failed attempts, see `WorkerView.failures`; 0: none, or the worker has ended
    losses: int = 0  #: attempts lost with their executor, see `WorkerView.losses`; 0: none, or the worker has ended
    last_end: str = ""  #: how the previous attempt ended: FAILED, LOST or HANDED_BACK; "": there was none
    executor: str = ""  #: name of the executor of the current attempt
    error: str = ""  #: error of the newest failure
    status: bytes = b""  #: newest status that the worker reported, msgpack; empty: none
    result: bytes = b""  #: return value, msgpack; empty: the worker has not succeeded
    digest: bytes = b""  #: digest of its declaration; empty: the job master has stopped it


class Envelope(Struct, frozen=True):
    """Messages from one member to another. They are sent again until they are acknowledged, so some arrive twice."""

    sender: str
    attempt: int  #: attempt of the sender
    to: str
    first: int  #: number of the first message; an attempt numbers its messages to each receiver without gaps, from 1
    messages: tuple[bytes, ...]


class Request(Struct, frozen=True):
    """An HTTP request to a member, from a user (through a master) or from another member of the job."""

    method: str  #: HTTP method, such as "GET"
    path: str  #: path of the route, for example "/progress"
    query: str = ""  #: query string without the question mark
    headers: dict[str, str] = {}  #: HTTP headers; empty if another member sent the request
    body: bytes = b""  #: body of the request, at most 8 MiB


class Response(Struct, frozen=True):
    """The response of a member to a `Request`."""

    status: int = 200  #: HTTP status code, from 200 to 599
    headers: dict[str, str] = {}  #: HTTP headers
    body: bytes = b""  #: body of the response, at most 8 MiB


class Sample(Struct, frozen=True):
    """A value of a metric, exported as `tiflow_job_<name>{job=…, worker=…, …}`."""

    name: str
    value: float
    labels: dict[str, str] = {}
    kind: str = "gauge"  #: gauge or counter


def metric_error(name: str, labels: Mapping[str, str], kind: str) -> str:
    """Return why a metric is invalid, or "" if it is valid.

    The member, the agent and the leader all check each metric, because each receives it from a process that may run
    arbitrary code. One invalid metric would make all of /metrics/jobs unreadable.
    """
    if len(labels) > LABELS_MAX or any(len(text) > LABEL_CHARS_MAX for text in labels.values()):
        return f"metric {name[:128]}: must have at most {LABELS_MAX} labels of {LABEL_CHARS_MAX} characters"
    for one in (name, *labels):
        if not _is_name(one):
            return f"metric {one[:128]!r}: names consist of letters, digits and _, and cannot start with a digit"
    taken = [label for label in ("job", "worker", "__name__") if label in labels]
    if taken:
        return f"metric {name}: label {taken[0]} is set by tiflow; use another name"
    if kind not in ("", "gauge", "counter"):
        return f"metric {name}: must be a gauge or a counter"
    return ""


_is_name = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,99}").fullmatch


class Report(Struct, frozen=True):
    """The status and the metrics of a member. They replace the previous ones."""

    status: bytes  #: msgpack; empty: the status has not changed
    samples: tuple[Sample, ...] = ()


class Handler(Protocol):
    """The calls from the environment to a member."""

    def on_rows(self, rows: Sequence[WorkerRow], removed: Sequence[str]) -> None:
        """Update the job master's view of its workers.

        `rows` are the new or changed workers, and `removed` are the names of removed workers. Both may be older than
        the replies to requests that the job master has sent in the meantime.
        """

    async def on_envelope(self, envelope: Envelope) -> None:
        """Handle messages. They are acknowledged when this method returns."""

    async def on_request(self, request: Request) -> Response: ...

    def on_stop(self, reason: StopReason) -> None:
        """Stop the member. SIGKILL follows after the grace period."""


class Port(Protocol):
    """The calls from a member to its environment. All of them are idempotent.

    Coroutines raise these errors of `tiflow.errors`:

    - Unavailable, OutcomeUnknown: call again.
    - FailedPrecondition: a later attempt has replaced this one, which must end.
    - InvalidArgument, ResourceExhausted: the user must correct the call.
    """

    async def start_worker(self, worker: GroupSpec, number: int) -> None:
        """Start a worker, unless it exists.

        All requests of this attempt with a lower `number` are completed, so late duplicates of them are ignored.
        """

    async def stop_worker(self, name: str, number: int, *, remove: bool) -> None:
        """Cancel a worker. With `remove`, remove it if it has ended."""

    async def deliver(self, envelope: Envelope) -> None:
        """Deliver messages, and return when the receiver has acknowledged them."""

    async def request(self, to: str, request: Request) -> Response: ...

    async def get(self, key: str) -> bytes | None:
        """Return a checkpoint of the job, or None if there is none."""

    async def put(self, key: str, value: bytes | None) -> None:
        """Save a checkpoint durably, or delete it if `value` is None."""

    async def keys(self, prefix: str) -> list[str]: ...

    def report(self, report: Report) -> None: ...

    def stuck(self, reason: str) -> None:
        """Ask for this attempt to be killed and replaced, because it has not made the progress that it promised."""
