"""Requests that store and read checkpoints and published values."""

from typing import Annotated

from msgspec import Meta

from tiflow.rpc.api.request import SAFE, CallingTask, Count, Request, Text
from tiflow.security.principal import SUBMITTER, TASK, VIEWER
from tiflow.security.rights import Right
from tiflow.spec.published import NEWEST, Author, ValueBatch, ValuePage


class Publish(Request[None], frozen=True):
    """Store the checkpoint and the values of a running attempt. A task that is being stopped may still do that."""

    right = Right(SUBMITTER, also=(TASK,), is_routine=True, job="batch.author.job_id")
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
    with_calls: bool = False  #: whether to fill in `StoredValue.call`
