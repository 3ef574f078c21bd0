"""Helpers that both clients and masters use to read from executors.

An address may lead to an unexpected process, even to an executor of another cluster that has a job with the same uid.
So each call names the executor that it is meant for, and any other executor refuses it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from tiflow.base.startup import Deferred
from tiflow.errors import FailedPrecondition, TiflowError, Unavailable
from tiflow.rpc.api import codec
from tiflow.rpc.api.request import Request
from tiflow.rpc.status import CallError, from_rpc_error, is_ours
from tiflow.spec.data.blobs import Route
from tiflow.views.records import AttemptEvent, ExecutorInfo, TaskInfo

if TYPE_CHECKING:
    from tiflow.rpc import tiflow_pb2 as pb
else:  # most commands do not need this import
    pb = Deferred("tiflow.rpc.tiflow_pb2")

EXPECTED_UID, TICKET = "tiflow-executor-bin", "tiflow-ticket-bin"  #: keys in the metadata of a call
#: the methods that masters relay, and the types of their replies. All are read-only
REPLIES = {
    "FetchResult": "Chunk",
    "FetchStored": "Chunk",
    "ListFiles": "FileList",
    "Logs": "LogChunk",
    "Output": "OutputPiece",
    "OwnLog": "Chunk",
}
STORE_READERS_MAX = 3  #: executors that are asked for a result in a shared store
GONE_NAMED_MAX = 3  #: number of gone executors that an error message lists


def call_executor(
    channel: Any, uid: str, method: str, request: bytes, timeout_s: float | None = None, ticket: bytes = b""
) -> Any:
    """Return a gRPC call that yields encoded replies."""
    call = channel.unary_stream(f"/tiflow.internal.Executor/{method}")
    return call(request, timeout=timeout_s, metadata=((EXPECTED_UID, uid.encode()), (TICKET, ticket)))


def holder_call(route: Route, kind: type[Request[Any]]) -> tuple[str, tuple[tuple[str, bytes], ...]]:
    """Return the path and the metadata for a request to a blob holder."""
    if route.is_master:
        return codec.path(kind), ()
    return codec.path(kind, codec.STORE_SERVICE), ((EXPECTED_UID, route.holder.encode()), (TICKET, route.ticket))


def decode_reply(method: str, data: bytes) -> Any:
    return getattr(pb, REPLIES[method]).FromString(data)


def read_error(failure: CallError) -> TiflowError:
    """Convert the error of a call. A status such as NOT_FOUND from a proxy says nothing about the data."""
    if failure.code().name == "UNIMPLEMENTED":
        return FailedPrecondition(
            "the executor does not support this request; upgrade it, or check its advertise-addr"
        )
    error = from_rpc_error(failure, write=False)
    return error if is_ours(failure) else Unavailable(str(error))


def alive_first(executors: tuple[ExecutorInfo, ...], first: str, project: str) -> list[ExecutorInfo]:
    """Return the executors that are not gone, beginning with the one whose name or uid is `first`. Executors that are
    bound to other projects are left out, because they could invent an answer."""
    trusted = (one for one in executors if not one.bound_projects or project in one.bound_projects)
    return sorted((one for one in trusted if one.state != "gone"), key=lambda one: first not in (one.name, one.uid))


def store_readers(executors: tuple[ExecutorInfo, ...], first: str = "") -> list[ExecutorInfo]:
    """Return some executors to ask for a result in the shared store. Bound executors have no access to that store."""
    return alive_first(executors, first, project="")[:STORE_READERS_MAX]


def at_attempt(task: TaskInfo, events: Sequence[AttemptEvent], attempt: int) -> TaskInfo:
    """Return a task as it was after an earlier attempt had ended, if its history still says where that ran."""
    for event in reversed(events):
        if event.attempt == attempt and event.executor:
            return replace(task, state="failed", attempt=attempt, executor=event.executor, is_silent=False)
    return task


def log_holder(task: TaskInfo | None, attempt: int) -> str:
    """Return the name of the executor that ran an attempt (0: the latest one); "" if it is not known."""
    if task is None or task.state in ("waiting", "placed") or attempt not in (0, task.attempt):
        return ""
    return task.executor


def is_silent(task: TaskInfo | None, attempt: int) -> bool:
    """Whether an attempt (0: the latest one) is known to have no output, so that no executor has to be asked."""
    return task is not None and task.is_silent and attempt in (0, task.attempt)


def latest_attempt(task: TaskInfo | None) -> int:
    """Return the attempt to read when none was requested, or 0 if it is not known.

    For attempt 0, an executor sends its newest log, which may belong to an earlier attempt.
    """
    if task is None or task.state == "placed":  # the task may have started
        return 0
    return max(0, task.attempt - (task.state == "waiting"))


def may_have_log(name: str, task: TaskInfo | None, attempt: int) -> bool:
    """Whether the executor with this name may have run an attempt (0: the latest one)."""
    if task is not None and task.state in ("waiting", "placed", "skipped") and task.attempt <= 1:
        return name == task.executor
    return log_holder(task, attempt) in ("", name)


class NoOutputReason(NamedTuple):
    text: str
    is_empty: bool = False  #: whether the task has run, and no executor that could have its output is gone


def why_no_output(task: TaskInfo | None, attempt: int, gone: Collection[str]) -> NoOutputReason:
    """Explain why no executor has any output from a task.

    Args:
        task: The task; None if its job no longer lists it.
        attempt: The requested attempt; 0 means the latest one.
        gone: Names of the executors that are gone.
    """
    if task is None:
        return NoOutputReason("it wrote nothing, or its log was removed", is_empty=not gone)
    pending = task.state in ("waiting", "placed")
    started = task.attempt - pending
    if task.state == "skipped" or (task.state == "canceled" and not task.executor):
        return NoOutputReason(f"it was {task.state} before it started")
    if pending and started <= 0:
        why = f"it has not started yet: it is {task.state}"
        if task.reason:
            why += f" ({task.reason})"
        return NoOutputReason(why)
    if attempt > started > 0:
        return NoOutputReason(f"it has had only {started} attempts, not {attempt}")
    why = "it wrote nothing, or its log was removed ([retention] in the settings of its executor)"
    is_empty = True
    if log_holder(task, attempt):
        if task.executor in gone:
            why = f"it ran on executor {task.executor}, which is gone"
            is_empty = False
    elif gone:
        is_empty = False
        why = f"it wrote nothing, or it ran on an executor that is gone ({', '.join(sorted(gone)[:GONE_NAMED_MAX])})"
    if started > 1 and not attempt:
        why += f"; that was attempt {started}, and `tiflow job logs --attempt N` shows an earlier one"
    return NoOutputReason(why, is_empty)
