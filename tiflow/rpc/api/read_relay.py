"""Requests for logs, results and files that a client cannot read directly from an executor."""

from typing import Annotated

from msgspec import Meta

from tiflow.rpc.api.request import Count, Request, Text
from tiflow.security.principal import VIEWER
from tiflow.security.rights import Right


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
