"""Requests that read tasks and their attempts, errors and stacks."""

from typing import Annotated, Any

from msgspec import Meta

from tiflow.rpc.api.request import CallingTask, Count, Request, Text
from tiflow.security.principal import SUBMITTER, VIEWER
from tiflow.security.rights import Right
from tiflow.views.attempts import ATTEMPTS_MAX, JobErrors, PlacedTask, TaskAttempts, TaskStack, Timeline
from tiflow.views.records import TaskInfo

ITEMS_MAX = 1_000  #: in one `ListItems`


class ListTasks(Request[tuple[TaskInfo, ...]], frozen=True):
    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    start: Count = 0
    limit: Count = 100
    waiter: CallingTask | None = None
    states: Annotated[tuple[Text, ...], Meta(max_length=7)] = ()  #: only tasks in these states; (): all
    uid: Count = 0  #: only the job with this uid; 0: the current job with this id


class ListItems(Request[dict[int, Any]], frozen=True):
    """Read whole items by index, as in `Result.item`. The reply has the first one and some others, or is empty."""

    right = Right(VIEWER, job="id", uid="uid")
    reads = True
    id: Text
    indexes: Annotated[tuple[Count, ...], Meta(min_length=1, max_length=ITEMS_MAX)] = (0,)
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
    start: tuple[Count, Count] = (0, 0)  #: fence and index
    limit: Count = 100
